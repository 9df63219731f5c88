//! Checks the messages of schedules from what clients received.

use std::collections::BTreeSet;

use super::{Finding, Violation};
use crate::audit::Audit;
use crate::history::{Act, Delivery, History};

/// Each message of a schedule has one planned time, which is later than that of the schedule's message before it. So
/// no two messages have the same schedule and planned time, unless the log sets wall time back between them.
#[must_use]
pub fn occurrences_are_unique(history: &History, audit: &Audit) -> Vec<Violation> {
    let (mut offset_ms, mut steps_back) = (0, BTreeSet::new());
    for entry in audit.entries() {
        for new_ms in entry.wall_offsets() {
            steps_back.extend((new_ms < offset_ms).then_some(entry.index));
            offset_ms = new_ms;
        }
    }
    let mut finding = Finding::new("an occurrence is one message");
    let received = history.deliveries.iter().filter_map(|delivery| {
        let occurrence = delivery.occurrence.as_ref()?;
        Some((&occurrence.schedule, delivery.message, &occurrence.planned))
    });
    let received = Vec::from_iter(received.collect::<BTreeSet<_>>());
    for pair in received.windows(2) {
        let [(schedule, message, planned), (other, next, next_planned)] = pair else {
            continue;
        };
        let is_set_back = || steps_back.range(message.index..=next.index).next().is_some();
        if schedule == other && (message == next || (planned >= next_planned && !is_set_back())) {
            finding.add(format!(
                "{schedule} published {message} for {planned}, and {next} for {next_planned}"
            ));
        }
    }
    finding.0
}

/// Whether a client set the schedule that the delivery names, with this queue and body.
pub(super) fn is_scheduled(history: &History, delivery: &Delivery) -> bool {
    let (Some(occurrence), Some(key)) = (&delivery.occurrence, delivery.key) else {
        return false;
    };
    let act = Act::Schedule {
        name: occurrence.schedule.clone(),
        key,
    };
    let mut operations = history.operations.iter();
    operations.any(|one| one.act == act && one.queue == delivery.queue && !one.outcome.is_refused())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::replay::testing::audit;
    use crate::check::{
        first_deliveries_are_in_order, nothing_comes_from_nowhere, nothing_is_published_twice,
    };
    use crate::history::{MessageId, Occurrence, Operation};

    /// Two occurrences, of which the second is delivered twice.
    fn history() -> History {
        let delivery = |fence, index: u64| Delivery {
            queue: "ticks".to_owned(),
            message: MessageId { index, number: 0 },
            key: Some(7),
            fence,
            redelivered: fence == 3,
            occurrence: Some(Occurrence {
                schedule: "poll".to_owned(),
                planned: format!("2026-01-01T00:00:0{index}.000Z"),
            }),
            ..Delivery::default()
        };
        History {
            operations: vec![Operation {
                queue: "ticks".to_owned(),
                act: Act::Schedule {
                    name: "poll".to_owned(),
                    key: 7,
                },
                ..Operation::default()
            }],
            deliveries: vec![delivery(1, 1), delivery(2, 2), delivery(3, 2)],
            ..History::default()
        }
    }

    fn rejects(check: fn(&History) -> Vec<Violation>, changes: &[fn(&mut [Delivery])]) {
        assert_eq!(check(&history()), []);
        for (place, change) in changes.iter().enumerate() {
            let mut history = history();
            change(&mut history.deliveries);
            assert_ne!(check(&history), [], "change {place}");
        }
    }

    #[test]
    fn a_planned_time_that_repeats_changes_or_goes_back_is_found() {
        rejects(
            |history| occurrences_are_unique(history, &audit("1 tick\n2 set-wall-offset offset_ms=9")),
            &[
                |all| all[2].message.index = 3,
                |all| all[0].message.index = 2,
                |all| all[0].message.index = 3,
            ],
        );
    }

    #[test]
    fn a_planned_time_goes_back_with_the_clock() {
        let mut history = history();
        history.deliveries[0].message.index = 3;
        let log = audit("1 tick\n2 set-wall-offset offset_ms=-9");
        assert_eq!(occurrences_are_unique(&history, &log), []);
    }

    #[test]
    fn the_other_checks_apply_to_scheduled_messages() {
        rejects(
            nothing_comes_from_nowhere,
            &[
                |all| all[0].key = Some(8),
                |all| all[0].key = None,
                |all| all[0].queue = "jobs".to_owned(),
                |all| all[0].occurrence = None,
                |all| all[0].occurrence = Some(Occurrence::default()),
            ],
        );
        rejects(
            nothing_is_published_twice,
            &[|all| all.iter_mut().for_each(|one| one.occurrence = None)],
        );
        rejects(first_deliveries_are_in_order, &[|all| all[0].fence = 9]);
    }
}
