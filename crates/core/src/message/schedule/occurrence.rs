//! Publishes one occurrence of a schedule, and records its result.

use serde::{Deserialize, Serialize};

use super::Schedule;
use crate::command::{PUBSUB_EXCHANGE, Publish};
use crate::ids::{MessageId, QueueId, ShardId, Timestamp};
use crate::machine::state_machine::{Contents, StateMachine};
use crate::outcome::{Published, Rejection};
use crate::queue::State;
use crate::queue::capacity::Reservations;

/// The room that the [previewed](StateMachine::preview_occurrence) occurrences of one entry will take. It also has the dedup ids of refused ones.
#[derive(Debug, Default)]
pub struct Previews(Reservations);

/// A past occurrence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Occurrence {
    /// When it was to be published.
    pub planned: Timestamp,
    /// The time of its entry.
    pub at: Timestamp,
    /// What became of it.
    pub result: OccurrenceResult,
}

/// What became of an occurrence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OccurrenceResult {
    /// It entered at least one queue.
    Published(MessageId),
    /// It was skipped, because the previous message is pending.
    Pending,
    /// It was skipped, because its dedup id is known.
    Duplicate,
    /// Its exchange has no route for it.
    Unroutable,
    /// A publish would have been refused.
    Refused,
}

/// Why an occurrence was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// By the state machine.
    Rejected(Rejection),
    /// By the leader, for example for lack of a permission.
    ByLeader {
        /// The reason code of the error.
        reason: String,
        /// Its message.
        error: String,
    },
}

/// The occurrences of a schedule since it was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleCounts {
    /// Entered at least one queue.
    pub published: u64,
    /// Pending or duplicate.
    pub skipped: u64,
    /// Had no route.
    pub unroutable: u64,
    /// Refused.
    pub refused: u64,
    /// Passed over for a later one.
    pub missed: u64,
}

impl StateMachine {
    pub(super) fn publish_occurrence(
        &mut self,
        schedule: &Schedule,
        publish: &Publish,
        mut contents: Contents<'_>,
    ) -> Result<OccurrenceResult, Rejection> {
        let (first, contents) = contents.next(publish.messages.len());
        if self.is_previous_pending(schedule, publish, contents)? {
            return Ok(OccurrenceResult::Pending);
        }
        Ok(OccurrenceResult::of(&self.publish(publish, first, contents)?))
    }

    /// The result of an occurrence in the current state, if nobody would get its message.
    ///
    /// # Errors
    ///
    /// If it would be refused.
    pub fn preview_occurrence(
        &self,
        schedule: &Schedule,
        publish: &Publish,
        content_bytes: u32,
        earlier: &mut Previews,
    ) -> Result<Option<OccurrenceResult>, Rejection> {
        let contents = &[content_bytes];
        if self.is_previous_pending(schedule, publish, contents)? {
            return Ok(Some(OccurrenceResult::Pending));
        }
        let plan = self.plan_publish(publish, 0, contents, &mut earlier.0)?;
        self.reserve(&plan, &mut earlier.0);
        // The subscribers of a channel are no route.
        let is_channel = plan.exchange.is_some_and(|name| name.as_str() == PUBSUB_EXCHANGE);
        let is_taken = is_channel || plan.needs().next().is_some();
        Ok((!is_taken).then_some(match plan.duplicates.is_empty() {
            true => OccurrenceResult::Unroutable,
            false => OccurrenceResult::Duplicate,
        }))
    }

    fn is_previous_pending(
        &self,
        schedule: &Schedule,
        publish: &Publish,
        contents: &[u32],
    ) -> Result<bool, Rejection> {
        let Some(previous) = schedule
            .last_message
            .filter(|_| schedule.definition.skip_if_pending)
        else {
            return Ok(false);
        };
        let mut queues = self.destinations(publish, 0, contents)?.into_iter();
        Ok(queues.any(|queue| self.is_pending(queue, previous.seen_from(ShardId::ROOT))))
    }

    /// Whether a message is ready, delayed or leased in any queue. Walks through the queues.
    #[must_use]
    pub fn is_pending_anywhere(&self, message: MessageId) -> bool {
        self.queues.keys().any(|queue| self.is_pending(*queue, message))
    }

    /// A message in the dead set is not pending, because it would stop its schedule until an operator acts.
    fn is_pending(&self, queue: QueueId, message: MessageId) -> bool {
        let mut copies = self.existing_queue(queue).with_id(message);
        copies.any(|position| !matches!(self.record(queue, position).state, State::Dead { .. }))
    }
}

impl Schedule {
    /// Counts an occurrence and keeps it as the last.
    pub(super) fn record(
        &mut self,
        planned: Timestamp,
        at: Timestamp,
        outcome: Result<OccurrenceResult, Refusal>,
    ) -> Occurrence {
        let result = *outcome.as_ref().unwrap_or(&OccurrenceResult::Refused);
        let occurrence = Occurrence { planned, at, result };
        self.last = Some(occurrence);
        if let Err(refusal) = outcome {
            self.last_refused = Some((occurrence, refusal));
        }
        match result {
            OccurrenceResult::Published(message) => {
                self.last_message = Some(message);
                self.counts.published += 1;
            }
            OccurrenceResult::Pending | OccurrenceResult::Duplicate => self.counts.skipped += 1,
            OccurrenceResult::Unroutable => self.counts.unroutable += 1,
            OccurrenceResult::Refused => self.counts.refused += 1,
        }
        occurrence
    }
}

impl OccurrenceResult {
    /// The result of an occurrence whose publish was accepted.
    #[must_use]
    pub fn of(published: &Published) -> Self {
        if !published.duplicates.is_empty() {
            Self::Duplicate
        } else if !published.unroutable.is_empty() {
            Self::Unroutable
        } else {
            Self::Published(published.first)
        }
    }

    /// As the public API spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Published(_) => "published",
            Self::Pending => "pending",
            Self::Duplicate => "duplicate",
            Self::Unroutable => "unroutable",
            Self::Refused => "refused",
        }
    }
}
