//! Isolation of messages whose consumers' connections keep breaking.

use quorate_core::MachineVersion;
use quorate_core::browse::Obstacle;
use quorate_core::command::{Command, SettingsPatch, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Timestamp};
use quorate_core::limits::ISOLATION;

use crate::log::{Log, attach, queue, subscribe};

const PREFETCH: u32 = 20;

impl Log {
    /// Queue `jobs` with `count` messages, whose worker was killed twice while it held all.
    fn after_two_crashes(version: MachineVersion, attempts: u32, count: usize) -> Self {
        let mut log = Self::at(version);
        let settings = SettingsPatch {
            deliveries_max: Some(attempts),
            ..SettingsPatch::default()
        };
        log.declare("jobs", settings);
        log.publish("jobs", &vec![0; count]);
        for _ in 0..2 {
            assert_eq!(log.start_worker().len(), count);
            log.crash();
        }
        log
    }

    fn start_worker(&mut self) -> Vec<Leased> {
        self.run(subscribe(ConsumerId(1), "jobs", PREFETCH, false))
    }

    fn crash(&mut self) {
        self.end_session(|session, epoch| Command::AbortSession { session, epoch });
        self.run(attach());
    }

    fn survive(&mut self) -> Vec<Leased> {
        self.now += ISOLATION.0;
        self.run(Command::Tick)
    }
}

fn positions(leases: &[Leased]) -> Vec<u64> {
    leases.iter().map(|leased| leased.token.position).collect()
}

#[test]
fn a_queue_without_an_attempt_limit_never_isolates() {
    let mut log = Log::after_two_crashes(MachineVersion::V3, 0, 3);
    log.publish("jobs", &[0; 2]);
    assert_eq!(positions(&log.start_worker()), [0, 1, 2, 3, 4]);
}

#[test]
fn a_consumer_that_survives_its_suspect_gets_its_full_prefetch_and_explain_says_when() {
    let mut log = Log::after_two_crashes(MachineVersion::V3, 5, 3);
    log.publish("jobs", &[0; 2]);
    assert_eq!(positions(&log.start_worker()), [0]);
    let until = Some(Timestamp(log.now + ISOLATION.0));
    assert_eq!(
        log.broker.explain(&queue("jobs")).unwrap(),
        [Obstacle::Isolation { ready: 4, until }]
    );
    assert_eq!(log.broker.next_deadline(), until);
    assert_eq!(positions(&log.survive()), [1, 2, 3, 4]);
}

/// Otherwise a poison message behind them would come with neighbours, and one of those would be blamed.
#[test]
fn a_consumer_that_acks_each_suspect_within_its_trial_gets_them_one_at_a_time() {
    let mut log = Log::after_two_crashes(MachineVersion::V3, 5, 6);
    let mut held = log.start_worker();
    for position in 0..6 {
        assert_eq!(positions(&held), [position]);
        log.now += ISOLATION.0 - 1;
        assert_eq!(log.run(Command::Tick), []);
        held = log.settle(&held, &Verdict::Ack);
    }
}

#[test]
fn other_messages_pass_a_suspect_that_waits_and_it_does_not_wait_for_long() {
    let mut log = Log::after_two_crashes(MachineVersion::V3, 5, 2);
    assert_eq!(positions(&log.start_worker()), [0]);
    // The second worker's first message is an ordinary one.
    log.publish("jobs", &[0; 3]);
    let suspect = log.get("jobs").unwrap();
    assert_eq!(
        positions(&log.run(subscribe(ConsumerId(2), "jobs", 1, false))),
        [2]
    );
    log.settle(&[suspect], &Verdict::Release);
    assert_eq!(
        positions(&log.run(subscribe(ConsumerId(2), "jobs", PREFETCH, false))),
        [3, 4]
    );
    assert_eq!(positions(&log.survive()), [1]);
}

#[test]
fn an_upgrade_frees_a_queue_that_version_2_has_stopped() {
    for attempts in [0, 5] {
        let mut log = Log::after_two_crashes(MachineVersion::V2, attempts, 2);
        log.publish("jobs", &[0]);
        assert_eq!(positions(&log.start_worker()), [0]);
        assert_eq!(log.survive(), []);
        let mut delivered = log.run(Command::Upgrade {
            to: MachineVersion::V3,
        });
        delivered.extend(log.survive());
        delivered.extend(log.survive());
        assert_eq!(delivered.len(), 2, "{attempts} attempts");
    }
}

/// The workers hold every message of `held` for good, and ack the others once `batch` of them have come. `poison`
/// crashes them at once, or if it `is_slow` after their trial.
fn outcome(attempts: u32, held: &[u64], batch: usize, poison: u64, is_slow: bool) -> (u64, Vec<u64>) {
    let mut log = Log::at(MachineVersion::V3);
    let settings = SettingsPatch {
        deliveries_max: Some(attempts),
        ..SettingsPatch::default()
    };
    log.declare("jobs", settings);
    log.publish("jobs", &[0; 31]);
    for _crash in 0..20 {
        let (mut unacked, mut new) = (Vec::new(), log.start_worker());
        loop {
            unacked.extend(
                new.drain(..)
                    .filter(|leased| !held.contains(&leased.token.position)),
            );
            if let Some(place) = positions(&unacked)
                .iter()
                .position(|position| *position == poison)
            {
                log.settle(&unacked[..place - place % batch], &Verdict::Ack);
                if is_slow {
                    log.survive();
                }
                break log.crash();
            }
            new = if unacked.len() >= batch {
                log.settle(&std::mem::take(&mut unacked), &Verdict::Ack)
            } else {
                log.survive()
            };
            if new.is_empty() && log.counts("jobs").ready == 0 {
                log.settle(&unacked, &Verdict::Ack);
                let filter = Default::default();
                let left = log
                    .broker
                    .browse(&queue("jobs"), 0, 100, 100, &filter)
                    .unwrap()
                    .messages;
                let dead = left.iter().filter(|message| message.dead.is_some());
                return (
                    log.counts("jobs").acked,
                    dead.map(|message| message.position).collect(),
                );
            }
        }
    }
    panic!("the poison message does not die");
}

#[test]
fn a_poison_message_dies_alone_beside_held_messages_and_batches_and_if_it_crashes_late() {
    for (attempts, poison) in (1..=5).flat_map(|attempts| [3, 9].map(|poison| (attempts, poison))) {
        for (held, batch, is_slow) in [
            (&[][..], 1, false),
            (&[0, 1, 5], 1, false),
            (&[], 10, false),
            (&[], 1, true),
        ] {
            assert_eq!(
                outcome(attempts, held, batch, poison, is_slow),
                (30 - held.len() as u64, vec![poison]),
                "{attempts} attempts, held {held:?}, batches of {batch}, slow: {is_slow}"
            );
        }
    }
}
