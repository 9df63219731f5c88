//! A move switches only to a complete copy.

use std::assert_matches;

use quorate_core::ids::NodeId;

use super::*;
use crate::placements::ShardRecord;

fn with_messages_in(placement: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", placed(placement, patch!()));
    cluster.follow();
    for group in ["a", "b", "c", "d", "e", "f"] {
        cluster.publish("jobs", keyed(group, ""));
    }
    cluster
}

fn recover(shard: ShardId) -> Command {
    let (node, since) = (NodeId(1), None);
    change(PlacementChange::Recover { shard, node, since })
}

fn reason_of_undo(cluster: &mut Cluster) -> String {
    let moves = cluster.root().broker.moves();
    assert_eq!(moves.current, None);
    moves.last.clone().unwrap().undone.expect("it has switched")
}

#[test]
fn a_copy_that_lacks_or_repeats_an_import_is_undone() {
    for (from, to) in [("root", "three"), ("three", "one"), ("one", "root")] {
        for times in [0, 2] {
            let mut cluster = with_messages_in(from);
            let (before, groups) = (cluster.messages("jobs"), cluster.groups_of("jobs"));
            let (id, mut faulty) = (cluster.begin("jobs", to), Some(times));
            let copier = cluster.copy_with(id, |import| {
                let has_messages = import.items.iter().any(|item| item.messages() > 0);
                faulty.take_if(|_| has_messages).unwrap_or(1)
            });
            let step = cluster.conclude(copier);
            cluster.step(step);
            let reason = reason_of_undo(&mut cluster);
            assert!(
                reason.contains("queue jobs has 6 messages of 6 bytes, but its copy has"),
                "{reason}"
            );
            assert_eq!(
                (cluster.messages("jobs"), cluster.groups_of("jobs")),
                (before, groups)
            );
        }
    }
}

#[test]
fn a_source_that_has_not_sealed_its_queue_is_not_taken_for_empty() {
    let mut cluster = with_messages_in("one");
    let id = cluster.begin("jobs", "root");
    let copier = cluster.root().broker.copier(1).unwrap();
    cluster.copies = 1;
    cluster.step_in_root(MoveStep::Copy { id, copy: 1 });
    let step = cluster.conclude(copier);
    cluster.step(step);
    assert!(reason_of_undo(&mut cluster).contains("shard 1 has not sealed queue jobs"));
}

#[test]
fn the_recovery_of_a_source_or_a_target_undoes_the_move() {
    for (from, to, shard) in [("root", "one", ONE), ("three", "root", THREE[1])] {
        let mut cluster = with_messages_in(from);
        let id = cluster.begin("jobs", to);
        let switch = cluster.copy(id);
        cluster.root().run(recover(shard));
        assert!(reason_of_undo(&mut cluster).contains(&format!("shard {shard} was recovered")));
        cluster.root().refusal(change(PlacementChange::Move(switch)));
    }
    let mut cluster = with_messages_in("root");
    let id = cluster.begin("jobs", "one");
    let switch = cluster.copy(id);
    cluster.root().run(recover(THREE[0]));
    cluster.step(switch);
    assert_eq!(cluster.groups_of("jobs"), [ONE]);
}

#[test]
fn a_move_that_began_during_a_recovery_does_not_switch() {
    for ends_first in [false, true] {
        let mut cluster = with_messages_in("root");
        cluster.root().run(recover(ONE));
        let id = cluster.begin("jobs", "one");
        let copier = cluster.copy_with(id, |_| 1);
        let (copy, leases) = (cluster.copies, Vec::new());
        let switch = change(PlacementChange::Move(MoveStep::Switch { copy, leases }));
        cluster.root().assert_refused(switch, "shard 1 was recovered");
        let ShardRecord { replicas, .. } = cluster.root().record(ONE).clone();
        let next = match ends_first {
            true => PlacementChange::Register {
                shard: ONE,
                node: replicas[0].node,
                since: replicas[0].since,
                id: NodeId(9),
                revision: 0,
            },
            false => PlacementChange::Move(cluster.conclude(copier)),
        };
        cluster.root().run(change(next));
        assert!(reason_of_undo(&mut cluster).contains("shard 1 was recovered"));
    }
}

#[test]
fn an_import_skips_a_deleted_queue_but_not_an_unknown_one() {
    let mut cluster = Cluster::new();
    cluster.root().declare("jobs", patch!(owner: Some(SESSION)));
    cluster.publish("jobs", NewMessage::default());
    let id = cluster.begin("jobs", "one");
    let copier = cluster.copy_with(id, |_| 0);
    let items = cluster.root().broker.export(1, ROOT, Cursor::default()).items;
    let import = |shard| {
        let (copy, grants, items) = (1, 0, items.clone());
        Command::ChangeShard(ShardChange::Import(
            Import {
                copy,
                shard,
                grants,
                items,
            }
            .into(),
        ))
    };
    cluster
        .group(THREE[0])
        .assert_refused(import(THREE[0]), "does not have the queue");

    cluster
        .root()
        .end_session(|session, epoch| Command::CloseSession { session, epoch });
    cluster.follow();
    cluster.group(ONE).run(import(ONE));
    assert_matches!(cluster.conclude(copier), MoveStep::VerifiedSwitch { .. });
}

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

fn step_clock(step_ms: i64) -> Command {
    Command::SetWallOffset(quorate_core::WallOffset(step_ms))
}

#[test]
fn a_move_between_groups_that_disagree_on_the_time_is_undone_and_changes_no_time() {
    for stepped in [ROOT, ONE, THREE[0]] {
        let mut cluster = Cluster::new();
        cluster.root().declare("jobs", placed("one", patch!()));
        cluster.follow();
        let ttl = Millis(60_000);
        cluster.publish("jobs", NewMessage { ttl, ..keyed("", "") });
        cluster.group(stepped).run(step_clock(YEAR_MS));
        let id = cluster.begin("jobs", "three");
        let copier = cluster.copy_with(id, |_| 1);
        let step = cluster.conclude(copier);
        cluster.step(step);
        assert!(reason_of_undo(&mut cluster).contains("clock"), "{stepped}");
        assert_eq!(cluster.group(ONE).counts("jobs").ready, 1);
        cluster.pass(2 * ttl.0);
        assert_eq!(cluster.group(ONE).counts("jobs").expired, 1, "{stepped}");
    }
}

#[test]
fn a_group_follows_a_step_of_the_clocks_only_after_its_move() {
    let mut cluster = with_messages_in("one");
    let id = cluster.begin("jobs", "three");
    let switch = cluster.copy(id);
    for group in [ROOT, ONE, THREE[0]] {
        let outcome = cluster.group(group).outcome(step_clock(YEAR_MS));
        assert_eq!(outcome, Err(Rejection::REROUTE));
    }
    cluster.step(switch);
    for group in [ROOT, ONE, THREE[0]] {
        cluster.group(group).run(step_clock(YEAR_MS));
    }
}
