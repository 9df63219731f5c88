//! I27: each occurrence of a schedule is published exactly once.

use std::collections::{BTreeMap, HashMap};

use super::CheckResult;
use crate::audit::{Entry, Request, ScheduleFields};
use crate::history::History;
use crate::ids::MessageId;
use crate::model::{Replay, Step};

/// How long a leader may leave an occurrence undecided, once the faults are over.
const OVERDUE_MS_MAX: u64 = 10_000;
/// The most missed times of a cron expression that are counted for one outage.
const CRON_MISSED_MAX: u64 = 100;
/// A cron expression keeps its next time if the clock is set back by no more than this.
const STEP_BACK_IGNORED_MS: i64 = 60_000;

/// What the log says of a schedule so far, in wall time.
struct Schedule<'a> {
    definition: &'a ScheduleFields,
    /// None while it is paused. If its grid is unknown, this may be a lower bound.
    next_ms: Option<u64>,
    /// The time from which `next_ms` was computed, until the leader has advanced the schedule.
    since_ms: Option<u64>,
    /// The planned time of the latest occurrence.
    last_ms: u64,
    last_message: Option<MessageId>,
}

#[derive(Default)]
struct Schedules<'a> {
    by_name: BTreeMap<&'a str, Schedule<'a>>,
    /// The number of queues in which a message that was published to them is ready, delayed or leased.
    pending: HashMap<MessageId, u64>,
    /// The wall time at which a message stopped being pending.
    settled_ms: HashMap<MessageId, u64>,
    /// The messages that this entry must publish, each with the message that must not be pending by then.
    expected: BTreeMap<MessageId, Option<MessageId>>,
    /// The schedule and planned time of each message.
    published: HashMap<MessageId, (&'a str, u64)>,
    /// The time of the latest leader's first request, or of the latest offset. Wall time may jump there.
    jumped_ms: u64,
    offset_ms: i64,
}

/// Each entry that advances a schedule decides one planned time, which is due and later than the one before. It is the
/// schedule's next time, or a later one of its grid with those between counted as missed. The message enters its queue
/// in that entry, and its headers name that schedule and time. With `skip_if_pending` an occurrence is skipped if the
/// previous message is pending, and only then. A skip that was decided before its entry needs a message that was pending
/// at the planned time or later. A schedule is not overdue when it is deleted or the log ends.
///
/// The grid is known for an interval, and for the expression `*/N * * * * *`.
#[must_use]
pub fn occurrences_are_decided_once(replay: &Replay<'_>, history: &History) -> CheckResult {
    let (mut result, mut schedules) = (CheckResult::default(), Schedules::default());
    for (entry, steps) in replay.entries() {
        for request in entry.requests.iter().filter(|request| request.is_done()) {
            result.checked += u64::from(request.schedule.planned_ms.is_some());
            for why in schedules.request(entry, request) {
                let (name, index, at_ms) = (&request.schedule.name, entry.index, entry.at_ms);
                result.add(None, || {
                    format!("schedule {name} in entry {index} at {at_ms}: {why}")
                });
            }
        }
        for step in steps {
            schedules.step(replay, step, &mut result);
        }
        for message in std::mem::take(&mut schedules.expected).into_keys() {
            result.add(Some(message), || {
                format!(
                    "the occurrence {message} entered no queue in entry {}",
                    entry.index
                )
            });
        }
    }
    let end_ms = replay
        .entries()
        .last()
        .map_or(0, |(entry, _)| schedules.wall_ms(entry));
    for (name, schedule) in &schedules.by_name {
        if let Some(why) = schedule.overdue(schedules.jumped_ms, end_ms) {
            result.add(None, || {
                format!("schedule {name} when the log ends at {end_ms}: {why}")
            });
        }
    }
    for delivery in &history.deliveries {
        let logged = schedules.published.get(&delivery.message);
        let agrees = match (&delivery.occurrence, logged) {
            (Some(told), Some(&(name, planned_ms))) => {
                told.schedule == name && told.planned.ends_with(&time_of_day(planned_ms))
            }
            (told, logged) => told.is_none() && logged.is_none(),
        };
        if !agrees {
            let (message, told) = (delivery.message, &delivery.occurrence);
            result.add(Some(message), || {
                format!("{message} was delivered as {told:?}; the log has {logged:?}")
            });
        }
    }
    result
}

impl<'a> Schedules<'a> {
    /// Follows a request, and returns what is wrong with it.
    fn request(&mut self, entry: &Entry, request: &'a Request) -> Vec<String> {
        let fields = &request.schedule;
        let step_ms = request.offset_ms.map(|offset_ms| offset_ms - self.offset_ms);
        self.offset_ms += step_ms.unwrap_or(0);
        let at_ms = self.wall_ms(entry);
        if request.kind == "begin-leadership" || step_ms.is_some() {
            self.jumped_ms = at_ms;
        }
        if let Some(step_ms) = step_ms {
            for schedule in self.by_name.values_mut() {
                schedule.follow_clock(step_ms, at_ms);
            }
        }
        if fields.name.is_empty() {
            return Vec::new();
        }
        let Some(schedule) = self.by_name.get_mut(fields.name.as_str()) else {
            if request.kind != "set-schedule" {
                return vec!["it does not exist".to_owned()];
            }
            self.by_name.insert(&fields.name, Schedule::new(at_ms, fields));
            return Vec::new();
        };
        let mut wrong = Vec::new();
        match request.kind.as_str() {
            "delete-schedule" => {
                wrong.extend(schedule.overdue(self.jumped_ms, at_ms));
                self.by_name.remove(fields.name.as_str());
                return wrong;
            }
            "set-schedule" => schedule.define(at_ms, fields),
            "pause-schedule" if fields.paused => schedule.next_ms = None,
            "pause-schedule" if schedule.next_ms.is_none() => schedule.start(at_ms),
            "advance-schedule" => wrong.extend(schedule.advance(at_ms, fields)),
            _ => {}
        }
        let Some(planned_ms) = fields.planned_ms else {
            return wrong;
        };
        let previous = schedule
            .last_message
            .filter(|_| schedule.definition.skip_if_pending);
        // The log does not order a skip among the events of its entry, so it may precede them all.
        let may_be_pending = |message: MessageId| {
            let was_pending = self.settled_ms.get(&message) >= Some(&planned_ms);
            message.index == entry.index
                || self.pending.contains_key(&message)
                || (fields.decided_earlier && was_pending)
        };
        let message = request.publishes.first().and_then(|publish| publish.first);
        match (fields.result.as_str(), message) {
            ("published", Some(message)) => {
                schedule.last_message = Some(message);
                self.expected.insert(message, previous);
                self.published.insert(message, (&fields.name, planned_ms));
            }
            ("pending", None) if previous.is_some_and(may_be_pending) => {}
            ("duplicate" | "unroutable", _) | ("refused", None) => {}
            (result, _) => wrong.push(format!("nothing explains the result {result:?}")),
        }
        wrong
    }

    fn wall_ms(&self, entry: &Entry) -> u64 {
        entry.at_ms.saturating_add_signed(self.offset_ms)
    }

    fn step(&mut self, replay: &Replay<'_>, step: &Step<'_>, result: &mut CheckResult) {
        let message = step.change.message;
        if !self.published.contains_key(&message) || !replay.stay(step).is_published {
            return;
        }
        if step.change.change == "published"
            && let Some(Some(previous)) = self.expected.remove(&message)
            && self.pending.contains_key(&previous)
            && replay.is_sure(step)
        {
            result.add(Some(message), || {
                format!("{message} was published while {previous} was pending")
            });
        }
        let queues = self.pending.remove(&message).unwrap_or(0) + u64::from(step.after.is_pending());
        let queues = queues.saturating_sub(step.before.is_pending().into());
        if queues > 0 {
            self.pending.insert(message, queues);
        } else if step.before.is_pending() {
            let at_ms = step.at_ms.saturating_add_signed(self.offset_ms);
            self.settled_ms.insert(message, at_ms);
        }
    }
}

impl<'a> Schedule<'a> {
    fn new(at_ms: u64, definition: &'a ScheduleFields) -> Self {
        let mut schedule = Self {
            definition,
            next_ms: None,
            since_ms: None,
            last_ms: 0,
            last_message: None,
        };
        schedule.start(at_ms);
        schedule
    }

    fn define(&mut self, at_ms: u64, definition: &'a ScheduleFields) {
        let timing = |fields: &'a ScheduleFields| (fields.every_ms, &fields.cron, &fields.zone);
        let before = std::mem::replace(&mut self.definition, definition);
        if timing(before) != timing(definition) && self.next_ms.is_some() {
            self.start(at_ms);
        }
    }

    /// The time between two occurrences. None for a cron expression other than `*/N * * * * *`.
    fn period_ms(&self) -> Option<u64> {
        let ScheduleFields { every_ms, cron, .. } = self.definition;
        if *every_ms > 0 {
            return Some(*every_ms);
        }
        let step = cron.strip_circumfix("*/", " * * * * *")?;
        let seconds: u64 = step.parse().ok()?;
        60_u64.is_multiple_of(seconds).then_some(seconds * 1_000)
    }

    /// Sets the next time to the first of its grid after this one. An interval counts from the start of the second.
    fn start(&mut self, at_ms: u64) {
        let origin_ms = if self.definition.every_ms > 0 {
            at_ms - at_ms % 1_000
        } else {
            0
        };
        let period_ms = self.period_ms().unwrap_or(1);
        self.next_ms = Some(at_ms - (at_ms - origin_ms) % period_ms + period_ms);
        self.since_ms = Some(at_ms);
    }

    /// An interval moves with the clock. An expression keeps its next time, unless the clock is set back far.
    fn follow_clock(&mut self, step_ms: i64, at_ms: u64) {
        let shifted = |time_ms: u64| time_ms.saturating_add_signed(step_ms);
        match (self.next_ms, self.since_ms) {
            (None, _) => {}
            (_, Some(since_ms)) => self.start(shifted(since_ms)),
            (Some(next_ms), _) if self.definition.every_ms > 0 => self.next_ms = Some(shifted(next_ms)),
            (Some(next_ms), _) if step_ms < -STEP_BACK_IGNORED_MS && next_ms > at_ms => self.start(at_ms),
            _ => return,
        }
        self.last_ms = shifted(self.last_ms).min(self.last_ms);
    }

    fn advance(&mut self, at_ms: u64, fields: &ScheduleFields) -> Option<String> {
        let (next_ms, missed, period_ms) = (fields.next_ms, fields.missed, self.period_ms());
        self.since_ms = None;
        let Some(due_ms) = std::mem::replace(&mut self.next_ms, next_ms) else {
            return Some("it is paused".to_owned());
        };
        let Some(planned_ms) = fields.planned_ms else {
            return (period_ms.is_some() && next_ms != Some(due_ms))
                .then(|| format!("{due_ms} was next, and it moves to {next_ms:?} without an occurrence"));
        };
        let last_ms = std::mem::replace(&mut self.last_ms, planned_ms);
        if planned_ms <= last_ms {
            return Some(format!("{planned_ms} is decided after {last_ms}"));
        }
        if planned_ms > at_ms {
            return Some(format!("{planned_ms} is not due"));
        }
        let is_counted = planned_ms.checked_sub(due_ms).is_some_and(|late_ms| {
            let counted_max = if self.definition.every_ms > 0 {
                u64::MAX
            } else {
                CRON_MISSED_MAX
            };
            period_ms.is_none_or(|period_ms| {
                late_ms.is_multiple_of(period_ms) && missed == (late_ms / period_ms).min(counted_max)
            })
        });
        if !is_counted {
            return Some(format!(
                "{due_ms} was next, and {planned_ms} is decided with {missed} missed"
            ));
        }
        period_ms
            .filter(|period_ms| next_ms != Some(planned_ms + period_ms))
            .map(|_| format!("{next_ms:?} does not follow {planned_ms}"))
    }

    fn overdue(&self, jumped_ms: u64, at_ms: u64) -> Option<String> {
        let next_ms = self.next_ms?;
        (at_ms > next_ms.max(jumped_ms) + OVERDUE_MS_MAX).then(|| format!("{next_ms} was never decided"))
    }
}

/// The end of a time in RFC 3339. The date is not compared, because that would need a calendar.
fn time_of_day(at_ms: u64) -> String {
    let (hour, minute, second) = (at_ms / 3_600_000 % 24, at_ms / 60_000 % 60, at_ms / 1_000 % 60);
    format!("T{hour:02}:{minute:02}:{second:02}.{:03}Z", at_ms % 1_000)
}

#[cfg(test)]
mod tests {
    use super::occurrences_are_decided_once;
    use crate::check::replay::testing::{leaves_open, refuses, run_check};
    use crate::history::{Delivery, History, MessageId, Occurrence};

    const GOOD: &str = r#"
        1000 declare-queue queue=q created=true settings={"lease_ms":900}
        1200 set-schedule schedule=s every_ms=500 skip_if_pending=true / advance-schedule schedule=s next_ms=1500
        1510 advance-schedule schedule=s planned_ms=1500 next_ms=2000 result=published publishes=[{"queue":"q","count":1,"first":"3-0"}] / 3-0 published
        1600 advance-schedule schedule=s planned_ms=1500 next_ms=2000 refused=INVALID_ARGUMENT
        2000 advance-schedule schedule=s planned_ms=2000 next_ms=2500 result=pending / lease queue=q / 3-0 leased fence=1 attempt=1 until_ms=2900
        2100 settle settlements=[{"token":"9.0.1.1","verdict":"ack"}] / 3-0 acked
        3700 begin-leadership / advance-schedule schedule=s planned_ms=3500 missed=2 next_ms=4000 result=published publishes=[{"queue":"q","count":1,"first":"7-0"}] / 7-0 published
        3800 pause-schedule schedule=s paused=true
        9200 pause-schedule schedule=s
        9500 advance-schedule schedule=s planned_ms=9500 next_ms=10000 result=refused
        9600 delete-schedule schedule=s
    "#;

    #[test]
    fn a_schedule_that_does_not_follow_a_corrected_clock_is_found() {
        let good = r#"
            900000 set-schedule schedule=i every_ms=500 / advance-schedule schedule=i next_ms=900500
            900000 set-schedule schedule=c cron="*/2\u0020*\u0020*\u0020*\u0020*\u0020*" / advance-schedule schedule=c next_ms=902000
            900500 advance-schedule schedule=i planned_ms=900500 next_ms=901000 result=refused
            900600 set-wall-offset offset_ms=10000 / advance-schedule schedule=c planned_ms=910000 missed=4 next_ms=912000 result=refused
            901000 advance-schedule schedule=i planned_ms=911000 next_ms=911500 result=refused
            901100 set-wall-offset offset_ms=-100000 / advance-schedule schedule=c next_ms=802000
            901500 advance-schedule schedule=i planned_ms=801500 next_ms=802000 result=refused
            902000 advance-schedule schedule=c planned_ms=802000 next_ms=804000 result=refused
        "#;
        refuses(
            occurrences_are_decided_once,
            good,
            &[
                (
                    "planned_ms=911000 next_ms=911500",
                    "planned_ms=901000 next_ms=901500",
                ),
                ("901500 advance", "901499 advance"),
                ("schedule=c next_ms=802000", "schedule=c next_ms=912000"),
                ("missed=4", "missed=0"),
            ],
        );
    }

    #[test]
    fn an_occurrence_that_is_repeated_early_or_uncounted_is_found() {
        refuses(
            occurrences_are_decided_once,
            GOOD,
            &[
                // Twice: by a retry, and after a resume.
                ("refused=INVALID_ARGUMENT", "result=pending"),
                ("planned_ms=9500 next_ms=10000", "planned_ms=3500 next_ms=4000"),
                // Early, and missed although no later time was due.
                ("1510 advance", "1499 advance"),
                ("3700 begin", "3499 begin"),
                // Off the grid, or with times that are not counted.
                (
                    "planned_ms=3500 missed=2 next_ms=4000",
                    "planned_ms=3600 missed=2 next_ms=4100",
                ),
                ("missed=2", "missed=1"),
                ("next_ms=10000", "next_ms=10500"),
                ("9200 pause", "8200 pause"),
                ("schedule=s next_ms=1500", "schedule=s next_ms=1700"),
                // While it is paused or deleted.
                ("9200 pause-schedule schedule=s", "9200 tick"),
                ("3800 pause", "3800 delete"),
                // Without its message.
                (" / 7-0 published", ""),
                ("result=refused", "result=published"),
            ],
        );
    }

    #[test]
    fn a_wrong_skip_and_a_missing_one_are_found() {
        refuses(
            occurrences_are_decided_once,
            GOOD,
            &[
                ("3-0 acked", "3-0 nacked"),
                ("skip_if_pending=true", "skip_if_pending=false"),
                (
                    "3800 pause-schedule schedule=s paused=true",
                    "3800 tick / 7-0 expired\n4000 advance-schedule schedule=s planned_ms=4000 next_ms=4500 result=pending",
                ),
            ],
        );
    }

    #[test]
    fn a_skip_that_an_ack_overtakes_needs_a_message_that_was_pending_at_the_planned_time() {
        let good = r#"
            1000 declare-queue queue=q created=true settings={"lease_ms":900}
            1200 set-schedule schedule=s every_ms=500 skip_if_pending=true / advance-schedule schedule=s next_ms=1500
            1510 advance-schedule schedule=s planned_ms=1500 next_ms=2000 result=published publishes=[{"queue":"q","count":1,"first":"3-0"}] / 3-0 published
            1600 lease queue=q / 3-0 leased fence=1 attempt=1 until_ms=2500
            2004 settle settlements=[{"token":"9.0.1.1","verdict":"ack"}] / 3-0 acked
            2006 advance-schedule schedule=s planned_ms=2000 next_ms=2500 result=pending decided_earlier=true
        "#;
        refuses(
            occurrences_are_decided_once,
            good,
            &[("2004 settle", "1999 settle"), (" decided_earlier=true", "")],
        );
    }

    #[test]
    fn a_schedule_that_has_stopped_is_found() {
        let (delete, check) = ("9600 delete-schedule schedule=s", occurrences_are_decided_once);
        refuses(
            check,
            GOOD,
            &[("9600 delete", "20001 delete"), (delete, "20001 tick")],
        );
        leaves_open(check, GOOD, &[(delete, "20001 begin-leadership")]);
    }

    #[test]
    fn a_cron_expression_of_seconds_has_a_grid() {
        let log = r"
            1200 set-schedule schedule=s cron=CRON / advance-schedule schedule=s next_ms=2000
            900000 advance-schedule schedule=s planned_ms=900000 missed=100 next_ms=902000 result=refused
        "
        .replace("CRON", &"\"*/2 * * * * *\"".replace(' ', "\\u0020"));
        refuses(
            occurrences_are_decided_once,
            &log,
            &[
                ("next_ms=2000", "next_ms=3000"),
                ("missed=100", "missed=99"),
                (
                    "planned_ms=900000 missed=100 next_ms=902000",
                    "planned_ms=899000 missed=100 next_ms=901000",
                ),
            ],
        );
    }

    #[test]
    fn headers_that_differ_from_the_log_are_found() {
        for (message, told, violations) in [
            ("7-0", Some(("s", "1970-01-01T00:00:03.500Z")), 0),
            ("7-0", Some(("s", "1970-01-01T00:00:03.700Z")), 1),
            ("7-0", Some(("t", "1970-01-01T00:00:03.500Z")), 1),
            ("7-0", None, 1),
            ("8-0", Some(("s", "1970-01-01T00:00:03.500Z")), 1),
        ] {
            let delivery = Delivery {
                message: MessageId::of(message),
                occurrence: told.map(|(schedule, planned)| Occurrence {
                    schedule: schedule.to_owned(),
                    planned: planned.to_owned(),
                }),
                ..Delivery::default()
            };
            let history = History {
                deliveries: vec![delivery],
                ..History::default()
            };
            let result = run_check(occurrences_are_decided_once, GOOD, &history);
            assert_eq!(result.violations, violations, "{message} {told:?}");
        }
    }
}
