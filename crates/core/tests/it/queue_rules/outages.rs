//! What the loss of a node, or of the whole cluster, does to sessions and to queues that are deleted automatically.

use quorate_core::command::{Command, SettingsPatch};
use quorate_core::ids::{ConsumerId, Incarnation, Millis, NodeId};
use quorate_core::limits::SESSION_GRACE;

use crate::log::{Log, SESSION, attach, subscribe};

const NODE: NodeId = NodeId(1);

fn attach_connection() -> Command {
    Command::AttachConnection {
        session: SESSION,
        node: NODE,
        incarnation: Incarnation(1),
    }
}

fn gone(life: u64) -> Command {
    Command::NodeGone {
        node: NODE,
        incarnation: Incarnation(life),
    }
}

fn restarted() -> Command {
    Command::NodeUp {
        node: NODE,
        incarnation: Incarnation(2),
    }
}

#[test]
fn the_idle_time_of_a_queue_starts_again_after_an_outage() {
    let mut log = Log::new();
    log.declare(
        "idle",
        SettingsPatch {
            idle_ttl: Some(Millis(100)),
            ..SettingsPatch::default()
        },
    );
    log.now += 99;
    log.run(Command::Tick);
    log.now += 1_000;
    log.run(Command::BeginLeadership);
    log.now += 99;
    log.run(Command::Tick);
    assert_eq!(log.broker.totals().queues, 1);
    log.now += 1;
    log.run(Command::Tick);
    assert_eq!(log.broker.totals().queues, 0);
}

#[test]
fn only_its_client_deletes_a_durable_auto_delete_queue() {
    let (session, epoch, node, incarnation) = (SESSION, 2, NODE, Incarnation(1));
    for (end, survivors) in [
        (Command::CloseSession { session, epoch }, 0),
        (Command::AbortSession { session, epoch }, 0),
        (Command::InterruptSession { session, epoch }, 1),
        (Command::NodeSilent { node, incarnation }, 1),
        (Command::NodeDown { node, incarnation }, 1),
        (gone(1), 1),
        (restarted(), 1),
    ] {
        let mut log = Log::new();
        log.run(attach_connection());
        for (consumer, (name, transient)) in (1..).zip([("durable", false), ("transient", true)]) {
            log.declare(
                name,
                SettingsPatch {
                    auto_delete: Some(true),
                    transient: Some(transient),
                    ..SettingsPatch::default()
                },
            );
            log.run(subscribe(ConsumerId(consumer), name, 1, false));
        }
        log.run(end.clone());
        log.now += SESSION_GRACE.0;
        log.run(Command::Tick);
        log.run(Command::BeginLeadership);
        assert_eq!(log.broker.totals().queues, survivors, "{end:?}");
        assert!(log.broker.counts(&crate::log::queue("transient")).is_none());
    }
}

#[test]
fn a_session_that_cannot_be_resumed_ends_with_its_process() {
    for (attach, end, is_ended) in [
        (attach_connection(), gone(1), true),
        (attach_connection(), restarted(), true),
        (attach_connection(), gone(0), false),
        (attach(), gone(1), false),
        (attach(), restarted(), false),
    ] {
        let mut log = Log::new();
        log.run(attach.clone());
        log.declare("jobs", SettingsPatch::default());
        log.publish("jobs", &[0]);
        log.run(subscribe(ConsumerId(1), "jobs", 1, true));
        log.run(end.clone());
        let counts = log.counts("jobs");
        assert_eq!(
            (counts.ready, counts.consumers),
            (is_ended.into(), (!is_ended).into()),
            "{attach:?}, {end:?}"
        );
    }
}
