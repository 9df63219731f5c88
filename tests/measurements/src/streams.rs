//! Measures the memory and the seek time of a growing stream, the cost of a history, and the effect of a reader on another queue.
//!
//! ```text
//! just measure streams memory
//! just measure streams history
//! just measure streams neighbour
//! ```

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Client, Message, StreamItem, StreamStart};
use quorate_load::{Shape, Workload};
use quorate_test_cluster::Cluster;
use tokio::sync::oneshot::{self, error::TryRecvError};

#[derive(Debug, Subcommand)]
pub(crate) enum Measure {
    /// The memory of a node and the time of a seek, with a tenth of the messages and with all
    Memory {
        /// How many messages, in thousands
        #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(10..))]
        thousands: u64,
    },
    /// The rate of a queue with a history, and without one
    History,
    /// The latency of a queue while a reader reads a stream from its start, and without one
    Neighbour,
}

const BODY_BYTES: usize = 256;
/// Messages in one request.
const BATCH: u64 = 1_000;
/// Each comparison alternates this often between its two cases, because the speed of a machine drifts.
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(10);

#[tokio::main]
pub(crate) async fn run(measure: Measure) -> Result<()> {
    let nodes = if matches!(measure, Measure::Memory { .. }) {
        1
    } else {
        3
    };
    let cluster = Cluster::builder(nodes).default_threads().start().await?;
    let client = cluster.client().await?;
    client.declare_queue("events").queue_type("stream").send().await?;
    match measure {
        Measure::Memory { thousands } => memory(&cluster, &client, thousands).await,
        Measure::History => history(&cluster, &client).await,
        Measure::Neighbour => neighbour(&cluster, &client).await,
    }
}

async fn memory(cluster: &Cluster, client: &Client, thousands: u64) -> Result<()> {
    let mut resident = Vec::new();
    for batches in [0..thousands / 10, thousands / 10..thousands] {
        let messages = batches.end * BATCH;
        fill(client, batches).await?;
        // The log and its pages in memory vary with the time since the last snapshot.
        client.cluster().snapshot(&cluster.endpoint(0)).await?;
        tokio::time::sleep(ROUND).await;
        let [by_offset, by_time] = seek_times(client, messages).await?;
        let bytes = cluster.usage().await?[0].resident_bytes;
        println!(
            "{messages} messages: {} MiB; a seek takes {by_offset:.1?} by offset and {by_time:.1?} by time",
            bytes >> 20
        );
        resident.push((messages as f64, bytes as f64));
    }
    let growth = (resident[1].1 - resident[0].1) / (resident[1].0 - resident[0].0);
    println!("each further message: {growth:.1} bytes");
    Ok(())
}

/// The medians of the times until the first message, for starts all over the stream.
async fn seek_times(client: &Client, messages: u64) -> Result<[Duration; 2]> {
    const SEEKS: u64 = 101;
    let first_message = async |start| {
        let began = Instant::now();
        let mut reader = client.read_stream("events").from(start).open().await?;
        match reader.next().await.context("the reader has ended")?? {
            StreamItem::Message(message) => Ok((began.elapsed(), message.entered_at_ms)),
            StreamItem::Missed(range) => anyhow::bail!("{range:?} is missing"),
        }
    };
    let (mut by_offset, mut by_time) = (Vec::new(), Vec::new());
    for number in 0..SEEKS {
        by_offset.push(first_message(StreamStart::Offset(number * 37 % SEEKS * (messages / SEEKS))).await?);
    }
    for (_, at) in &by_offset {
        by_time.push(first_message(StreamStart::AtMs(*at)).await?);
    }
    Ok([by_offset, by_time].map(|mut seeks| {
        seeks.sort();
        seeks[seeks.len() / 2].0
    }))
}

async fn history(cluster: &Cluster, client: &Client) -> Result<()> {
    client.declare_queue("plain").send().await?;
    let kept = client
        .declare_queue("kept")
        .keep_acked(Duration::from_secs(3_600));
    kept.keep_bytes(10 << 30).send().await?;
    for body_bytes in [BODY_BYTES, 1_024] {
        let mut rates = [0.0; 2];
        for _ in 0..ROUNDS {
            for (queue, rate) in ["plain", "kept"].into_iter().zip(&mut rates) {
                let shape = Shape {
                    body_bytes,
                    ..shape(16, None)
                };
                *rate += load(cluster, queue, shape).await?.0 / ROUNDS as f64;
            }
        }
        let [plain, kept] = rates;
        println!(
            "{body_bytes} bytes: {plain:.0} acks/s without a history, {kept:.0} with one: {:.2}",
            kept / plain
        );
    }
    Ok(())
}

async fn neighbour(cluster: &Cluster, client: &Client) -> Result<()> {
    client.declare_queue("jobs").send().await?;
    fill(client, 0..2_000).await?;
    // The leader serves the queue too.
    let leader = cluster.endpoint(cluster.leader().await?);
    for _ in 0..ROUNDS {
        let (_, usual) = load(cluster, "jobs", shape(1, Some(500.0))).await?;
        let (stop, stopped) = oneshot::channel();
        let leader = leader.clone();
        let reader = tokio::task::spawn_blocking(|| read_until(stopped, leader));
        let (_, beside) = load(cluster, "jobs", shape(1, Some(500.0))).await?;
        drop(stop);
        let rate = reader.await??;
        let ratio = beside.as_secs_f64() / usual.as_secs_f64();
        println!(
            "p99 from publish to delivery: {usual:.1?} alone, {beside:.1?} beside a reader of {rate:.0}/s: {ratio:.2}"
        );
    }
    Ok(())
}

/// Reads the stream again and again, and returns the messages per second. It has a runtime of its own, as another application would.
#[tokio::main(flavor = "current_thread")]
async fn read_until(mut stopped: oneshot::Receiver<()>, node: String) -> Result<f64> {
    let client = Client::connect([node]).await?;
    let (began, mut messages) = (Instant::now(), 0_u32);
    loop {
        let read = client.read_stream("events").from(StreamStart::First).until_end();
        let mut reader = read.open().await?;
        while reader.next().await.transpose()?.is_some() {
            messages += 1;
            if stopped.try_recv() != Err(TryRecvError::Empty) {
                return Ok(f64::from(messages) / began.elapsed().as_secs_f64());
            }
        }
    }
}

async fn fill(client: &Client, batches: Range<u64>) -> Result<()> {
    let batch = || (0..BATCH).map(|_| Message::new(vec![b'x'; BODY_BYTES]));
    let published = stream::iter(batches).map(|_| client.publish_all("events", batch()));
    Ok(published
        .buffer_unordered(2)
        .try_for_each(async |_| Ok(()))
        .await?)
}

fn shape(clients: usize, rate: Option<f64>) -> Shape {
    Shape {
        publishers: clients,
        consumers: clients,
        window: 64,
        prefetch: 64,
        body_bytes: BODY_BYTES,
        rate,
        count: None,
    }
}

/// The acks per second of one round, and the 99th percentile of the time from a publish to its delivery.
async fn load(cluster: &Cluster, queue: &str, shape: Shape) -> Result<(f64, Duration)> {
    let mut workload = Workload::new(cluster.client().await?, queue, shape);
    workload.consume();
    workload.publish();
    tokio::time::sleep(ROUND / 5).await;
    workload.begin_measuring();
    let (from, began) = (workload.counts().acked, Instant::now());
    tokio::time::sleep(ROUND).await;
    let rate = (workload.counts().acked - from) as f64 / began.elapsed().as_secs_f64();
    workload.stop_publishing().await;
    workload.drain(30 * ROUND).await?;
    let outcome = workload.finish().await;
    ensure!(
        outcome.verdict.is_clean(),
        "messages were lost: {:?}",
        outcome.verdict
    );
    Ok((
        rate,
        Duration::from_micros(outcome.end_to_end.value_at_quantile(0.99)),
    ))
}
