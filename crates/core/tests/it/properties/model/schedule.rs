//! The model's schedules. Each keeps all its occurrences, and its counts are derived from them.

use quorate_core::command::{Publish, Target};
use quorate_core::ids::{MessageId, ScheduleName, Timestamp};
use quorate_core::outcome::{Outcome, Rejection, Reply};
use quorate_core::schedule::{
    Advance, Definition, Next, Occurrence, OccurrenceResult, Owner, Refusal, ScheduleChange, ScheduleCounts,
    Timing,
};

use super::{Model, State, invalid};

/// The shortest interval in milliseconds.
const INTERVAL_MIN: u64 = 100;

pub(crate) struct Schedule {
    pub(crate) name: ScheduleName,
    pub(crate) definition: Definition,
    pub(crate) owner: Option<Owner>,
    pub(crate) revision: u64,
    pub(crate) next: Next,
    pub(crate) occurrences: Vec<(Occurrence, Option<Refusal>)>,
    missed: u64,
}

impl Schedule {
    pub(crate) fn counts(&self) -> ScheduleCounts {
        let count = |names: &[&str]| {
            self.results()
                .filter(|result| names.contains(&result.name()))
                .count() as u64
        };
        ScheduleCounts {
            published: count(&["published"]),
            skipped: count(&["pending", "duplicate"]),
            unroutable: count(&["unroutable"]),
            refused: count(&["refused"]),
            missed: self.missed,
        }
    }

    /// When the leader must act.
    pub(crate) fn due(&self) -> Option<Timestamp> {
        match self.next {
            Next::After(at) | Next::At(at) => Some(at),
            Next::Paused => None,
        }
    }

    fn last_message(&self) -> Option<MessageId> {
        self.results().find_map(|result| match result {
            OccurrenceResult::Published(id) => Some(id),
            _ => None,
        })
    }

    /// The latest first.
    fn results(&self) -> impl Iterator<Item = OccurrenceResult> {
        self.occurrences
            .iter()
            .rev()
            .map(|(occurrence, _)| occurrence.result)
    }
}

impl Model {
    pub(super) fn change_schedule(
        &mut self,
        name: &ScheduleName,
        change: &ScheduleChange,
        first: usize,
        bytes: &[u32],
    ) -> Outcome {
        let found = self.schedules.iter().position(|schedule| schedule.name == *name);
        let existing = found.ok_or_else(|| Rejection::ScheduleNotFound(name.clone()));
        match change {
            ScheduleChange::Placed { .. } => unreachable!("random logs have no placements"),
            ScheduleChange::Set {
                definition,
                owner,
                replace,
            } => {
                self.check_definition(definition)?;
                let s = found.unwrap_or_else(|| self.add_schedule(name, definition));
                let schedule = &mut self.schedules[s];
                if !replace && schedule.definition != *definition {
                    return Err(Rejection::ScheduleConflict(name.clone()));
                }
                if schedule.due().is_some() && schedule.definition.timing != definition.timing {
                    schedule.next = Next::After(Timestamp(self.now));
                }
                (schedule.definition, schedule.owner) = (definition.clone(), owner.clone());
                schedule.revision = self.index;
                Ok(Reply::Created(found.is_none()))
            }
            ScheduleChange::Delete => {
                self.schedules.remove(existing?);
                Ok(Reply::Done)
            }
            ScheduleChange::Pause(paused) => {
                let schedule = &mut self.schedules[existing?];
                schedule.next = match (schedule.due(), paused) {
                    (Some(_), true) => Next::Paused,
                    (None, false) => Next::After(Timestamp(self.now)),
                    _ => return Ok(Reply::Done),
                };
                schedule.revision = self.index;
                Ok(Reply::Done)
            }
            ScheduleChange::Run { planned, publish } => {
                let s = existing?;
                let result = self.occur(s, publish, first, bytes)?;
                Ok(self.record(s, *planned, Ok(result)))
            }
            ScheduleChange::Advance(advance) => self.advance(existing?, advance, first, bytes),
        }
    }

    fn check_definition(&self, Definition { timing, publish, .. }: &Definition) -> Result<(), Rejection> {
        let is_too_frequent = matches!(timing, Timing::Every(interval) if interval.0 < INTERVAL_MIN);
        if is_too_frequent || publish.messages.len() != 1 || publish.messages[0].deliver_at.0 > 0 {
            return Err(invalid());
        }
        match &publish.target {
            Target::Queue(name)
            | Target::Import(name)
            | Target::Replay(name)
            | Target::Replayed { queue: name, .. } => self.queue(name).map(drop),
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => {
                self.exchange(name).map(drop)
            }
        }
    }

    fn add_schedule(&mut self, name: &ScheduleName, definition: &Definition) -> usize {
        self.schedules.push(Schedule {
            name: name.clone(),
            definition: definition.clone(),
            owner: None,
            revision: self.index,
            next: Next::After(Timestamp(self.now)),
            occurrences: Vec::new(),
            missed: 0,
        });
        self.schedules.len() - 1
    }

    fn advance(&mut self, s: usize, advance: &Advance, first: usize, bytes: &[u32]) -> Outcome {
        let schedule = &mut self.schedules[s];
        let due = schedule
            .due()
            .filter(|_| schedule.revision == advance.revision)
            .ok_or_else(invalid)?;
        let planned = advance.attempt.as_ref().map_or(due, |attempt| attempt.planned);
        if planned < due || planned.0 > self.now || advance.next.is_some_and(|next| next <= planned) {
            return Err(invalid());
        }
        (schedule.next, schedule.revision) = (advance.next.map_or(Next::Paused, Next::At), self.index);
        let Some(attempt) = &advance.attempt else {
            return Ok(Reply::Done);
        };
        schedule.missed += attempt.missed;
        let result = match &attempt.publish {
            Ok(publish) => self.occur(s, publish, first, bytes).map_err(Refusal::Rejected),
            Err(refusal) => Err(refusal.clone()),
        };
        Ok(self.record(s, planned, result))
    }

    fn occur(
        &mut self,
        s: usize,
        publish: &Publish,
        first: usize,
        bytes: &[u32],
    ) -> Result<OccurrenceResult, Rejection> {
        let (routes, answer) = self.routes(publish, first, &mut self.windows())?;
        let schedule = &self.schedules[s];
        let mut previous = self
            .messages
            .iter()
            .filter(|m| Some(m.id) == schedule.last_message());
        if schedule.definition.skip_if_pending
            && previous.any(|m| routes[0].contains(&m.queue) && !matches!(m.state, State::Dead { .. }))
        {
            return Ok(OccurrenceResult::Pending);
        }
        self.publish(publish, first, bytes)?;
        Ok(match (routes[0].is_empty(), answer.unroutable.is_empty()) {
            (false, _) => OccurrenceResult::Published(answer.first),
            (true, true) => OccurrenceResult::Duplicate,
            (true, false) => OccurrenceResult::Unroutable,
        })
    }

    fn record(&mut self, s: usize, planned: Timestamp, outcome: Result<OccurrenceResult, Refusal>) -> Reply {
        let occurrence = Occurrence {
            planned,
            at: Timestamp(self.now),
            result: outcome.clone().unwrap_or(OccurrenceResult::Refused),
        };
        self.schedules[s].occurrences.push((occurrence, outcome.err()));
        Reply::Occurred(occurrence)
    }
}
