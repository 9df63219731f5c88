//! Property tests over random logs.
//!
//! This is the cheapest layer of jepsen-lite: no node, network or disk, only
//! [`StateMachine::apply`](quorate_core::StateMachine::apply) and snapshots. A log is generated from all kinds of commands, and
//! then
//!
//! - applied to the broker and to a [model] of unindexed vectors, written from `docs/semantics.md`: their results and
//!   views must agree;
//! - [replayed](snapshots), also in another process and from a snapshot at each entry: all must reach the same state;
//! - checked against the [guarantees](promises), using only outcomes, effects and events.
//!
//! All of that runs under the newest machine version. [Streams and histories](streams) have random logs and a model of their own. So do
//! [stored offsets](readers).
//!
//! A failure message starts with the jepsen-lite invariant that was violated.
//!
//! `PROPTEST_CASES` sets the number of logs (default 32); `just layer-0` runs many in a release build. A failure
//! prints the shrunk log and saves its seed beside this file.

mod grants;
mod journal;
mod model;
mod observer;
mod occurrences;
mod promises;
pub(crate) mod random_log;
mod random_schedules;
mod readers;
mod side_by_side;
mod snapshots;
mod streams;
