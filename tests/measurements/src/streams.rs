//! Measures the memory and the seek time of a growing stream, the cost of a history, and the effect of a reader on another queue.
//!
//! ```text
//! just measure streams memory
//! just measure streams history
//! just measure streams neighbour
//! ```

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::{Client, Message, StreamItem, StreamMessage, StreamStart};
use quorate_load::{Shape, Workload};
use quorate_test_cluster::Cluster;
use tokio::sync::oneshot::{self, error::TryRecvError};

#[derive(Debug, Subcommand)]
pub(crate) enum Measure {
    /// The memory and the seek times of two nodes, of which one has a tenth of the messages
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
const SEEKS: u64 = 101;
/// Each comparison alternates this often between its two cases, because the speed of a machine drifts.
const ROUNDS: usize = 3;
const ROUND: Duration = Duration::from_secs(10);

#[tokio::main]
pub(crate) async fn run(measure: Measure) -> Result<()> {
    match measure {
        Measure::Memory { thousands } => memory(thousands).await,
        Measure::History => history().await,
        Measure::Neighbour => neighbour().await,
    }
}

/// A cluster whose stream `events` has this many batches.
async fn start(nodes: usize, batches: u64) -> Result<(Cluster, Client)> {
    let cluster = Cluster::builder(nodes).default_threads().start().await?;
    let client = cluster.client().await?;
    client.declare_queue("events").queue_type("stream").send().await?;
    let batch = || (0..BATCH).map(|_| Message::new(vec![b'x'; BODY_BYTES]));
    let published = stream::iter(0..batches).map(|_| client.publish_all("events", batch()));
    (published.buffer_unordered(2).try_for_each(async |_| Ok(()))).await?;
    Ok((cluster, client))
}

/// A single node, and the places all over its stream at which the seeks start.
struct Seeker {
    cluster: Cluster,
    client: Client,
    messages: u64,
    /// For each seek, by offset and by time.
    starts: Vec<[StreamStart; 2]>,
}

async fn memory(thousands: u64) -> Result<()> {
    let seekers = [
        Seeker::start(thousands / 10).await?,
        Seeker::start(thousands).await?,
    ];
    let [few, many] = [0, 1].map(|it| seekers[it].messages);
    for (is_cached, cache) in [(true, "page cache"), (false, "disk")] {
        for (kind, name) in ["offset", "time"].into_iter().enumerate() {
            let [short, long] = seek_times(&seekers, kind, is_cached).await?;
            let ratio = long.as_secs_f64() / short.as_secs_f64();
            println!(
                "a seek by {name}, from the {cache}: {short:.1?} at {few}, {long:.1?} at {many}: {ratio:.2}"
            );
        }
    }
    let mut resident = Vec::new();
    for Seeker {
        cluster, messages, ..
    } in &seekers
    {
        let bytes = cluster.usage().await?[0].resident_bytes;
        println!("{messages} messages: {} MiB", bytes >> 20);
        resident.push(bytes as f64);
    }
    let growth = (resident[1] - resident[0]) / (many - few) as f64;
    println!("each further message: {growth:.1} bytes");
    Ok(())
}

/// The median for each node. Their seeks alternate, because the speed of a machine drifts.
async fn seek_times(seekers: &[Seeker; 2], kind: usize, is_cached: bool) -> Result<[Duration; 2]> {
    let mut times = [Vec::new(), Vec::new()];
    // The first of two passes fills the page cache.
    for _ in 0..=usize::from(is_cached) {
        times.iter_mut().for_each(Vec::clear);
        for number in 0..SEEKS as usize {
            for (seeker, times) in seekers.iter().zip(&mut times) {
                // The node of the last seek may still read ahead.
                tokio::time::sleep(Duration::from_millis(20)).await;
                if !is_cached {
                    drop_from_page_cache(&seeker.cluster.node_dir(0))?;
                }
                let began = Instant::now();
                first_message(&seeker.client, seeker.starts[number][kind]).await?;
                times.push(began.elapsed());
            }
        }
    }
    Ok(times.map(|mut times| {
        times.sort();
        times[times.len() / 2]
    }))
}

impl Seeker {
    async fn start(batches: u64) -> Result<Self> {
        let (cluster, client) = start(1, batches).await?;
        // The log and its pages in memory vary with the time since the last snapshot.
        client.cluster().snapshot(&cluster.endpoint(0)).await?;
        tokio::time::sleep(ROUND).await;
        let (messages, mut starts) = (batches * BATCH, Vec::new());
        for number in 0..SEEKS {
            let by_offset = StreamStart::Offset(number * 37 % SEEKS * (messages / SEEKS));
            let at = first_message(&client, by_offset).await?.entered_at_ms;
            starts.push([by_offset, StreamStart::AtMs(at)]);
        }
        Ok(Self {
            cluster,
            client,
            messages,
            starts,
        })
    }
}

async fn first_message(client: &Client, start: StreamStart) -> Result<StreamMessage> {
    let mut reader = client.read_stream("events").from(start).open().await?;
    match reader.next().await.context("the reader has ended")?? {
        StreamItem::Message(message) => Ok(message),
        StreamItem::Missed(range) => anyhow::bail!("{range:?} is missing"),
    }
}

fn drop_from_page_cache(path: &Path) -> Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| drop_from_page_cache(&entry?.path()));
    }
    ensure!(cfg!(target_os = "linux"), "this measurement needs Linux");
    // The node may have removed the file.
    #[cfg(target_os = "linux")]
    if let Ok(file) = fs::File::open(path) {
        nix::fcntl::posix_fadvise(file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    }
    Ok(())
}

async fn history() -> Result<()> {
    let (cluster, client) = &start(3, 0).await?;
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

async fn neighbour() -> Result<()> {
    let (cluster, client) = &start(3, 2_000).await?;
    client.declare_queue("jobs").send().await?;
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
