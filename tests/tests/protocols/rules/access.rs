//! Access is decided against current state.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use lapin::BasicProperties;
use lapin::options::{BasicConsumeOptions, QueueDeclareOptions};
use quorate_client::{Binding, Destination, ExchangeKind, Permissions, Quota, QuotaOwner, Role, TraceQuery};
use quorate_test_cluster::wait_until;
use tokio::time::{sleep, timeout};

use super::drivers::{Amqp, Body, Caller, Driver, Line, Operation, refused};
use super::{PASSWORD, PROTOCOLS, Secured, all};
use crate::amqp::{self, PATIENCE, table};
use crate::protocols::Nodes;
use crate::security::cluster_secret::{Secrets, operator};

const SMALL: Body = Body::Bytes(1);

#[derive(Clone, Copy, Debug)]
enum Revocation {
    Token,
    Password,
    User,
    Vhost,
    Permission,
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_current_node() -> Result<()> {
    let cluster = &Secured::start(1).await?;
    // The first AMQP connection creates the standard exchanges.
    Amqp::open(&cluster.user().await?, "amqp").await?;
    let hidden = cluster.root.declare_exchange("hidden", ExchangeKind::Fanout);
    hidden.placement("root").send().await?;
    let outcomes = [
        check!(publishes_and_receives(cluster)).await,
        check!(revocation_ends_a_consumer(cluster)).await,
        check!(operator_closes_a_connection(cluster)).await,
        check!(quota_counts_the_connection(cluster)).await,
        check!(quota_counts_every_login_of_a_connection(cluster): GrpcCalls, HttpCalls).await,
        check!(typos_do_not_throttle_the_right_password(cluster)).await,
        check!(private_queues_take_only_publishes(cluster)).await,
        check!(private_queues_cannot_be_managed(cluster)).await,
        check!(listings_omit_hidden_destinations(cluster)).await,
        check!(default_exchange_is_fixed(cluster)).await,
        check!(purge_leaves_the_history(cluster)).await,
    ];
    all("\n", outcomes)
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_new_node_on_a_network() -> Result<()> {
    let secrets = Secrets::new()?;
    let nodes = Nodes::of(secrets.on_a_network(1)?.client(operator(&secrets.first)), 1).await?;
    let root = nodes.cluster().client().await?;
    let cluster = &Secured { nodes, root };
    let outcomes = [
        check!(publishes_and_receives(cluster)).await,
        check!(anonymous_callers_and_guest_are_refused(cluster)).await,
    ];
    all("\n", outcomes)
}

async fn anonymous_callers_and_guest_are_refused<D: Driver>(cluster: &Secured) -> Result<()> {
    let user = cluster.user().await?;
    for secret in [None, Some("guest".to_owned())] {
        let stranger = Caller {
            user: "guest".to_owned(),
            secret,
            ..user.clone()
        };
        ensure!(D::publisher(&stranger, SMALL).await.is_err(), "it may publish");
        ensure!(D::consumer(&stranger).await.is_err(), "it may consume");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_node_that_was_down() -> Result<()> {
    let mut cluster = Secured::start(3).await?;
    let node = (cluster.nodes.cluster().leader().await? + 1) % 3;
    let revocations = [Revocation::Token, Revocation::Password, Revocation::User];
    let prepare = async |revocation| {
        let mut caller = cluster.user().await?;
        caller.ports = cluster.ports(node);
        if matches!(revocation, Revocation::Password) {
            cluster.root.set_password(&caller.user, PASSWORD).await?;
            caller.secret = Some(PASSWORD.to_owned());
        }
        wait_until("a login", PATIENCE, async || {
            Line::open(&caller, "line").await.ok()
        })
        .await?;
        anyhow::Ok((revocation, caller))
    };
    let callers = try_join_all((0..PROTOCOLS).map(|_| try_join_all(revocations.map(prepare)))).await?;
    cluster.nodes.amqp.nodes.terminate(node).await?;
    for (revocation, caller) in callers.iter().flatten() {
        revoke(&cluster, caller, *revocation).await?;
        cluster.send(caller, 1).await?;
    }

    // The node cannot catch up until the callers have reached it.
    let others = [(node + 1) % 3, (node + 2) % 3];
    let nodes = &mut cluster.nodes.amqp.nodes;
    others.iter().try_for_each(|other| nodes.pause(*other))?;
    nodes.restart(node).await?;
    let resume = async {
        sleep(Duration::from_secs(1)).await;
        others
            .iter()
            .try_for_each(|other| cluster.nodes.cluster().resume(*other))
    };
    let callers = &RefCell::new(callers);
    let outcomes = tokio::join!(resume, check!(revoked_login_is_not_served(&cluster, callers)));
    all("\n", <[_; 2]>::from(outcomes))
}

#[tokio::test(flavor = "multi_thread")]
async fn on_an_empty_node() -> Result<()> {
    let mut cluster = Secured::start(1).await?;
    let node = cluster.nodes.start_spare().await?;
    let mut callers = try_join_all((0..PROTOCOLS).map(|_| cluster.user())).await?;
    for caller in &mut callers {
        cluster.send(caller, 1).await?;
        (caller.ports, caller.secret) = (cluster.ports(node), None);
    }
    let root = &Caller {
        user: "root".to_owned(),
        secret: Some(PASSWORD.to_owned()),
        ..callers[0].clone()
    };
    let unavailable = check!(right_password_gets_unavailable(root)).await;
    let add = async {
        sleep(Duration::from_secs(1)).await;
        let peer = format!("127.0.0.1:{}", cluster.nodes.cluster().ports(node).peer);
        cluster
            .root
            .cluster()
            .add(peer)
            .await
            .map(drop)
            .context("add the node")
    };
    let callers = &RefCell::new(callers);
    let (added, anonymous) = tokio::join!(add, check!(anonymous_caller_is_not_served(&cluster, callers)));
    all("\n", [unavailable, added, anonymous])
}

/// Shows that the driver works, so that no other rule holds only because it does not.
async fn publishes_and_receives<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = cluster.user().await?;
    let mut consumer = D::consumer(&caller).await?;
    for _ in 0..2 {
        D::publisher(&caller, SMALL).await?;
        consumer.receive(&caller).await?;
    }
    Ok(())
}

async fn revocation_ends_a_consumer<D: Driver>(cluster: &Secured) -> Result<()> {
    let case = async |revocation| {
        let caller = cluster.user().await?;
        let mut consumer = D::consumer(&caller).await?;
        sleep(Duration::from_millis(300)).await;
        revoke(cluster, &caller, revocation).await?;
        cluster.send(&caller, 1).await?;
        // Shorter than the driver's own time limit, whose error would look like an end.
        let received = timeout(PATIENCE / 2, consumer.receive(&caller)).await;
        ensure!(
            received.context("it did not end")?.is_err(),
            "it got a later message"
        );
        Ok(())
    };
    let revocations = [
        Revocation::Token,
        Revocation::User,
        Revocation::Vhost,
        Revocation::Permission,
    ];
    each(revocations, case).await
}

async fn operator_closes_a_connection<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = user_with_one_connection(cluster).await?;
    let mut consumer = D::consumer(&caller).await?;
    cluster
        .root
        .update_queue(&caller.queue)
        .max_deliveries(1)
        .send()
        .await?;
    cluster.send(&caller, 1).await?;
    consumer.receive(&caller).await?;
    let listed = async || {
        let all = cluster.root.list_connections().await?.connections;
        let own = all.into_iter().filter(|it| it.user == caller.user);
        anyhow::Ok(own.map(|it| it.id).collect::<Vec<_>>())
    };
    let ids = listed().await?;
    ensure!(ids.len() == 1 && cluster.root.close_connections(&ids, "stuck").await? == ids);
    ensure!(listed().await?.is_empty(), "it is still listed");
    let received = timeout(PATIENCE / 2, consumer.receive(&caller)).await;
    ensure!(received.context("it did not end")?.is_err(), "it got a message");

    let connect = async || Line::publisher(&caller, SMALL).await.ok().map(drop);
    wait_until("the closed connection not to count", PATIENCE / 2, connect).await?;
    let counts = wait_until("the end of its consumer", PATIENCE, async || {
        let counts = cluster.root.describe_queue(&caller.queue).await.ok()?.counts;
        (counts.consumers == 0).then_some(counts)
    });
    ensure!(counts.await?.dead == 0, "the close used an attempt");
    Ok(())
}

async fn quota_counts_the_connection<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = user_with_one_connection(cluster).await?;
    let first = D::consumer(&caller).await?;
    refused(Line::consumer(&caller).await, "LIMIT_EXCEEDED").context("a line connection")?;
    refused(D::consumer(&caller).await, "LIMIT_EXCEEDED").context("a second consumer")?;
    refused(D::publisher(&caller, SMALL).await, "LIMIT_EXCEEDED").context("a publisher")?;
    drop(first);
    // Well before the end of a lease call that was left waiting.
    let connect = async || Line::consumer(&caller).await.ok().map(drop);
    wait_until("the closed connection not to count", PATIENCE / 2, connect).await
}

/// For protocols in which each call logs in. A node caches 16 logins of a connection.
async fn quota_counts_every_login_of_a_connection<D: Driver>(cluster: &Secured) -> Result<()> {
    let callers = try_join_all((0..17).map(|_| user_with_one_connection(cluster))).await?;
    let mut connection = D::open(&callers[0], D::PORTS[0]).await?;
    for caller in &callers {
        connection.publish(caller, SMALL).await?;
    }
    for caller in &callers {
        refused(Line::consumer(caller).await, "LIMIT_EXCEEDED").context(caller.user.clone())?;
    }
    Ok(())
}

async fn typos_do_not_throttle_the_right_password<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = cluster.user().await?;
    cluster.root.set_password(&caller.user, PASSWORD).await?;
    let login = async |password: String| {
        let secret = Some(password);
        D::publisher(
            &Caller {
                secret,
                ..caller.clone()
            },
            SMALL,
        )
        .await
    };
    login(PASSWORD.to_owned()).await?;
    for typo in 0..5 {
        refused(login(format!("{PASSWORD}{typo}")).await, "LOGIN_REFUSED")?;
    }
    try_join_all((0..20).map(|_| login(PASSWORD.to_owned())))
        .await
        .map(drop)
}

async fn private_queues_take_only_publishes<D: Driver>(cluster: &Secured) -> Result<()> {
    let (_owner, callers) = private_queues(cluster).await?;
    for caller in callers {
        D::publisher(&caller, SMALL).await.context("publish")?;
        refused(D::consumer(&caller).await, "QUEUE_LOCKED").context(caller.queue)?;
    }
    Ok(())
}

async fn private_queues_cannot_be_managed<D: Driver>(cluster: &Secured) -> Result<()> {
    use Operation::*;
    let (_owner, callers) = private_queues(cluster).await?;
    for caller in callers {
        let case = async |operation| refused(D::manage(&caller, operation).await, "QUEUE_LOCKED");
        let outcome = each([Browse, Purge, Change, BindTo("amq.fanout"), Delete], case).await;
        outcome.context(caller.queue)?;
    }
    // A search of all queues skips them.
    let (name, value) = ("order".to_owned(), "12".to_owned());
    cluster.root.trace(TraceQuery::Header { name, value }).await?;
    Ok(())
}

async fn default_exchange_is_fixed<D: Driver>(cluster: &Secured) -> Result<()> {
    use Operation::*;
    const DEFAULT: &str = "amq.default";
    let caller = cluster.user().await?;
    cluster.root.set_role(&caller.user, Role::Admin).await?;
    let operations = [
        BindTo(DEFAULT),
        BindExchanges(DEFAULT, "amq.fanout"),
        BindExchanges("amq.fanout", DEFAULT),
        ChangeExchange(DEFAULT),
        DeleteExchange(DEFAULT),
    ];
    each(operations, async |operation| {
        refused(D::manage(&caller, operation).await, "ACCESS_REFUSED")
    })
    .await
}

async fn purge_leaves_the_history<D: Driver>(cluster: &Secured) -> Result<()> {
    let (caller, root) = (cluster.user().await?, &cluster.root);
    let queue = caller.queue.as_str();
    let history = root.update_queue(queue).keep_acked(Duration::from_secs(3_600));
    history.keep_bytes(1 << 20).send().await?;
    root.publish(queue, "acked").await?;
    root.lease(queue)
        .wait(PATIENCE)
        .send()
        .await?
        .remove(0)
        .ack()
        .await?;
    for configure in ["", ".*"] {
        let permissions = Permissions {
            configure: configure.to_owned(),
            write: String::new(),
            read: ".*".to_owned(),
        };
        root.set_permissions(&caller.user, "/", Some(permissions)).await?;
        root.publish(queue, "waiting").await?;
        D::manage(&caller, Operation::Purge).await?;
        ensure!(
            root.browse(queue).page().await?.messages.is_empty(),
            "a message still waits"
        );
        let left = root.stream_info(queue).await?.messages;
        ensure!(
            left == 1,
            "with configure {configure:?}, the history has {left} messages"
        );
    }
    Ok(())
}

async fn listings_omit_hidden_destinations<D: Driver>(cluster: &Secured) -> Result<()> {
    let (caller, other) = (cluster.user().await?, cluster.user().await?);
    cluster
        .root
        .bind(Binding::new("amq.pubsub", Destination::exchange("hidden")))
        .await?;
    cluster
        .permit(&caller.user, &format!("^(amq.pubsub|{})$", caller.queue))
        .await?;
    let case = async |operation| {
        let listing = D::manage(&caller, operation).await?;
        let is_bound = super::partitions().is_none();
        ensure!(
            !is_bound || listing.contains(&caller.queue),
            "it omits the user's own queue"
        );
        ensure!(!listing.contains(&other.queue), "it names another user's queue");
        ensure!(!listing.contains("hidden"), "it names a hidden exchange");
        Ok(())
    };
    each(
        [Operation::ShowExchange("amq.pubsub"), Operation::ListExchanges],
        case,
    )
    .await
}

async fn revoked_login_is_not_served<D: Driver>(
    cluster: &Secured,
    callers: &RefCell<Vec<Vec<(Revocation, Caller)>>>,
) -> Result<()> {
    let callers = callers.borrow_mut().pop().context("too few callers")?;
    let cases = callers.iter().map(async |(revocation, caller)| {
        is_never_served::<D>(cluster, caller)
            .await
            .context(format!("{revocation:?}"))
    });
    all("; ", join_all(cases).await)
}

async fn anonymous_caller_is_not_served<D: Driver>(
    cluster: &Secured,
    callers: &RefCell<Vec<Caller>>,
) -> Result<()> {
    let caller = callers.borrow_mut().pop().context("too few callers")?;
    is_never_served::<D>(cluster, &caller).await
}

async fn right_password_gets_unavailable<D: Driver>(caller: &Caller) -> Result<()> {
    let (publisher, consumer) = tokio::join!(D::publisher(caller, SMALL), D::consumer(caller));
    refused(publisher, "NO_LEADER").and(refused(consumer, "NO_LEADER"))
}

/// Publishes and consumes until the node knows that the login is not valid. The caller's queue has one message.
async fn is_never_served<D: Driver>(cluster: &Secured, caller: &Caller) -> Result<()> {
    // Some protocols create a queue on first use.
    let creator = Caller {
        queue: format!("{}.new", caller.queue),
        ..caller.clone()
    };
    let insist = async |attempt: &str| loop {
        let outcome = match attempt {
            "publish" => D::publisher(caller, SMALL).await.map(drop),
            "create" => D::publisher(&creator, SMALL).await.map(drop),
            _ => async { D::consumer(caller).await?.receive(caller).await }.await,
        };
        if outcome.is_ok() {
            bail!("it was served");
        }
        if refused(outcome, "LOGIN_REFUSED").is_ok() {
            return Ok(());
        }
        sleep(Duration::from_millis(50)).await;
    };
    let outcome = timeout(PATIENCE, each(["publish", "create", "receive"], insist)).await;
    outcome.context("the login was never refused")??;
    let counts = cluster.root.describe_queue(&caller.queue).await?.counts;
    ensure!(counts.published == 1, "a publish was stored");
    let created = cluster.root.describe_queue(&creator.queue).await;
    ensure!(created.is_err(), "a queue was created");
    Ok(())
}

async fn user_with_one_connection(cluster: &Secured) -> Result<Caller> {
    let caller = cluster.user().await?;
    let quota = Quota {
        connections: Some(1),
        ..Quota::default()
    };
    cluster
        .root
        .set_quota(QuotaOwner::User(caller.user.clone()), quota)
        .await?;
    Ok(caller)
}

async fn revoke(cluster: &Secured, Caller { user, .. }: &Caller, revocation: Revocation) -> Result<()> {
    match revocation {
        Revocation::Token => cluster.root.revoke_token(user, "token").await?,
        Revocation::Password => cluster.root.set_password(user, "another").await?,
        Revocation::User => cluster.root.delete_user(user).await?,
        Revocation::Vhost => cluster.root.set_permissions(user, "/", None).await?,
        Revocation::Permission => return cluster.permit(user, "^other$").await,
    };
    Ok(())
}

/// An AMQP connection with an exclusive and a reply queue, and for each a caller. The callers are the owner's user, an
/// administrator.
async fn private_queues(cluster: &Secured) -> Result<(impl Sized, [Caller; 2])> {
    const REPLY_TO: &str = "amq.rabbitmq.reply-to";
    let caller = cluster.user().await?;
    cluster.root.set_role(&caller.user, Role::Admin).await?;
    let login = format!("{}:{}", caller.user, caller.secret.as_deref().context("a token")?);
    let connection = cluster.nodes.amqp.connect(0, &login, "%2f").await?;
    let channel = connection.create_channel().await?;
    let exclusive = format!("{}.exclusive", caller.queue);
    channel
        .queue_declare(
            exclusive.as_str().into(),
            QueueDeclareOptions::exclusive(),
            table([]),
        )
        .await?;
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..Default::default()
    };
    let replies = channel
        .basic_consume(REPLY_TO.into(), "".into(), no_ack, table([]))
        .await?;
    // A request carries the name of the reply queue.
    let (queue, request) = (
        caller.queue.as_str(),
        BasicProperties::default().with_reply_to(REPLY_TO.into()),
    );
    channel
        .basic_publish("".into(), queue.into(), Default::default(), b"", request)
        .await?;
    let mut requests = amqp::consume(&channel, queue).await?;
    let request = amqp::next(&mut requests).await?;
    let reply = request
        .properties
        .reply_to()
        .as_ref()
        .context("no reply-to")?
        .to_string();
    let callers = [exclusive, reply].map(|queue| Caller {
        queue,
        ..caller.clone()
    });
    Ok(((connection, channel, replies, requests), callers))
}

/// Runs cases concurrently, and names those that fail.
async fn each<T: Copy + std::fmt::Debug, const N: usize>(
    cases: [T; N],
    run: impl AsyncFn(T) -> Result<()>,
) -> Result<()> {
    let outcomes = cases.map(async |case| run(case).await.context(format!("{case:?}")));
    all("; ", join_all(outcomes).await)
}
