//! Large transactions, from machine version 6 on, and the checks that a node makes around a transaction.

use quorate_core::command::{Command, Publish, SettingsPatch, Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, QueueId};
use quorate_core::limits::{PUBLISH_MESSAGES_MAX, TRANSACTION_MESSAGES_MAX};

use crate::log::{Log, message, patch, queue, subscribe};

const LARGE: usize = PUBLISH_MESSAGES_MAX + 1;

fn ack(leased: &Leased) -> Settlement {
    Settlement {
        token: leased.token,
        verdict: Verdict::Ack,
    }
}

fn transaction(acked: &[Leased], messages: usize) -> Command {
    Command::Transact {
        settlements: acked.iter().map(ack).collect(),
        publishes: vec![Publish::to_queue(queue("results"), vec![message("", 0)]); messages],
    }
}

#[test]
fn a_large_transaction_is_applied_or_refused_as_a_whole() {
    let mut log = Log::new();
    log.declare("jobs", SettingsPatch::default());
    log.declare("results", patch!(length_max: LARGE as u64));
    log.publish("jobs", &[0; PUBLISH_MESSAGES_MAX]);
    log.publish("jobs", &[0]);
    let held = log.run(subscribe(ConsumerId(1), "jobs", LARGE as u32, false));
    for messages in [LARGE + 1, TRANSACTION_MESSAGES_MAX + 1] {
        assert!(log.outcome(transaction(&held, messages)).is_err());
        assert_eq!(
            (log.counts("jobs").leased, log.counts("results").ready),
            (LARGE as u64, 0)
        );
    }
    log.run(transaction(&held, LARGE));
    assert_eq!(
        (log.counts("jobs").leased, log.counts("results").ready),
        (0, LARGE as u64)
    );
}

#[test]
fn a_queue_that_the_state_has_not_seen_yet_is_not_deleted() {
    let mut log = Log::new();
    log.declare("jobs", SettingsPatch::default());
    let id = log.broker.queue_named(&queue("jobs")).unwrap();
    assert!(!log.broker.is_queue_deleted(id));
    log.run(Command::DeleteQueue {
        name: queue("jobs"),
        if_empty: false,
        if_unused: false,
    });
    assert!(log.broker.is_queue_deleted(id));
    assert!(!log.broker.is_queue_deleted(QueueId(2 * id.0)));
}
