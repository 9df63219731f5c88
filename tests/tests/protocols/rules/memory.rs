//! Connections draw on one memory budget. Each cell has its own node, because memory cannot be attributed otherwise.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::future::{join_all, try_join_all};
use quorate_test_cluster::Cluster;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::drivers::{Body, Caller, Driver};
use super::{Secured, all};

/// The budget is then 128 MiB. An idle node and the allocator's freed pages take about 200 MiB more.
const MEMORY_MAX: &str = "512MiB";
/// Without a budget, so many connections hold more than `MEMORY_MAX`.
const GREEDY: usize = 40;
/// In the log line of a connection that is closed for its memory.
const CLOSED: &str = "reads too slowly";
const DELIVERY_BYTES: usize = 8 << 20;
/// For connections without a login: 128 KiB each, and ample slack for the allocator and for code that is paged in.
const GROWTH_BYTES_MAX: u64 = 24 << 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn greedy_connections() -> Result<()> {
    // Limits the nodes that run at a time.
    let nodes = &Semaphore::new(3);
    let outcomes = [
        check!(input_without_login_costs_little(nodes)).await,
        check!(unfinished_requests_stop_nobody_else(nodes)).await,
        check!(answered_request_holds_nothing(nodes): WebSocket).await,
        check!(unread_deliveries_stop_nobody_else(nodes)).await,
    ];
    all("\n", outcomes)
}

async fn input_without_login_costs_little<D: Driver>(nodes: &Semaphore) -> Result<()> {
    let (_turn, cluster) = (nodes.acquire().await?, start().await?);
    let mut caller = cluster.user().await?;
    D::publisher(&caller, Body::Bytes(1)).await?;
    caller.secret = None;
    let before = resident_bytes(&cluster).await?;
    let [opening, repeated] = D::NOISE;
    let noise = repeated.repeat((4 << 20) / repeated.len());
    let flood = async |port| {
        let mut socket = caller.connect(port).await?;
        socket.send(opening).await?;
        sleep(Duration::from_millis(100)).await;
        socket.send(&noise).await?;
        pending::<Result<()>>().await
    };
    let greedy = async {
        let publishes = (0..8).map(|_| D::publisher(&caller, Body::Unfinished));
        tokio::join!(join_all(publishes), join_all(D::PORTS.map(flood)))
    };
    let grown = beside(greedy, settled_bytes(&cluster))
        .await?
        .saturating_sub(before);
    ensure!(grown < GROWTH_BYTES_MAX, "the node grew by {} MiB", grown >> 20);
    Ok(())
}

async fn unfinished_requests_stop_nobody_else<D: Driver>(nodes: &Semaphore) -> Result<()> {
    let (_turn, cluster) = (nodes.acquire().await?, start().await?);
    let (caller, other) = (cluster.user().await?, cluster.user().await?);
    let mut greedy = try_join_all((0..GREEDY).map(|_| D::open(&caller, D::PORTS[0]))).await?;
    let publishes = greedy
        .iter_mut()
        .map(|connection| connection.publish(&caller, Body::Unfinished));
    beside(join_all(publishes), is_served::<D>(&cluster, &other)).await
}

/// A connection that kept the buffer of its largest request would be the largest holder, and slow.
async fn answered_request_holds_nothing<D: Driver>(nodes: &Semaphore) -> Result<()> {
    let (_turn, cluster) = (nodes.acquire().await?, start().await?);
    let caller = cluster.user().await?;
    let mut connection = D::publisher(&caller, Body::Bytes(13_000_000)).await?;
    let greedy = join_all((0..GREEDY / 2).map(|_| D::publisher(&caller, Body::Unfinished)));
    let stays_open = async {
        while !has_logged(&cluster, CLOSED) {
            connection.publish(&caller, Body::Bytes(1)).await?;
            sleep(Duration::from_millis(200)).await;
        }
        connection.publish(&caller, Body::Bytes(1)).await
    };
    beside(greedy, stays_open).await
}

async fn unread_deliveries_stop_nobody_else<D: Driver>(nodes: &Semaphore) -> Result<()> {
    let (_turn, cluster) = (nodes.acquire().await?, start().await?);
    let (caller, other) = (cluster.user().await?, cluster.user().await?);
    // One message reaches all these queues, and is stored once.
    let consumers = (0..GREEDY).map(async |number| {
        let queue = format!("{}.{number}", caller.queue);
        let caller = Caller {
            queue,
            ..caller.clone()
        };
        cluster.declare(&caller).await?;
        D::consumer(&caller).await
    });
    let mut greedy = try_join_all(consumers).await?;
    // On a busy machine, encoding these deliveries stalls a debug build for longer than a client may be silent.
    let stay = async {
        while !has_logged(&cluster, CLOSED) && !has_logged(&cluster, "unread output moves to disk") {
            join_all(greedy.iter_mut().map(D::keep_alive)).await;
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    };
    tokio::try_join!(cluster.send(&caller, DELIVERY_BYTES), stay)?;
    is_served::<D>(&cluster, &other).await
}

async fn start() -> Result<Secured> {
    Secured::of(Cluster::builder(1).setting("memory-max", MEMORY_MAX), 1).await
}

fn has_logged(cluster: &Secured, text: &str) -> bool {
    let log = std::fs::read_to_string(cluster.nodes.cluster().log_file(0));
    log.is_ok_and(|log| log.contains(text))
}

/// Keeps the greedy clients running during a check. The node may pause them or close them.
async fn beside<T>(greedy: impl Future, check: impl Future<Output = T>) -> T {
    let greedy = async {
        let _held = greedy.await;
        pending().await
    };
    tokio::select! {
        outcome = check => outcome,
        never = greedy => never,
    }
}

async fn is_served<D: Driver>(cluster: &Secured, caller: &Caller) -> Result<()> {
    let resident = settled_bytes(cluster).await? >> 20;
    let no_alarm = || {
        let log = std::fs::read_to_string(cluster.nodes.cluster().log_file(0))?;
        let alarm = log
            .lines()
            .find_map(|line| line.split_once("publishes are refused: "));
        alarm.map_or(Ok(()), |(_, why)| Err(anyhow!("the alarm was raised: {why}")))
    };
    no_alarm()?;
    for bytes in [1, 1 << 20] {
        // Until slow connections are closed, other publishes wait, and one over gRPC is refused for its client to retry.
        let publish = async || match D::publisher(caller, Body::Bytes(bytes)).await {
            Err(error) if D::PORTS[0] == "client" && error.to_string().starts_with("OVERLOADED") => None,
            published => Some(published),
        };
        let nodes = cluster.nodes.cluster();
        let published = nodes.wait_until("memory for a publish", publish).await.flatten();
        no_alarm()?;
        published.with_context(|| format!("a publish of {bytes} bytes, at {resident} MiB"))?;
    }
    Ok(())
}

/// The node's resident memory, once it has stopped growing.
async fn settled_bytes(cluster: &Secured) -> Result<u64> {
    let mut earlier = 0;
    loop {
        let bytes = resident_bytes(cluster).await?;
        if bytes < earlier + (1 << 20) {
            return Ok(bytes.max(earlier));
        }
        earlier = bytes;
        sleep(Duration::from_secs(1)).await;
    }
}

async fn resident_bytes(cluster: &Secured) -> Result<u64> {
    let (nodes, client) = (cluster.nodes.cluster(), cluster.root.cluster());
    let usage = async || client.usage_of(&nodes.endpoint(0)).await.ok();
    Ok(nodes.wait_until("the node's usage", usage).await?.resident_bytes)
}
