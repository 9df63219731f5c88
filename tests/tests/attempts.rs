//! Which failures consume a delivery attempt.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::{StreamExt as _, stream};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::{faults, program, raw};

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_kills_its_worker_dies_and_those_prefetched_with_it_do_not() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    let jobs = client.declare_queue("jobs").backoff_initial(Duration::ZERO);
    jobs.max_deliveries(3).send().await?;
    client.publish("jobs", "poison").await?;
    program::run(&cluster, &["publish", "jobs", "--count", "12"])?.exits(0)?;

    let mut crashes = 0;
    let job = r#"if [ "$(cat)" = poison ]; then kill -9 $PPID; fi"#;
    while !Command::new(program::path()?)
        .args([
            "consume",
            "jobs",
            "--prefetch",
            "10",
            "--until-empty",
            "--exec",
            job,
        ])
        .env("QUORATE_ENDPOINT", cluster.endpoint(0))
        .stderr(Stdio::null())
        .status()?
        .success()
    {
        crashes += 1;
        assert!(crashes <= 3, "the message has not used up its attempts");
        let gone = async || (client.describe_queue("jobs").await.ok()?.counts.consumers == 0).then_some(());
        cluster.wait_until("the session to end", gone).await?;
    }
    let counts = client.describe_queue("jobs").await?.counts;
    assert_eq!((crashes, counts.acked, counts.dead), (3, 12, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_is_dropped_on_a_live_connection_uses_no_attempt() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").max_deliveries(1).send().await?;
    client.publish("jobs", "work").await?;

    let mut broker = raw::broker(&cluster.endpoint(0)).await?;
    let open = v1::ConsumeOpen {
        session: 1,
        queue: "jobs".to_owned(),
        credit: 1,
        ..Default::default()
    };
    let request = Some(v1::consume_request::Request::Open(open));
    let requests = stream::iter([v1::ConsumeRequest { request }]);
    let (requests, end) = stream::abortable(requests.chain(stream::pending()));
    let answers = broker.consume(requests).await?;
    let counts = async || Some(client.describe_queue("jobs").await.ok()?.counts);
    cluster
        .wait_until("the lease", async || {
            counts().await.filter(|counts| counts.leased == 1)
        })
        .await?;

    drop(answers);
    end.abort();
    let after = cluster
        .wait_until("its end", async || {
            counts().await.filter(|counts| counts.leased == 0)
        })
        .await?;
    assert_eq!((after.ready, after.dead), (1, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_outlasts_an_outage_that_is_longer_than_itself() -> Result<()> {
    const LEASE: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::start(3).await?;
    let client = cluster.client().await?;
    client
        .declare_queue("jobs")
        .lease(LEASE)
        .max_deliveries(1)
        .send()
        .await?;
    client.publish("jobs", "work").await?;
    let leader = cluster.leader().await?;
    let delivery = client.lease("jobs").send().await?.pop().context("no message")?;
    let over = Instant::now() + LEASE;

    let majority = [leader, (leader + 1) % 3];
    cluster.kill_together(&majority).await?;
    tokio::time::sleep_until(over.into()).await;
    faults::restart_together(&mut cluster, &majority).await?;
    delivery.ack().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_a_client_drops_because_the_node_is_frozen_uses_no_attempt() -> Result<()> {
    let impatient =
        quorate_client::Client::builder().keepalive(Duration::from_millis(400), Duration::from_millis(800));
    let cluster = Cluster::builder(1).client(impatient).start().await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").max_deliveries(1).send().await?;
    client.publish("jobs", "work").await?;
    let mut consumer = client.consume("jobs").open().await?;
    let delivery = consumer.next().await.context("the consumer has ended")??;

    cluster.pause(0)?;
    // By then the client has given its connection up.
    let frozen = client
        .with_timeout(Duration::from_secs(3))
        .describe_queue("jobs")
        .await;
    assert!(frozen.is_err());
    cluster.resume(0)?;
    delivery.ack().await?;
    Ok(())
}
