//! A panic while a gateway serves a connection closes that connection, and nothing else. Only a debug build can inject one.

use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Context as _, Result, bail, ensure};
use quorate_client::{Message, Role, Target};
use quorate_test_cluster::{Builder, Cluster};
use quorate_tests::trial::no_bugs_in_logs;
use tokio::time::error::Elapsed;

use super::drivers::{Amqp, Body, Caller, Driver};
use super::{PASSWORD, PROTOCOLS, Secured};
use crate::amqp::frames::{method, short};

/// A node panics when it writes this text to a client.
const AT_WRITE: &str = "panic-at-write";
/// The same when it proposes the text, on a task of the whole node.
const AT_PROPOSE: &str = "panic-at-propose";
/// It panics at these steps of a user whose name has the text.
const AT_LOGIN: &str = "panic-at-login";
const AT_DELIVERY: &str = "panic-at-delivery";
const AT_REQUEST: &str = "panic-at-request";

const PANICS: &str = "quorate_connection_panics_total";

fn injecting() -> Builder {
    Cluster::builder(1).env_of(0, "QUORATE_INJECT_PANICS", "1")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_ends_only_its_connection() -> Result<()> {
    let cluster = &Secured::of(injecting().allow_panics(), 1).await?;
    let (nodes, bystander) = (cluster.nodes.cluster(), cluster.user().await?);
    let mut unharmed = Amqp::consumer(&bystander).await?;
    assert_eq!(metric(cluster, PANICS).await?, 0);
    let connections = metric(cluster, "quorate_connections").await?;

    check!(panic_in_a_login_closes_the_connection(cluster)).await?;
    assert_eq!(metric(cluster, PANICS).await?, PROTOCOLS);
    check!(panic_in_a_write_closes_the_connection(cluster)).await?;
    assert_eq!(metric(cluster, PANICS).await?, 2 * PROTOCOLS);
    for point in [AT_WRITE, AT_DELIVERY] {
        check!(panic_releases_the_leases(cluster, point)).await?;
    }
    panic_deletes_the_exclusive_queues(cluster).await?;
    panic_in_a_request_is_answered(cluster).await?;

    let released = async || {
        ensure!(metric(cluster, "quorate_connections").await? <= connections);
        ensure!(metric(cluster, "quorate_sessions_attached").await? == 1);
        Ok(())
    };
    nodes.wait_until_ok("only the bystander", released).await?;
    let finding = "quorate_node_finding{kind=\"connection-panic\"}";
    assert_eq!(metric(cluster, finding).await?, 1);
    cluster.send(&bystander, 1).await?;
    unharmed.receive(&bystander).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_test_fails_although_the_node_survives_the_panic() -> Result<()> {
    let cluster = Secured::of(injecting(), 1).await?;
    panic_in_a_login_closes_the_connection::<Amqp>(&cluster).await?;
    let nodes = cluster.nodes.cluster();
    // jepsen-lite looks for the same words in the logs of real processes.
    let logged = async || no_bugs_in_logs(nodes, &[" ERROR "]).err();
    let bug = nodes.wait_until("the line", logged).await?.to_string();
    ensure!(bug.contains("panicked at") && bug.contains("amqp"), "{bug}");
    ensure!(nodes.is_running(0));
    ensure!(catch_unwind(AssertUnwindSafe(|| drop(cluster))).is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_on_a_task_of_the_node_stops_it() -> Result<()> {
    const EXIT_BUG: i32 = 14;
    let mut cluster = injecting().start().await?;
    let client = cluster.client().await?;
    tokio::select! {
        Ok(_) = client.declare_queue(AT_PROPOSE).send() => bail!("it was served"),
        status = cluster.wait_exit(0) => assert_eq!(status?.code(), Some(EXIT_BUG)),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_client_can_inject_a_panic_by_itself() -> Result<()> {
    let cluster = Secured::start(1).await?;
    Amqp::publisher(&cluster.user_named(AT_LOGIN).await?, Body::Bytes(1)).await?;
    assert_eq!(metric(&cluster, PANICS).await?, 0);
    Ok(())
}

async fn panic_in_a_login_closes_the_connection<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = cluster.user_named(AT_LOGIN).await?;
    is_closed(D::publisher(&caller, Body::Bytes(1)).await)
}

async fn panic_in_a_write_closes_the_connection<D: Driver>(cluster: &Secured) -> Result<()> {
    let caller = cluster.user().await?;
    let mut consumer = D::consumer(&caller).await?;
    send_marked(cluster, &caller).await?;
    is_closed(consumer.receive(&caller).await)
}

/// On gRPC and in an event stream, a task that the request has spawned takes the deliveries.
async fn panic_releases_the_leases<D: Driver>(cluster: &Secured, point: &str) -> Result<()> {
    let caller = cluster
        .user_named(if point == AT_WRITE { "user" } else { point })
        .await?;
    let mut consumer = D::consumer(&caller).await?;
    if point == AT_WRITE {
        cluster.send(&caller, 1).await?;
        consumer.receive(&caller).await?;
    }
    send_marked(cluster, &caller).await?;
    is_closed(consumer.receive(&caller).await)?;
    let released = async || {
        let counts = cluster.root.describe_queue(&caller.queue).await?.counts;
        ensure!(counts.leased == 0 && counts.acked == 0, "{counts:?}");
        Ok(())
    };
    cluster
        .nodes
        .cluster()
        .wait_until_ok("the release", released)
        .await
}

async fn panic_deletes_the_exclusive_queues(cluster: &Secured) -> Result<()> {
    const EXCLUSIVE: u8 = 4;
    let caller = cluster.user().await?;
    let mut owner = Amqp::consumer(&caller).await?;
    let declare = [&[0, 0][..], &short("own"), &[EXCLUSIVE, 0, 0, 0, 0]].concat();
    owner.ask_with_frames(&method(1, (50, 10), &declare)).await?;
    cluster.root.describe_queue("own").await?;
    send_marked(cluster, &caller).await?;
    is_closed(owner.receive(&caller).await)?;
    let deleted = async || cluster.root.describe_queue("own").await.err();
    let error = cluster
        .nodes
        .cluster()
        .wait_until("the deletion", deleted)
        .await?;
    ensure!(error.to_string().contains("own"), "{error}");
    Ok(())
}

/// The HTTP API, the management API and the metrics.
async fn panic_in_a_request_is_answered(cluster: &Secured) -> Result<()> {
    for (point, port, path, answer) in [
        (AT_REQUEST, "web", "/api/v1/queues", "HTTP/1.1 500"),
        (AT_REQUEST, "web", "/api/queues", "HTTP/1.1 500"),
        (AT_LOGIN, "web", "/api/overview", ""),
        (AT_LOGIN, "http", "/metrics", ""),
    ] {
        let (caller, before) = (cluster.user_named(point).await?, metric(cluster, PANICS).await?);
        cluster.root.set_role(&caller.user, Role::Admin).await?;
        let login = caller.authorization().context("it has a token")?;
        let mut socket = caller.connect(port).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {login}\r\n\r\n");
        socket.send(request).await?;
        let response = socket
            .rest()
            .await
            .with_context(|| format!("{path} stays open"))?;
        ensure!(
            response.get(..12).unwrap_or_default() == answer,
            "{path}: {response}"
        );
        assert_eq!(metric(cluster, PANICS).await?, before + 1, "{path}");
    }
    Ok(())
}

async fn send_marked(cluster: &Secured, caller: &Caller) -> Result<()> {
    let message = Message::new(AT_WRITE).routing_key(&caller.user);
    cluster
        .root
        .publish(Target::exchange("amq.pubsub"), message)
        .await?;
    Ok(())
}

fn is_closed<T>(outcome: Result<T>) -> Result<()> {
    match outcome {
        Ok(_) => bail!("it was served"),
        Err(error) if error.is::<Elapsed>() => bail!("it is still open"),
        Err(_) => Ok(()),
    }
}

async fn metric(cluster: &Secured, series: &str) -> Result<usize> {
    let caller = Caller {
        ports: cluster.ports(0),
        user: "root".to_owned(),
        secret: Some(PASSWORD.to_owned()),
        queue: String::new(),
        heartbeat_seconds: 0,
    };
    let login = caller.authorization().context("it has a password")?;
    let mut socket = caller.connect("http").await?;
    socket
        .send(format!(
            "GET /metrics HTTP/1.0\r\nHost: localhost\r\nAuthorization: {login}\r\n\r\n"
        ))
        .await?;
    let page = socket.rest().await?;
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("{series} is missing"))?.parse()?)
}
