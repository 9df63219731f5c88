//! Measures whether the cost per message grows with queue depth, queue count, consumer count or uptime.
//!
//! ```text
//! just measure growth
//! ```
//!
//! Each case runs the same load for `--seconds`: 16 publishers and 16 consumers with windows of 64. Each output
//! line has the CPU time of all nodes per million messages, and the messages per second. A single line is
//! unreliable on a shared machine; compare the first and last line of each section.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use quorate_client::Client;
use quorate_load::usage::{Meter, Usage};
use quorate_load::{Shape, Workload};
use quorate_test_cluster::Cluster;
use quorate_tests::many_queues;

#[derive(Debug, Parser)]
pub(crate) struct Arguments {
    /// Length of each load
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Most messages in the queue
    #[arg(long, default_value_t = 1_000_000)]
    depth: u64,
    /// Most queues
    #[arg(long, default_value_t = 10_000)]
    queues: usize,
    /// Loads one after the other on one cluster
    #[arg(long, default_value_t = 10)]
    rounds: usize,
}

const SIZE: usize = 256;
const BACKLOG: u64 = 400_000;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    let seconds = Duration::from_secs(arguments.seconds);
    let steps = |most: u64| [0, most / 100, most / 10, most];

    println!("messages in the queue");
    for depth in steps(arguments.depth) {
        let cluster = Cluster::builder(3).default_threads().start().await?;
        let client = cluster.client().await?;
        let queue = fill(&client, depth).await?;
        println!("{depth:>12}  {}", load(&client, &queue, 16, seconds).await?);
    }

    println!("queues, each with nothing to do");
    for queues in steps(arguments.queues as u64) {
        let cluster = Cluster::builder(3).default_threads().start().await?;
        let client = cluster.client().await?;
        many_queues::declare(&client, usize::try_from(queues)?).await?;
        let queue = fill(&client, 0).await?;
        println!("{queues:>12}  {}", load(&client, &queue, 16, seconds).await?);
    }

    // Behind a backlog each consumer is sent what it has room for. Without one they take turns.
    for (what, depth) in [("behind a backlog", BACKLOG), ("that wait for messages", 0)] {
        println!("consumers {what}");
        for consumers in [16, 64, 256, 1_024] {
            let cluster = Cluster::builder(3).default_threads().start().await?;
            let client = cluster.client().await?;
            let queue = fill(&client, depth).await?;
            let cost = match depth {
                0 => load(&client, &queue, consumers, seconds).await?,
                _ => drain(&client, &queue, consumers).await?,
            };
            println!("{consumers:>12}  {cost}");
        }
    }

    println!("rounds on one cluster");
    let cluster = Cluster::builder(3).default_threads().start().await?;
    let client = cluster.client().await?;
    for round in 1..=arguments.rounds {
        let queue = fill(&client, 0).await?;
        println!("{round:>12}  {}", load(&client, &queue, 16, seconds).await?);
    }
    Ok(())
}

/// A queue with so many messages. Its name.
async fn fill(client: &Client, messages: u64) -> Result<String> {
    let queue = "growth".to_owned();
    client
        .declare_queue(queue.as_str())
        .max_deliveries(0)
        .send()
        .await?;
    if messages > 0 {
        let mut workload = Workload::new(client.clone(), queue.as_str(), shape(16, Some(messages)));
        workload.publish();
        while !workload.has_published() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let counts = workload.counts();
        ensure!(counts.confirmed == messages, "not all were confirmed: {counts:?}");
    }
    Ok(queue)
}

/// What a message costs under load.
async fn load(client: &Client, queue: &str, consumers: usize, length: Duration) -> Result<String> {
    let mut workload = Workload::new(client.clone(), queue, shape(consumers, None));
    workload.consume();
    workload.publish();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (meter, from, began) = (Meter::start(client).await, workload.counts(), Instant::now());
    tokio::time::sleep(length).await;
    let usage = meter.usage().await.context("a node does not tell what it used")?;
    let (to, took) = (workload.counts(), began.elapsed());
    let messages = (to.confirmed - from.confirmed) as f64;
    ensure!(messages > 0.0, "nothing was confirmed: {:?}", workload.problem());
    workload.stop_publishing().await;
    workload.finish().await;
    Ok(cost(usage, messages, took))
}

/// What it costs to consume a message of the backlog.
async fn drain(client: &Client, queue: &str, consumers: usize) -> Result<String> {
    let mut workload = Workload::new(client.clone(), queue, shape(consumers, None));
    let (meter, began) = (Meter::start(client).await, Instant::now());
    workload.consume();
    workload.drain(Duration::from_secs(600)).await?;
    let usage = meter.usage().await.context("a node does not tell what it used")?;
    Ok(cost(usage, BACKLOG as f64, began.elapsed()))
}

fn cost(usage: Usage, messages: f64, took: Duration) -> String {
    format!(
        "{:6.1} s of processor time for a million, {:6.0} a second",
        usage.cpu_seconds / messages * 1e6,
        messages / took.as_secs_f64()
    )
}

fn shape(consumers: usize, count: Option<u64>) -> Shape {
    Shape {
        publishers: 16,
        consumers,
        window: 64,
        prefetch: 64,
        body_bytes: SIZE,
        rate: None,
        count,
    }
}
