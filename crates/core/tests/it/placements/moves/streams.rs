//! A move keeps the offsets of a stream, and takes a history along.

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::command::{Command, ExchangeSettingsPatch, Publish, SettingsPatch, Target, Verdict};
use quorate_core::ids::{Millis, ShardId};
use quorate_core::outcome::Rejection;
use quorate_core::stream::{KeptMessage, Start};

use super::{Cluster, ONE, ROOT, THREE, begin, keyed, placed};
use crate::log::{Log, binding, declare_exchange, exchange, message, patch, queue};
use crate::streams::{RECOVERED_AT, stream, trim, with_history};

impl Cluster {
    /// The group of a queue that has one partition.
    fn home(&mut self, name: &str) -> (ShardId, &mut Log) {
        let shard = self.groups_of(name)[0];
        (shard, self.group(shard))
    }

    /// What the partitions of a queue keep, one after the other.
    fn kept(&mut self, name: &str) -> Vec<KeptMessage> {
        let shards = self.groups_of(name).into_iter();
        let kept = shards.flat_map(|shard| self.groups[&shard].read_from(shard, name, Start::First));
        kept.map(|it| KeptMessage {
            published_in: None,
            ..it
        })
        .collect()
    }

    fn pack(&mut self, name: &str, count: usize) {
        for shard in self.groups_of(name) {
            if let Some(run) = self.group(shard).short_run(name, count) {
                self.group(shard).pack(shard, &run);
            }
        }
    }

    fn next_offset(&mut self, name: &str) -> u64 {
        self.home(name).1.extent(name).next_offset
    }
}

#[test]
fn random_moves_change_no_offset_and_leave_no_content_behind() {
    const NAMES: [&str; 2] = ["events", "copy"];
    let mut moved = 0;
    for seed in 0..8 {
        eprintln!("seed {seed}");
        let mut random = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut cluster = Cluster::new();
        cluster
            .root()
            .run(declare_exchange("all", ExchangeSettingsPatch::default()));
        for name in NAMES {
            cluster.root().declare(name, stream(patch!()));
            cluster.root().run(Command::Bind(binding("all", name, "")));
        }
        for _ in 0..60 {
            let (name, count) = (NAMES[random.random_range(0..2)], random.random_range(1..6));
            let (_, home) = cluster.home(name);
            match random.random_range(0..10) {
                0 => home.append(name, count, 1_000),
                1..=3 => {
                    let target = Target::Exchange {
                        name: exchange("all"),
                        mandatory: true,
                    };
                    let messages = vec![message("", 0); count];
                    home.apply_with(
                        Command::Publish(Publish { target, messages }),
                        &home.next_contents(count, 0),
                    );
                }
                4..=5 => cluster.pack(name, count),
                6 => drop(home.run(trim(name, home.extent(name).first_offset + count as u64))),
                _ => {
                    let state = |cluster: &mut Cluster| {
                        NAMES.map(|it| {
                            (
                                cluster.kept(it),
                                cluster.home(it).1.extent(it),
                                cluster.home(it).1.counts(it),
                            )
                        })
                    };
                    let (before, from) = (state(&mut cluster), cluster.home(name).0);
                    let id = cluster.begin(name, if from == ROOT { "one" } else { "root" });
                    let switch = (0..random.random_range(1..3)).map(|_| cluster.copy(id)).last();
                    match random.random_bool(0.7) {
                        true => cluster.step(switch.unwrap()),
                        false => cluster.cancel(id),
                    }
                    assert_eq!(state(&mut cluster), before);
                    moved += before[0].0.len();
                    let left = if cluster.home(name).0 == ROOT { ONE } else { ROOT };
                    assert_eq!(cluster.group(left).broker.snapshot().contents().count(), 0);
                }
            }
        }
    }
    assert!(moved > 1_000, "{moved} moved");
}

#[test]
fn an_empty_stream_keeps_its_next_offset() {
    let mut cluster = Cluster::new();
    cluster.root().declare("events", stream(patch!()));
    for (round, to) in (1..).zip(["one", "root"]) {
        let (_, home) = cluster.home("events");
        home.append("events", 5, 0);
        home.run(trim("events", u64::MAX));
        cluster.move_to("events", to);
        assert_eq!(cluster.next_offset("events"), 5 * round);
    }
}

#[test]
fn a_sealed_stream_holds_still_and_only_its_source_is_read() {
    let mut cluster = Cluster::new();
    cluster
        .root()
        .declare("events", stream(patch!(max_age: Millis(1_000))));
    cluster.root().append("events", 40, 7_000);
    let run = cluster.root().broker.runs(None, 1, true).remove(0);
    let (block, before) = (cluster.root().block_of(ROOT, &run), cluster.kept("events"));
    let id = cluster.begin("events", "one");
    let switch = cluster.copy(id);
    cluster.pass(5_000);
    assert_eq!(cluster.root().refusal(trim("events", 9)), Rejection::Moving(id));
    assert!(
        cluster
            .root()
            .apply_with(Command::Pack(run.pack), &[block])
            .outcomes[0]
            .is_err()
    );
    assert!(cluster.groups.values().all(|it| !it.broker.has_runs()));
    assert_eq!(cluster.kept("events"), before);
    let readable = |cluster: &Cluster| {
        [ROOT, ONE].map(|it| {
            cluster.groups[&it]
                .broker
                .read_stream(run.pack.queue, Start::First, 0)
                .is_some()
        })
    };
    assert_eq!(readable(&cluster), [true, false]);
    cluster.step(switch);
    assert_eq!(readable(&cluster), [false, true]);
    assert_eq!(cluster.group(ONE).counts("events").expired, 40);
}

#[test]
fn the_histories_of_partitions_become_one() {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", placed("three", with_history()));
    cluster.follow();
    for number in 0..30 {
        cluster.publish("jobs", keyed(&number.to_string(), ""));
        let leased = cluster.get("jobs").unwrap();
        cluster.settle(&leased, Verdict::Ack);
        cluster.pass(10);
    }
    cluster.pack("jobs", 4);
    assert!(
        THREE
            .iter()
            .all(|it| cluster.groups[it].extent("jobs").messages > 0)
    );
    let renumbered = (0..)
        .zip(cluster.kept("jobs"))
        .map(|(offset, it)| KeptMessage { offset, ..it });
    let before = Vec::from_iter(renumbered);
    for to in ["one", "root", "three"] {
        cluster.move_to("jobs", to);
        assert_eq!(cluster.kept("jobs"), before, "in {to}");
    }
}

#[test]
fn a_stream_is_never_divided_and_a_whole_vhost_leaves_it_behind() {
    let mut cluster = Cluster::new();
    let root = cluster.root();
    root.declare("events", stream(patch!()));
    root.declare("linked", patch!(dead_letter_queue: Some(queue("events"))));
    root.declare("jobs", patch!());
    let advice = "no common offsets";
    root.assert_refused(begin("linked", "three"), advice);
    root.assert_refused(super::declare("new", placed("three", stream(patch!()))), advice);
    cluster.move_to("*", "three");
    assert_eq!(
        ["events", "linked", "jobs"].map(|it| cluster.groups_of(it).len()),
        [1, 1, 3]
    );
}

#[test]
fn a_stream_of_a_recovered_root_begins_high_also_in_a_shard_that_was_not_recovered() {
    let mut cluster = Cluster::new();
    cluster.root().recover(RECOVERED_AT);
    cluster.root().declare("events", placed("one", stream(patch!())));
    cluster.follow();
    assert!(cluster.next_offset("events") > 1 << 40);
}

#[test]
fn a_move_of_several_pages_into_a_recovered_group_keeps_low_offsets() {
    let mut cluster = Cluster::new();
    cluster.root().declare("events", stream(patch!()));
    cluster.root().append("events", 3, 2 << 20);
    cluster.group(ONE).recover(RECOVERED_AT);
    let before = cluster.kept("events");
    cluster.move_to("events", "one");
    assert_eq!(
        (cluster.kept("events"), cluster.next_offset("events")),
        (before, 3)
    );
}

#[test]
fn a_target_that_is_recovered_during_the_copy_keeps_low_offsets() {
    let mut cluster = Cluster::new();
    cluster.root().declare("events", stream(patch!()));
    cluster.root().append("events", 3, 0);
    let (before, id) = (cluster.kept("events"), cluster.begin("events", "one"));
    let copier = cluster.begin_copy(id);
    cluster.group(ONE).recover(RECOVERED_AT);
    let copier = cluster.import(copier, |_| 1);
    let switch = cluster.conclude(copier);
    cluster.step(switch);
    assert_eq!(cluster.home("events").0, ONE);
    assert_eq!(cluster.kept("events"), before);
    assert!(cluster.next_offset("events") > 1 << 40);
}

/// The shard has not learnt that its stream has left, and is not recovered.
#[test]
fn a_recovery_that_loses_the_end_of_a_move_reuses_no_offset_of_its_target() {
    for is_repeated in [true, false] {
        let mut cluster = Cluster::new();
        cluster.root().declare("events", placed("one", stream(patch!())));
        cluster.follow();
        cluster.group(ONE).append("events", 3, 0);
        let (before, id) = (cluster.kept("events"), cluster.begin("events", "root"));
        let switch = cluster.copy(id);
        let survivor = cluster.root().backup();
        cluster.step_in_root(switch);
        cluster.root().append("events", 3, 0);

        *cluster.root() = survivor;
        cluster.root().recover(RECOVERED_AT);
        match is_repeated {
            true => {
                let switch = cluster.copy(id);
                cluster.step(switch);
            }
            false => cluster.cancel(id),
        }
        assert_eq!(cluster.kept("events"), before);
        assert!(cluster.next_offset("events") > 1 << 40, "repeated: {is_repeated}");
    }
}
