//! Fences, which let the root delete a placed queue only if it is empty. From machine version 5 on.
//!
//! The root cannot see into its shards. So a node raises a fence, which makes every partition refuse new messages, counts the
//! messages, and records that there are none. Only then does the root accept a delete with `if_empty`. The root's leader lifts a
//! fence that its node has left behind.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::command::Settings;
use crate::exchange::Node;
use crate::ids::{QueueId, QueueName, Timestamp};
use crate::outcome::Rejection;

/// Persisted with the settings of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The index of the entry that raised it.
    pub id: u64,
    /// The root's time at that entry.
    pub since: Timestamp,
    is_empty: bool,
}

/// Each step is idempotent, and does nothing if the fence that it names is gone. Persisted: new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FenceStep {
    /// Unless the queue has one.
    Raise,
    /// Every partition had this fence, and after that no message.
    Empty(u64),
    /// The queue takes messages again.
    Lift(u64),
}

impl Broker {
    /// In the root: the queues that have a fence. Walks through all queues.
    pub fn fences(&self) -> impl Iterator<Item = (&QueueName, Fence)> {
        let heads = self.queues.values().map(|queue| &queue.head);
        heads.filter_map(|head| Some((&head.name, head.settings.fence?)))
    }

    pub(super) fn change_fence(&mut self, name: &QueueName, step: FenceStep) -> Result<(), Rejection> {
        let queue = self.queue_id(name)?;
        let settings = &self.held(queue).head.settings;
        let fence = match (step, settings.fence) {
            (FenceStep::Raise, None) => {
                self.check_not_sealed(Node::Queue(queue))?;
                Some(Fence {
                    id: self.index,
                    since: self.now,
                    is_empty: false,
                })
            }
            (FenceStep::Empty(id), Some(fence)) if fence.id == id => Some(Fence {
                is_empty: true,
                ..fence
            }),
            (FenceStep::Lift(id), Some(fence)) if fence.id == id => None,
            _ => return Ok(()),
        };
        let settings = Settings {
            fence,
            ..Settings::clone(settings)
        };
        if !matches!(step, FenceStep::Empty(_)) {
            self.revise(settings.placement.as_ref(), Node::Queue(queue));
        }
        self.held_mut(queue).head.settings = settings.into();
        Ok(())
    }

    /// Refuses a delete with `if_empty` of a placed queue, unless its partitions are known to be empty.
    pub(crate) fn check_known_empty(&self, queue: QueueId) -> Result<(), Rejection> {
        match self.held(queue).head.settings.fence {
            Some(Fence { is_empty: true, .. }) => Ok(()),
            _ => self.check_unplaced(
                queue,
                "cannot be checked for messages and deleted in one step; delete the queue without that check",
            ),
        }
    }
}

impl fmt::Display for FenceStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Raise => "refuse publishes during a delete of",
            Self::Empty(_) => "record no messages in",
            Self::Lift(_) => "accept publishes again to",
        })
    }
}
