//! Merges the requests of all clients into log entries (group commit).
//!
//! A consensus round costs about the same for one small request as for twenty. One task builds all entries:
//!
//! - if no entry is in flight, a request is proposed at once, so a single caller pays one round;
//! - otherwise a small batch [lingers](linger) for more requests;
//! - a large batch is proposed at once, with up to `Limits::entries_in_flight` entries in flight.
//!
//! Requests wait in two lanes: the publish lane for those that carry messages, and the control lane for
//! all others. The control lane is served first, so under overload acks and leases do not queue behind
//! megabytes of publishes. If consumers still fall behind, publishes are throttled (`ConsumerBias`).
//!
//! In the publish lane, streams take turns by weight, so a backlog of one does not delay the others.
//!
//! Consensus may refuse one entry and accept the next, for example when the leader's lease lapses briefly.
//! Callers that need ordering therefore use a [`Sequence`]: a request in such a sequence is proposed only once
//! the earlier ones are known to be in the log, and never after one of them has failed.
//!
//! Backpressure: a request waits for buffer space (`Limits::proposal_bytes`) and then for a place in an
//! entry, and is refused as overloaded if either wait times out. Both timeouts end well before the request's
//! deadline, because a last-moment proposal would cost the work and still have an unknown outcome.

mod admission;
mod lanes;
mod linger;
mod ordering;
mod proposal;
mod task;
#[cfg(test)]
mod tests;

pub(crate) use self::admission::{Batcher, Submitted};
pub(crate) use self::ordering::Sequence;
pub(crate) use self::proposal::{Committed, Proposal};
