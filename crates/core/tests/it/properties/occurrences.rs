//! A checker of schedules: it matches the messages that events report with the planned times in the log.

use std::collections::BTreeMap;

use quorate_core::command::Command;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{MessageId, ScheduleName, Timestamp};
use quorate_core::schedule::{Advance, ScheduleChange};

use super::random_log::Entry;

/// The occurrences that were published so far, except those of manual runs.
#[derive(Default)]
pub(crate) struct Occurrences {
    now: Timestamp,
    published: BTreeMap<(ScheduleName, Timestamp), MessageId>,
}

impl Occurrences {
    /// Checks that no planned time is published twice or early.
    pub(crate) fn see(&mut self, entry: &Entry, events: &[Event]) -> Result<(), String> {
        self.now = self.now.max(entry.meta.at);
        for (id, command, _) in entry.messages() {
            let enters =
                |event: &Event| event.message == id && matches!(event.change, Change::Published { .. });
            if let Command::ChangeSchedule { name, change } = command
                && let ScheduleChange::Advance(Advance {
                    attempt: Some(attempt),
                    ..
                }) = &**change
                && events.iter().any(enters)
            {
                let planned = attempt.planned;
                if planned > self.now {
                    return Err(format!("I27: early, {id} of {name} is planned for {}", planned.0));
                }
                if let Some(first) = self.published.insert((name.clone(), planned), id) {
                    return Err(format!(
                        "I27: twice, {first} and {id} of {name} are planned for {}",
                        planned.0
                    ));
                }
            }
        }
        Ok(())
    }
}
