//! Measures what placements give and cost. `docs/performance.md` has the results.
//!
//! ```text
//! just measure scaling rate | space | purge | move | idle
//! ```

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::placement::MoveOutcome;
use quorate_client::{Client, Message, Publisher};
use quorate_test_cluster::Cluster;
use quorate_tests::program;
use tokio::time::{Instant, sleep, sleep_until};

/// Nodes and partitions. No partitions means an unplaced queue.
const SHAPES: [(usize, u32); 3] = [(3, 0), (3, 6), (6, 6)];
const BODY: &[u8] = &[b'x'; 256];

#[derive(Debug, Parser)]
pub(crate) enum Measure {
    /// Messages confirmed and acked per second, with a CPU limit for each node. Needs root, for cgroups
    Rate {
        /// Microseconds of CPU time for each node in 10 ms, as `docker run --cpu-period 10000 --cpu-quota` sets it
        #[arg(long, default_value_t = 1_500)]
        quota: u32,
        /// Flags of `quorate bench`
        #[arg(
            long,
            allow_hyphen_values = true,
            default_value = "--publishers 24 --consumers 6 --window 128 --prefetch 1000 --warm-up 4s --duration 15s"
        )]
        load: String,
    },
    /// The disk space of the fullest node
    Space {
        #[arg(long, default_value_t = 600_000)]
        messages: usize,
    },
    /// The confirm latency of one queue while another is purged
    Purge {
        #[arg(long, default_value_t = 1_000_000)]
        messages: usize,
    },
    /// The pause of a move, beside the time that publishing its messages of 1 KiB took
    Move {
        #[arg(long, default_value_t = 100_000)]
        messages: usize,
    },
    /// What an idle replica costs a node
    Idle,
}

#[tokio::main]
pub(crate) async fn run(measure: Measure) -> Result<()> {
    match measure {
        Measure::Rate { quota, load } => rate(quota, &load).await,
        Measure::Space { messages } => space(messages).await,
        Measure::Purge { messages } => purge(messages).await,
        Measure::Move { messages } => pause(messages).await,
        Measure::Idle => idle().await,
    }
}

async fn rate(quota: u32, load: &str) -> Result<()> {
    for (nodes, partitions) in SHAPES {
        let cluster = Cluster::builder(nodes).default_threads().start().await?;
        declare(&cluster, "q", partitions).await?;
        let limit = |node| CpuLimit::new(cluster.process_id(node).context("a node has ended")?, quota);
        let _limits = (0..nodes).map(limit).collect::<Result<Vec<_>>>()?;
        let (endpoints, size) = (cluster.endpoints().join(","), BODY.len());
        let command = format!("bench --json --endpoint {endpoints} --queue q --size {size} {load}");
        let told = program::run(&cluster, &Vec::from_iter(command.split_whitespace()))?.exits(0)?;
        let report: serde_json::Value = serde_json::from_str(&told.output)?;
        let steady = |field: &str| report["phases"][0][field].as_f64().context("no such figure");
        let (confirmed, acked) = (
            steady("confirmed")? / steady("seconds")?,
            steady("acked")? / steady("seconds")?,
        );
        println!("{nodes} nodes, {partitions} partitions: {confirmed:6.0} confirmed/s, {acked:6.0} acked/s");
    }
    Ok(())
}

async fn space(messages: usize) -> Result<()> {
    for (nodes, partitions) in SHAPES {
        let cluster = Cluster::builder(nodes).default_threads().start().await?;
        let client = declare(&cluster, "q", partitions).await?;
        fill(&client, "q", messages, BODY).await?;
        let mut most = 0;
        for node in 0..nodes {
            most = most.max(disk_bytes(&cluster.node_dir(node))?);
        }
        println!(
            "{nodes} nodes, {partitions} partitions: {} MiB on the fullest node",
            most >> 20
        );
    }
    Ok(())
}

async fn purge(messages: usize) -> Result<()> {
    for (nodes, partitions) in [(3, 0), (3, 1)] {
        let cluster = Cluster::builder(nodes).default_threads().start().await?;
        declare(&cluster, "full", partitions).await?;
        let client = declare(&cluster, "other", partitions).await?;
        fill(&client, "full", messages, BODY).await?;
        // The snapshots that the fill has caused are not usual.
        sleep(Duration::from_secs(15)).await;
        let publisher = client.publisher("other").start();
        publisher.send(BODY).await.await?;
        let usual = confirm_latency(&publisher, 10).await?;
        let purge = async { anyhow::Ok(client.purge_queue("full").send().await?) };
        let (during, _) = tokio::try_join!(confirm_latency(&publisher, 2), purge)?;
        println!(
            "{nodes} nodes, {partitions} partitions: p99 {usual:.1?} usually, {during:.1?} in the 2 s from the purge on"
        );
    }
    Ok(())
}

async fn pause(messages: usize) -> Result<()> {
    let cluster = Cluster::builder(3).default_threads().start().await?;
    for (placement, partitions) in [("one", 1), ("three", 3)] {
        declare(&cluster, placement, partitions).await?;
    }
    declare(&cluster, "other", 0).await?;
    let client = declare(&cluster, "moving", 0).await?;
    let began = Instant::now();
    fill(&client, "moving", messages, &[b'x'; 1_024]).await?;
    let publishing = began.elapsed();
    println!("publishing {messages} messages took {publishing:.2?}");
    let [moving, other] = ["moving", "other"].map(|queue| client.publisher(queue).start());
    for (to, way) in [
        ("one", "root to 1 partition"),
        ("three", "1 to 3 partitions"),
        ("root", "3 partitions to root"),
    ] {
        // Lets the snapshots of the last step finish.
        sleep(Duration::from_secs(5)).await;
        let request = || {
            client
                .move_queues(to)
                .queue("moving")
                .max_pause(Duration::from_secs(3_600))
        };
        let (estimate, has_ended) = (request().dry_run().await?.estimated_pause, Cell::new(false));
        let run = async {
            let id = request().start().await?.id.context("nothing was moved")?;
            let outcome = client.wait_for_move(id).await?;
            ensure!(matches!(outcome, MoveOutcome::Done), "{outcome:?}");
            // The source drops its messages afterwards.
            sleep(Duration::from_secs(1)).await;
            has_ended.set(true);
            Ok(())
        };
        let (gap, latency, ()) = tokio::try_join!(
            worst_latency(&moving, &has_ended),
            worst_latency(&other, &has_ended),
            Box::pin(run)
        )?;
        println!(
            "{way}: paused for {gap:.2?}, {:.2} times the publishing; estimated {estimate:.2?}; another queue waited at most {latency:.1?}",
            gap.div_duration_f64(publishing)
        );
    }
    Ok(())
}

/// The longest wait for a confirm, of one publish at a time.
async fn worst_latency(publisher: &Publisher, has_ended: &Cell<bool>) -> Result<Duration> {
    let mut worst = Duration::ZERO;
    while !has_ended.get() {
        let began = Instant::now();
        publisher.send(BODY).await.await?;
        worst = worst.max(began.elapsed());
        sleep(Duration::from_millis(5)).await;
    }
    Ok(worst)
}

async fn idle() -> Result<()> {
    const SHARDS: u32 = 12;
    const SPAN: Duration = Duration::from_secs(20);
    let cluster = Cluster::builder(3).default_threads().start().await?;
    let mut costs = Vec::new();
    for (queue, partitions) in [("plain", 0), ("placed", SHARDS)] {
        fill(&declare(&cluster, queue, partitions).await?, queue, 100, BODY).await?;
        sleep(SPAN / 4).await;
        let before = cluster.usage().await?;
        sleep(SPAN).await;
        let cost = |(after, before): (quorate_client::Usage, quorate_client::Usage)| {
            (
                (after.cpu - before.cpu).div_duration_f64(SPAN) * 100.0,
                after.resident_bytes as f64 / f64::from(1 << 20),
            )
        };
        costs.push(Vec::from_iter(
            cluster.usage().await?.into_iter().zip(before).map(cost),
        ));
    }
    for (without, with) in costs[0].iter().zip(&costs[1]) {
        let (cpu, memory) = (
            (with.0 - without.0) / f64::from(SHARDS),
            (with.1 - without.1) / f64::from(SHARDS),
        );
        println!("a node, for each of {SHARDS} idle shards: {cpu:.2} % of a core, {memory:.1} MiB");
    }
    Ok(())
}

/// Declares a queue, in a placement of its own if it has partitions.
async fn declare(cluster: &Cluster, name: &str, partitions: u32) -> Result<Client> {
    let client = cluster.client().await?.with_timeout(Duration::from_secs(120));
    // As `quorate bench` declares it.
    let mut queue = client.declare_queue(name).max_deliveries(0);
    if partitions > 0 {
        client.cluster().create_placement(name, partitions).await?;
        let is_ready = async || {
            client
                .cluster()
                .placements()
                .await
                .ok()
                .filter(|all| all.moves_left == 0)
        };
        cluster.wait_until("the placement", is_ready).await?;
        queue = queue.placement(name);
    }
    queue.send().await?;
    Ok(client)
}

/// A thousand groups spread the messages evenly over the partitions.
async fn fill(client: &Client, queue: &str, messages: usize, body: &'static [u8]) -> Result<()> {
    let publisher = client.publisher(queue).start();
    let send = |number: usize| publisher.send(Message::new(body).group((number % 1_000).to_string()));
    let confirms = stream::iter(0..messages).then(send).buffered(1_000);
    Ok(confirms.try_for_each(async |_| Ok(())).await?)
}

/// The 99th percentile at 1,000 publishes a second, each from its scheduled time.
async fn confirm_latency(publisher: &Publisher, seconds: u64) -> Result<Duration> {
    let (began, mut confirms) = (Instant::now(), Vec::new());
    for due in (0..seconds * 1_000).map(|millis| began + Duration::from_millis(millis)) {
        sleep_until(due).await;
        let confirm = publisher.send(BODY).await;
        confirms.push(tokio::spawn(async move { confirm.await.map(|_| due.elapsed()) }));
    }
    let mut latencies = try_join_all(confirms)
        .await?
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    latencies.sort_unstable();
    Ok(latencies[latencies.len() * 99 / 100])
}

fn disk_bytes(path: &Path) -> Result<u64> {
    let Ok(entries) = fs::read_dir(path) else {
        return Ok(fs::metadata(path).map_or(0, |file| file.blocks() * 512));
    };
    entries.map(|entry| disk_bytes(&entry?.path())).sum()
}

/// A cgroup, of version 1 or 2, with one process.
struct CpuLimit {
    group: PathBuf,
    process: u32,
}

impl CpuLimit {
    fn new(process: u32, quota: u32) -> Result<Self> {
        let (root, settings) = match Path::new("/sys/fs/cgroup/cpu").exists() {
            true => (
                "/sys/fs/cgroup/cpu",
                vec![
                    ("cpu.cfs_period_us", "10000".to_owned()),
                    ("cpu.cfs_quota_us", quota.to_string()),
                ],
            ),
            false => ("/sys/fs/cgroup", vec![("cpu.max", format!("{quota} 10000"))]),
        };
        let group = Path::new(root).join(format!("quorate-{process}"));
        fs::create_dir(&group).context("create a cgroup, which needs root")?;
        let limit = Self { group, process };
        for (file, value) in settings
            .into_iter()
            .chain([("cgroup.procs", process.to_string())])
        {
            fs::write(limit.group.join(file), value).with_context(|| format!("write {file}"))?;
        }
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        let _ = fs::write(
            self.group.with_file_name("cgroup.procs"),
            self.process.to_string(),
        );
        let _ = fs::remove_dir(&self.group);
    }
}
