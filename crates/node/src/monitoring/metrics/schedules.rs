//! Metrics of schedules. The first ones by name have counters, and the first refused ones a gauge that names them.

use std::sync::Arc;

use quorate_core::ids::ScheduleName;
use quorate_core::schedule::{Next, OccurrenceResult, Refusal, Schedule};

use super::node::seconds;
use super::queues::{Label, PAGE, in_vhost, with};
use super::{Families, table as metric};
use crate::broker::Broker;
use crate::common::error::Reason;

pub(super) fn collect(broker: &Broker, families: &mut Families) {
    let series_max = broker.limits().metrics_queues_max as u64;
    let (mut all, mut paused, mut refused) = (0, 0, 0);
    for schedule in listed(broker) {
        if all < series_max {
            counters(&schedule, families);
        }
        all += 1;
        if schedule.next == Next::Paused {
            paused += 1;
        } else if let Some(reason) = last_refusal(&schedule).filter(|_| refused < series_max) {
            refused += 1;
            let labels = with(&labels(&schedule.name), ("reason", reason));
            families.count(metric::SCHEDULE_REFUSED, &labels, 1);
        }
    }
    families.count(metric::SCHEDULES, &[("state", "active")], all - paused);
    families.count(metric::SCHEDULES, &[("state", "paused")], paused);
    families.count(metric::SCHEDULES_WITHOUT, &[], all.saturating_sub(series_max));

    // The time is read first, so that a wait for the lock does not count.
    let now = broker.wall_time();
    let due = broker
        .root()
        .consensus
        .with_state(quorate_core::StateMachine::next_advance);
    let overdue_ms = due.map_or(0, |due| now.since(due).0);
    families.number(metric::SCHEDULES_OVERDUE, &[], seconds(overdue_ms));
}

fn listed(broker: &Broker) -> impl Iterator<Item = Arc<Schedule>> + '_ {
    let mut after: Option<ScheduleName> = None;
    let pages = std::iter::from_fn(move || {
        let page: Vec<_> = broker
            .root()
            .consensus
            .with_state(|state| state.schedules(after.as_ref()).take(PAGE).cloned().collect());
        after = Some(page.last()?.name.clone());
        Some(page)
    });
    pages.flatten()
}

fn counters(schedule: &Schedule, families: &mut Families) {
    let (counts, labels) = (&schedule.counts, labels(&schedule.name));
    for (result, count) in [
        ("published", counts.published),
        ("skipped", counts.skipped),
        ("unroutable", counts.unroutable),
        ("refused", counts.refused),
        ("missed", counts.missed),
    ] {
        families.count(
            metric::SCHEDULE_OCCURRENCES,
            &with(&labels, ("result", result)),
            count,
        );
    }
}

/// The reason code, if the last occurrence was refused.
fn last_refusal(schedule: &Schedule) -> Option<&str> {
    schedule
        .last
        .filter(|last| last.result == OccurrenceResult::Refused)?;
    Some(match &schedule.last_refused.as_ref()?.1 {
        Refusal::Rejected(rejection) => Reason::of(rejection).name(),
        Refusal::ByLeader { reason, .. } => reason,
    })
}

fn labels(name: &ScheduleName) -> Vec<Label<'_>> {
    in_vhost(("schedule", name.as_str()), name.vhost())
}
