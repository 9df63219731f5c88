//! Delete checks, which let the root delete a placed queue only if it is empty.
//!
//! The root cannot see into its shards. So a node begins a check, during which every partition refuses new messages. It counts the
//! messages, and records that there are none. Only then does the root accept a delete with `if_empty`. The root's leader ends a
//! check that its node has abandoned.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::Settings;
use crate::exchange::Node;
use crate::ids::{QueueId, QueueName, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;

/// Persisted with the settings of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteCheck {
    /// The index of the entry that began it.
    pub id: u64,
    /// The root's time at that entry.
    pub since: Timestamp,
    is_empty: bool,
}

/// Each step is idempotent, and does nothing if the check that it names is gone. Persisted: new variants go to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeleteCheckStep {
    /// Unless the queue has one.
    Begin,
    /// Every partition had this check, and after that no message.
    Empty(u64),
    /// The queue takes messages again.
    End(u64),
}

impl StateMachine {
    /// In the root: the queues that have a delete check. Walks through all queues.
    pub fn delete_checks(&self) -> impl Iterator<Item = (&QueueName, DeleteCheck)> {
        let heads = self.queues.values().map(|queue| &queue.head);
        heads.filter_map(|head| Some((&head.name, head.settings.delete_check?)))
    }

    pub(super) fn change_delete_check(
        &mut self,
        name: &QueueName,
        step: DeleteCheckStep,
    ) -> Result<(), Rejection> {
        let queue = self.queue_id(name)?;
        let settings = &self.existing_queue(queue).head.settings;
        let delete_check = match (step, settings.delete_check) {
            (DeleteCheckStep::Begin, None) => {
                self.check_not_sealed(Node::Queue(queue))?;
                Some(DeleteCheck {
                    id: self.index,
                    since: self.now,
                    is_empty: false,
                })
            }
            (DeleteCheckStep::Empty(id), Some(check)) if check.id == id => Some(DeleteCheck {
                is_empty: true,
                ..check
            }),
            (DeleteCheckStep::End(id), Some(check)) if check.id == id => None,
            _ => return Ok(()),
        };
        let settings = Settings {
            delete_check,
            ..Settings::clone(settings)
        };
        if !matches!(step, DeleteCheckStep::Empty(_)) {
            self.revise(settings.placement.as_ref(), Node::Queue(queue));
        }
        self.existing_queue_mut(queue).head.settings = settings.into();
        Ok(())
    }

    /// Refuses a delete with `if_empty` of a placed queue, unless its partitions are known to be empty.
    pub(crate) fn check_known_empty(&self, queue: QueueId) -> Result<(), Rejection> {
        match self.existing_queue(queue).head.settings.delete_check {
            Some(DeleteCheck { is_empty: true, .. }) => Ok(()),
            _ => self.check_unplaced(
                queue,
                "cannot be checked for messages and deleted in one step; delete the queue without that check",
            ),
        }
    }
}

impl fmt::Display for DeleteCheckStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Begin => "refuse publishes during a delete of",
            Self::Empty(_) => "record no messages in",
            Self::End(_) => "accept publishes again to",
        })
    }
}
