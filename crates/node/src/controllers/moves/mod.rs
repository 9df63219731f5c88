//! Moves of queues and exchanges to another placement.
//!
//! | file | purpose |
//! | --- | --- |
//! | `plan` | describes a move before it begins |
//! | `mover` | the task of the root's leader that copies the queues |

mod mover;
mod plan;

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_core::ids::Millis;
use quorate_core::placement::{EndedMove, Move, MoveRequest};

use self::mover::Progress;
pub(crate) use self::plan::target_shards;
pub use self::plan::{MoveMember, MoveView};
use crate::controllers::summaries::Summaries;
use crate::groups::RaftGroups;
use crate::requests::Requester;

/// Describes moves, and on the root's leader carries them out.
pub(crate) struct Mover {
    node: Requester,
    summaries: Arc<Summaries>,
    progress: Mutex<Progress>,
}

impl Mover {
    pub(crate) fn new(groups: &RaftGroups, summaries: Arc<Summaries>) -> Self {
        Self {
            node: Requester::of_node(groups),
            summaries,
            progress: Mutex::default(),
        }
    }

    fn groups(&self) -> &RaftGroups {
        self.node.groups()
    }

    /// As this node's state has it.
    pub(crate) fn known_move_status(&self) -> MoveStatus {
        let (current, last) = self
            .groups()
            .look_at_root(|state| (state.moves().current.clone(), state.moves().last.clone()));
        let progress = *self.progress.lock();
        let running = current.and_then(|it: Move| {
            let copied = if progress.id == it.id {
                progress.messages
            } else {
                0
            };
            Some(RunningMove {
                id: it.id,
                paused: self.groups().wall_time().since(it.began_at),
                copies: it.copies,
                copied: self.groups().root().is_leading().then_some(copied),
                request: it.request?,
            })
        });
        MoveStatus { running, last }
    }
}

/// The moves of operators.
#[derive(Clone, Debug)]
pub struct MoveStatus {
    /// The one that is running.
    pub running: Option<RunningMove>,
    /// The last one that has ended.
    pub last: Option<EndedMove>,
}

/// A move that is running.
#[derive(Clone, Debug)]
pub struct RunningMove {
    /// See [`Move::id`].
    pub id: u64,
    /// What was asked for.
    pub request: MoveRequest,
    /// For how long its queues have been paused.
    pub paused: Millis,
    /// The copies that were started. More than one follow a failure.
    pub copies: u32,
    /// The messages of the current copy so far. Only the leader knows them.
    pub copied: Option<u64>,
}
