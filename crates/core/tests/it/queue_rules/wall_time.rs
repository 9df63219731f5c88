//! A new wall offset moves what was given as a time of day, and no duration.

use quorate_core::WallOffset;
use quorate_core::command::{Command, NewMessage, Operation, Publish, Selector, SettingsPatch, Verdict};
use quorate_core::ids::{MessageId, Millis, Timestamp};
use quorate_core::schedule::{Advance, Next, ScheduleChange, Timing};

use super::schedules::{change, definition, name, set};
use crate::log::{Log, patch, queue};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const START: u64 = 100 * HOUR;
const STEPS: [i64; 2] = [2 * HOUR as i64, -2 * HOUR as i64];

impl Log {
    fn with_jobs() -> Self {
        let mut log = Self::new();
        log.now = START;
        log.declare("jobs", patch!());
        log
    }

    fn send(&mut self, delay: u64, deliver_at: u64, ttl: u64) {
        let message = NewMessage {
            delay: Millis(delay),
            deliver_at: Timestamp(deliver_at),
            ttl: Millis(ttl),
            ..NewMessage::default()
        };
        self.run(Command::Publish(Publish::to_queue(queue("jobs"), vec![message])));
    }

    fn correct(&mut self, ms: i64) {
        self.run(Command::SetWallOffset(WallOffset(ms)));
    }

    /// Delayed, ready and leased messages this long after the start.
    fn after(&mut self, ms: u64) -> [u64; 3] {
        self.now = START + ms;
        self.run(Command::Tick);
        let counts = self.counts("jobs");
        [counts.delayed, counts.ready, counts.leased]
    }
}

#[test]
fn delays_ttls_and_backoffs_keep_their_durations() {
    for step in STEPS {
        let mut log = Log::with_jobs();
        log.send(0, 0, 0);
        let failed = log.get("jobs").unwrap();
        let (delay, reason) = (Some(Millis(3 * HOUR)), String::new());
        log.settle(&[failed], &Verdict::Nack { delay, reason });
        log.send(HOUR, 0, 0);
        log.send(0, 0, 2 * HOUR);
        log.correct(step);
        for (ms, counts) in [
            (HOUR - 1, [2, 1, 0]),
            (HOUR, [1, 2, 0]),
            (2 * HOUR - 1, [1, 2, 0]),
            (2 * HOUR, [1, 1, 0]),
            (3 * HOUR - 1, [1, 1, 0]),
            (3 * HOUR, [0, 2, 0]),
        ] {
            assert_eq!(log.after(ms), counts, "{ms} ms after a step of {step}");
        }
    }
}

#[test]
fn a_delivery_time_follows_the_clock_and_its_ttl_begins_then() {
    for (step, is_published_first) in STEPS.into_iter().flat_map(|step| [(step, true), (step, false)]) {
        let mut log = Log::with_jobs();
        if !is_published_first {
            log.correct(step);
        }
        log.send(0, START + 3 * HOUR, MINUTE);
        log.correct(step);
        let due = (3 * HOUR).strict_add_signed(-step);
        assert_eq!(log.after(due - 1), [1, 0, 0]);
        assert_eq!(log.after(due), [0, 1, 0]);
        assert_eq!(log.after(due + MINUTE - 1), [0, 1, 0]);
        assert_eq!(log.after(due + MINUTE), [0, 0, 0]);
    }
}

#[test]
fn a_delivery_time_that_a_step_passes_still_waits_for_the_delay() {
    let mut log = Log::with_jobs();
    log.send(0, START + HOUR, MINUTE);
    log.send(MINUTE, START + HOUR, 0);
    log.correct(STEPS[0]);
    assert_eq!(log.after(MINUTE - 1), [1, 1, 0]);
    assert_eq!(log.after(MINUTE), [0, 1, 0]);
}

#[test]
fn a_reschedule_replaces_the_delivery_time() {
    for (delay, deliver_at, due) in [(3 * HOUR, 0, 3 * HOUR), (0, START + 3 * HOUR, HOUR)] {
        let mut log = Log::with_jobs();
        log.send(0, START + 10 * HOUR, 0);
        let id = MessageId {
            index: log.broker.index(),
            number: 0,
        };
        log.run(Command::Operate {
            queue: queue("jobs"),
            messages: vec![Selector::Message(id)],
            operation: Operation::Reschedule {
                delay: Millis(delay),
                deliver_at: Timestamp(deliver_at),
            },
        });
        log.correct(STEPS[0]);
        assert_eq!(log.after(due - 1), [1, 0, 0]);
        assert_eq!(log.after(due), [0, 1, 0]);
    }
}

#[test]
fn an_interval_keeps_its_duration_and_an_expression_its_time_of_day() {
    let cron = Timing::Cron {
        expression: "0 * * * *".to_owned(),
        zone: "UTC".to_owned(),
    };
    let (every, at) = (Timing::Every(Millis(HOUR)), |ms| Next::At(Timestamp(ms)));
    for (timing, step, next) in [
        (&every, STEPS[0], at(START + 3 * HOUR)),
        (&every, STEPS[1], at(START - HOUR)),
        (&cron, STEPS[0], at(START + HOUR)),
        (&cron, -5_000, at(START + HOUR)),
        (&cron, STEPS[1], Next::After(Timestamp(START - 2 * HOUR))),
    ] {
        let mut log = Log::with_jobs();
        log.run(set(name("s"), definition(|it| it.timing = timing.clone())));
        let advance = Advance {
            revision: log.broker.index(),
            attempt: None,
            next: Some(Timestamp(START + HOUR)),
        };
        log.run(change(name("s"), ScheduleChange::Advance(advance)));
        log.correct(step);
        assert_eq!(
            log.broker.schedule(&name("s")).unwrap().next,
            next,
            "{timing:?}, {step}"
        );
    }
}

#[test]
fn extreme_offsets_lose_no_message() {
    let mut log = Log::with_jobs();
    log.send(0, START + HOUR, HOUR);
    for offset in [i64::MIN, i64::MAX, i64::MIN, 0] {
        log.correct(offset);
    }
    assert_eq!(log.after(0).iter().sum::<u64>(), 1);
}
