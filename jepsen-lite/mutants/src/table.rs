//! The table of mutants: each one's bug, the checks that must detect it, and its budget.
//!
//! This is the only list. The mutant branches are in the product's code, where a real bug would be plausible; a
//! test compares the names in the sources with this table. Planned mutants that do not apply to this broker are
//! listed at the end, with the reason.

/// A deliberate fault.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// The value of `QUORATE_MUTANT`.
    pub name: &'static str,
    /// What the broker does wrong, after "the broker".
    pub does: &'static str,
    /// Any of these must be found broken: numbers as in `INVARIANTS.md`.
    pub breaks: &'static [&'static str],
    /// Where it is looked for. It must be found by each.
    pub hunts: &'static [Hunt],
}

/// One way to look for a mutant.
#[derive(Clone, Copy, Debug)]
pub struct Hunt {
    /// Where.
    pub layer: Layer,
    /// The schedule by name; empty = whatever the seed draws; `mixed` = the same with mixed features. In layer 0, the program.
    pub scenario: &'static str,
    /// It must be found within so many seeds …
    pub seeds: u64,
    /// … and so many seconds.
    pub seconds: u64,
}

/// What runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Layer {
    /// One crate by itself, in its own test program: random logs through the state
    /// machine, power cuts of a store.
    Tests,
    /// A cluster in one thread: `jepsen-lite sim`.
    Simulation,
    /// Real processes: `jepsen-lite run`.
    Processes,
}

impl Layer {
    /// As in the plan: `0`, `a`, `b`.
    #[must_use]
    pub fn letter(self) -> &'static str {
        match self {
            Self::Tests => "0",
            Self::Simulation => "a",
            Self::Processes => "b",
        }
    }
}

/// Random logs through the state machine; a minute at most.
pub const LOGS: &str = "random-logs";
/// A store that loses power, and whose disk fails; half a minute at most.
pub const POWER_CUTS: &str = "power-cuts";

const PROPERTIES: Hunt = tests(LOGS);
const STORE: Hunt = tests(POWER_CUTS);
const PLACEMENTS: Hunt = simulation("placements", 20, 240);
const MOVES: Hunt = simulation("queue-moves-at-steps", 20, 240);
const STREAMS: Hunt = simulation("streams", 10, 240);
const MIXED: Hunt = simulation("mixed", 200, 600);
const LAGGING_ROOT: Hunt = simulation("mixed-lagging-root", 100, 600);
const DEGRADED: Hunt = simulation("degraded-quick", 3, 240);

const fn tests(scenario: &'static str) -> Hunt {
    Hunt {
        layer: Layer::Tests,
        scenario,
        seeds: 3,
        seconds: 240,
    }
}

const fn simulation(scenario: &'static str, seeds: u64, seconds: u64) -> Hunt {
    Hunt {
        layer: Layer::Simulation,
        scenario,
        seeds,
        seconds,
    }
}

const fn processes(scenario: &'static str, seeds: u64, seconds: u64) -> Hunt {
    Hunt {
        layer: Layer::Processes,
        scenario,
        seeds,
        seconds,
    }
}

/// All of them, from the disk up.
pub const MUTANTS: &[Mutant] = &[
    // ------------------------------------------------------------------ disk
    // Two of these are not looked for in the simulated world, where a hundred seeds of a
    // scenario that is aimed at them found nothing: what they lose is lost only if power
    // goes within a millisecond. Power cuts of a store find them at once.
    Mutant {
        name: "skip-fsync",
        does: "says of a write that it is durable without a flush",
        breaks: &["I1", "I10", "I19"],
        hunts: &[
            STORE,
            simulation("power-loss-all", 30, 60),
            processes("power-loss-all", 3, 180),
        ],
    },
    Mutant {
        name: "flush-without-fsync",
        does: "flushes as sled does by itself, to the page cache",
        breaks: &["I1", "I10"],
        hunts: &[STORE, processes("power-loss-all", 3, 180)],
    },
    Mutant {
        name: "ignore-sync-errors",
        does: "goes on after a sync that failed, and calls it durable",
        breaks: &["I1", "I10", "I19", "I21"],
        hunts: &[
            STORE,
            simulation("eio-fsync", 60, 120),
            processes("eio-fsync-everywhere", 3, 180),
        ],
    },
    Mutant {
        name: "callbacks-out-of-order",
        does: "tells of the newest append of a group before it is flushed",
        breaks: &["I1", "I10", "I19"],
        hunts: &[STORE],
    },
    Mutant {
        name: "vote-not-durable",
        does: "answers a vote before it is on disk",
        breaks: &["I1", "I10", "I19"],
        hunts: &[STORE],
    },
    Mutant {
        name: "checksum-not-verified",
        does: "takes damaged bytes of entries, contents and snapshots for whole",
        breaks: &["I21"],
        hunts: &[PROPERTIES],
    },
    // ------------------------------------------------------------- consensus
    Mutant {
        name: "double-apply",
        does: "applies the entry after a snapshot twice",
        breaks: &["I10", "I7", "I13"],
        hunts: &[simulation("snapshot-catchup", 60, 120)],
    },
    Mutant {
        name: "stale-reads",
        does: "answers reads from its own state, whoever leads",
        breaks: &["I11"],
        hunts: &[
            simulation("leader-in-minority-peer-only", 30, 60),
            processes("leader-in-minority-peer-only", 3, 180),
        ],
    },
    Mutant {
        name: "lease-reads",
        does: "answers reads for five seconds after a quorum was last heard",
        breaks: &["I11"],
        hunts: &[simulation("leader-in-minority-peer-only", 30, 60)],
    },
    Mutant {
        name: "removed-node-serves",
        does: "goes on as a node of a cluster that removed it",
        breaks: &["I20"],
        hunts: &[simulation("grow-shrink-partition", 60, 120)],
    },
    Mutant {
        name: "wiped-node-rejoins",
        does: "answers for the node whose data was wiped, with an empty disk",
        breaks: &["I20", "I1", "I19"],
        hunts: &[simulation("wipe-and-rejoin", 60, 120)],
    },
    // --------------------------------------------------------------- answers
    Mutant {
        name: "ack-before-commit",
        does: "confirms publishes and settlements when they are handed to consensus",
        breaks: &["I1", "I18", "I4"],
        hunts: &[
            simulation("kill-leader-loop", 30, 60),
            processes("kill-leader-loop", 3, 180),
        ],
    },
    Mutant {
        name: "ack-before-apply",
        does: "answers what it expects a committed entry to do",
        breaks: &["I1", "I7", "I9", "I12"],
        hunts: &[simulation("retry-storm-dedup", 60, 120)],
    },
    Mutant {
        name: "time-out-is-refused",
        does: "says that a request whose deadline passed was not done",
        breaks: &["I18", "I1", "I2"],
        hunts: &[simulation("cut-off-leader-answers-late", 30, 120)],
    },
    Mutant {
        name: "transaction-drops-stale-acks",
        does: "commits a transaction without its acks if one of them is stale",
        breaks: &["I51"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "transaction-in-parts",
        does: "commits the messages and the acks of a connection's transaction in two commands",
        breaks: &["I50", "I51"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "transact-in-two-commands",
        does: "acks and publishes one after the other",
        breaks: &["I8", "I1"],
        hunts: &[simulation("chain-failover", 100, 180)],
    },
    Mutant {
        name: "lease-leaked",
        does: "keeps the session of a stream that broke",
        breaks: &["I24", "I26", "I5"],
        hunts: &[simulation("pause-consumer-past-lease", 60, 120)],
    },
    Mutant {
        name: "redirect-loop",
        does: "has a client that never asks another node than the one it was sent to",
        breaks: &["I24"],
        hunts: &[simulation("kill-leader-loop", 30, 120)],
    },
    // ------------------------------------------------------------ forwarding
    Mutant {
        name: "forward-lost",
        does: "confirms a forward that got no response, and does not send it again",
        breaks: &["I1"],
        hunts: &[simulation("forwarding-failover", 30, 120)],
    },
    Mutant {
        name: "forward-doubled",
        does: "sends a forward that got no response again under new request ids",
        breaks: &["I7"],
        hunts: &[simulation("forwarding-failover", 30, 120)],
    },
    Mutant {
        name: "batch-overtakes",
        does: "sends a connection's next batch while its refused one waits to be sent again",
        breaks: &["I6"],
        hunts: &[simulation("forwarding-failover", 30, 120)],
    },
    // ------------------------------------------------------------------ time
    Mutant {
        name: "local-clock",
        does: "ends leases and lives by the clock of the node that applies",
        breaks: &["I10", "I3", "I14"],
        hunts: &[PROPERTIES, simulation("", 30, 60)],
    },
    Mutant {
        name: "time-goes-back",
        does: "takes the stamp of a leader whose clock is behind",
        breaks: &["I14", "I3"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "extension-not-kept",
        does: "ends a lease by the timer that was set before it was extended",
        breaks: &["I3", "I14"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "dedup-by-local-clock",
        does: "measures dedup windows with the clock of the node that applies",
        breaks: &["I7", "I10", "I22"],
        hunts: &[PROPERTIES],
    },
    // -------------------------------------------------------------- snapshots
    Mutant {
        name: "snapshot-without-dedup",
        does: "leaves the dedup windows out of snapshots",
        breaks: &["I22", "I7", "I10"],
        hunts: &[PROPERTIES, simulation("snapshot-catchup", 60, 120)],
    },
    Mutant {
        name: "snapshot-without-leases",
        does: "leaves leases out of snapshots",
        breaks: &["I22", "I1", "I3", "I9", "I10"],
        hunts: &[PROPERTIES, simulation("snapshot-catchup", 60, 120)],
    },
    Mutant {
        name: "snapshot-without-delayed",
        does: "forgets with a snapshot when delayed messages are due",
        breaks: &["I22", "I1", "I10", "I15"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "snapshot-without-attempts",
        does: "begins to count attempts anew with a snapshot",
        breaks: &["I22", "I5"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "snapshot-without-backlog",
        does: "drains dead letters by a list of the leader's, which goes with it",
        breaks: &["I22", "I24"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "token-reused",
        does: "numbers grants anew after a failover",
        breaks: &["I9", "I22"],
        hunts: &[PROPERTIES],
    },
    // ---------------------------------------------------------------- messages
    Mutant {
        name: "no-fencing",
        does: "settles by the message, whoever holds it",
        breaks: &["I9", "I4"],
        hunts: &[PROPERTIES, simulation("pause-consumer-past-lease", 30, 60)],
    },
    Mutant {
        name: "max-attempts-off-by-one",
        does: "gives a message one attempt more than it has",
        breaks: &["I5"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "requeue-at-tail",
        does: "puts a message that comes back behind the others",
        breaks: &["I6"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "dead-letter-in-two-steps",
        does: "takes a dead letter out before it is known to get in",
        breaks: &["I5", "I1"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "map-order",
        does: "walks through queues in the order of a map with a random hash",
        breaks: &["I10"],
        hunts: &[PROPERTIES],
    },
    // ------------------------------------------------- schedules and rate limits
    Mutant {
        name: "occurrence-repeated",
        does: "publishes the last occurrence of a schedule again after a failover",
        breaks: &["I27"],
        hunts: &[simulation("schedules-failover", 30, 120)],
    },
    Mutant {
        name: "bucket-refilled-at-failover",
        does: "fills the token buckets when a leadership begins",
        breaks: &["I28"],
        hunts: &[simulation("rate-limits-failover", 30, 120)],
    },
    // -------------------------------------------------------------- placements
    Mutant {
        name: "key-ignored",
        does: "chooses a message's partition without its group or dedup id",
        breaks: &["I29"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "define-keeps-predecessor",
        does: "keeps a deleted queue in a shard if its name is declared again",
        breaks: &["I30"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "bind-not-awaited",
        does: "confirms a bind before the shards have it",
        breaks: &["I30"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "replica-deleted-early",
        does: "deletes a leaving replica while it is still a voter",
        breaks: &["I31"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "credit-raised-first",
        does: "raises a consumer's credit in one partition before it is lowered in another",
        breaks: &["I32"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "credit-not-moved",
        does: "leaves a consumer's idle credit in an empty partition",
        breaks: &["I32"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "fence-shared",
        does: "numbers the grants of all partitions alike",
        breaks: &["I33"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "shards-wait-for-root",
        does: "refuses requests for shards while the root has no leader",
        breaks: &["I34"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "leader-not-returned",
        does: "leaves a shard's leadership where an election put it",
        breaks: &["I35"],
        hunts: &[PLACEMENTS],
    },
    Mutant {
        name: "ready-ignores-shards",
        does: "reports a new node as ready before its shards have their replicas again",
        breaks: &["I1", "I39"],
        hunts: &[simulation("runbook-replace-auto-join", 10, 240)],
    },
    Mutant {
        name: "recovery-skips-entry",
        does: "leaves an entry out when it promotes a standby",
        breaks: &["I10", "I41"],
        hunts: &[simulation("runbook-lost-site", 3, 240)],
    },
    Mutant {
        name: "recovery-reuses-ids",
        does: "continues a recovered log at its next index, and with its next fence",
        breaks: &["I42"],
        hunts: &[simulation("runbook-lost-site", 3, 240)],
    },
    Mutant {
        name: "recovery-takes-older-copy",
        does: "recovers a shard from the survivor with the oldest log",
        breaks: &["I45"],
        hunts: &[simulation("runbook-lost-at-random", 20, 600)],
    },
    Mutant {
        name: "switch-drops-replicas",
        does: "takes a shard from the old site before the new one votes",
        breaks: &["I1", "I31"],
        hunts: &[simulation("runbook-switch", 3, 240)],
    },
    Mutant {
        name: "move-without-seal",
        does: "takes publishes into a queue that a move has sealed",
        breaks: &["I40"],
        hunts: &[MOVES],
    },
    Mutant {
        name: "move-keeps-earlier-copy",
        does: "keeps what the target of a move has of an earlier copy",
        breaks: &["I40"],
        hunts: &[MOVES],
    },
    Mutant {
        name: "dead-letter-skips-other-placement",
        does: "routes a dead letter without the targets that its shard does not have",
        breaks: &["I50"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "replaced-lease-returns",
        does: "requeues a leased message although a later one has its dedup id",
        breaks: &["I53"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "older-replaces-newer",
        does: "lets a retry or a delayed message replace a newer one, or follow it",
        breaks: &["I53"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "offset-passes-unacked",
        does: "stores the offset after the messages that were read, whether or not they are acked",
        breaks: &["I54"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "stale-reader-stores",
        does: "stores the offset of a reader that has lost its name",
        breaks: &["I54"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "reset-forgets-owner",
        does: "stores a reader's name without its owner when its offset is reset",
        breaks: &["I56"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "link-credit-returned",
        does: "gives a link's credit back when its delivery is settled",
        breaks: &["I55"],
        hunts: &[simulation("mixed-link-credit", 10, 240)],
    },
    Mutant {
        name: "stream-hides-gap",
        does: "does not tell a reader that retention has overtaken it",
        breaks: &["I47"],
        hunts: &[STREAMS],
    },
    Mutant {
        name: "stream-packs-changed-run",
        does: "takes a block for other messages than it was read from",
        breaks: &["I46"],
        hunts: &[PROPERTIES],
    },
    Mutant {
        name: "move-renumbers-stream",
        does: "numbers the messages of a moved stream from 0",
        breaks: &["I46", "I48"],
        hunts: &[STREAMS],
    },
    Mutant {
        name: "recovery-reuses-offsets",
        does: "continues a recovered stream at its next offset",
        breaks: &["I49"],
        hunts: &[PROPERTIES, simulation("runbook-streams-lost-site", 3, 240)],
    },
    Mutant {
        name: "leader-never-gives-way",
        does: "keeps a leader that cannot commit, as long as its heartbeats pass",
        breaks: &["I43"],
        hunts: &[DEGRADED],
    },
    Mutant {
        name: "transfer-restarted",
        does: "gives up a transfer after a fixed time, although its bytes move",
        breaks: &["I43"],
        hunts: &[simulation("degraded-large-messages", 3, 240)],
    },
    Mutant {
        name: "former-owner-not-awaited",
        does: "answers a bind while the exchange's former shard still routes by its old bindings",
        breaks: &["I50"],
        hunts: &[LAGGING_ROOT],
    },
    Mutant {
        name: "deleted-shard-drops-acks",
        does: "drops the acks that wait for a shard when its placement is deleted",
        breaks: &["I51", "I52"],
        hunts: &[LAGGING_ROOT],
    },
    Mutant {
        name: "close-overtakes-acks",
        does: "ends a session in the target of a move before the acks that the move has held",
        breaks: &["I51"],
        hunts: &[simulation("mixed-closes-in-moves", 200, 600)],
    },
    Mutant {
        name: "cancel-strands-leases",
        does: "takes a shard that does not answer to have no leases of a cancelled consumer",
        breaks: &["I52"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "shard-outage-closes-connection",
        does: "closes an AMQP connection when one of its methods needs a shard without a leader",
        breaks: &["I52"],
        hunts: &[MIXED],
    },
    Mutant {
        name: "stalled-node-is-ready",
        does: "reports a node as ready whose commands do not commit",
        breaks: &["I44"],
        hunts: &[DEGRADED],
    },
];

/// Of the plan's mutants, those that this broker has no place for, and why.
pub const NOT_HERE: &[(&str, &str)] = &[
    (
        "expiry proposed without a guard",
        "nobody proposes expiry: it follows from the time of any entry; extension-not-kept is its kind here",
    ),
    (
        "learner votes",
        "openraft counts votes, and its code is not ours to change; removed-node-serves is its kind here",
    ),
    (
        "leader restored without an election",
        "openraft has no such mode, and its code is not ours to change; the scenario restart-inside-election-timeout checks it",
    ),
    (
        "last applied apart from the effects",
        "the state is in memory and goes with its index; double-apply is its kind here",
    ),
];
