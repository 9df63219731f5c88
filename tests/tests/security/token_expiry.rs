//! The expiry and the renewal of an identity provider's token.
//!
//! A token must outlast the steps before its expiry, also on a busy machine. So an AMQP connection logs in with a long one, and
//! then renews it with a short one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use lapin::options::BasicQosOptions;
use lapin::{Channel, Connection};
use quorate_client::{Client, Reason};
use quorate_test_cluster::Cluster;
use tokio::time::timeout;

use super::issuers::with_token;
use super::{reason, secured};
use crate::amqp::{AmqpCluster, PATIENCE, consume, next, publish, table};
use crate::placements::queue_moves::move_queue;
use crate::placements::settled;
use crate::provider::{ALL_SCOPES, HOUR, Provider};

const QUEUES: [&str; 2] = ["unplaced", "placed"];
/// For a login that cannot be renewed with a shorter token.
const SETUP_WITHIN: Duration = Duration::from_secs(10);

async fn start() -> Result<(AmqpCluster, Client, Provider)> {
    let (cluster, root) = secured(Cluster::builder(3), 3).await?;
    let provider = Provider::of(&root).await?;
    root.cluster().create_placement("own", 1).await?;
    settled(&cluster.nodes).await?;
    root.declare_queue("unplaced").lease(HOUR).send().await?;
    root.declare_queue("placed")
        .lease(HOUR)
        .placement("own")
        .send()
        .await?;
    Ok((cluster, root, provider))
}

async fn channel(connection: &Connection) -> Result<Channel> {
    let channel = connection.create_channel().await?;
    channel.confirm_select(Default::default()).await?;
    Ok(channel)
}

/// Waits until the queue's only consumer has this prefetch in the state.
async fn wait_for_prefetch(cluster: &AmqpCluster, root: &Client, queue: &str, prefetch: u32) -> Result<()> {
    let has_it = async || {
        let consumers = root.list_consumers(queue).await.ok()?;
        (consumers.consumers.first()?.credit == prefetch).then_some(())
    };
    cluster
        .nodes
        .wait_until(&format!("the prefetch {prefetch} in {queue}"), has_it)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_connection_gets_nothing_more_settles_and_then_closes() -> Result<()> {
    let (cluster, root, provider) = start().await?;
    let token = |valid_for| provider.token("ann", ALL_SCOPES, valid_for);
    let follower = (cluster.nodes.leader().await? + 1) % 3;
    for queue in QUEUES {
        let connection = cluster
            .connect(follower, &format!(":{}", token(HOUR)), "%2f")
            .await?;
        let consuming = connection.create_channel().await?;
        consuming.basic_qos(10, BasicQosOptions::default()).await?;
        let mut consumer = consume(&consuming, queue).await?;
        root.publish(queue, "held").await?;
        let mut held = next(&mut consumer).await?;
        for is_renewed in [true, false] {
            connection
                .update_secret(token(Duration::from_secs(3)).as_str().into(), "".into())
                .await?;
            wait_for_prefetch(&cluster, &root, queue, 0).await?;
            root.publish(queue, "after the expiry").await?;
            let refused = publish(&channel(&connection).await?, queue, "refused", table([])).await;
            assert!(refused.is_err());
            let counts = root.describe_queue(queue).await?.counts;
            assert_eq!((counts.ready, counts.leased), (1, 1), "{queue}");
            if is_renewed {
                connection
                    .update_secret(token(HOUR).as_str().into(), "".into())
                    .await?;
                held.ack(Default::default()).await?;
                held = next(&mut consumer).await?;
            }
        }
        let is_transactional = queue == "unplaced";
        if is_transactional {
            consuming.tx_select().await?;
        }
        held.ack(Default::default()).await?;
        if is_transactional {
            consuming.tx_commit().await?;
        }
        assert!(
            next(&mut consumer)
                .await
                .unwrap_err()
                .to_string()
                .contains("expired")
        );
        let counts = root.describe_queue(queue).await?.counts;
        assert_eq!((counts.ready, counts.leased, counts.acked), (1, 0, 2), "{queue}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_needs_the_same_subject_and_at_least_its_rights() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    let login = format!(":{}", provider.token("ann", ALL_SCOPES, HOUR));
    for (secret, why) in [
        (provider.token("bob", ALL_SCOPES, HOUR), "another subject"),
        (provider.token("ann ", ALL_SCOPES, HOUR), "another subject"),
        (provider.token("ann", "mq.read:*/*", HOUR), "lacks rights"),
        (
            provider.token("ann", &ALL_SCOPES.replace("*/*/*", "*/*"), HOUR),
            "lacks rights",
        ),
        (
            provider.token("ann", &ALL_SCOPES.replace(":*/", ":*a*/"), HOUR),
            "lacks rights",
        ),
        ("a password".to_owned(), "not a JSON Web Token"),
    ] {
        let connection = cluster.connect(0, &login, "%2f").await?;
        let refused = connection.update_secret(secret.as_str().into(), "".into()).await;
        assert!(refused.unwrap_err().to_string().contains(why), "{why}");
    }
    let login = format!(":{}", provider.token("Night Shift ", "mq.read:%2F/jobs-*", HOUR));
    let connection = cluster.connect(0, &login, "%2f").await?;
    let wider = provider.token("Night Shift ", &format!("{ALL_SCOPES} mq.tag:monitoring"), HOUR);
    connection.update_secret(wider.as_str().into(), "".into()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_renewed_connection_outlives_its_first_token_through_a_move() -> Result<()> {
    let (cluster, root, provider) = start().await?;
    let token = |valid_for| provider.token("ann", ALL_SCOPES, valid_for);
    root.cluster().create_placement("other", 1).await?;
    settled(&cluster.nodes).await?;
    let first = token(SETUP_WITHIN);
    let connection = cluster.connect(0, &format!(":{first}"), "%2f").await?;
    connection
        .update_secret(token(HOUR).as_str().into(), "".into())
        .await?;
    let channel = channel(&connection).await?;
    let mut consumer = consume(&channel, "placed").await?;
    let has_moved = AtomicBool::new(false);
    let moved = async {
        move_queue(&root, "placed", "other").await?;
        has_moved.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let load = async {
        let mut is_last = false;
        for number in 0.. {
            connection
                .update_secret(token(HOUR).as_str().into(), "".into())
                .await?;
            publish(&channel, "placed", &number.to_string(), table([])).await?;
            let delivery = next(&mut consumer).await?;
            assert_eq!(delivery.data, number.to_string().as_bytes());
            delivery.ack(Default::default()).await?;
            if is_last {
                break;
            }
            is_last = has_moved.load(Ordering::Relaxed) && root.explain_token(&first).await?.is_err();
        }
        anyhow::Ok(())
    };
    tokio::try_join!(moved, load).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_renews_its_token_or_settles_with_the_expired_one() -> Result<()> {
    let (cluster, root, provider) = start().await?;
    let provider = Arc::new(provider);
    let cases = QUEUES.map(async |queue| {
        let (source, is_first) = (provider.clone(), AtomicBool::new(true));
        let fetch = move || {
            let valid_for = if is_first.swap(false, Ordering::Relaxed) {
                SETUP_WITHIN
            } else {
                HOUR
            };
            std::future::ready(Ok(source.token("ann", ALL_SCOPES, valid_for)))
        };
        let builder = Client::builder().token_callback(fetch);
        let renewing = builder.endpoints(cluster.nodes.endpoints()).connect().await?;
        let fixed = with_token(&cluster, &provider.token("bob", ALL_SCOPES, SETUP_WITHIN)).await?;
        let mut consumers = Vec::new();
        for client in [&fixed, &renewing] {
            root.publish(queue, "held").await?;
            let mut consumer = client.consume(queue).prefetch(1).open().await?;
            let held = timeout(PATIENCE, consumer.next()).await?.context("it ended")??;
            consumers.push((consumer, held));
        }
        let ((mut renewed, kept), (mut expired, held)) = (consumers.remove(1), consumers.remove(0));

        let ended = timeout(PATIENCE, expired.next()).await?.context("no reason")?;
        assert_eq!(reason(ended)?, Reason::LoginRefused);
        assert_eq!(
            reason(fixed.publish(queue, "refused").await)?,
            Reason::LoginRefused
        );
        held.ack().await?;

        renewing.publish(queue, "later").await?;
        kept.ack().await?;
        let later = timeout(PATIENCE, renewed.next()).await?.context("it ended")??;
        assert_eq!(later.body(), "later".as_bytes());
        assert!(!later.redelivered());
        anyhow::Ok(())
    });
    futures_util::future::try_join_all(cases).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_new_token_the_rust_client_extends_its_job_and_releases_the_others() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    root.declare_queue("jobs").lease(SETUP_WITHIN).send().await?;
    for body in ["running", "waiting"] {
        root.publish("jobs", body).await?;
    }
    let client = with_token(&cluster, &provider.token("ann", ALL_SCOPES, SETUP_WITHIN)).await?;
    let mut consumer = client
        .consume("jobs")
        .prefetch(2)
        .auto_extend(HOUR)
        .open()
        .await?;
    let running = timeout(PATIENCE, consumer.next()).await?.context("it ended")??;

    let mut other = root.consume("jobs").lease(HOUR).open().await?;
    let released = timeout(PATIENCE, other.next()).await?.context("it ended")??;
    assert_eq!((&released.body()[..], released.attempt()), (&b"waiting"[..], 1));
    // Without extensions, the lease would end in this time.
    let redelivered = timeout(SETUP_WITHIN + Duration::from_secs(2), other.next()).await;
    assert!(redelivered.is_err());
    running.ack().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_issuer_may_be_checked_at_the_login_only() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::start().await?;
    let mut settings = provider.settings();
    settings.check_at_login_only = true;
    root.set_issuer("corp", settings, false).await?;
    root.declare_queue("jobs").send().await?;
    let login = format!(":{}", provider.token("ann", ALL_SCOPES, Duration::from_secs(5)));
    let connection = cluster.connect(0, &login, "%2f").await?;
    let is_refused = async || cluster.connect(0, &login, "%2f").await.err();
    cluster.nodes.wait_until("the expiry", is_refused).await?;
    publish(&channel(&connection).await?, "jobs", "late", table([])).await
}
