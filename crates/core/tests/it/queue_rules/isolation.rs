//! Isolation of messages whose consumers' connections keep breaking.

use quorate_core::MachineVersion;
use quorate_core::browse::Obstacle;
use quorate_core::command::{Command, SettingsPatch, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Timestamp};
use quorate_core::limits::{ISOLATION, SUBSET_HOLD_MAX};

use crate::log::{Log, attach, queue, subscribe};

const PREFETCH: u32 = 20;

impl Log {
    fn with_messages(version: MachineVersion, attempts: u32, count: usize) -> Self {
        let mut log = Self::at(version);
        let settings = SettingsPatch {
            deliveries_max: Some(attempts),
            ..SettingsPatch::default()
        };
        log.declare("jobs", settings);
        log.publish("jobs", &vec![0; count]);
        log
    }

    /// Queue `jobs` with `count` messages, whose worker was killed twice while it held all.
    fn after_two_crashes(version: MachineVersion, attempts: u32, count: usize) -> Self {
        let mut log = Self::with_messages(version, attempts, count);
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
    let mut log = Log::after_two_crashes(MachineVersion::NEWEST, 0, 3);
    log.publish("jobs", &[0; 2]);
    assert_eq!(positions(&log.start_worker()), [0, 1, 2, 3, 4]);
}

#[test]
fn a_consumer_that_survives_its_suspect_gets_its_full_prefetch_and_explain_says_when() {
    let mut log = Log::after_two_crashes(MachineVersion::NEWEST, 5, 3);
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
    let mut log = Log::after_two_crashes(MachineVersion::NEWEST, 5, 6);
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
    let mut log = Log::after_two_crashes(MachineVersion::NEWEST, 5, 2);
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
        let mut log = Log::after_two_crashes(MachineVersion(2), attempts, 2);
        log.publish("jobs", &[0]);
        assert_eq!(positions(&log.start_worker()), [0]);
        assert_eq!(log.survive(), []);
        let mut delivered = log.run(Command::Upgrade {
            to: MachineVersion::FLOOR,
        });
        delivered.extend(log.survive());
        delivered.extend(log.survive());
        assert_eq!(delivered.len(), 2, "{attempts} attempts");
    }
}

/// A worker that processes its messages concurrently. Times are in seconds after a delivery.
#[derive(Clone, Copy, Debug)]
struct Worker {
    /// It holds the messages at these positions for good.
    holds: &'static [u64],
    /// It acks the others after this time, or once it has a whole batch.
    acks_after: u64,
    batch: usize,
    crashes_after: u64,
}

impl Worker {
    /// Runs until the poison message crashes it, which returns true, or the queue is drained.
    fn run(self, log: &mut Log, poison: u64) -> bool {
        let (mut unacked, mut new) = (Vec::new(), log.start_worker());
        for _ in 0..10_000 {
            let tasks = new
                .into_iter()
                .filter(|leased| !self.holds.contains(&leased.token.position));
            unacked.extend(tasks.map(|leased| (log.now, leased)));
            let (now, is_poison) = (log.now, |leased: &Leased| leased.token.position == poison);
            if unacked
                .iter()
                .any(|(at, leased)| is_poison(leased) && now >= at + self.crashes_after * 1000)
            {
                return true;
            }
            if unacked.is_empty() && log.counts("jobs").ready == 0 {
                return false;
            }
            let is_batch = unacked.len() >= self.batch;
            let done = unacked.extract_if(.., |(at, leased)| {
                !is_poison(leased) && (is_batch || now >= *at + self.acks_after * 1000)
            });
            let done = Vec::from_iter(done.map(|(_, leased)| leased));
            new = if done.is_empty() {
                log.now += 1000;
                log.run(Command::Tick)
            } else {
                log.settle(&done, &Verdict::Ack)
            };
        }
        panic!("the queue has stopped");
    }
}

#[test]
#[ignore = "long"]
fn a_poison_message_dies_alone_after_few_crashes_whatever_the_worker_holds() {
    let workers = [
        (&[][..], 0, 1, 0),
        (&[0, 1, 5], 0, 1, 0),
        (&[0, 1, 5], 0, 1, 7),
        (&[], 30, 10, 0),
        (&[], 5, 100, 5),
        (&[], 10, 100, 5),
        (&[], 100, 100, 20),
        (&[], 0, 1, 300),
    ];
    for (holds, acks_after, batch, crashes_after) in workers {
        for (attempts, poison) in (1..=5).flat_map(|attempts| [3, 9, 19, 27].map(|poison| (attempts, poison)))
        {
            let worker = Worker {
                holds,
                acks_after,
                batch,
                crashes_after,
            };
            let case = format!("{worker:?}, {attempts} attempts, poison at {poison}");
            let mut log = Log::with_messages(MachineVersion::NEWEST, attempts, 31);
            let mut crashes = 0;
            while worker.run(&mut log, poison) {
                log.crash();
                crashes += 1;
                assert!(crashes <= attempts + PREFETCH.ilog2() + 3, "{case}");
            }
            let left = log
                .broker
                .browse(&queue("jobs"), 0, 100, 100, &Default::default());
            let left = left.unwrap().messages.into_iter();
            let dead = left
                .filter(|message| message.dead.is_some())
                .map(|message| message.position);
            assert_eq!(Vec::from_iter(dead), [poison], "{case}");
            assert_eq!(log.counts("jobs").acked, 30 - holds.len() as u64, "{case}");
        }
    }
}

#[test]
fn new_messages_pass_bisected_suspects_and_no_subset_waits_for_long() {
    let mut log = Log::after_two_crashes(MachineVersion::NEWEST, 3, 4);
    assert_eq!(log.start_worker().len() + log.survive().len(), 4);
    log.now += 3_600_000;
    log.crash();
    log.publish("jobs", &[0]);
    assert_eq!(positions(&log.start_worker()), [2, 3]);
    let until = log.now + SUBSET_HOLD_MAX.0;
    assert_eq!(positions(&log.survive()), [4]);
    let obstacle = Obstacle::Isolation {
        ready: 2,
        until: Some(Timestamp(until)),
    };
    assert_eq!(log.broker.explain(&queue("jobs")).unwrap(), [obstacle]);
    log.now = until;
    assert_eq!(positions(&log.run(Command::Tick)), [0, 1]);
}
