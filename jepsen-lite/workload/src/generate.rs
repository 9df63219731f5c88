//! Generates a schedule from a seed.
//!
//! The seed determines the number of nodes, their settings, the workload, and the faults with their times. The load
//! is divided into windows of five to ten seconds. A quarter of them have no faults, because messages can be lost
//! without faults too. The others have overlapping faults from one to three families. In the
//! simulator, a quarter of the schedules also slow all disks, step all clocks or swap all addresses. The result is an
//! explicit schedule that can be saved as a file, edited and shrunk.
//!
//! A schedule is generated for a [`Layer`] and contains only faults that the layer supports. Save a failure as a
//! schedule, not as a seed: any change to the generator changes the schedule that a seed produces.

use std::collections::BTreeMap;

use jepsen_lite_core::schedule::{Evidence, Fault, Runbook, Schedule, Step, Target, Workload};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use crate::{gateway, mixed, moves, placed};

/// Nothing is wrong before, so that there is something to lose.
const QUIET_MS: u64 = 1_000;
/// Length of a window.
const WINDOW_MS: std::ops::RangeInclusive<u64> = 5_000..=10_000;
/// A fault that lasts does so for at least this.
const LASTS_MS_MIN: u64 = 300;
/// The time that the cluster gets to be whole again.
const HEAL_MS: u64 = 30_000;
/// A run with fewer confirmed publishes says nothing; of a workload that has few, see [`confirmed_min`].
const CONFIRMED_MIN: u64 = 50;
/// Faults may cut off many calls, but not nearly all.
const UNKNOWN_PERCENT_MAX: u64 = 60;
/// The share of simulated participants that use the gateway.
const GATEWAY_PERCENT: u64 = 40;
const HOUR_MS: i64 = 3_600 * 1_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;

/// Where a schedule is to be carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layer {
    /// The whole cluster in one thread, on simulated time.
    Simulation,
    /// Real processes on this machine.
    Processes,
    /// Containers.
    Containers,
}

/// Faults that are drawn together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Family {
    Crash,
    Power,
    Pause,
    Partition,
    Link,
    Clock,
    Disk,
    Damage,
    Membership,
    Log,
    Workers,
    Lag,
}

impl Layer {
    /// Its name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Simulation => "sim",
            Self::Processes => "processes",
            Self::Containers => "containers",
        }
    }

    /// Whether a fault can be done there at all.
    #[must_use]
    pub fn knows(self, fault: &Fault) -> bool {
        match self {
            Self::Simulation => !matches!(
                fault,
                Fault::Upgrade
                    | Fault::SlowRead { .. }
                    | Fault::SlowNames { .. }
                    | Fault::SlowLogReader { .. }
                    | Fault::Runbook(
                        Runbook::Upgrade
                            | Runbook::RollBack
                            | Runbook::Backup
                            | Runbook::Restore
                            | Runbook::CopyFiles
                            | Runbook::KeepIntactHistory
                            | Runbook::KeepOlderHistory
                            | Runbook::Watermark
                            | Runbook::HungConsumer
                    )
            ),
            Self::Processes => !matches!(
                fault,
                Fault::CrashAtSteps { .. }
                    | Fault::LagRoot { .. }
                    | Fault::LagShard { .. }
                    | Fault::Filter { .. }
                    | Fault::Starve { .. }
                    | Fault::Runbook(
                        Runbook::ChangeAddress
                            | Runbook::ChangeAllAddresses
                            | Runbook::ReplaceAtNewAddress
                            | Runbook::ReplaceDiverged
                            | Runbook::FinishUpgrade
                    )
            ),
            Self::Containers => matches!(
                fault,
                Fault::Kill
                    | Fault::Stop
                    | Fault::Restart
                    | Fault::Pause
                    | Fault::SlowCpu { .. }
                    | Fault::Isolate
                    | Fault::Deaf
                    | Fault::Mute
                    | Fault::Shatter
                    | Fault::Ring
                    | Fault::CutClients
                    | Fault::Lossy { .. }
                    | Fault::Wipe
                    | Fault::Grow
                    | Fault::Shrink
                    | Fault::Transfer
                    | Fault::Upgrade
                    | Fault::KillWorkers
                    | Fault::PauseWorkers
                    | Fault::NackStorm
            ),
        }
    }

    fn families(self) -> &'static [Family] {
        use Family::{Clock, Crash, Damage, Disk, Link, Log, Membership, Partition, Pause, Power, Workers};
        match self {
            Self::Simulation | Self::Processes => &[
                Crash, Power, Pause, Partition, Link, Clock, Disk, Damage, Membership, Log, Workers,
            ],
            Self::Containers => &[Crash, Pause, Partition, Log, Workers],
        }
    }
}

/// The schedule of this seed.
#[must_use]
pub fn schedule(seed: u64, layer: Layer, load_ms: u64) -> Schedule {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes = nodes(&mut rng, layer);
    let workload = workload(&mut rng, layer);
    Schedule {
        name: format!("seed-{seed}"),
        about: String::new(),
        seed,
        nodes,
        load_ms,
        heal_ms: HEAL_MS,
        backlog: None,
        settings: settings(&mut rng),
        steps: steps(&mut rng, layer, load_ms),
        evidence: Evidence {
            confirmed: confirmed_min(&workload.name),
            unknown_percent_max: UNKNOWN_PERCENT_MAX,
            ..Evidence::default()
        },
        workload,
    }
}

/// The simulator's schedule of this seed for the workload [`placed`].
///
/// First the root or some shards lose their majority, and nothing else is wrong. Then a node joins and another leaves,
/// under crashes at the steps of the moves and faults of other families. At most one node loses its data, because a shard
/// has three replicas.
#[must_use]
pub fn with_placements(seed: u64) -> Schedule {
    use Family::{Clock, Crash, Disk, Link, Log, Partition, Pause, Power, Workers};
    let mut rng = StdRng::seed_from_u64(seed);
    let (nodes, begin, load_ms) = (
        *[5, 5, 5, 6, 7].choose(&mut rng).expect("there are some"),
        7_800,
        18_000,
    );
    let lasting = |at_ms, fault, target, until_ms| Step {
        at_ms,
        fault,
        target,
        undo_at_ms: Some(until_ms),
    };
    let outage = [Fault::Kill, Fault::PowerLoss, Fault::Pause]
        .choose(&mut rng)
        .expect("there are three");
    let lost = [Target::Majority, Target::Minority, Target::MinorityWithLeader]
        .choose(&mut rng)
        .expect("there are three");
    let percent = rng.random_range(8..25);
    let mut steps = vec![
        lasting(2_000, outage.clone(), lost.clone(), 6_200),
        lasting(
            begin,
            Fault::CrashAtSteps { percent },
            Target::All,
            rng.random_range(13_000..load_ms),
        ),
    ];
    for (fault, probability) in [(Fault::Grow, 0.8), (Fault::Shrink, 0.8), (Fault::Wipe, 0.2)] {
        let at_ms = rng.random_range(begin..13_000);
        let target = [Target::Follower, Target::Leader]
            .choose(&mut rng)
            .expect("there are two");
        let step = lasting(
            at_ms,
            fault,
            target.clone(),
            at_ms + rng.random_range(3_000..8_000),
        );
        steps.extend(rng.random_bool(probability).then_some(step));
    }
    for _ in 0..rng.random_range(1..=4) {
        let families = [
            Crash, Power, Pause, Partition, Partition, Link, Clock, Disk, Log, Workers,
        ];
        let family = *families.choose(&mut rng).expect("there are some");
        steps.push(step(&mut rng, family, begin, load_ms));
    }
    steps.sort_by_key(|step| step.at_ms);
    let mut settings = settings(&mut rng);
    // Short, so that leaderships also return during the faults.
    settings.insert("leader-return-after".to_owned(), "3s".to_owned());
    let parameters = [
        (
            "partitions",
            *[1, 2, 3, 4, 4].choose(&mut rng).expect("there are some"),
        ),
        ("lease_ms", rng.random_range(500..5_000)),
        (gateway::PERCENT, 50),
    ];
    Schedule {
        name: format!("placements-{seed}"),
        about: String::new(),
        seed,
        nodes,
        load_ms,
        heal_ms: 2 * HEAL_MS,
        backlog: None,
        workload: Workload {
            name: placed::NAME.to_owned(),
            parameters: parameters.map(|(name, value)| (name.to_owned(), value)).into(),
        },
        settings,
        steps,
        evidence: Evidence {
            confirmed: CONFIRMED_MIN,
            unknown_percent_max: UNKNOWN_PERCENT_MAX,
            ..Evidence::default()
        },
    }
}

/// The simulator's schedule of this seed for the workload [`moves`]: crashes at the steps of its moves, and up to three faults
/// of other families. No node loses its data, and no clock is wrong.
#[must_use]
pub fn with_moves(seed: u64) -> Schedule {
    use Family::{Crash, Disk, Link, Log, Partition, Pause, Power, Workers};
    let (mut rng, load_ms) = (StdRng::seed_from_u64(seed), 8_000);
    let mut steps = vec![Step {
        at_ms: QUIET_MS,
        fault: Fault::CrashAtSteps {
            percent: rng.random_range(4..16),
        },
        target: Target::All,
        undo_at_ms: Some(load_ms),
    }];
    for _ in 0..rng.random_range(0..=3) {
        let families = [
            Crash, Crash, Power, Pause, Pause, Partition, Partition, Link, Disk, Log, Workers,
        ];
        let family = *families.choose(&mut rng).expect("there are some");
        steps.push(step(&mut rng, family, QUIET_MS, load_ms));
    }
    steps.sort_by_key(|step| step.at_ms);
    let parameters = [
        ("lease_ms", rng.random_range(500..2_000)),
        // Short, because a client whose node has lost power keeps the run going for this long.
        ("timeout_ms", 3_000),
        // Clients that repeat a request while its first attempt is in flight.
        (
            "attempt_ms",
            *[0, 0, 25].choose(&mut rng).expect("there are some"),
        ),
        // A large message makes a copy take several pages.
        ("large", if rng.random_bool(0.1) { 3 } else { 0 }),
        (gateway::PERCENT, 50),
    ];
    Schedule {
        name: format!("moves-{seed}"),
        about: String::new(),
        seed,
        nodes: *[3, 3, 3, 3, 4].choose(&mut rng).expect("there are some"),
        load_ms,
        heal_ms: 2 * HEAL_MS,
        backlog: None,
        workload: Workload {
            name: moves::NAME.to_owned(),
            parameters: parameters.map(|(name, value)| (name.to_owned(), value)).into(),
        },
        settings: settings(&mut rng),
        steps,
        evidence: Evidence {
            confirmed: 2 * CONFIRMED_MIN,
            // One is the last move, after the faults.
            moves_done: 2,
            unknown_percent_max: UNKNOWN_PERCENT_MAX,
            ..Evidence::default()
        },
    }
}

/// The schedule of this seed for the workload [`mixed`](mod@mixed). At most one node loses its data, unless a recovery follows.
#[must_use]
pub fn mixed(seed: u64, layer: Layer) -> Schedule {
    use Family::{Clock, Crash, Disk, Lag, Link, Log, Membership, Partition, Pause, Power, Workers};
    let (mut rng, load_ms) = (StdRng::seed_from_u64(seed), 8_000);
    let workload = mixed::workload(seed);
    let has_shards = mixed::has_shards(&workload);
    let lasting = |at_ms, fault, target, until_ms| Step {
        at_ms,
        fault,
        target,
        undo_at_ms: Some(until_ms),
    };
    let (mut nodes, mut steps) = (3, Vec::new());
    match rng.random_range(0..20) {
        // Two of five nodes fail. The root goes on, and some shards do not.
        0..4 if has_shards => {
            nodes = 5;
            let at_ms = rng.random_range(QUIET_MS..3_000);
            steps.push(lasting(
                at_ms,
                Fault::Kill,
                Target::Minority,
                at_ms + rng.random_range(3_000..6_000),
            ));
        }
        4 | 5 if has_shards => {
            let at_ms = rng.random_range(4_000..6_000);
            steps.push(step(&mut rng, Lag, QUIET_MS, at_ms - QUIET_MS));
            steps.push(Step {
                at_ms,
                fault: Fault::Runbook(Runbook::LostMajority),
                target: Target::All,
                undo_at_ms: None,
            });
        }
        kind => {
            let mut families = vec![
                Lag, Lag, Lag, Crash, Power, Pause, Pause, Partition, Link, Clock, Disk, Log, Workers,
            ];
            if kind < 8 {
                nodes = 4;
                steps.push(step(&mut rng, Membership, QUIET_MS, load_ms));
            } else if kind < 11 && has_shards {
                let percent = rng.random_range(4..16);
                steps.push(lasting(
                    QUIET_MS,
                    Fault::CrashAtSteps { percent },
                    Target::All,
                    load_ms,
                ));
            }
            families.shuffle(&mut rng);
            for family in families.into_iter().take(rng.random_range(1..=3)) {
                steps.push(step(&mut rng, family, QUIET_MS, load_ms));
            }
            if rng.random_bool(0.5) {
                let ms = rng.random_range(100..1_500);
                steps.push(lasting(
                    QUIET_MS,
                    Fault::LagRoot { ms },
                    Target::Follower,
                    load_ms,
                ));
            }
        }
    }
    steps.retain(|step| {
        layer.knows(&step.fault) && (has_shards || !matches!(step.fault, Fault::LagShard { .. }))
    });
    steps.sort_by_key(|step| step.at_ms);
    Schedule {
        name: format!("mixed-{seed}"),
        about: String::new(),
        seed,
        nodes,
        load_ms,
        heal_ms: 2 * HEAL_MS,
        backlog: None,
        workload,
        settings: settings(&mut rng),
        steps,
        evidence: Evidence {
            confirmed: CONFIRMED_MIN,
            unknown_percent_max: UNKNOWN_PERCENT_MAX,
            ..Evidence::default()
        },
    }
}

/// Least confirmed publishes: the mutex has one message at all, and large ones are few.
fn confirmed_min(workload: &str) -> u64 {
    match workload {
        "mutex" => 1,
        "bulk" => 10,
        _ => CONFIRMED_MIN,
    }
}

fn nodes(rng: &mut StdRng, layer: Layer) -> usize {
    match (layer, rng.random_range(0..10)) {
        (Layer::Simulation, 9) => 7,
        (Layer::Simulation, 6..9) | (Layer::Processes, 8..) => 5,
        _ => 3,
    }
}

fn workload(rng: &mut StdRng, layer: Layer) -> Workload {
    let name = match rng.random_range(0..20) {
        // Other layers may run a released binary, which has neither.
        5 if layer == Layer::Simulation => "schedules",
        6 if layer == Layer::Simulation => "rate-limits",
        0..7 => "queue",
        7 | 8 => "fifo",
        9 | 10 => "groups",
        11 | 12 => "dedup-retry",
        13 | 14 => "chain",
        15 => "dead-letter",
        16 => "delay",
        17 => "stats",
        18 => "mutex",
        _ => *["bulk", "fan-out"].choose(rng).expect("there are two"),
    };
    // Half of the leases are short against a failover, the others long.
    let lease_ms = rng.random_range(200..5_000);
    let mut parameters = BTreeMap::from([("lease_ms".to_owned(), lease_ms)]);
    if layer == Layer::Simulation && name != "mutex" {
        parameters.insert(gateway::PERCENT.to_owned(), GATEWAY_PERCENT);
    }
    Workload {
        name: name.to_owned(),
        parameters,
    }
}

fn settings(rng: &mut StdRng) -> BTreeMap<String, String> {
    let kib = [32_u64, 64, 128, 512].choose(rng).expect("there are some");
    let mut settings = BTreeMap::from([
        ("snapshot-log-bytes".to_owned(), format!("{kib}KiB")),
        ("log-keep-bytes".to_owned(), format!("{}KiB", kib / 2)),
    ]);
    if rng.random_bool(0.3) {
        let (heartbeat, min, max) = [(50, 120, 250), (200, 500, 900)].choose(rng).expect("two");
        settings.insert("heartbeat".to_owned(), format!("{heartbeat}ms"));
        settings.insert("election-timeout-min".to_owned(), format!("{min}ms"));
        settings.insert("election-timeout-max".to_owned(), format!("{max}ms"));
    }
    settings
}

fn steps(rng: &mut StdRng, layer: Layer, load_ms: u64) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut begin = QUIET_MS;
    while begin + LASTS_MS_MIN < load_ms {
        let end = (begin + rng.random_range(WINDOW_MS)).min(load_ms);
        if !rng.random_bool(0.25) {
            for family in families(rng, layer) {
                steps.push(step(rng, family, begin, end));
            }
        }
        begin = end;
    }
    // Other layers may run a released binary, which does not survive these.
    if layer == Layer::Simulation && load_ms / 2 >= QUIET_MS && rng.random_bool(0.25) {
        steps.extend(routine(rng, load_ms));
    }
    steps.sort_by_key(|step| step.at_ms);
    steps
}

/// A fault of all nodes in the second half of the load, and a failover or new connections while it lasts.
fn routine(rng: &mut StdRng, load_ms: u64) -> [Step; 2] {
    let (fault, then) = match rng.random_range(0..3) {
        0 => (
            Fault::SlowSync {
                ms: rng.random_range(300..=2_000),
            },
            Fault::Kill,
        ),
        1 => {
            let ms = rng.random_range(1..=12) * HOUR_MS * if rng.random_bool(0.5) { 1 } else { -1 };
            (Fault::ClockJump { ms }, Fault::Kill)
        }
        _ => (Fault::SwapAddresses, Fault::Reset),
    };
    let at_ms = rng.random_range(load_ms / 2..load_ms * 3 / 4);
    let then_ms = at_ms + rng.random_range(0..load_ms / 8);
    [(at_ms, fault, Target::All), (then_ms, then, Target::Leader)].map(|(at_ms, fault, target)| Step {
        at_ms,
        undo_at_ms: fault.lasts().then_some(load_ms),
        fault,
        target,
    })
}

/// One to three of them.
fn families(rng: &mut StdRng, layer: Layer) -> Vec<Family> {
    let mut families = layer.families().to_vec();
    families.shuffle(rng);
    families.truncate(rng.random_range(1..=3));
    families
}

/// One fault of a family within a window.
fn step(rng: &mut StdRng, family: Family, begin: u64, end: u64) -> Step {
    let (fault, target) = fault(rng, family);
    let last = end.saturating_sub(LASTS_MS_MIN).max(begin);
    let at_ms = rng.random_range(begin..=last);
    let undo_at_ms = fault.lasts().then(|| {
        // A restart within an election timeout is a case of its own.
        if family_is_restart(&fault) && rng.random_bool(0.3) {
            at_ms + rng.random_range(1..100)
        } else {
            rng.random_range((at_ms + LASTS_MS_MIN).min(end)..=end)
        }
    });
    Step {
        at_ms,
        fault,
        target,
        undo_at_ms,
    }
}

fn family_is_restart(fault: &Fault) -> bool {
    matches!(fault, Fault::Kill | Fault::Stop | Fault::PowerLoss)
}

fn fault(rng: &mut StdRng, family: Family) -> (Fault, Target) {
    use Target::{All, Follower, Leader, Majority, Minority, MinorityWithLeader, Newest};
    let (faults, targets): (Vec<Fault>, &[Target]) = match family {
        Family::Crash => (
            vec![Fault::Kill, Fault::Kill, Fault::Stop, Fault::Restart],
            &[Leader, Leader, Follower, Newest, Minority, Majority, All],
        ),
        Family::Power => (
            vec![Fault::PowerLoss],
            &[Leader, Newest, Minority, MinorityWithLeader, Majority, All],
        ),
        Family::Pause => (
            vec![
                Fault::Pause,
                Fault::Pause,
                Fault::SlowCpu {
                    percent: rng.random_range(1..20),
                },
            ],
            &[Leader, Leader, Newest, MinorityWithLeader, Majority],
        ),
        Family::Partition => return partition(rng),
        Family::Link => (
            vec![
                Fault::Reset,
                Fault::Delay {
                    ms: rng.random_range(1..200),
                },
                Fault::Throttle {
                    bytes_per_second: rng.random_range(4_096..32_768),
                },
                Fault::Lossy {
                    percent: rng.random_range(5..40),
                },
            ],
            &[Leader, Follower, Minority, All],
        ),
        Family::Clock => return clock(rng),
        Family::Disk => (
            vec![
                Fault::DiskFull,
                Fault::WriteError,
                Fault::SyncError { count: 1 },
                Fault::SlowSync {
                    ms: rng.random_range(5..300),
                },
            ],
            &[Leader, Follower, Newest, Minority],
        ),
        Family::Damage => (
            vec![
                Fault::BitFlip {
                    bits: rng.random_range(1..8),
                },
                Fault::Truncate {
                    bytes: rng.random_range(1..8_192),
                },
                Fault::Wipe,
            ],
            &[Leader, Follower, Minority],
        ),
        Family::Membership => (
            vec![Fault::Grow, Fault::Shrink, Fault::Transfer, Fault::Transfer],
            &[Follower, Newest],
        ),
        Family::Lag => return lag(rng),
        Family::Log => (vec![Fault::Snapshot], &[Leader, Follower, All]),
        Family::Workers => (
            vec![Fault::KillWorkers, Fault::PauseWorkers, Fault::NackStorm],
            &[All],
        ),
    };
    let fault = faults.choose(rng).expect("a family has faults").clone();
    (fault, targets.choose(rng).expect("and targets").clone())
}

fn partition(rng: &mut StdRng) -> (Fault, Target) {
    use Target::{All, Follower, Leader, Minority, MinorityWithLeader};
    match rng.random_range(0..12) {
        0..2 => (Fault::Isolate, Leader),
        2..5 => (Fault::Isolate, MinorityWithLeader),
        5 => (Fault::Isolate, Minority),
        6 => (Fault::Deaf, Leader),
        7 => (Fault::Mute, Leader),
        8 => (Fault::Mute, Follower),
        9 => (Fault::Shatter, All),
        10 => (Fault::Ring, All),
        _ => (Fault::CutClients, Leader),
    }
}

/// Mostly of one node's root.
fn lag(rng: &mut StdRng) -> (Fault, Target) {
    let ms = rng.random_range(100..3_000);
    match rng.random_range(0..4) {
        0 => (
            Fault::LagShard { ms },
            [Target::Minority, Target::All]
                .choose(rng)
                .expect("there are two")
                .clone(),
        ),
        _ => (Fault::LagRoot { ms }, Target::Follower),
    }
}

fn clock(rng: &mut StdRng) -> (Fault, Target) {
    use Target::{All, Follower, Leader, Majority, Minority, Newest};
    let fault = match rng.random_range(0..10) {
        0..6 => Fault::ClockJump {
            // From a blink to an hour, each size as likely, to either side.
            ms: 10_i64.pow(rng.random_range(2..7)) * if rng.random_bool(0.5) { 1 } else { -1 },
        },
        6 => Fault::ClockJump { ms: YEAR_MS },
        7 | 8 => Fault::ClockDrift {
            per_mille: rng.random_range(-100..=100),
        },
        _ => Fault::ClockStrobe {
            ms: rng.random_range(10..5_000),
        },
    };
    let targets = [Leader, Follower, Newest, Minority, Majority, All];
    (fault, targets.choose(rng).expect("there are some").clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYERS: [Layer; 3] = [Layer::Simulation, Layer::Processes, Layer::Containers];

    #[test]
    fn a_seed_is_one_schedule_and_two_are_two() {
        for layer in LAYERS {
            assert_eq!(schedule(7, layer, 20_000), schedule(7, layer, 20_000));
            assert_ne!(schedule(7, layer, 20_000), schedule(8, layer, 20_000));
        }
    }

    #[test]
    fn steps_stand_in_order_within_the_load_and_end_after_they_begin() {
        for seed in 0..500 {
            for layer in LAYERS {
                let schedule = schedule(seed, layer, 15_000);
                assert!(schedule.steps.is_sorted_by_key(|step| step.at_ms), "{schedule:?}");
                for step in &schedule.steps {
                    assert!((QUIET_MS..schedule.load_ms).contains(&step.at_ms), "{step:?}");
                    assert_eq!(step.undo_at_ms.is_some(), step.fault.lasts(), "{step:?}");
                    assert!(step.undo_at_ms.is_none_or(|undo| undo > step.at_ms), "{step:?}");
                }
            }
        }
    }

    #[test]
    fn every_workload_and_every_fault_but_those_of_builds_and_copies_is_drawn() {
        let (mut workloads, mut faults) = (BTreeMap::new(), BTreeMap::new());
        let mut quiet = 0;
        for seed in 0..2_000 {
            let schedule = schedule(seed, Layer::Simulation, 15_000);
            *workloads.entry(schedule.workload.name).or_insert(0) += 1;
            quiet += u32::from(schedule.steps.is_empty());
            for step in schedule.steps {
                *faults.entry(step.fault.name()).or_insert(0) += 1;
            }
        }
        assert_eq!(workloads.len(), crate::NAMES.len(), "{workloads:?}");
        let drawn = [
            "kill",
            "stop",
            "restart",
            "power-loss",
            "pause",
            "slow-cpu",
            "isolate",
            "deaf",
            "mute",
            "shatter",
            "ring",
            "cut-clients",
            "reset",
            "delay",
            "throttle",
            "lossy",
            "swap-addresses",
            "clock-jump",
            "clock-drift",
            "clock-strobe",
            "disk-full",
            "write-error",
            "sync-error",
            "slow-sync",
            "bit-flip",
            "truncate",
            "wipe",
            "grow",
            "shrink",
            "transfer",
            "snapshot",
            "kill-workers",
            "pause-workers",
            "nack-storm",
        ];
        for name in drawn {
            assert!(faults.contains_key(name), "{name} is never drawn: {faults:?}");
        }
        assert!(quiet > 0, "no run is without faults");
    }
}
