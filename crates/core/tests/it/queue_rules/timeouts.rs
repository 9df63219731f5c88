//! Subscribers whose leases expire, from machine version 6 on.

use quorate_core::command::{Command, SettingsPatch, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis};

use crate::log::{Log, SESSION, patch, queue, subscribe};

const TIMEOUT_MS: u64 = 2_000;

/// A subscriber with a timeout holds ten messages.
fn with_hung_subscriber(deliveries_max: u32) -> (Log, Vec<Leased>) {
    let mut log = Log::new();
    log.declare("jobs", patch!(deliveries_max: deliveries_max));
    log.publish("jobs", &[0; 10]);
    let held = log.run(Command::Subscribe {
        session: SESSION,
        consumer: ConsumerId(1),
        queue: queue("jobs"),
        credit: 10,
        lease: Some(Millis(TIMEOUT_MS)),
        name: String::new(),
        priority: 0,
        exclusive: false,
    });
    (log, held)
}

fn after_a_timeout(log: &mut Log) -> Vec<Leased> {
    log.now += TIMEOUT_MS;
    log.run(Command::Tick)
}

#[test]
fn the_expired_messages_of_a_subscriber_go_to_the_others() {
    for deliveries_max in [0, 5] {
        let (mut log, held) = with_hung_subscriber(deliveries_max);
        assert_eq!(after_a_timeout(&mut log), []);
        let others = log.run(subscribe(ConsumerId(2), "jobs", 10, false));
        let messages = |leases: &[Leased]| Vec::from_iter(leases.iter().map(|leased| leased.message));
        assert_eq!(messages(&others), messages(&held));
    }
}

#[test]
fn the_pause_of_a_subscriber_ends_with_a_late_ack_or_by_itself() {
    let (mut log, held) = with_hung_subscriber(0);
    assert!(after_a_timeout(&mut log).is_empty());
    assert_eq!(log.settle(&held[..1], &Verdict::Ack).len(), 10);
    assert!(after_a_timeout(&mut log).is_empty());
    assert_eq!(after_a_timeout(&mut log).len(), 10);
}
