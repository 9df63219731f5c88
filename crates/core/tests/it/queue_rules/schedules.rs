//! The limits of schedules, their vhosts, and extreme values. `tests/scripts/schedules` has the basic rules.

use std::assert_matches;

use bytes::Bytes;
use quorate_core::MachineVersion;
use quorate_core::access::{AccessChange, GUEST, Secret};
use quorate_core::command::{Command, NewMessage, Publish, SettingsPatch, Target};
use quorate_core::ids::{Millis, QueueName, ScheduleName, Timestamp, UserName, VhostName};
use quorate_core::limits::{
    ALL_SCHEDULES_BYTES_MAX, LABEL_BYTES_MAX, SCHEDULE_CONTENT_BYTES_MAX, SCHEDULE_INTERVAL_MIN,
    SCHEDULES_MAX, SPAN_MAX,
};
use quorate_core::outcome::{Outcome, Rejection, Reply};
use quorate_core::quota::{Quota, QuotaOwner};
use quorate_core::schedule::{Advance, Attempt, Definition, Owner, ScheduleChange, Timing};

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
        assert_matches!(add(&mut log, count), Err(Rejection::LimitExceeded(_)));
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
            settings: Box::default(),
        });
        log.run(set(name_in(vhost), to_jobs_in(vhost)));
    }
    let [deleted, kept] = &vhosts;
    let leaking = log.outcome(set(name_in(deleted), to_jobs_in(kept)));
    assert_matches!(leaking, Err(Rejection::InvalidArgument { .. }));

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

fn with_quota(version: MachineVersion, owner: QuotaOwner, bytes: u64) -> Log {
    let mut log = Log::at(version);
    log.declare("jobs", patch!(declared_by: UserName::new(GUEST).ok()));
    let quota = Quota {
        bytes: Some(bytes),
        ..Quota::default()
    };
    log.run(Command::ChangeAccess(AccessChange::SetQuota(owner, quota).into()));
    log
}

fn set_as_guest(number: usize, bytes: usize) -> Command {
    let set = ScheduleChange::Set {
        definition: definition(|it| it.content = vec![7; bytes].into()),
        owner: Some(Owner {
            name: UserName::new(GUEST).unwrap(),
            key: Secret::default(),
        }),
        replace: true,
    };
    change(name(number), set)
}

#[test]
fn schedules_and_messages_share_a_byte_quota() {
    let publish = |count| {
        Command::Publish(Publish::to_queue(
            queue("jobs"),
            vec![NewMessage::default(); count],
        ))
    };
    for owner in [
        QuotaOwner::Vhost(VhostName::default()),
        QuotaOwner::User(UserName::new(GUEST).unwrap()),
    ] {
        let mut log = with_quota(MachineVersion(3), owner.clone(), 4_000);
        log.run(set_as_guest(0, 9_000));
        log.run(publish(1));
        log.run(Command::Upgrade {
            to: MachineVersion::NEWEST,
        });
        assert_matches!(log.outcome(publish(1)), Err(Rejection::QueueFull { .. }));
        // One that is over the quota can shrink, and no other can be added.
        log.run(set_as_guest(0, 8_000));
        assert_matches!(log.outcome(set_as_guest(1, 0)), Err(Rejection::LimitExceeded(_)));
        log.run(change(name(0), ScheduleChange::Delete));
        log.run(set_as_guest(1, 0));
        log.run(publish(2_000));
        assert_matches!(log.outcome(set_as_guest(2, 0)), Err(Rejection::LimitExceeded(_)));
    }
}

#[test]
fn a_large_quota_leaves_half_the_space_of_schedules_to_others() {
    let mut log = with_quota(
        MachineVersion::NEWEST,
        QuotaOwner::Vhost(VhostName::default()),
        u64::MAX,
    );
    let added = (0..).take_while(|number| outcome(&mut log, set_as_guest(*number, 1 << 20)).is_ok());
    assert_eq!(added.count(), (ALL_SCHEDULES_BYTES_MAX >> 21) - 1);
}
