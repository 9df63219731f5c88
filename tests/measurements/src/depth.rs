//! Measures the memory, disk use and recovery times of a cluster with a deep queue.
//!
//! ```text
//! just measure depth --messages 1000000 --size 1024
//! ```
//!
//! Fills a queue, kills all nodes at once when they have the most log to replay, and restarts them. Under a paced load,
//! it then snapshots all nodes and replaces a follower with an empty node (unless `--no-wipe` is given). Finally it
//! drains the queue, checks the deliveries, and waits for the disk space to be freed. It refuses to start if the disk
//! has too little free space.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use quorate_client::Client;
use quorate_load::{Shape, Workload, disk_space};
use quorate_test_cluster::Cluster;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// Number of messages in the queue
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    messages: u64,
    /// Size of a message body in bytes
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Skip the replacement of a follower
    #[arg(long)]
    no_wipe: bool,
    /// Storage engine for the Raft log
    #[arg(long, default_value = "sled", value_parser = ["sled", "segments"])]
    log_engine: String,
}

/// Messages per second of the background load.
const RATE: f64 = 5_000.0;
/// Timeout of each step.
const LIMIT: Duration = Duration::from_secs(30 * 60);
/// Disk use is polled until it has not shrunk for this long.
const SETTLED: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let Arguments {
        messages,
        size,
        no_wipe,
        log_engine,
    } = arguments;
    let dir = std::env::temp_dir();
    disk_space::check(
        &dir,
        3,
        disk_space::needed(3, messages, size as u64),
        disk_space::free(&dir)?,
    )?;
    let mut cluster = Cluster::builder(3)
        .default_threads()
        .log_engine(&log_engine)
        .start()
        .await?;
    let client = cluster.client().await?;
    let mut deep = workload(&client, "deep", size, None, Some(messages)).await?;

    let began = Instant::now();
    deep.publish();
    while !deep.has_published() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    report("filled", &cluster, began, Some(messages)).await?;

    cluster.kill_together(&[0, 1, 2]).await?;
    let began = Instant::now();
    let failed = cluster.start_together(&[0, 1, 2]).await?;
    ensure!(failed.is_empty(), "not all nodes start: {failed:?}");
    cluster.ready().await?;
    report("ready after kill -9 of all", &cluster, began, None).await?;

    let load = Beside::begin(&client, size).await?;
    let began = Instant::now();
    let endpoints: Vec<_> = (0..3)
        .map(|node| format!("127.0.0.1:{}", cluster.ports(node).client))
        .collect();
    let cluster_of = client.with_timeout(LIMIT).cluster();
    let snapshots = endpoints.iter().map(|endpoint| cluster_of.snapshot(endpoint));
    futures_util::future::try_join_all(snapshots).await?;
    report("snapshots written", &cluster, began, None).await?;
    load.end().await?;

    if !no_wipe {
        replace_follower(&mut cluster, &client, size).await?;
    }

    let began = Instant::now();
    deep.consume();
    deep.drain(LIMIT).await?;
    report("drained", &cluster, began, Some(messages)).await?;
    let verdict = deep.finish().await.verdict;
    ensure!(verdict.is_clean(), "messages were lost: {verdict:?}");
    println!(
        "{:28} {} confirmed, {} acked, {} redelivered",
        "checked", verdict.confirmed, verdict.acked, verdict.redelivered
    );

    let began = Instant::now();
    let (mut least, mut shrunk) = (u64::MAX, began);
    while shrunk.elapsed() < SETTLED {
        let now = (0..3).map(|node| cluster.disk_bytes(node)).sum();
        if now < least {
            (least, shrunk) = (now, Instant::now());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    report("disk after that", &cluster, began, None).await?;
    Ok(())
}

async fn workload(
    client: &Client,
    queue: &str,
    size: usize,
    rate: Option<f64>,
    count: Option<u64>,
) -> Result<Workload> {
    client
        .declare_queue(queue)
        .max_deliveries(0)
        .send()
        .await
        .context("declare the queue")?;
    let shape = Shape {
        publishers: 16,
        consumers: 16,
        window: 256,
        prefetch: 256,
        body_bytes: size,
        rate,
        count,
    };
    Ok(Workload::new(client.clone(), queue, shape))
}

/// A paced load, and how long its confirms take.
struct Beside(Workload);

impl Beside {
    async fn begin(client: &Client, size: usize) -> Result<Self> {
        let mut load = workload(client, "beside", size, Some(RATE), None).await?;
        load.consume();
        load.publish();
        tokio::time::sleep(Duration::from_secs(3)).await;
        load.begin_measuring();
        Ok(Beside(load))
    }

    async fn end(self) -> Result<()> {
        let Beside(mut load) = self;
        load.stop_publishing().await;
        load.drain(LIMIT).await?;
        let outcome = load.finish().await;
        ensure!(
            outcome.verdict.is_clean(),
            "messages were lost: {:?}",
            outcome.verdict
        );
        let milliseconds = |quantile| outcome.confirm_latency.value_at_quantile(quantile) as f64 / 1e3;
        println!(
            "{:28} confirmed after {:.1} ms, p99 {:.1} ms",
            format!("  meanwhile at {RATE}/s"),
            milliseconds(0.5),
            milliseconds(0.99)
        );
        Ok(())
    }
}

/// Empties a follower and adds it again, under a paced load.
async fn replace_follower(cluster: &mut Cluster, client: &Client, size: usize) -> Result<()> {
    let wiped = (cluster.leader().await? + 1) % 3;
    cluster.kill(wiped).await?;
    cluster.wipe(wiped)?;
    cluster.restart(wiped).await?;
    cluster
        .wait_until("the emptied node to wait", async || {
            let status = cluster.status(wiped).await.ok()?;
            (status.role == "waiting").then_some(())
        })
        .await?;
    let load = Beside::begin(client, size).await?;
    let began = Instant::now();
    let peer = format!("127.0.0.1:{}", cluster.ports(wiped).peer);
    match client.cluster().add(&peer).await {
        Ok(_) => {}
        // The operation continues after the request times out.
        Err(error) if error.may_have_applied() => {}
        Err(error) => return Err(error.into()),
    }
    let goal = client.cluster().status().await?.applied_index;
    loop {
        ensure!(began.elapsed() < LIMIT, "the emptied node does not catch up");
        let status = cluster.status(wiped).await;
        if status.is_ok_and(|status| status.applied_index >= goal) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    report("emptied follower caught up", cluster, began, None).await?;
    load.end().await
}

/// Prints the duration of a step and each node's memory and disk use.
async fn report(what: &str, cluster: &Cluster, began: Instant, messages: Option<u64>) -> Result<()> {
    let seconds = began.elapsed().as_secs_f64();
    let rate = messages.map_or_else(String::new, |messages| {
        format!(" {:.0}/s", messages as f64 / seconds)
    });
    let mut nodes = Vec::new();
    for (node, used) in (0..).zip(cluster.usage().await?) {
        let parts = cluster.status(node).await?.disk;
        let log = parts.iter().find(|part| part.part == "log");
        nodes.push(format!(
            "{}/{}/{}",
            used.resident_peak_bytes >> 20,
            cluster.disk_bytes(node) >> 20,
            log.map_or(0, |log| log.disk_bytes >> 20)
        ));
    }
    println!(
        "{what:28} {seconds:6.1} s{rate}, MiB of peak memory/disk/log on disk: {}",
        nodes.join(" ")
    );
    Ok(())
}
