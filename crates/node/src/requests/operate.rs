//! Operator actions on individual messages: delete, move, reschedule, redrive and undo a redrive.
//!
//! A redrive selects messages in the leader's state and then proposes one command that lists them. A message
//! that has changed in between is refused individually.

use std::collections::BTreeMap;

use quorate_core::browse::Filter;
use quorate_core::command::{Command, CopyId, Operation, Selector};
use quorate_core::ids::{MessageId, QueueName, RequestId};
use quorate_core::outcome::{MessageState, Rejection, Reply};
use serde::{Deserialize, Serialize};

use super::Requester;
use super::browse::Browse;
use crate::common::config::MESSAGES_PER_REQUEST_MAX;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::Position;

/// Selects dead letters to redrive, and their target.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Redrive {
    /// The queue that holds them, either in its dead set or as dead letters from another queue.
    pub queue: QueueName,
    /// Filter on message metadata.
    pub filter: Filter,
    /// Required headers.
    pub headers: BTreeMap<String, String>,
    /// Maximum number of messages: 1 to 4,096.
    pub count_max: usize,
    /// The target queue. None = each message's origin.
    pub to: Option<QueueName>,
    /// The queue position to start at.
    pub from: u64,
    /// The [redrive](Redriven::redrive) that this call continues. None starts a new one.
    pub continues: Option<u64>,
}

/// The result of a redrive.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Redriven {
    /// None if no message was selected.
    pub position: Option<Position>,
    /// The redrive's id for an undo: the index of its first entry. None if no message was selected yet.
    pub redrive: Option<u64>,
    /// Number of messages redriven.
    pub count: u64,
    /// The refused messages. Their ids are absent if the request was a retry.
    pub refused: Vec<(Option<MessageId>, Rejection)>,
    /// The distinct queues that messages were redriven to.
    pub queues: Vec<QueueName>,
    /// The position to resume from, or None if there are no more messages.
    pub next: Option<u64>,
}

/// The result of undoing a redrive.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Undone {
    /// None if there was nothing to undo.
    pub position: Option<Position>,
    /// Number of messages put back.
    pub count: u64,
    /// As [`Redriven::refused`].
    pub refused: Vec<(Option<MessageId>, Rejection)>,
    /// The position to resume from, or None if there are no more messages.
    pub next: Option<u64>,
}

impl Requester {
    /// A redrive in the group of its member.
    pub(super) async fn redrive_in_group(
        &self,
        id: Option<RequestId>,
        redrive: Redrive,
    ) -> Result<Redriven, BrokerError> {
        let choice = Browse {
            queue: redrive.queue.clone(),
            filter: Filter {
                entered_before: redrive.continues,
                ..redrive.filter.for_redrive()
            },
            headers: redrive.headers,
            from: redrive.from,
            count_max: redrive.count_max,
            with_content: false,
            local: false,
            skip_unavailable: false,
        };
        if let Some(to) = &redrive.to {
            self.rights_on_leader()?.write_to_queue(to.vhost(), to.as_str())?;
        }
        self.read_barrier().await?;
        let page = self.scan(&choice).await?;
        let chosen: Vec<CopyId> = page.messages.iter().map(|seen| seen.view.copy_id()).collect();
        let Redrive {
            queue,
            to,
            from,
            continues,
            ..
        } = redrive;
        if let (true, Some(to)) = (chosen.is_empty(), &to) {
            self.check_exists(to)?;
        }
        let operation = Operation::Redrive { to, continues };
        let Some(operated) = self.operate_chosen(id, queue, &chosen, operation).await? else {
            return Ok(Redriven {
                redrive: continues,
                next: page.next,
                ..Redriven::default()
            });
        };
        let next = operated.next(from, page.next);
        Ok(operated.redriven(&chosen, continues, next))
    }

    /// Checks that a queue exists, for a redrive that selected nothing and so proposes no command that would.
    fn check_exists(&self, queue: &QueueName) -> Result<(), Rejection> {
        let exists = |state: &quorate_core::StateMachine| state.settings(queue).is_some();
        if self.consensus().with_state(exists) {
            return Ok(());
        }
        Err(Rejection::QueueNotFound(queue.clone()))
    }

    /// Undoes a redrive in the group of its member.
    pub(super) async fn undo_in_group(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        redrive: u64,
        from: u64,
    ) -> Result<Undone, BrokerError> {
        let (chosen, next) = self.set_free_by(&queue, redrive, from).await?;
        let operation = Operation::UndoRedrive { redrive };
        let Some(operated) = self.operate_chosen(id, queue, &chosen, operation).await? else {
            return Ok(Undone {
                next,
                ..Undone::default()
            });
        };
        let next = operated.next(from, next);
        let Redriven {
            position,
            count,
            refused,
            ..
        } = operated.redriven(&chosen, None, next);
        Ok(Undone {
            position,
            count,
            refused,
            next,
        })
    }

    /// Finds the waiting messages of a redrive, starting at `from`. Also returns the position to resume from.
    async fn set_free_by(
        &self,
        queue: &QueueName,
        redrive: u64,
        from: u64,
    ) -> Result<(Vec<CopyId>, Option<u64>), BrokerError> {
        let mut choice = Browse {
            queue: queue.clone(),
            filter: Filter {
                states: vec![MessageState::Ready, MessageState::Delayed],
                redrive: Some(redrive),
                ..Filter::default()
            },
            headers: BTreeMap::new(),
            from,
            count_max: MESSAGES_PER_REQUEST_MAX,
            with_content: false,
            local: false,
            skip_unavailable: false,
        };
        let mut chosen = Vec::new();
        self.read_barrier().await?;
        loop {
            let page = self.scan(&choice).await?;
            chosen.extend(page.messages.iter().map(|seen| seen.view.copy_id()));
            choice.count_max = MESSAGES_PER_REQUEST_MAX - chosen.len();
            match page.next {
                Some(next) if choice.count_max > 0 => choice.from = next,
                next => return Ok((chosen, next)),
            }
        }
    }

    /// Applies an operation to the selected messages. None if there are none, and there were none at the
    /// request's first attempt.
    async fn operate_chosen(
        &self,
        id: Option<RequestId>,
        queue: QueueName,
        chosen: &[CopyId],
        operation: Operation,
    ) -> Result<Option<Operated>, BrokerError> {
        let command = match (chosen, id) {
            ([], None) => return Ok(None),
            // The first attempt may have left nothing to select, so a retry proposes a `Tick` to get its
            // stored outcome.
            ([], Some(_)) => Command::Tick,
            _ => Command::Operate {
                queue,
                messages: chosen.iter().copied().map(Selector::Copy).collect(),
                operation,
            },
        };
        let (position, repeated, reply) = self.propose_as_member(id, command, Vec::new()).await?;
        match reply {
            Reply::Done => Ok(None),
            Reply::Operated { results, queues } => Ok(Some(Operated {
                position,
                repeated,
                results,
                queues,
            })),
            other => Err(unexpected(&other)),
        }
    }
}

/// The result of an operation on selected messages.
struct Operated {
    position: Position,
    /// The request was a retry, so the results are those of the first attempt's selection.
    repeated: bool,
    results: Vec<Result<MessageId, Rejection>>,
    queues: Vec<QueueName>,
}

impl Operated {
    /// The position to resume from, after a selection that scanned `from` up to `to`.
    fn next(&self, from: u64, to: Option<u64>) -> Option<u64> {
        // A retry did not operate on its own selection, so that range must be scanned again.
        if self.repeated { Some(from.max(1)) } else { to }
    }

    fn redriven(self, chosen: &[CopyId], continues: Option<u64>, next: Option<u64>) -> Redriven {
        let chosen = if self.repeated { &[] } else { chosen };
        let mut redriven = Redriven {
            position: Some(self.position),
            redrive: continues.or(Some(self.position.index)),
            queues: self.queues,
            next,
            ..Redriven::default()
        };
        for (place, result) in self.results.into_iter().enumerate() {
            match result {
                Ok(_) => redriven.count += 1,
                Err(why) => redriven
                    .refused
                    .push((chosen.get(place).map(|copy| copy.message), why)),
            }
        }
        redriven
    }
}
