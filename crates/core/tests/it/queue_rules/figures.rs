//! What a queue reports about its waiting and failed messages.

use quorate_core::command::{SettingsPatch, Verdict};
use quorate_core::ids::Timestamp;
use quorate_core::limits::REASON_BYTES_MAX;

use crate::log::{Log, queue};

#[test]
fn the_oldest_message_is_the_one_that_starves_behind_higher_priorities() {
    let mut log = Log::new();
    log.declare("jobs", SettingsPatch::default());
    let starving_since = Timestamp(log.now);
    log.publish("jobs", &[0]);
    log.now += 60_000;
    log.publish("jobs", &[9]);
    let oldest = log.broker.queue(&queue("jobs")).unwrap().oldest;
    assert_eq!(oldest.ready_due, Some(starving_since));
    assert!(log.get("jobs").unwrap().published_at > starving_since);
}

#[test]
fn a_long_reason_keeps_both_of_its_ends() {
    for filler in ["x", "ü", "😀"] {
        let reason = format!("Traceback {} ValueError", filler.repeat(5_000));
        let Verdict::Nack { reason, .. } = (Verdict::Nack { delay: None, reason }).shortened() else {
            panic!("it is a nack");
        };
        assert!(reason.starts_with("Traceback") && reason.ends_with("ValueError"));
        assert!(reason.len() <= REASON_BYTES_MAX);
    }
}
