//! Which shards a change of definitions must wait for, besides the owners of its names.

use std::collections::BTreeMap;

use quorate_core::command::{Command, Destination, ExchangeSettingsPatch, SettingsPatch};
use quorate_core::ids::ShardId;

use super::{ONE, THREE, declare, delete, placed, set_default};
use crate::log::{self, Log, binding, exchange, queue};
use crate::support;

/// Without the snapshot that [`Log::run`] goes on from, because a restore forgets the names.
fn apply(root: &mut Log, command: Command) {
    drop(support::apply(&mut root.broker, root.now, command));
}

fn revision(root: &Log, shard: ShardId) -> u64 {
    root.broker.placements().of_shard(shard).unwrap().revision
}

/// The former owners of a name that no placement has had.
fn of_any_name(root: &Log) -> BTreeMap<ShardId, u64> {
    root.broker.former_owners(&[Destination::Queue(queue("other"))])
}

#[test]
fn a_bind_that_moves_an_exchange_makes_its_shard_a_former_owner() {
    let mut root = Log::root();
    root.run(set_default("one"));
    root.run(log::declare_exchange("orders", ExchangeSettingsPatch::default()));
    root.run(declare("jobs", placed("three", SettingsPatch::default())));
    let (before, mut expected) = (revision(&root, ONE), of_any_name(&root));
    apply(&mut root, Command::Bind(binding("orders", "jobs", "")));
    assert!(revision(&root, ONE) > before);
    assert_eq!(of_any_name(&root), expected);
    expected.insert(ONE, revision(&root, ONE));
    let orders = Destination::Exchange(exchange("orders"));
    assert_eq!(root.broker.former_owners(&[orders]), expected);
}

#[test]
fn a_deleted_name_stays_known_when_the_index_is_full_and_after_a_restore() {
    let mut root = Log::root();
    let jobs = [Destination::Queue(queue("jobs"))];
    apply(
        &mut root,
        declare("jobs", placed("three", SettingsPatch::default())),
    );
    apply(&mut root, delete("jobs"));
    let deleted_at = revision(&root, THREE[0]);
    let check = |root: &Log| {
        let owners = root.broker.former_owners(&jobs);
        assert!(
            THREE.iter().all(|shard| owners[shard] >= deleted_at),
            "{owners:?}"
        );
    };
    check(&root);
    for number in 0..5_000 {
        let name = format!("temporary-{number}");
        apply(&mut root, declare(&name, placed("one", SettingsPatch::default())));
        apply(&mut root, delete(&name));
    }
    check(&root);
    root.run(Command::Tick);
    check(&root);
}
