//! The limits of a queue with three partitions, as a node divides them.

use std::collections::BTreeMap;

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::command::{Command, Overflow, Publish, SettingsPatch, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::QueueId;
use quorate_core::invariants;
use quorate_core::placement::{Division, ShardChange, Share};
use quorate_core::rate_limit::Rate;

use super::{THREE, placed, update};
use crate::log::{Log, annotate, message, patch, queue};

struct Partitions {
    root: Log,
    shards: [Log; 3],
    id: QueueId,
}

impl Partitions {
    fn new(settings: SettingsPatch) -> Self {
        let mut root = Log::root();
        root.declare("q", placed("three", settings));
        Self {
            shards: THREE.map(|shard| root.shard(shard)),
            id: root.broker.queue_named(&queue("q")).unwrap(),
            root,
        }
    }

    fn read(&self) -> Division {
        let uses = self
            .shards
            .each_ref()
            .map(|shard| shard.broker.partition_uses()[&self.id]);
        self.root.broker.divide(self.id, &uses)
    }

    /// Returns whether all were set.
    fn set(&mut self, shares: &[Option<Share>]) -> bool {
        let set = self.shards.iter_mut().zip(shares).filter_map(|(shard, share)| {
            let change = ShardChange::SetShares(BTreeMap::from([(self.id, (*share)?)]));
            Some(shard.outcome(Command::ChangeShard(change)))
        });
        set.filter(Result::is_err).count() == 0
    }

    fn apply(&mut self, division: &Division) {
        if let Some(excess) = division.excess {
            let heads = self
                .shards
                .each_ref()
                .map(|shard| shard.broker.droppable(self.id, excess));
            for (shard, positions) in self.shards.iter_mut().zip(excess.choose(&heads)) {
                shard.run(Command::ChangeShard(ShardChange::Trim(self.id, positions)));
            }
        }
        if self.set(&division.first) {
            self.set(&division.raised);
        }
    }

    /// One round lowers shares, and the next raises others.
    fn divide(&mut self) {
        for _ in 0..2 {
            self.apply(&self.read());
        }
    }

    fn advance(&mut self, ms: u64) {
        for shard in &mut self.shards {
            shard.now += ms;
            shard.run(Command::Tick);
        }
    }

    /// Returns how many were accepted.
    fn publish(&mut self, partition: usize, count: usize) -> usize {
        self.advance(1);
        let publish = || Command::Publish(Publish::to_queue(queue("q"), vec![message("", 0)]));
        (0..count)
            .filter(|_| self.shards[partition].outcome(publish()).is_ok())
            .count()
    }

    fn take_all(&mut self, partition: usize) -> Vec<Leased> {
        std::iter::from_fn(|| self.shards[partition].get("q")).collect()
    }

    fn ready(&self) -> [u64; 3] {
        self.shards.each_ref().map(|shard| shard.counts("q").ready)
    }
}

#[test]
fn a_queue_that_drops_keeps_its_newest_messages_up_to_the_whole_limit() {
    for limit in [patch!(length_max: 10), patch!(ready_max: Some(10))] {
        let mut queue = Partitions::new(SettingsPatch {
            overflow: Some(Overflow::DropHead),
            ..limit
        });
        for (partition, count, kept) in [(1, 10, [0, 10, 0]), (0, 4, [4, 6, 0]), (2, 8, [2, 0, 8])] {
            queue.publish(partition, count);
            queue.divide();
            assert_eq!(queue.ready(), kept);
        }
    }
}

#[test]
fn a_trim_drops_the_oldest_message_even_if_another_is_delivered_first() {
    let mut queue = Partitions::new(patch!(length_max: 2, overflow: Overflow::DropHead));
    queue.shards[0].publish("q", &[0]);
    queue.publish(1, 1);
    queue.advance(1);
    queue.shards[0].publish("q", &[9]);
    queue.divide();
    assert_eq!(queue.ready(), [1, 1, 0]);
}

#[test]
fn a_trim_counts_the_annotations_of_what_it_drops() {
    let mut queue = Partitions::new(patch!(bytes_max: 100, overflow: Overflow::DropHead));
    queue.publish(0, 1);
    let held = queue.take_all(0);
    queue.shards[0].settle(&held, &annotate(&[("a", &"x".repeat(94))]));
    queue.shards[0].settle(&held, &Verdict::Release);
    queue.publish(0, 3);
    queue.publish(1, 10);
    queue.divide();
    assert_eq!(queue.ready(), [3, 10, 0]);
}

#[test]
fn a_queue_that_rejects_counts_the_other_partitions() {
    for limit in [patch!(length_max: 10), patch!(ready_max: Some(10))] {
        let mut queue = Partitions::new(limit);
        assert_eq!(queue.publish(0, 7), 7);
        queue.divide();
        assert_eq!(queue.publish(1, 7), 3);
        let leases = queue.take_all(0);
        queue.shards[0].settle(&leases, &Verdict::Ack);
        queue.divide();
        assert_eq!(queue.publish(1, 9), 7);
    }
}

#[test]
fn one_partition_with_a_backlog_gets_the_whole_rate() {
    let mut queue = Partitions::new(patch!(rate_limit: Rate::parse("20/s").unwrap(), rate_burst: 6));
    queue.publish(2, 60);
    assert_eq!(queue.take_all(2).len(), 2);
    queue.divide();
    let mut delivered = 0;
    for _ in 0..40 {
        queue.advance(50);
        delivered += queue.take_all(2).len();
    }
    assert_eq!(delivered, 39);
}

#[test]
fn a_share_outlives_other_settings_and_neither_its_limit_nor_a_leadership() {
    let changes = [
        (Some(patch!(deliveries_max: 3)), 9),
        (Some(patch!(leased_max: 6)), 2),
        (None, 3),
    ];
    for (change, leased) in changes {
        let mut queue = Partitions::new(patch!(leased_max: 9));
        queue.publish(0, 20);
        queue.divide();
        match change {
            Some(settings) => drop(queue.root.run(update("q", settings))),
            None => drop(queue.shards[0].run(Command::BeginLeadership)),
        }
        queue.shards[0].follow(&queue.root, THREE[0]);
        assert_eq!(queue.take_all(0).len(), leased);
    }
}

#[test]
fn outdated_reads_never_let_the_partitions_exceed_max_leased() {
    let mut most_in_one = 0;
    for seed in 0..10 {
        eprintln!("seed {seed}");
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let (mut queue, mut held) = (Partitions::new(patch!(leased_max: 7)), [const { Vec::new() }; 3]);
        let mut reads = Vec::new();
        for _ in 0..200 {
            let partition = random.random_range(0..3);
            match random.random_range(0..6) {
                0 => drop(queue.publish(partition, random.random_range(1..8))),
                1 => held[partition].extend(queue.take_all(partition)),
                2 => {
                    queue.shards[partition].settle(&std::mem::take(&mut held[partition]), &Verdict::Ack);
                }
                3 => reads.push(queue.read()),
                _ if reads.is_empty() => {}
                _ => queue.apply(&reads.swap_remove(random.random_range(0..reads.len()))),
            }
            assert!(held.iter().map(Vec::len).sum::<usize>() <= 7);
            most_in_one = most_in_one.max(held[partition].len());
        }
        queue
            .shards
            .iter()
            .for_each(|shard| assert_eq!(invariants::check(&shard.broker), []));
    }
    assert!(most_in_one > 3, "no share has moved");
}
