//! The commands for schedules.

use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use super::{
    Definition, Next, Occurrence, OccurrenceResult, Owner, Refusal, Schedule, ScheduleCounts, Timing,
};
use crate::access::check_count;
use crate::command::{Publish, Target};
use crate::ids::{ScheduleName, Timestamp};
use crate::limits::{
    ALL_SCHEDULES_BYTES_MAX, SCHEDULE_CONTENT_BYTES_MAX, SCHEDULE_INTERVAL_MIN, SCHEDULES_MAX, SPAN_MAX,
};
use crate::machine::state_machine::{Contents, StateMachine};
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::{check_label, invalid};

/// A change to one schedule. Persisted: new variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScheduleChange {
    /// Adds it, or replaces its definition and owner. Its counts and its pause stay, and so does the next time if the
    /// timing is the same. The reply says whether it was created.
    Set {
        /// Its target must exist.
        definition: Definition,
        /// See [`Schedule::owner`].
        owner: Option<Owner>,
        /// Otherwise a different definition of this name is a conflict.
        replace: bool,
    },
    /// Deletes it.
    Delete,
    /// Pauses it, or resumes it from now if false.
    Pause(bool),
    /// An additional occurrence. A refusal is the command's rejection.
    Run {
        /// The time of the request.
        planned: Timestamp,
        /// Its message.
        publish: Publish,
    },
    /// The leader's step when it is due.
    Advance(Advance),
    /// An occurrence without its message: the leader has already published that to a shard, or has
    /// [found](StateMachine::preview_occurrence) that no queue takes it.
    Placed {
        /// As in [`Attempt`].
        planned: Timestamp,
        /// As in [`Attempt`].
        missed: u64,
        /// What became of it.
        result: OccurrenceResult,
        /// Without an attempt. None for an additional occurrence.
        advance: Option<Advance>,
    },
}

/// Moves a schedule to its next time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advance {
    /// The [revision](Schedule::revision) that the leader read. Any other is rejected.
    pub revision: u64,
    /// The occurrence that is due. None if the leader has only computed the first time.
    pub attempt: Option<Attempt>,
    /// None pauses the schedule.
    pub next: Option<Timestamp>,
}

/// An occurrence as the leader proposes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The last planned time that has passed.
    pub planned: Timestamp,
    /// The earlier ones that are passed over.
    pub missed: u64,
    /// Its message, or why the leader refuses it.
    pub publish: Result<Publish, Refusal>,
}

impl ScheduleChange {
    /// The publish whose content is in the same entry.
    pub(crate) fn publish(&self) -> Option<&Publish> {
        match self {
            Self::Run { publish, .. } => Some(publish),
            Self::Advance(advance) => advance.attempt.as_ref()?.publish.as_ref().ok(),
            Self::Set { .. } | Self::Delete | Self::Pause(_) | Self::Placed { .. } => None,
        }
    }
}

impl StateMachine {
    pub(crate) fn change_schedule(
        &mut self,
        name: &ScheduleName,
        change: &ScheduleChange,
        contents: Contents<'_>,
    ) -> Outcome {
        let existing = self.schedule(name).map(|schedule| Schedule::clone(schedule));
        let (schedule, reply) = match change {
            ScheduleChange::Set {
                definition,
                owner,
                replace,
            } => {
                let reply = Reply::Created(existing.is_err());
                let schedule = self.defined(name, existing.ok(), definition, *replace)?;
                let schedule = Schedule {
                    owner: owner.clone(),
                    revision: self.index,
                    ..schedule
                };
                self.check_schedule_quotas(&schedule)?;
                (schedule, reply)
            }
            ScheduleChange::Delete => {
                self.schedules.remove(&existing?.name);
                return Ok(Reply::Done);
            }
            ScheduleChange::Pause(paused) => {
                let mut schedule = existing?;
                if *paused != (schedule.next == Next::Paused) {
                    schedule.next = if *paused {
                        Next::Paused
                    } else {
                        Next::After(self.wall_now())
                    };
                    schedule.revision = self.index;
                }
                (schedule, Reply::Done)
            }
            ScheduleChange::Run { planned, publish } => {
                let mut schedule = existing?;
                let result = self.publish_occurrence(&schedule, publish, contents)?;
                let occurrence = schedule.record(*planned, self.wall_now(), Ok(result));
                (schedule, Reply::Occurred(occurrence))
            }
            ScheduleChange::Advance(advance) => {
                let mut schedule = existing?;
                let occurrence = self.advance(&mut schedule, advance, contents)?;
                (schedule, occurrence.map_or(Reply::Done, Reply::Occurred))
            }
            ScheduleChange::Placed {
                planned,
                missed,
                result,
                advance,
            } => {
                let mut schedule = existing?;
                if let Some(advance) = advance {
                    self.advance(&mut schedule, advance, contents)?;
                }
                schedule.counts.missed = schedule.counts.missed.saturating_add(*missed);
                let occurrence = schedule.record(*planned, self.wall_now(), Ok(*result));
                (schedule, Reply::Occurred(occurrence))
            }
        };
        self.schedules.insert(schedule);
        Ok(reply)
    }

    /// A new schedule with this definition, or the existing one changed to it.
    fn defined(
        &self,
        name: &ScheduleName,
        existing: Option<Schedule>,
        definition: &Definition,
        replace: bool,
    ) -> Result<Schedule, Rejection> {
        self.check_definition(name, definition)?;
        let before = existing.as_ref().map(|schedule| &*schedule.definition);
        if !replace && before.is_some_and(|before| before != definition) {
            return Err(Rejection::ScheduleConflict(name.clone()));
        }
        if self.schedules.bytes - before.map_or(0, Definition::bytes) + definition.bytes()
            > ALL_SCHEDULES_BYTES_MAX
        {
            let limit = format!("{ALL_SCHEDULES_BYTES_MAX} bytes of all schedules with their messages");
            return Err(Rejection::LimitExceeded(limit));
        }
        let definition = Arc::new(definition.clone());
        let Some(mut schedule) = existing else {
            check_count(self.schedules.by_name.len(), SCHEDULES_MAX, "schedules")?;
            return Ok(Schedule {
                name: name.clone(),
                definition,
                owner: None,
                revision: self.index,
                next: Next::After(self.wall_now()),
                counts: ScheduleCounts::default(),
                last: None,
                last_refused: None,
                last_message: None,
            });
        };
        if schedule.definition.timing != definition.timing && schedule.next != Next::Paused {
            schedule.next = Next::After(self.wall_now());
        }
        schedule.definition = definition;
        Ok(schedule)
    }

    fn check_definition(&self, name: &ScheduleName, definition: &Definition) -> Result<(), Rejection> {
        match &definition.timing {
            Timing::Every(interval) if !(SCHEDULE_INTERVAL_MIN..=SPAN_MAX).contains(interval) => {
                let problem = format!(
                    "{} ms to 10 years, not {} ms",
                    SCHEDULE_INTERVAL_MIN.0, interval.0
                );
                return Err(invalid("every_ms", problem));
            }
            Timing::Every(_) => {}
            Timing::Cron { expression, zone } => {
                check_label("cron", expression)?;
                check_label("zone", zone)?;
            }
        }
        let (Publish { target, messages }, bytes) = (&definition.publish, definition.content.len());
        if bytes > SCHEDULE_CONTENT_BYTES_MAX {
            let problem = format!("a schedule's has at most {SCHEDULE_CONTENT_BYTES_MAX} bytes, not {bytes}");
            return Err(invalid("message", problem));
        }
        self.check_messages(messages, &[0])?;
        if messages[0].deliver_at != Timestamp(0) {
            let problem = "a recurring message cannot have a fixed delivery time; use a delay".to_owned();
            return Err(invalid("deliver_at_ms", problem));
        }
        self.check_scope(name.vhost(), &[Some(target.vhost())])?;
        match target {
            Target::Queue(queue) => self.queue_id(queue).map(drop),
            Target::Import(_) | Target::Replay(_) | Target::Replayed { .. } => {
                Err(invalid("queue", "a schedule does not import".to_owned()))
            }
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
                self.exchanges.id(name).map(drop)
            }
        }
    }

    fn advance(
        &mut self,
        schedule: &mut Schedule,
        advance: &Advance,
        contents: Contents<'_>,
    ) -> Result<Option<Occurrence>, Rejection> {
        let (Next::After(due) | Next::At(due)) = schedule.next else {
            return Err(invalid("revision", "the schedule is paused".to_owned()));
        };
        if advance.revision != schedule.revision {
            return Err(invalid("revision", "the schedule has changed".to_owned()));
        }
        let planned = advance.attempt.as_ref().map_or(due, |attempt| attempt.planned);
        if !(due..=self.wall_now()).contains(&planned) || advance.next.is_some_and(|next| next <= planned) {
            return Err(invalid("planned", "the times are out of order".to_owned()));
        }
        let is_first_of_leadership = || {
            self.leaderships
                .back()
                .is_some_and(|start| start.index > advance.revision)
        };
        if !(mutant!("occurrence-repeated") && is_first_of_leadership()) {
            schedule.next = advance.next.map_or(Next::Paused, Next::At);
        }
        schedule.revision = self.index;
        Ok(advance.attempt.as_ref().map(|attempt| {
            let result = attempt
                .publish
                .as_ref()
                .map_err(Refusal::clone)
                .and_then(|publish| {
                    self.publish_occurrence(schedule, publish, contents)
                        .map_err(Refusal::Rejected)
                });
            schedule.counts.missed = schedule.counts.missed.saturating_add(attempt.missed);
            schedule.record(planned, self.wall_now(), result)
        }))
    }
}
