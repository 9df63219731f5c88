//! In a quorum queue, a consumer of higher priority displaces the single active one, from machine version 4 on.

use quorate_core::command::{Command, SettingsPatch, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Incarnation, Millis, NodeId, SessionId};

use crate::log::{Log, queue};

const LEASE: Millis = Millis(1_000);

fn with_queue(settings: SettingsPatch) -> Log {
    let mut log = Log::new();
    let settings = SettingsPatch {
        single_active_consumer: Some(true),
        ..settings
    };
    log.declare("jobs", settings);
    log
}

fn of_amqp(is_quorum: bool) -> SettingsPatch {
    SettingsPatch {
        two_priorities: Some(is_quorum),
        ..SettingsPatch::amqp_defaults()
    }
}

fn attach(session: u64) -> Command {
    Command::AttachSession {
        session: SessionId(session),
        node: NodeId(1),
        incarnation: Incarnation(1),
    }
}

/// The consumer has a session of its own, and its number as its name.
fn consume(log: &mut Log, session: u64, priority: i32) -> Vec<Leased> {
    log.run(attach(session));
    log.run(Command::Subscribe {
        session: SessionId(session),
        consumer: ConsumerId(1),
        queue: queue("jobs"),
        credit: 1,
        lease: Some(LEASE),
        name: session.to_string(),
        priority,
        exclusive: false,
    })
}

fn active(log: &Log) -> String {
    log.broker.queue(&queue("jobs")).unwrap().active_consumer.unwrap()
}

#[test]
fn only_a_higher_priority_in_a_quorum_queue_takes_over() {
    for (settings, priority, expected) in [
        (of_amqp(true), 1, "2"),
        (of_amqp(true), 0, "1"),
        (of_amqp(false), 1, "1"),
        (SettingsPatch::default(), 1, "1"),
    ] {
        let mut log = with_queue(settings.clone());
        consume(&mut log, 1, 0);
        consume(&mut log, 2, priority);
        assert_eq!(active(&log), expected, "{priority} {settings:?}");
    }
}

#[test]
fn it_waits_for_the_leases_of_the_other_and_loses_the_role_if_it_hangs() {
    let mut log = with_queue(of_amqp(true));
    log.publish("jobs", &[0, 0]);
    let held = consume(&mut log, 1, 0);
    assert_eq!((held.len(), consume(&mut log, 2, 5).len()), (1, 0));
    assert_eq!(log.settle(&held, &Verdict::Ack).len(), 1);
    assert_eq!(log.broker.outstanding(SessionId(2)).len(), 1);

    log.now += LEASE.0;
    assert_eq!(log.run(Command::Tick).len(), 1);
    log.run(attach(2));
    assert_eq!(active(&log), "1");
}

#[test]
fn the_displaced_one_continues_until_the_session_of_the_other_comes_back() {
    let mut log = with_queue(of_amqp(true));
    consume(&mut log, 1, 0);
    consume(&mut log, 3, 0);
    log.publish("jobs", &[0]);
    consume(&mut log, 2, 5);
    let session = SessionId(2);
    let epoch = log.broker.session(session).unwrap().epoch;
    log.run(Command::DetachSession { session, epoch });
    assert_eq!(active(&log), "1");
    log.run(attach(2));
    assert_eq!(active(&log), "2");
}
