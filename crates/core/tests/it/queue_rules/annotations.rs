//! The limits of annotations, and their way into streams. The script `leases/annotations_stay_with_their_message` has the basics.

use std::assert_matches;

use quorate_core::MachineVersion;
use quorate_core::command::{
    Annotations, Command, CopyLimits, DEFERRAL_TOKEN, NewMessage, Publish, SettingsPatch, Settlement, Target,
    Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ShardId, VhostName};
use quorate_core::limits::{ANNOTATIONS_BYTES_MAX, ANNOTATIONS_MAX, ANNOTATIONS_MIN};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::quota::QuotaOwner;
use quorate_core::stream::Start;

use crate::log::{Log, annotations, patch, queue};
use crate::streams::stream;

fn with_keys(prefix: &str, count: usize) -> Annotations {
    (0..count)
        .map(|number| (format!("{prefix}{number}"), "".into()))
        .collect()
}

fn with_bytes(key: &str, bytes: usize) -> Annotations {
    annotations(&[(key, &"x".repeat(bytes - key.len()))])
}

#[test]
fn a_verdict_above_a_limit_is_refused() {
    for (full, excessive) in [
        (
            with_keys("a", ANNOTATIONS_MAX),
            with_keys("b", ANNOTATIONS_MAX + 1),
        ),
        (
            with_bytes("a", ANNOTATIONS_BYTES_MAX),
            with_bytes("b", ANNOTATIONS_BYTES_MAX + 1),
        ),
    ] {
        let mut log = Log::new();
        log.declare("jobs", patch!());
        log.publish("jobs", &[0]);
        let token = log.get("jobs").unwrap().token;
        let mut annotate = |new: &Annotations| {
            let verdict = Verdict::Annotate(new.clone());
            let settlements = vec![Settlement { token, verdict }];
            let Ok(Reply::Settled(mut results)) = log.outcome(Command::Settle { settlements }) else {
                panic!("a settlement has results");
            };
            (
                results.remove(0).err(),
                log.broker.lease_details(token).unwrap().annotations,
            )
        };
        assert_eq!(annotate(&full), (None, full.clone()));
        assert_eq!(annotate(&full), (None, full.clone()));
        assert_eq!(annotate(&Annotations::new()), (None, full.clone()));
        let (rejection, kept) = annotate(&excessive);
        assert_matches!(rejection, Some(Rejection::InvalidArgument { .. }));
        assert_eq!(kept, full);
    }
}

#[test]
fn a_merge_above_the_limit_keeps_the_short_earlier_ones_and_says_so_from_version_7_on() {
    let old = (MachineVersion(6), &["second"][..], false);
    for (version, kept, is_noted) in [old, (MachineVersion::V7, &["count", "second"], true)] {
        let mut log = Log::at(version);
        log.declare("jobs", patch!());
        log.publish("jobs", &[0]);
        let token = log.get("jobs").unwrap().token;
        let failure = Verdict::Nack {
            delay: None,
            reason: "failed".to_owned(),
        };
        let added = [("count", 10), ("first", 10_000), ("second", 10_000)];
        let verdicts = added.map(|(key, bytes)| Verdict::Annotate(with_bytes(key, bytes)));
        let verdicts = verdicts.into_iter().chain([failure]);
        let settlements = Vec::from_iter(verdicts.map(|verdict| Settlement { token, verdict }));
        log.run(Command::Settle { settlements });

        let again = log.get("jobs").unwrap();
        assert_eq!(again.last_error.contains("left out"), is_noted);
        let annotations = log.broker.lease_details(again.token).unwrap().annotations;
        assert_eq!(Vec::from_iter(annotations.keys()), kept);
    }
}

#[test]
fn a_dead_letter_keeps_them_in_a_stream_in_a_block_and_in_a_replay() {
    for has_history in [false, true] {
        let mut log = Log::new();
        log.declare("failed", stream(patch!()));
        log.declare(
            "jobs",
            patch!(dead_letter_queue: Some(queue("failed")), dead_letter_history: has_history),
        );
        log.append("jobs", 1, 0);
        let (held, expected) = ([log.get("jobs").unwrap()], annotations(&[("a", "1")]));
        log.settle(&held, &Verdict::Annotate(expected.clone()));
        log.settle(
            &held,
            &Verdict::DeadLetter {
                reason: String::new(),
            },
        );

        let loose = log.read_from(ShardId::ROOT, "failed", Start::First);
        let run = log.short_run("failed", 1).unwrap();
        log.pack(ShardId::ROOT, &run);
        assert_eq!(log.read_from(ShardId::ROOT, "failed", Start::First), loose);
        let letter = *loose[0].details.letter.clone().unwrap();
        assert_eq!(
            (&letter.annotations, letter.history.is_some()),
            (&expected, has_history)
        );

        let target = Target::Replayed {
            queue: queue("jobs"),
            source: run.pack.queue,
            letters: [(0, letter)].into(),
        };
        let messages = vec![NewMessage::default()];
        log.run(Command::Publish(Publish { target, messages }));
        let token = log.get("jobs").unwrap().token;
        assert_eq!(log.broker.lease_details(token).unwrap().annotations, expected);
    }
}

#[test]
fn they_count_toward_the_bytes_of_their_queue_from_version_7_on() {
    let mut log = Log::at(MachineVersion(6));
    log.declare("jobs", patch!());
    log.publish("jobs", &[0]);
    let held = [log.get("jobs").unwrap()];
    log.settle(&held, &Verdict::Annotate(with_bytes("a", 100)));
    assert_eq!(log.counts("jobs").bytes, 1);

    log.run(Command::Upgrade {
        to: MachineVersion::V7,
    });
    assert_eq!(log.counts("jobs").bytes, 101);
    log.settle(&held, &Verdict::Annotate(with_bytes("a", 10)));
    assert_eq!(log.counts("jobs").bytes, 11);
    log.settle(&held, &Verdict::Ack);
    assert_eq!(log.counts("jobs").bytes, 0);
}

/// A log with an alarm, and the lease of its only message, which has these annotations.
fn in_alarm(before: Annotations) -> (Log, [Leased; 1]) {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log.publish("jobs", &[0]);
    let held = [log.get("jobs").unwrap()];
    log.settle(&held, &Verdict::Annotate(before));
    log.run(Command::SetCopyLimits(CopyLimits {
        is_alarm: true,
        ..CopyLimits::default()
    }));
    (log, held)
}

#[test]
fn during_an_alarm_the_short_ones_are_kept_and_the_verdict_says_so() {
    let settle = |settlements| Command::Settle { settlements };
    let transact = |settlements| Command::Transact {
        settlements,
        publishes: Vec::new(),
    };
    for command in [settle, transact] {
        let (mut log, [Leased { token, .. }]) = in_alarm(Annotations::new());
        let both = annotations(&[("count", "1"), ("trace", &"x".repeat(5_000))]);
        let failure = Verdict::Nack {
            delay: None,
            reason: "failed".to_owned(),
        };
        let verdicts = [Verdict::Annotate(both), failure];
        log.run(command(Vec::from(
            verdicts.map(|verdict| Settlement { token, verdict }),
        )));

        let again = log.get("jobs").unwrap();
        assert!(
            again.last_error.starts_with("failed; long annotations"),
            "{again:?}"
        );
        let kept = log.broker.lease_details(again.token).unwrap().annotations;
        assert_eq!(kept, annotations(&[("count", "1")]));
    }
}

#[test]
fn a_deferral_token_is_kept_before_shorter_ones() {
    let (mut log, held) = in_alarm(with_bytes("a", 260));
    let token = with_bytes(DEFERRAL_TOKEN, 270);
    log.settle(&held, &Verdict::Annotate(token.clone()));
    assert_eq!(
        log.broker.lease_details(held[0].token).unwrap().annotations,
        token
    );
}

#[test]
fn those_that_are_left_out_count_no_bytes() {
    let (mut log, held) = in_alarm(with_bytes("a", 100));
    log.settle(&held, &Verdict::Annotate(with_bytes("a", 5_000)));
    assert_eq!(log.counts("jobs").bytes, 1);

    // Short ones do not add up.
    for key in ["a", "b", "c"] {
        log.settle(&held, &Verdict::Annotate(with_bytes(key, 400)));
    }
    assert_eq!(log.counts("jobs").bytes, 1 + 400);
}

#[test]
fn during_an_alarm_few_are_kept_however_short_they_are() {
    let (mut log, held) = in_alarm(Annotations::new());
    log.settle(&held, &Verdict::Annotate(with_keys("a", ANNOTATIONS_MAX)));
    let kept = log.broker.lease_details(held[0].token).unwrap().annotations;
    assert_eq!(kept.len(), ANNOTATIONS_MIN);
}

#[test]
fn a_stream_counts_those_of_a_dead_letter() {
    let mut log = Log::new();
    log.declare("dead", stream(patch!()));
    log.declare("jobs", patch!(dead_letter_queue: Some(queue("dead"))));
    log.publish("jobs", &[0]);
    let held = [log.get("jobs").unwrap()];
    log.settle(&held, &Verdict::Annotate(with_bytes("a", 100)));
    log.settle(
        &held,
        &Verdict::Reject {
            reason: String::new(),
        },
    );
    assert_eq!(log.counts("dead").bytes, 101);
}

#[test]
fn short_ones_stop_at_twice_the_quota() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log.publish("jobs", &[0; 10]);
    log.run(Command::SetCopyLimits(CopyLimits {
        bytes: [(QuotaOwner::Vhost(VhostName::default()), 200)].into(),
        ..CopyLimits::default()
    }));
    while let Some(held) = log.get("jobs") {
        log.settle(&[held], &Verdict::Annotate(with_bytes("a", 300)));
    }
    assert_eq!(log.counts("jobs").bytes, 10 + 2 * 300);
}
