//! The root's record of a shard's replicas.

use std::assert_matches;

use quorate_core::command::Command;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::outcome::Rejection;
use quorate_core::placement::PlacementChange::{Assign, Recover, Register, Restart, Settle};

use super::{ONE, change, create, nodes};
use crate::log::Log;

impl Log {
    fn since(&self, node: u64) -> u64 {
        self.record(ONE).on(NodeId(node)).unwrap().since
    }

    fn register(&mut self, node: u64, id: u64) {
        self.run(register(node, self.since(node), id, 0));
    }

    /// The nodes of all replicas, and those that stay.
    fn nodes(&self) -> (Vec<u64>, Vec<u64>) {
        let record = self.record(ONE);
        let all = record.replicas.iter().map(|replica| replica.node.0);
        (
            all.collect(),
            record.wanted().map(|replica| replica.node.0).collect(),
        )
    }

    #[track_caller]
    fn assert_invalid(&mut self, command: Command) {
        let before = self.broker.placements().clone();
        assert_matches!(self.refusal(command), Rejection::InvalidArgument { .. });
        assert_eq!(*self.broker.placements(), before);
    }
}

fn register(node: u64, since: u64, id: u64, revision: u64) -> Command {
    let (shard, node, id) = (ONE, NodeId(node), NodeId(id));
    change(Register {
        shard,
        node,
        since,
        id,
        revision,
    })
}

#[test]
fn only_the_first_store_of_the_first_replica_founds_a_shard() {
    let mut root = Log::new();
    root.run(create("one", 1));
    root.register(2, 20);
    assert_eq!(root.record(ONE).founder, None);
    root.register(1, 10);
    root.register(1, 11);
    root.run(change(Assign(ONE, nodes(&[2, 1, 3]))));
    root.register(2, 20);
    assert_eq!(root.record(ONE).founder, Some(NodeId(10)));
}

#[test]
fn a_move_keeps_the_old_replica_until_the_shard_settles() {
    let mut root = Log::root();
    let first_assigned = root.since(3);
    root.run(change(Assign(ONE, nodes(&[4, 1, 2]))));
    assert_eq!(root.nodes(), (vec![4, 1, 2, 3], vec![4, 1, 2]));
    assert!(root.record(ONE).is_ready && !root.record(ONE).is_settled);
    root.assert_invalid(change(Assign(ONE, nodes(&[1, 2, 3]))));

    let outdated = root.record(ONE).changed_at;
    root.register(4, 40);
    root.assert_invalid(change(Settle(ONE, outdated)));
    root.settle_shard(ONE);
    assert_eq!(root.nodes().0, [4, 1, 2]);
    root.register(4, 40);
    assert!(root.record(ONE).is_settled, "a restart changes nothing");
    root.register(4, 41);
    assert!(!root.record(ONE).is_settled, "a new store is a new member");

    root.assert_invalid(register(3, first_assigned, 30, 0));
    root.run(change(Assign(ONE, nodes(&[1, 2, 3]))));
    root.assert_invalid(register(3, first_assigned, 30, 0));
    root.register(3, 31);
    root.assert_invalid(change(Assign(ShardId(9), nodes(&[1]))));
    root.assert_invalid(change(Assign(ONE, nodes(&[1, 1]))));
}

#[test]
fn a_recovery_keeps_one_replica_and_outruns_its_definitions() {
    let mut root = Log::root();
    root.register(1, 10);
    let (shard, node, kept) = (ONE, NodeId(2), root.since(2));
    root.run(change(Recover {
        shard,
        node,
        since: Some(kept),
    }));
    assert_eq!((root.nodes().0, root.since(2)), (vec![2], kept));
    assert!(root.record(ONE).is_recovering);
    root.run(register(2, kept, 20, 70));
    let record = root.record(ONE);
    assert_eq!((record.founder, record.is_recovering), (Some(NodeId(20)), false));
    assert_eq!(root.broker.placements().of_shard(ONE).unwrap().revision, 71);

    root.run(change(Recover {
        shard,
        node,
        since: None,
    }));
    assert!(root.since(2) > kept, "an empty shard gets a new directory");
}

#[test]
fn only_a_shard_that_was_never_ready_is_restarted() {
    let mut root = Log::root();
    root.run(create("new", 1));
    let shard = *root.broker.placements().shards.keys().last().unwrap();
    root.run(change(Restart(shard, NodeId(4))));
    let record = root.record(shard);
    assert!(record.replicas.iter().map(|it| it.node).eq(nodes(&[4])));
    root.run(change(Settle(shard, record.changed_at)));
    root.assert_invalid(change(Restart(shard, NodeId(5))));
}

#[test]
fn an_assignment_that_was_planned_before_a_recovery_is_refused() {
    let (mut root, shard, node) = (Log::root(), ONE, NodeId(2));
    let since = Some(root.since(2));
    root.run(change(Recover { shard, node, since }));
    root.assert_invalid(change(Assign(shard, vec![NodeId(7), NodeId(1)])));
}
