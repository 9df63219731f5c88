//! The state machine itself: its state, the apply loop, timers, hashes and snapshots.

pub(crate) mod deadlines;
pub(crate) mod dirty_queues;
pub(crate) mod hash;
pub mod invariants;
pub(crate) mod requests;
pub mod snapshot;
pub(crate) mod state_machine;
pub mod version;
pub mod work;
