//! Link credit together with the other rules for consumers. The script `consumers/link_credit_is_used_up_by_deliveries` has the basics.

use quorate_core::command::{Command, SettingsPatch, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, SessionId};
use quorate_core::limits::UNLIMITED_CREDIT;
use quorate_core::outcome::{Rejection, Reply};

use crate::log::{Log, SESSION, annotate, attach, link_credit, patch, queue, subscribe};

const LINK: ConsumerId = ConsumerId(1);
const TIMEOUT_MS: u64 = 2_000;

/// The queue `jobs` has ten messages, and a subscriber with a timeout and without credit.
fn with_subscriber(settings: SettingsPatch) -> Log {
    let mut log = Log::new();
    log.declare("jobs", settings);
    log.publish("jobs", &[0; 10]);
    log.run(Command::Subscribe {
        session: SESSION,
        consumer: LINK,
        queue: queue("jobs"),
        credit: 0,
        lease: Some(Millis(TIMEOUT_MS)),
        name: "link".to_owned(),
        priority: 0,
        exclusive: false,
    });
    log
}

fn after_a_timeout(log: &mut Log) -> Vec<Leased> {
    log.now += TIMEOUT_MS;
    log.run(Command::Tick)
}

fn unused(log: &Log) -> Option<u32> {
    log.broker.session(SESSION).unwrap().consumers[0].link_credit
}

fn active(log: &Log) -> Option<String> {
    log.broker.queue(&queue("jobs")).unwrap().active_consumer
}

#[test]
fn it_is_refused_as_a_change_of_credit_is() {
    let mut log = with_subscriber(patch!());
    for (session, consumer, credit) in [
        (SessionId(99), LINK, 1),
        (SESSION, ConsumerId(99), 1),
        (SESSION, LINK, UNLIMITED_CREDIT + 1),
    ] {
        let expected: Rejection = log
            .outcome(Command::SetCredit {
                session,
                consumer,
                credit,
            })
            .unwrap_err();
        let passed = 0;
        let command = Command::SetLinkCredit {
            session,
            consumer,
            passed,
            credit,
        };
        assert_eq!(log.outcome(command), Err(expected));
    }
    assert_eq!(unused(&log), None);
}

#[test]
fn a_later_subscribe_leaves_it_alone() {
    let mut log = with_subscriber(patch!());
    assert_eq!(log.run(link_credit(LINK, 0, 2)).len(), 2);
    assert_eq!(log.run(subscribe(LINK, "jobs", 10, false)), []);
    assert_eq!(unused(&log), Some(0));
}

#[test]
fn a_timed_out_consumer_pauses_and_then_holds_one_message() {
    let mut log = with_subscriber(patch!(deliveries_max: 5));
    assert_eq!(log.run(link_credit(LINK, 0, 4)).len(), 4);
    assert_eq!(after_a_timeout(&mut log), []);
    assert_eq!(unused(&log), Some(4));
    let held = after_a_timeout(&mut log);
    assert_eq!(held.len(), 1);
    assert_eq!(log.settle(&held, &annotate(&[("a", "1")])), []);
    assert_eq!(log.settle(&held, &Verdict::Ack).len(), 3);
}

#[test]
fn a_late_annotation_does_not_end_a_pause() {
    let mut log = with_subscriber(patch!());
    let held = log.run(link_credit(LINK, 0, 1));
    after_a_timeout(&mut log);
    assert_eq!(log.settle(&held, &annotate(&[("a", "1")])), []);
    assert_eq!(log.settle(&held, &Verdict::Ack).len(), 1);
}

#[test]
fn a_single_active_consumer_without_link_credit_stays_active() {
    let mut log = with_subscriber(patch!(single_active_consumer: true));
    let held = log.run(link_credit(LINK, 0, 1));
    log.run(subscribe(ConsumerId(2), "jobs", 10, false));
    assert_eq!(log.settle(&held, &Verdict::Ack), []);
    assert_eq!(log.run(link_credit(LINK, held[0].token.grant, 0)), []);
    assert_eq!(active(&log).as_deref(), Some("link"));
}

#[test]
fn a_timed_out_consumer_is_active_only_while_its_client_gives_credit() {
    let mut log = with_subscriber(patch!(single_active_consumer: true));
    let first = log.run(link_credit(LINK, 0, 1));
    log.run(link_credit(LINK, first[0].token.grant, 0));
    after_a_timeout(&mut log);
    after_a_timeout(&mut log);
    assert_eq!(active(&log), None);
    assert_eq!(log.run(link_credit(LINK, first[0].token.grant, 1)).len(), 1);
    assert_eq!(active(&log).as_deref(), Some("link"));
}

#[test]
fn a_shared_credit_limits_it_too() {
    let mut log = with_subscriber(patch!());
    log.run(Command::SetSharedCredit {
        session: SESSION,
        group: LINK.group(),
        credit: Some(2),
    });
    let held = log.run(link_credit(LINK, 0, 3));
    assert_eq!(held.len(), 2);
    assert_eq!(log.settle(&held, &Verdict::Ack).len(), 1);
}

#[test]
fn a_suspect_is_delivered_alone() {
    let mut log = with_subscriber(patch!(deliveries_max: 2));
    log.run(link_credit(LINK, 0, 1));
    log.end_session(|session, epoch| Command::AbortSession { session, epoch });
    log.run(attach());
    log.run(subscribe(LINK, "jobs", 0, false));
    let suspect = log.run(link_credit(LINK, 0, 5));
    assert_eq!(suspect.len(), 1);
    assert_eq!(log.settle(&suspect, &Verdict::Ack).len(), 4);
}

#[test]
fn a_probe_shows_the_unused_link_credit() {
    let mut log = with_subscriber(patch!());
    let reply = Reply::LinkCredit {
        unreported: 10,
        is_empty: true,
    };
    assert_eq!(log.outcome(link_credit(LINK, 0, 13)), Ok(reply));
    let holder = log.broker.probe(&queue("jobs")).unwrap().oldest_holder();
    assert_eq!(holder.unwrap().free_credit, 3);
}
