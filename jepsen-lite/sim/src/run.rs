//! Runs one schedule in a fresh simulation and checks the result.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_lite_core::audit::Audit;
use jepsen_lite_core::history::History;
use jepsen_lite_core::judge::judge;
use jepsen_lite_core::run::{self, Facts, Run};
use jepsen_lite_core::schedule::Schedule;
use jepsen_lite_core::verdict::{Finding, Results};
use jepsen_lite_workload::access::Access;
use jepsen_lite_workload::generate::Layer;
use jepsen_lite_workload::{gateway, mixed, placed, repeat, trial};
use parking_lot::Mutex;
use quorate_disk_shim::simulation;
use serde::{Deserialize, Serialize};

use crate::cluster::SimCluster;
use crate::net::{Host, Network, Plane};
use crate::settings;
use crate::trace::{Trace, write_log};
use crate::world::{PEOPLE, Settings, World};

/// Virtual time that a run may take beyond its load and its healing.
const REST: Duration = Duration::from_secs(600);
/// Most nodes of a cluster.
const NODES_MAX: usize = 9;
/// Wall clocks of machines differ by as much at the start, in milliseconds.
const CLOCK_SPREAD_MS: u64 = 100;

/// Panics of this process, in words: wherever they are caught, they are found.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// What is to be run, and what is wanted of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunSpec {
    /// What happens.
    pub schedule: Schedule,
    /// Where the files of the run go; `None` = nothing is kept.
    #[serde(default)]
    pub folder: Option<PathBuf>,
    /// Writes every event to `trace.txt` in the folder, and the nodes' log lines to `log.txt`.
    #[serde(default)]
    pub trace: bool,
}

/// What came of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The schedule's name.
    pub name: String,
    /// Its seed.
    pub seed: u64,
    /// What the run came to.
    pub results: Results,
    /// The hash of everything that happened.
    pub trace: String,
    /// Virtual time that passed, in milliseconds.
    pub virtual_ms: u64,
}

impl RunSpec {
    /// Of a schedule, with nothing kept.
    #[must_use]
    pub fn new(schedule: Schedule) -> Self {
        Self {
            schedule,
            folder: None,
            trace: false,
        }
    }
}

/// Carries out an order, in a process whose world is simulated with the seed of the schedule.
///
/// # Errors
///
/// When the harness failed: the order makes no sense, the load could not be started, a file not be written.
pub fn run(order: &RunSpec) -> Result<Summary> {
    ensure!(simulation::is_simulated(), "this process lives in the real world");
    note_panics();
    let schedule = &order.schedule;
    ensure!(
        (1..=NODES_MAX).contains(&schedule.nodes),
        "{} nodes",
        schedule.nodes
    );
    if let Some(folder) = &order.folder {
        fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    }
    let traced_in = order.folder.as_ref().filter(|_| order.trace);
    let create_if_traced = |name| traced_in.map(|folder| create(folder, name)).transpose();
    write_log(
        create_if_traced("log.txt")?
            .map(std::io::BufWriter::into_inner)
            .transpose()?,
    );
    let trace = Trace::new(create_if_traced("trace.txt")?.map(|lines| Box::new(lines) as _));
    let settings = Settings {
        seed: schedule.seed,
        nodes: schedule.nodes,
        node: settings::node(&schedule.settings)?,
        gateway: gateway_plane(schedule),
        clock_spread_ms: CLOCK_SPREAD_MS,
    };
    let mut world = World::new(settings, trace.clone());
    if let Some(at_ms) = rollback_copy_ms(schedule) {
        world.copy_disks_at(at_ms);
    }
    let access = access(world.network(), schedule);
    let operator = access.client(Duration::from_secs(30));
    let mut cluster = SimCluster::new(world.orders(), world.network().clone(), operator);
    let first: Vec<usize> = (0..schedule.nodes).collect();
    let run = async {
        cluster.ready(&first).await.context("form a cluster")?;
        let mut run = Box::pin(trial::conduct(schedule, &mut cluster, &access)).await?;
        if schedule.workload.name == placed::NAME {
            let stray = cluster.stray_replicas().await;
            run.facts
                .observed
                .push(Finding::of_one("I35", "directories of replicas", stray));
        }
        anyhow::Ok(run)
    };
    let limit = REST + Duration::from_millis(schedule.load_ms + 4 * schedule.heal_ms);
    let run = world.run(limit, run);
    let virtual_ms = world.now_us() / 1_000;
    trace.note(world.now_us(), "entropy", &[simulation::drawn_bytes()], &[]);
    let mut run = match run {
        Some(run) => run?,
        None => hung(schedule),
    };
    complete(&mut run, &mut world, order)?;
    let results = judge(&run);
    if let Some(folder) = &order.folder {
        keep(folder, &run, &mut world, &results)?;
    }
    Ok(Summary {
        name: schedule.name.clone(),
        seed: schedule.seed,
        results,
        trace: trace.hash().to_string(),
        virtual_ms,
    })
}

/// Has each panic noted, and told as before.
fn note_panics() {
    let tell = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !quorate_node::panic_is_caught() {
            PANICS.lock().push(panic.to_string());
        }
        tell(panic);
    }));
}

/// A run of which nothing is known but that it did not come to an end.
fn hung(schedule: &Schedule) -> Run {
    Run {
        schedule: schedule.clone(),
        history: History::default(),
        audit: Audit::default(),
        effects: Vec::new(),
        facts: Facts {
            overdue: vec!["the run did not come to an end".to_owned()],
            ..Facts::default()
        },
        sights: Vec::new(),
    }
}

/// Adds what only the world can tell: what the replicas wrote down, and what was seen of them as they ran.
fn complete(run: &mut Run, world: &mut World, order: &RunSpec) -> Result<()> {
    let watch = world.watch();
    for (name, lines) in watch.audit_logs() {
        run.audit.add(&name, lines.as_bytes())?;
    }
    let [entries, installs, leader_changes, disks, removals, shards] = watch.seen();
    let violations = watch.violations();
    let of_shards = (shards > 0).then_some(("I31", "majorities of shards", shards));
    for (invariant, name, checked) in [
        ("I10", "convergence, as it ran", entries),
        ("I14", "cluster time, as it ran", entries),
        ("I19", "raft", disks),
        ("I20", "removed and emptied nodes are gone", removals),
    ]
    .into_iter()
    .chain(of_shards)
    {
        let found = violations.iter().find(|(id, ..)| *id == invariant);
        let (violated, witnesses) =
            found.map_or((0, Vec::new()), |(_, count, first)| (*count, first.clone()));
        let finding = Finding::new(invariant, name, checked, violated, witnesses);
        run.facts.observed.push(finding);
    }
    run.facts.crashes.extend(watch.crashes().iter().cloned());
    run.facts.crashes.append(&mut PANICS.lock());
    run.facts.leader_changes = run.facts.leader_changes.max(leader_changes);
    run.facts.snapshots_installed = run.facts.snapshots_installed.max(installs);
    run.facts.repeat = repeat::command(&order.schedule, Layer::Simulation, order.folder.as_deref());
    Ok(())
}

/// The way of clients to the nodes of a simulated network.
fn access(network: &Network, schedule: &Schedule) -> Access {
    let nodes = u32::try_from(schedule.nodes).expect("few nodes");
    let endpoints = |plane| (1..=nodes).map(move |node| Host(node).address(plane).to_string());
    let if_served =
        |plane| Vec::from_iter(endpoints(plane).filter(|_| gateway_plane(schedule) == Some(plane)));
    let network = network.clone();
    Access::by(endpoints(Plane::Clients), move |address| {
        let network = network.clone();
        async move { network.dial(PEOPLE, &address).await }
    })
    .with_gateways(if_served(Plane::Gateway))
    .with_amqp(if_served(Plane::Amqp))
    .seeded(schedule.seed)
}

/// The gateway that a schedule's workload needs beside gRPC.
fn gateway_plane(schedule: &Schedule) -> Option<Plane> {
    match schedule.workload.name == mixed::NAME {
        true => Some(Plane::Amqp),
        false => gateway::is_used(&schedule.workload).then_some(Plane::Gateway),
    }
}

/// When disks are copied, so that a later rollback has something to go back to.
fn rollback_copy_ms(schedule: &Schedule) -> Option<u64> {
    use jepsen_lite_core::schedule::Fault;
    let steps = schedule.steps.iter();
    let first = steps
        .filter(|step| step.fault == Fault::Rollback)
        .map(|step| step.at_ms)
        .min()?;
    // Half-way, counted from the start of the world, which is a little before that of the load.
    Some(first / 2 + 1_000)
}

fn keep(folder: &Path, run: &Run, world: &mut World, results: &Results) -> Result<()> {
    run.write(folder)?;
    results.write(folder)?;
    let audit = folder.join(run::AUDIT);
    fs::create_dir_all(&audit).with_context(|| format!("create {}", audit.display()))?;
    for (name, lines) in world.watch().audit_logs() {
        let path = audit.join(format!("{name}.jsonl"));
        fs::write(&path, lines).with_context(|| format!("write {}", path.display()))?;
    }
    fs::write(folder.join("ends.txt"), world.watch().ends().join("\n")).context("write ends.txt")
}

fn create(folder: &Path, name: &str) -> Result<BufWriter<File>> {
    let path = folder.join(name);
    let file = File::create(&path).with_context(|| format!("create {}", path.display()))?;
    Ok(BufWriter::new(file))
}

#[cfg(test)]
mod tests {
    use quorate_node::panics;

    use super::*;

    #[test]
    fn a_panic_on_the_task_of_a_connection_is_noted() {
        const BUG: &str = "a bug of a gateway";
        note_panics();
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let task = async { panics::spawn(async { std::panic::panic_any(BUG) }).await };
        let ended: Result<(), _> = runtime.expect("a runtime").block_on(task);
        assert!(ended.is_err());
        assert!(PANICS.lock().iter().any(|panic| panic.contains(BUG)));
    }
}
