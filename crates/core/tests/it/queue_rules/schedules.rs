//! The limits of schedules, their vhosts, and extreme values. `tests/scripts/schedules` has the basic rules.

use bytes::Bytes;
use quorate_core::command::{Command, NewMessage, Publish, SettingsPatch, Target};
use quorate_core::ids::{Millis, QueueName, ScheduleName, Timestamp, VhostName};
use quorate_core::limits::{
    ALL_SCHEDULES_BYTES_MAX, LABEL_BYTES_MAX, SCHEDULE_CONTENT_BYTES_MAX, SCHEDULE_INTERVAL_MIN,
    SCHEDULES_MAX, SPAN_MAX,
};
use quorate_core::outcome::{Outcome, Rejection, Reply};
use quorate_core::schedule::{Advance, Attempt, Definition, ScheduleChange, Timing};

use crate::log::{Log, patch, queue};
use crate::support;

fn log() -> Log {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log
}

pub(super) fn name(name: impl ToString) -> ScheduleName {
    ScheduleName::new(name.to_string().as_str()).unwrap()
}

pub(super) fn definition(change: impl FnOnce(&mut Definition)) -> Definition {
    let mut definition = Definition {
        timing: Timing::Every(Millis(1_000)),
        publish: Publish::to_queue(queue("jobs"), vec![NewMessage::default()]),
        content: Bytes::new(),
        skip_if_pending: false,
    };
    change(&mut definition);
    definition
}

pub(super) fn set(name: ScheduleName, definition: Definition) -> Command {
    change(
        name,
        ScheduleChange::Set {
            definition,
            owner: None,
            replace: true,
        },
    )
}

pub(super) fn change(name: ScheduleName, change: ScheduleChange) -> Command {
    Command::ChangeSchedule {
        name,
        change: change.into(),
    }
}

/// As [`Log::outcome`], without a snapshot.
fn outcome(log: &mut Log, command: Command) -> Outcome {
    support::apply(&mut log.broker, log.now, command)
        .outcomes
        .remove(0)
}

#[test]
fn a_definition_out_of_bounds_is_refused_with_its_field() {
    let every = |ms| definition(|it| it.timing = Timing::Every(Millis(ms)));
    let sized = |bytes| definition(|it| it.content = vec![7; bytes].into());
    let cron = |expression, zone| {
        let (expression, zone) = ("*".repeat(expression), "z".repeat(zone));
        definition(|it| it.timing = Timing::Cron { expression, zone })
    };
    let mut log = log();
    for (name_of_field, definition) in [
        ("every_ms", every(SCHEDULE_INTERVAL_MIN.0 - 1)),
        ("every_ms", every(SPAN_MAX.0 + 1)),
        ("message", sized(SCHEDULE_CONTENT_BYTES_MAX + 1)),
        ("cron", cron(LABEL_BYTES_MAX + 1, 1)),
        ("zone", cron(1, LABEL_BYTES_MAX + 1)),
        ("messages", definition(|it| it.publish.messages.clear())),
        (
            "messages",
            definition(|it| it.publish.messages.push(NewMessage::default())),
        ),
        (
            "deliver_at_ms",
            definition(|it| it.publish.messages[0].deliver_at = Timestamp(5_000)),
        ),
        (
            "delay_ms",
            definition(|it| it.publish.messages[0].delay = Millis(u64::MAX)),
        ),
    ] {
        let outcome = log.outcome(set(name("s"), definition));
        let is_named =
            matches!(&outcome, Err(Rejection::InvalidArgument { field, .. }) if field == name_of_field);
        assert!(is_named, "{name_of_field}: {outcome:?}");
    }
    assert_eq!(log.broker.schedules(None).count(), 0);

    for definition in [
        every(SCHEDULE_INTERVAL_MIN.0),
        every(SPAN_MAX.0),
        sized(SCHEDULE_CONTENT_BYTES_MAX),
        cron(LABEL_BYTES_MAX, LABEL_BYTES_MAX),
    ] {
        log.run(set(name("s"), definition.clone()));
        assert_eq!(*log.broker.schedule(&name("s")).unwrap().definition, definition);
    }
}

#[test]
fn at_the_limit_on_number_or_bytes_a_schedule_can_be_replaced_and_a_delete_makes_room() {
    const MIB: usize = 1024 * 1024;
    // The rest of each definition takes the room of the last message.
    for (bytes, count) in [(0, SCHEDULES_MAX), (MIB, ALL_SCHEDULES_BYTES_MAX / MIB - 1)] {
        let (mut log, definition) = (log(), definition(|it| it.content = vec![7; bytes].into()));
        let add = |log: &mut Log, number| outcome(log, set(name(number), definition.clone()));
        for number in 0..count {
            assert_eq!(add(&mut log, number), Ok(Reply::Created(true)));
        }
        log.run(Command::Tick);
        assert!(matches!(add(&mut log, count), Err(Rejection::LimitExceeded(_))));
        assert_eq!(add(&mut log, 0), Ok(Reply::Created(false)));
        assert_eq!(
            outcome(&mut log, change(name(0), ScheduleChange::Delete)),
            Ok(Reply::Done)
        );
        assert_eq!(add(&mut log, count), Ok(Reply::Created(true)));
    }
}

#[test]
fn a_schedule_stays_within_its_vhost_and_is_deleted_with_it() {
    let mut log = log();
    let vhosts = ["a", "ab"].map(|name| VhostName::new(name).unwrap());
    let name_in = |vhost| ScheduleName::in_vhost(vhost, "s").unwrap();
    let jobs_in = |vhost| QueueName::in_vhost(vhost, "jobs").unwrap();
    let to_jobs_in = |vhost| definition(|it| it.publish.target = Target::Queue(jobs_in(vhost)));
    log.run(set(name("s"), definition(|_| ())));
    for vhost in &vhosts {
        let outcome = log.outcome(set(name_in(vhost), to_jobs_in(vhost)));
        assert_eq!(outcome, Err(Rejection::VhostNotFound(vhost.clone())));
        log.run(Command::DeclareVhost { name: vhost.clone() });
        log.run(Command::DeclareQueue {
            name: jobs_in(vhost),
            settings: SettingsPatch::default(),
        });
        log.run(set(name_in(vhost), to_jobs_in(vhost)));
    }
    let [deleted, kept] = &vhosts;
    let leaking = log.outcome(set(name_in(deleted), to_jobs_in(kept)));
    assert!(
        matches!(leaking, Err(Rejection::InvalidArgument { .. })),
        "{leaking:?}"
    );

    log.run(Command::DeleteVhost {
        name: deleted.clone(),
        if_empty: false,
    });
    let listed = |vhost| Vec::from_iter(log.broker.schedules_in(vhost, None).map(|it| it.name.clone()));
    let default = VhostName::default();
    assert_eq!(
        [&default, deleted, kept].map(listed),
        [vec![name("s")], vec![], vec![name_in(kept)]]
    );
    assert_eq!(log.broker.due_schedules(Timestamp(log.now)).count(), 2);
}

#[test]
fn a_schedule_advances_to_the_end_of_time() {
    let (mut log, definition) = (log(), definition(|it| it.publish.messages[0].delay = SPAN_MAX));
    log.run(set(name("s"), definition.clone()));
    log.now = u64::MAX;
    log.run(Command::Tick);
    let end = log.broker.now();
    for (planned, next) in [(Timestamp(end.0 - 1), end), (end, Timestamp(u64::MAX))] {
        let publish = Ok(definition.publish.clone());
        let advance = Advance {
            revision: log.broker.schedule(&name("s")).unwrap().revision,
            attempt: Some(Attempt {
                planned,
                missed: u64::MAX,
                publish,
            }),
            next: Some(next),
        };
        log.run(change(name("s"), ScheduleChange::Advance(advance)));
    }
    let counts = log.broker.schedule(&name("s")).unwrap().counts;
    assert_eq!((counts.published, counts.missed), (2, u64::MAX));
    assert_eq!(log.broker.due_schedules(end).count(), 0);
}
