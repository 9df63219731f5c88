//! The broker as a deterministic state machine.
//!
//! [`StateMachine::apply`] takes the entries of the replicated log in order. It returns an [outcome] for each request and the
//! [effects](effect) that the node must perform. It uses no clock, randomness, IO or threads, and iterates only over
//! ordered maps, so the same entries produce the same state on every node, bit for bit. Time comes only from the
//! timestamps of entries: nothing expires until an entry with a late enough timestamp is applied.
//!
//! # Guarantees
//!
//! A published message stays until it is acked, expires, is evicted by a limit that the user set to drop messages, is
//! replaced by a later one with its dedup id, or is deleted by a user (singly, by a purge or with its queue). Each removal is counted and reported as an [event]. A
//! message that exhausts its attempts or is rejected moves to the queue's dead-letter queue, is routed by its
//! dead-letter exchange, or stays in its dead set. Only a queue with `discard_dead_letters` drops it instead.
//!
//! A publish goes to one queue, or to all queues that an exchange routes it to, or is rejected as a whole. Each queue
//! then has its own message, and these share one content.
//!
//! ```text
//!                         delay has passed
//!           ┌──▶ delayed ────────────┐
//!  publish ─┤                        ▼    lease             ack
//!           └─────────────────────▶ ready ──────▶ leased ──────────▶ gone
//!                                    ▲               │
//!                                    ├── at once ────┤ released, or its session ended
//!                                    └── a delay ────┤ nacked, timed out, or its connection broke:
//!                                                    │ one attempt is used
//!                                                    ▼
//!                                        dead letter: rejected, or that was
//!                                        the last attempt
//!
//!  ready, delayed ── expired, or dropped by a limit ──▶ dead letter if the
//!                                        queue has a dead-letter target, else gone
//!
//!  dead letter = ready in each queue of the target; if one of them cannot take
//!                it, in the dead set of the queue it is in until all can
//! ```
//!
//! A queue or exchange drops a message whose dedup id is in its deduplication window. A queue can instead
//! replace the waiting message with that id. A transaction applies settlements
//! and publishes atomically. Operators can browse, delete, move and reschedule messages, and redrive dead letters, but
//! cannot change a leased message.
//!
//! A lease belongs to one holder for a limited time and is identified by a [token](ids::Token). A settlement with any
//! token but the current one is rejected and changes nothing. A requeued message returns to its original position;
//! first deliveries are ordered by priority and then by publish order. Messages of one group are delivered in order, a
//! limited number at a time, and groups take turns.
//!
//! Consumers, their credit and waiting lease requests are part of the state. So the entry that makes a delivery
//! possible also makes it, and every node knows the holder of every lease. A lease that was pushed to a consumer
//! belongs to a session, which can move to another node; a pulled lease is tied to no session and ends when it is
//! settled or expires.
//!
//! A [schedule] publishes a message repeatedly, each occurrence once. The messages of a queue with a [placement]
//! are in other brokers, its shards.
//!
//! A request with a [request id](ids::RequestId) is executed once, however often it is retried. Every retry gets the
//! same outcome and the same [log position](Repeated).
//!
//! # Invariants
//!
//! [`invariants::check`] verifies these; tests call it after every entry.
//!
//! 1. A message is ready, delayed, leased or dead, and its queue's counts and indexes have it in exactly that state.
//! 2. Every message that entered a queue is still in it or was counted when it left: `published = ready + delayed +
//!    leased + dead + acked + expired + dead_lettered + dropped + deleted + moved + replaced`.
//! 3. Every timed transition has exactly one deadline, and there are no other deadlines.
//! 4. A lease belongs to an existing session or to none. A consumer's in-flight count is the number of leases that it
//!    holds in its queue. A grant never raises that count above its credit. For a consumer with link credit, the
//!    credit limits its unreported grants instead.
//! 5. No ready message waits while a recipient could take it, unless its group is busy, the queue is paused, isolation
//!    or a [limit](rate_limit) withholds it, or more messages ahead of it have expired than one entry may remove,
//!    or its queue continues its assignment in the next entry.
//! 6. A session that is not orphaned belongs to the current incarnation of its node.
//! 7. The requests recorded as waiting are exactly the waiting lease requests. No recorded request refers to a future
//!    entry.
//! 8. Every index agrees with the records.
//! 9. A queue with a single active consumer has one active consumer if any of its consumers is in an attached session.
//! 10. The source and the destination of every binding exist.
//! 11. The chunks of a [stream] rise in offset and time, and end before its next offset. Its messages count as ready.
//!
//! # Data structures
//!
//! The primary state is small: message records in pages that are shared with snapshots; the metadata of queues,
//! sessions, consumers, clients and waiting lease requests; exchanges with their bindings; and schedules. Everything
//! else is an index over these, which [`StateMachine::restore`] rebuilds. No command scans a queue except to purge or delete it, and an
//! idle queue costs nothing.
//!
//! # Parts
//!
//! | folder | content |
//! | --- | --- |
//! | `machine` | the state, the apply loop, timers, the state hash and snapshots |
//! | `entry` | batches of commands, and their outcomes, effects and events |
//! | `queue` | a queue's records, indexes, limits and lifetime |
//! | `message` | publishes, transactions, deduplication, dead letters, schedules and operators' commands |
//! | `delivery` | sessions, credit, assignment, settlement, rate limits and poison messages |
//! | `exchange` | exchanges, bindings and routing |
//! | [`stream`] | streams, histories and stored offsets |
//! | [`placement`] | shards, and moves between them |
//! | `config` | settings and policies |
//! | `tenancy` | vhosts, users, identity providers and quotas |
//! | `cluster` | zones, leaders, wall time and recoveries |
//! | `query` | views, browsing and explanations |
//! | `common` | ids, names, limits and data structures |
//! | `legacy` | the rules and encodings that only old data needs |
//!
//! # Out of scope
//!
//! Message contents: a record has only the length of its content and its position in the log. Storage keeps the bytes
//! until [`Effect::ContentDropped`](effect::Effect::ContentDropped). Only a schedule holds its content. Backpressure,
//! retries, connections, protocols and logins belong to the node.

#![forbid(unsafe_code)]

mod cluster;
mod common;
mod config;
mod delivery;
mod entry;
mod exchange;
mod legacy;
mod machine;
mod message;
pub mod placement;
mod query;
mod queue;
pub mod stream;
mod tenancy;

pub use cluster::{fork, recovery, sites};
pub use common::{ids, limits, pattern};
pub use config::policy;
pub use delivery::rate_limit;
pub use entry::{batch, command, effect, event, outcome};
pub use machine::{invariants, snapshot, version, work};
pub use message::{history, schedule};
pub use query::browse;
pub use tenancy::{access, issuer, quota, vhost};

pub use cluster::leadership::LeadershipStart;
pub use cluster::wall_time::WallOffset;
pub use machine::state_machine::{Applied, Meta, Repeated, StateMachine};
pub use query::probe::{OldestHolder, OldestLease, QueueProbe};
pub use query::view::{
    ConsumerView, Demand, ExchangeCounts, HeldLeases, LeaseHolders, Oldest, Partial, QueueCounts, QueueView,
    SessionView, Totals,
};
pub use snapshot::{RestoreError, Snapshot};
pub use version::{MachineVersion, UnsupportedVersion};
