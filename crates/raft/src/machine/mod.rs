//! Applies entries to the replicated state, and guards that state.
//!
//! | file | purpose |
//! |---|---|
//! | `critical` | recognises a panic that must stop the node |
//! | `divergence` | compares state hashes with the other members |
//! | `history` | refuses a leader that lacks applied entries |
//! | `long_apply` | keeps heartbeats going while a slow entry is applied or built |
//! | `revisions` | keeps a shard from getting ahead of the root's definitions |
//! | `state_lock` | the lock of the replicated state |
//! | `state_machine` | openraft's state machine over that of `core` |

pub mod critical;
pub(crate) mod divergence;
pub(crate) mod history;
pub(crate) mod long_apply;
pub(crate) mod revisions;
pub(crate) mod state_lock;
pub mod state_machine;
