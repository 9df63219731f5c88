//! Schedules: the faults of a run, with their times and target nodes.
//!
//! A schedule is explicit. The runner makes only the random choices that a step leaves open (which follower, which
//! pages), and derives them from the seed. A schedule is a JSON file that can be stored, edited, shrunk, and run on
//! any layer that supports its faults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The plan of a run: cluster, workload and faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The display name: its file name without `.json`.
    pub name: String,
    /// What it is meant to show, in one or two sentences.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// The seed of the remaining random choices.
    pub seed: u64,
    /// Voters at the start, 1 to 9.
    pub nodes: usize,
    /// How long the load runs, in milliseconds. Faults still active at its end are undone.
    pub load_ms: u64,
    /// How long the cluster may take to recover after that, in milliseconds.
    pub heal_ms: u64,
    /// The client workload.
    pub workload: Workload,
    /// Messages that wait through the run, in a queue of the root and as many in a placed queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    /// Settings of all nodes, as on the command line, without the dashes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
    /// Sorted by time. Steps with the same time run in this order.
    pub steps: Vec<Step>,
    /// Evidence thresholds. A run that misses one is unknown, not valid.
    #[serde(default)]
    pub evidence: Evidence,
}

/// A workload's name and parameters. Each workload's module documents its parameters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// `queue`, `fifo`, `groups`, …
    pub name: String,
    /// The parameters that differ from their defaults.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, u64>,
}

/// One fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// When it begins, in milliseconds since the load began.
    pub at_ms: u64,
    /// The fault to inject.
    pub fault: Fault,
    /// The target nodes, resolved when the step begins.
    pub target: Target,
    /// When it is undone; `None` means at the final heal. Instantaneous faults are not undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_at_ms: Option<u64>,
}

/// The nodes that a step targets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The leader.
    Leader,
    /// A follower, chosen by the seed.
    Follower,
    /// All followers.
    Followers,
    /// The follower with the longest log.
    Newest,
    /// The largest minority, chosen by the seed.
    Minority,
    /// A minority that includes the leader.
    MinorityWithLeader,
    /// The smallest majority, chosen by the seed.
    Majority,
    /// Every node.
    All,
    /// This node, numbered from 0 in start order.
    Node(usize),
    /// These nodes.
    Nodes(Vec<usize>),
    /// The previous step's nodes.
    Same,
    /// The previous step's nodes, each replaced by its successor, so that a series of steps rotates through the
    /// cluster.
    Next,
}

/// A fault. Lasting faults are undone later; the others are instantaneous.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs)] // the fields are told of with their fault
pub enum Fault {
    /// The process is killed at once. Undo: started again.
    Kill,
    /// The process is asked to stop. Undo: started again.
    Stop,
    /// The machine loses power: the process is killed, and the seed selects unsynced writes to discard. Several
    /// targets lose power at the same moment. Undo: started again.
    PowerLoss,
    /// After this percentage of the steps of creating a placement, moving a replica or queues, or changing a shard's
    /// definitions, a target loses power and restarts shortly after. Mostly it is the one that took the step. Once queues
    /// have moved, it is sometimes all targets. Undo: no more of that.
    CrashAtSteps { percent: u8 },
    /// A rolling restart: each target is stopped and started once the previous one is ready.
    Restart,
    /// The process is suspended without notice. Undo: resumed.
    Pause,
    /// The process is limited to this percentage of one CPU. Undo: the limit is lifted.
    SlowCpu { percent: u8 },
    /// The process is suspended again and again, for between half of `ms` and `ms`, and runs briefly in between. Undo: it runs.
    Starve { ms: u64 },
    /// The targets apply the root's committed entries this much later, so their copies of the definitions are old. Their logs and
    /// their shards keep up. Undo: they catch up.
    LagRoot { ms: u64 },
    /// The same for the targets' replicas of one shard, which the seed chooses.
    LagShard { ms: u64 },
    /// The targets are partitioned from the other nodes on the peer port. Clients reach all nodes. Undo: connected.
    Isolate,
    /// A one-way partition that blocks traffic from the other nodes to the targets. Undo: connected.
    Deaf,
    /// A one-way partition that blocks traffic from the targets to the other nodes. Undo: connected.
    Mute,
    /// No two of the targets reach each other. Undo: connected.
    Shatter,
    /// Each target reaches the node before and after it only. Undo: connected.
    Ring,
    /// Clients cannot reach the targets. Undo: connected.
    CutClients,
    /// All connections of the targets break; new ones are allowed.
    Reset,
    /// Adds between `ms` and twice `ms` of latency between each target and every other node. Undo: removed.
    Delay { ms: u64 },
    /// Limits the bandwidth between each target and every other node. Undo: the limit is lifted.
    Throttle { bytes_per_second: u64 },
    /// This percentage of the frames between each target and every other node is lost, which breaks the connection
    /// on a reliable transport. Undo: no loss.
    Lossy { percent: u8 },
    /// Some of the traffic between each target and every other node takes between `delay_ms` and twice that longer. Without
    /// a delay it is dropped, which stops its connection. Undo: it passes.
    Filter { traffic: Traffic, delay_ms: Option<u64> },
    /// The target's name server answers after this long. Undo: at once.
    SlowNames { ms: u64 },
    /// The target's log goes to a pipe of 4 KiB, whose reader pauses this long before each read. Undo: it reads on.
    SlowLogReader { ms: u64 },
    /// Stale names: a new connection to a target's peer address reaches the next target. It needs two targets or more.
    /// Undo: the names are right.
    SwapAddresses,
    /// The wall clock jumps. Undo: it jumps back.
    ClockJump { ms: i64 },
    /// All clocks of the target run faster, or slower if negative, by this many parts per thousand. Undo: normal
    /// rate.
    ClockDrift { per_mille: i32 },
    /// The wall clock jumps back and forth by this much, several times a second. Undo: correct time.
    ClockStrobe { ms: i64 },
    /// The disk is full. Undo: the disk works, and the node is started again if it had stopped.
    DiskFull,
    /// Writes fail. Undo as with `DiskFull`.
    WriteError,
    /// The next `count` syncs fail, and their data never becomes durable. Undo as with `DiskFull`.
    SyncError { count: u64 },
    /// Every sync takes this much longer. Undo: normal speed, also for those in progress.
    SlowSync { ms: u64 },
    /// The same for every read at an offset of a data file.
    SlowRead { ms: u64 },
    /// The node is killed, and this many bits of its data files are flipped. Undo: if it does not start, it is
    /// wiped and added as a new node.
    BitFlip { bits: u64 },
    /// While the node is down, its log is truncated. Undo as with `BitFlip`.
    Truncate { bytes: u64 },
    /// While the node is down, its data is replaced by a copy that was made earlier in this run. Undo as with
    /// `BitFlip`.
    Rollback,
    /// The node is killed and its data erased. In the simulator it restarts at once at its old address, and must
    /// not be mistaken for the old node. Undo: it is started and added as a new node in place of the old one.
    Wipe,
    /// One new node is started and added for each target. Undo: removed.
    Grow,
    /// The targets are removed from the cluster. Undo: wiped and added.
    Shrink,
    /// Leadership goes to the target.
    Transfer,
    /// A snapshot is written, and the log compacted.
    Snapshot,
    /// Stopped, and started with the new build, one after the other. Undo: with the old build, unless the
    /// machine version is raised.
    Upgrade,
    /// An operator follows a runbook on the targets. The load goes on until it ends, and later steps wait.
    Runbook(Runbook),
    /// The workers that hold leases are killed without settling them.
    KillWorkers,
    /// The workers are paused for longer than their leases. Undo: resumed.
    PauseWorkers,
    /// Workers nack everything. Undo: normal behaviour.
    NackStorm,
}

/// A part of a node's traffic with its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Traffic {
    /// Its writes above 1,400 bytes, as with a wrong MTU.
    LargeOut,
    /// Such writes to it.
    LargeIn,
    /// What it sends to the peer ports of the others, on the connections that it opens.
    PortOut,
    /// What the others send to its peer port.
    PortIn,
}

/// A procedure of `docs/maintenance.md`, `docs/recovery.md` or `docs/upgrading.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Runbook {
    /// The targets are restarted in turn.
    Restart,
    /// The targets are restarted in turn, with the new build.
    Upgrade,
    /// The targets are restarted in turn, with the old build.
    RollBack,
    /// The targets, which must be all nodes, are restarted in turn without the schedule's `machine-version-max`.
    FinishUpgrade,
    /// The targets are restarted in turn, each with another peer address.
    ChangeAddress,
    /// The targets are all stopped, and started with other peer addresses.
    ChangeAllAddresses,
    /// The targets lose their disks in turn, and each is added again.
    Replace,
    /// The same without `cluster add`. The schedule must set `auto-join`.
    ReplaceAutoJoin,
    /// The targets are stopped and removed in turn, and an empty node at another address is added for each.
    ReplaceAtNewAddress,
    /// The data of the targets is damaged in turn. Each exits, and is replaced.
    ReplaceDamaged,
    /// The targets, which must follow, diverge in turn. Each is replaced when it reports that.
    ReplaceDiverged,
    /// A backup is written.
    Backup,
    /// The targets, which must be all nodes, are erased and restored from the backup. That undoes the history since, so
    /// the step is taken when the run has otherwise ended.
    Restore,
    /// All targets but the first lose their disks, and the first becomes a new cluster. For three nodes with a placement.
    LostMajority,
    /// Two targets with replicas of one shard lose their disks, and the shard is recovered. For five nodes or more.
    LostShard,
    /// Three of five targets lose their disks. One survivor lags, and the other lacks a shard.
    LostMajorityOfFive,
    /// All replicas of one shard are lost, and it is recovered empty. For seven nodes with a backlog, and no placed load.
    EmptyShard,
    /// The data directories of the targets are copied.
    CopyFiles,
    /// All targets but the first start from their copies. The first exits, and becomes a new cluster. Taken when the run
    /// has otherwise ended.
    KeepIntactHistory,
    /// The same, but the first is replaced.
    KeepOlderHistory,
    /// Messages fill the small disks of the targets, which must be all nodes, up to the watermark, and are purged.
    Watermark,
    /// A consumer holds messages without acks, and its connection is closed.
    HungConsumer,
    /// The second half of the targets, which must be all nodes, become standbys, and one is replaced. The cluster switches to
    /// them and back, and then all vote again.
    Switch,
    /// All targets but the first three become standbys. They are promoted with logs that lack confirmed entries, the old site
    /// returns, and the cluster fails back. Taken when the run has otherwise ended.
    LostSite,
    /// Random sets of six targets are lost during moves and switches, and the cluster is recovered. Taken when the run has otherwise
    /// ended.
    LostAtRandom,
}

impl Fault {
    /// One fault of each kind, with placeholder values.
    #[must_use]
    pub fn of_each_kind() -> Vec<Self> {
        vec![
            Self::Kill,
            Self::Stop,
            Self::PowerLoss,
            Self::CrashAtSteps { percent: 10 },
            Self::Restart,
            Self::Pause,
            Self::SlowCpu { percent: 10 },
            Self::Starve { ms: 400 },
            Self::LagRoot { ms: 1_000 },
            Self::LagShard { ms: 1_000 },
            Self::Isolate,
            Self::Deaf,
            Self::Mute,
            Self::Shatter,
            Self::Ring,
            Self::CutClients,
            Self::Reset,
            Self::Delay { ms: 100 },
            Self::Throttle {
                bytes_per_second: 10_000,
            },
            Self::Lossy { percent: 10 },
            Self::Filter {
                traffic: Traffic::LargeOut,
                delay_ms: None,
            },
            Self::SlowNames { ms: 1_000 },
            Self::SlowLogReader { ms: 1_000 },
            Self::SwapAddresses,
            Self::ClockJump { ms: 1_000 },
            Self::ClockDrift { per_mille: 100 },
            Self::ClockStrobe { ms: 200 },
            Self::DiskFull,
            Self::WriteError,
            Self::SyncError { count: 1 },
            Self::SlowSync { ms: 50 },
            Self::SlowRead { ms: 50 },
            Self::BitFlip { bits: 1 },
            Self::Truncate { bytes: 1_000 },
            Self::Rollback,
            Self::Wipe,
            Self::Grow,
            Self::Shrink,
            Self::Transfer,
            Self::Snapshot,
            Self::Upgrade,
            Self::Runbook(Runbook::Restart),
            Self::KillWorkers,
            Self::PauseWorkers,
            Self::NackStorm,
        ]
    }

    /// Whether it lasts until it is undone.
    #[must_use]
    pub fn lasts(&self) -> bool {
        !matches!(
            self,
            Self::Restart
                | Self::Reset
                | Self::Transfer
                | Self::Snapshot
                | Self::Runbook(_)
                | Self::KillWorkers
        )
    }

    /// Whether it applies to workers instead of nodes. Such a step has no target, and later steps do not refer to
    /// it.
    #[must_use]
    pub fn is_of_workers(&self) -> bool {
        matches!(self, Self::KillWorkers | Self::PauseWorkers | Self::NackStorm)
    }

    /// Its name, as in the JSON.
    #[must_use]
    pub fn name(&self) -> String {
        match serde_json::to_value(self) {
            Ok(serde_json::Value::Object(map)) => map.keys().next().cloned().unwrap_or_default(),
            Ok(serde_json::Value::String(name)) => name,
            _ => format!("{self:?}"),
        }
    }
}

/// The minimum counts that a run needs to be valid.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Evidence {
    /// Publishes that were confirmed.
    pub confirmed: u64,
    /// Deliveries of messages that had been delivered before.
    pub redelivered: u64,
    /// Leader changes.
    pub leader_changes: u64,
    /// Snapshots that followers received and installed.
    pub snapshots_installed: u64,
    /// Publishes that were deduplicated.
    pub duplicates: u64,
    /// Messages that were dead-lettered.
    pub dead_lettered: u64,
    /// Settlements that were refused for a stale token.
    pub stale_tokens: u64,
    /// Sessions that a node reattached for a connection that stayed open.
    pub reattached: u64,
    /// Occurrences of the broker's schedules that the log decided.
    pub occurrences: u64,
    /// Lease grants that were checked against a rate limit or `max_leased`.
    pub limited_grants: u64,
    /// Moves of queues that switched.
    pub moves_done: u64,
    /// Moves of queues that were undone.
    pub moves_undone: u64,
    /// Copies of a move that followed an unfinished one.
    pub copies_restarted: u64,
    /// Blocks that streams packed.
    pub blocks: u64,
    /// Gaps that were reported to readers of streams.
    pub gaps: u64,
    /// Status samples that were taken when clients had made no progress for 10 s.
    pub stalled_samples: u64,
    /// Status samples that were taken under overload.
    pub overloaded_samples: u64,
    /// The maximum percentage of operations with an unknown outcome; 0 means 30.
    pub unknown_percent_max: u64,
}
