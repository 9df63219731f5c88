//! The table of budgets: a node with little memory gets many of each thing that a client can create or hold.
//!
//! For each [row](rows::ROWS), the node must stay within its memory or refuse the thing with a finding, serve another queue, and get its
//! memory and disk space back. `QUORATE_BUDGET_ROWS` selects the rows whose names contain one of its comma-separated texts.

#![expect(clippy::print_stdout, reason = "the long test reports each row")]

mod limits_page;
mod rows;

use std::any::Any;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use quorate_client::Client;
use quorate_proto::v1::broker_client::BrokerClient;
use quorate_test_cluster::Cluster;
use quorate_tests::alive::serves;
use quorate_tests::raw;
use tonic::transport::Channel;

use super::Nodes;

const MIB: u64 = 1 << 20;
const MEMORY_MAX: u64 = 256 * MIB;
/// The node measures five times a second, and acts on messages only once it is past its watermark.
const PEAK_BYTES_MAX: u64 = MEMORY_MAX / 100 * 115;
/// A snapshot of many messages keeps the old pages of the state. The default watermark leaves the machine two thirds more for that.
const PEAK_BYTES_MAX_AT_ALARM: u64 = MEMORY_MAX / 100 * 140;
/// The allocator keeps pages that are partly used, and the caches stay filled. Below this, the node is not short of memory.
const RESIDENT_BYTES_AFTERWARDS: u64 = MEMORY_MAX / 100 * 80;
/// The log and the journal of such a node, and the images of its last snapshot.
const DISK_BYTES_AFTERWARDS: u64 = 200 * MIB;
/// The things of a row in the quick test.
const FEW: usize = 2;
/// The vhost of the things that have one.
const VHOST: &str = "many";

/// One kind of thing, and how to make the one with a number.
struct Row {
    name: &'static str,
    /// The beginnings of the names of its limits in `docs/limits.md`.
    limits: &'static [&'static str],
    count: usize,
    at_a_time: usize,
    /// Whether `count` reaches a limit of the cluster or the node, which must then be a finding.
    reaches_limit: bool,
    make: for<'a> fn(&'a Scene, usize) -> LocalBoxFuture<'a, Result<Held>>,
}

/// Keeps a thing open until it is dropped.
type Held = Box<dyn Any>;

struct Scene {
    nodes: Nodes,
    /// In [`VHOST`].
    client: Client,
    /// In `/`. It was connected before any thing was made.
    other: Client,
    raw: BrokerClient<Channel>,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_row_can_make_its_things() -> Result<()> {
    let scene = Scene::start().await?;
    for row in rows::ROWS {
        scene.prepare().await?;
        let mut held = Vec::new();
        for number in 0..FEW.min(row.count) {
            held.push((row.make)(&scene, number).await.context(row.name)?);
        }
        drop(held);
        scene.remove_vhost().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn many_of_each_thing_stay_within_the_memory_of_a_node() -> Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let wanted = std::env::var("QUORATE_BUDGET_ROWS").unwrap_or_default();
    let mut failures = Vec::new();
    for row in rows::ROWS
        .iter()
        .filter(|row| wanted.split(',').any(|text| row.name.contains(text)))
    {
        if let Err(error) = check(row).await {
            let failure = format!("{}: {error:#}", row.name);
            println!("FAILED {}", failure.lines().next().unwrap_or_default());
            failures.push(failure);
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

async fn check(row: &Row) -> Result<()> {
    let scene = Scene::start().await?;
    scene.prepare().await?;
    // The first thing may declare what the others need.
    let (mut held, mut refusal) = (vec![(row.make)(&scene, 0).await?], None);
    let mut making = stream::iter(1..row.count)
        .map(|number| (row.make)(&scene, number))
        .buffer_unordered(row.at_a_time);
    while refusal.is_none()
        && let Some(made) = making.next().await
    {
        match made {
            Ok(thing) => held.push(thing),
            Err(error) => refusal = Some(format!("{error:#}")),
        }
    }
    drop(making);
    scene.wait_until_memory_is_level().await?;
    let is_alarm = refusal
        .as_ref()
        .is_some_and(|text| text.contains("RESOURCES_LOW"));
    println!(
        "{}: {} of {} at {} MiB; refusal: {refusal:?}",
        row.name,
        held.len(),
        row.count,
        scene.memory("VmHWM")? / MIB
    );
    if !is_alarm && (refusal.is_some() || row.reaches_limit) {
        let has_finding = async || {
            let (_, metrics) = scene.cluster().http(0, "/metrics").await.ok()?;
            // A shortage of memory may have ended since the refusal.
            let is_over = refusal.is_some() && (row.make)(&scene, row.count).await.is_ok();
            (is_over || metrics.contains("kind=\"limit-near\"")).then_some(())
        };
        scene
            .cluster()
            .wait_until("the finding limit-near", has_finding)
            .await?;
    }
    // An alarm refuses all publishes by design, until the messages are gone.
    if !is_alarm {
        serves(&scene.other).await.context("another queue")?;
    }
    let peak = scene.memory("VmHWM")?;
    // Publishes wait for the end of a short alarm, so there may be no refusal.
    let had_alarm = std::fs::read_to_string(scene.cluster().log_file(0))?.contains("publishes are refused");
    let peak_max = if had_alarm {
        PEAK_BYTES_MAX_AT_ALARM
    } else {
        PEAK_BYTES_MAX
    };
    ensure!(peak <= peak_max, "the node took {} MiB", peak / MIB);

    drop(held);
    scene.remove_vhost().await?;
    let is_back = async || {
        let (resident, disk) = (scene.memory("VmRSS")?, scene.cluster().disk_bytes(0));
        ensure!(
            resident <= RESIDENT_BYTES_AFTERWARDS,
            "{} MiB of memory",
            resident / MIB
        );
        ensure!(disk <= DISK_BYTES_AFTERWARDS, "{} MiB of disk", disk / MIB);
        Ok(())
    };
    scene
        .cluster()
        .wait_until_ok("memory and disk space to come back", is_back)
        .await?;
    serves(&scene.other).await
}

impl Scene {
    async fn start() -> Result<Self> {
        let nodes = Nodes::of(
            Cluster::builder(1).setting("memory-max", MEMORY_MAX.to_string()),
            1,
        )
        .await?;
        let other = nodes.cluster().client().await?;
        serves(&other).await?;
        other.declare_vhost(VHOST).await?;
        let client = Client::builder()
            .endpoints(nodes.cluster().endpoints())
            .vhost(VHOST)
            .connect()
            .await?;
        let client = client.with_timeout(Duration::from_secs(15));
        let raw = raw::broker(&nodes.cluster().endpoint(0)).await?;
        Ok(Self {
            nodes,
            client,
            other,
            raw,
        })
    }

    fn cluster(&self) -> &Cluster {
        self.nodes.cluster()
    }

    async fn prepare(&self) -> Result<()> {
        self.other.declare_vhost(VHOST).await?;
        self.client.declare_queue(rows::QUEUE).send().await?;
        Ok(())
    }

    async fn remove_vhost(&self) -> Result<()> {
        self.other.delete_vhost(VHOST).force().send().await?;
        Ok(())
    }

    /// The node may still be reading what was sent, or writing a snapshot of it.
    async fn wait_until_memory_is_level(&self) -> Result<()> {
        let is_level = async || {
            let before = self.memory("VmHWM")?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            ensure!(self.memory("VmHWM")? < before + MIB, "it grows");
            Ok(())
        };
        self.cluster().wait_until_ok("level memory", is_level).await
    }

    /// A figure of the node's process, in bytes.
    fn memory(&self, field: &str) -> Result<u64> {
        let process = self.cluster().process_id(0).context("the node has exited")?;
        let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
        let line = status.lines().find(|line| line.starts_with(field));
        let kibibytes = line
            .and_then(|line| line.split_whitespace().nth(1))
            .context("no such field")?;
        Ok(kibibytes.parse::<u64>()? << 10)
    }
}
