//! Measures a cluster that is offered three times its peak throughput.
//!
//! ```text
//! just measure overload --seconds 120
//! ```
//!
//! The peak is the throughput of 16 publishers with windows of 64. The overload offers `--times` that rate, from enough
//! publishers to far exceed a node's admission limit, with the same 16 consumers. Each output line has the confirms and
//! acks per second since the previous line, the peak memory of each node, and the number of unconfirmed publishes. A
//! machine's speed drifts, so the peak is measured again afterwards, and the percentages refer to the mean of both
//! peaks.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use quorate_load::{Shape, Workload};
use quorate_test_cluster::Cluster;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// Duration of the overload in seconds
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(10..))]
    seconds: u64,
    /// Offered load as a multiple of the peak throughput
    #[arg(long, default_value_t = 3.0)]
    times: f64,
    /// Number of publishers, each with up to 1,000 publishes in flight
    #[arg(long, default_value_t = 160)]
    publishers: usize,
    /// Storage engine for the Raft log
    #[arg(long, default_value = "sled", value_parser = ["sled", "segments"])]
    log_engine: String,
}

/// Duration of the peak measurement, and the interval between output lines.
const STEP: Duration = Duration::from_secs(10);
/// Timeout for draining the queue.
const LIMIT: Duration = Duration::from_secs(10 * 60);

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let Arguments {
        seconds,
        times,
        publishers,
        log_engine,
    } = arguments;
    let cluster = Cluster::builder(3)
        .default_threads()
        .log_engine(&log_engine)
        .start()
        .await?;
    let client = cluster.client().await?;
    let term = client.cluster().status().await?.term;

    let before = peak(&cluster).await?;
    let mut load = begin(&cluster, "busy", publishers, 1_000, Some(before * times)).await?;
    let began = Instant::now();
    let from = load.counts();
    while began.elapsed() < Duration::from_secs(seconds) {
        let now = rates(&load, STEP).await;
        let what = format!("{times} times that, {:.0} s", began.elapsed().as_secs_f64());
        line(&cluster, &what, now, load.counts().not_confirmed).await?;
    }
    let (to, took) = (load.counts(), began.elapsed().as_secs_f64());
    let confirmed = (to.confirmed - from.confirmed) as f64 / took;
    let acked = (to.acked - from.acked) as f64 / took;
    let problem = load.problem();
    load.stop_publishing().await;
    load.drain(LIMIT).await?;
    let verdict = load.finish().await.verdict;
    ensure!(verdict.is_clean(), "messages were lost: {verdict:?}");
    let peak = f64::midpoint(before, peak(&cluster).await?);
    println!(
        "{:.0} % of the peak confirmed, {:.0} % acked; {} refused, {} unknown; elections: {}",
        100.0 * confirmed / peak,
        100.0 * acked / peak,
        verdict.refused,
        verdict.unknown,
        client.cluster().status().await?.term - term,
    );
    if let Some(problem) = problem {
        println!("the first problem: {problem}");
    }
    Ok(())
}

/// Measures confirms per second under a sustainable load.
async fn peak(cluster: &Cluster) -> Result<f64> {
    let mut calm = begin(cluster, "calm", 16, 64, None).await?;
    let peak = rates(&calm, STEP).await;
    calm.stop_publishing().await;
    calm.drain(LIMIT).await?;
    ensure!(calm.finish().await.verdict.is_clean(), "messages were lost");
    line(cluster, "peak", peak, 0).await?;
    Ok(peak.0)
}

async fn begin(
    cluster: &Cluster,
    queue: &str,
    publishers: usize,
    window: usize,
    rate: Option<f64>,
) -> Result<Workload> {
    let client = cluster.client().await?;
    client.declare_queue(queue).max_deliveries(0).send().await?;
    let shape = Shape {
        publishers,
        consumers: 16,
        window,
        prefetch: 64,
        body_bytes: 1024,
        rate,
        count: None,
    };
    // The consumers have their own connection, like a separate program.
    let clients = [
        vec![client; publishers],
        vec![cluster.client().await?; shape.consumers],
    ];
    let mut workload = Workload::spread(clients.concat(), queue, shape);
    workload.consume();
    workload.publish();
    tokio::time::sleep(Duration::from_secs(2)).await;
    Ok(workload)
}

/// Measures confirms and acks per second over `length`.
async fn rates(workload: &Workload, length: Duration) -> (f64, f64) {
    let (from, began) = (workload.counts(), Instant::now());
    tokio::time::sleep(length).await;
    let (to, took) = (workload.counts(), began.elapsed().as_secs_f64());
    (
        (to.confirmed - from.confirmed) as f64 / took,
        (to.acked - from.acked) as f64 / took,
    )
}

async fn line(
    cluster: &Cluster,
    what: &str,
    (confirmed, acked): (f64, f64),
    not_confirmed: u64,
) -> Result<()> {
    let memory = cluster
        .usage()
        .await?
        .into_iter()
        .map(|used| (used.resident_peak_bytes >> 20).to_string());
    println!(
        "{what:24} {confirmed:7.0} confirmed/s {acked:7.0} acked/s, MiB of peak memory: {}, not confirmed: {not_confirmed}",
        memory.collect::<Vec<_>>().join(" ")
    );
    Ok(())
}
