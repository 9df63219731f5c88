//! The replicas of standbys, and the number of replicas.

use std::collections::BTreeSet;

use quorate_core::command::Command;
use quorate_core::ids::NodeId;
use quorate_core::outcome::Reply;
use quorate_core::placement::{PlacementChange, Replica};
use quorate_core::sites::SiteChange;

use super::{ONE, change, create, name, nodes};
use crate::log::Log;

fn sites(change: SiteChange) -> Command {
    Command::ChangeSites(change.into())
}

fn switch(voters: &[u64], standbys: &[u64]) -> Command {
    let [voters, standbys] = [voters, standbys].map(|ids| BTreeSet::from_iter(nodes(ids)));
    sites(SiteChange::Switch { voters, standbys })
}

fn directories(replicas: &[Replica]) -> Vec<(u64, u64)> {
    replicas.iter().map(|it| (it.node.0, it.since)).collect()
}

#[test]
fn a_standby_has_every_shard_until_it_is_forgotten() {
    let mut root = Log::root();
    root.run(sites(SiteChange::AddStandby(NodeId(7))));
    root.run(create("later", 2));
    let shards = &root.broker.placements().shards;
    assert!(
        shards
            .values()
            .all(|it| it.standbys.len() == 1 && it.replicas.len() == 3)
    );
    assert!(root.record(ONE).is_settled);
    root.run(sites(SiteChange::Forget(NodeId(7))));
    assert!(
        root.broker
            .placements()
            .shards
            .values()
            .all(|it| it.standbys.is_empty())
    );
}

#[test]
fn a_switch_exchanges_the_roles_of_replicas_and_keeps_their_directories() {
    let mut root = Log::root();
    root.run(sites(SiteChange::AddStandby(NodeId(7))));
    let before = root.record(ONE).clone();
    root.run(switch(&[7], &[1, 2, 3]));
    root.run(change(PlacementChange::Assign(ONE, nodes(&[7]))));
    root.settle_shard(ONE);
    let after = root.record(ONE);
    assert_eq!(directories(&after.replicas), directories(&before.standbys));
    assert_eq!(directories(&after.standbys), directories(&before.replicas));
}

#[test]
fn a_switch_waits_for_moving_replicas_but_can_replace_a_running_switch() {
    let mut root = Log::root();
    root.run(change(PlacementChange::Assign(ONE, nodes(&[1, 2, 4]))));
    root.assert_refused(switch(&[7], &[1, 2, 3, 4]), "replicas are moving");
    root.settle_shard(ONE);
    root.run(switch(&[7], &[1, 2, 3, 4]));
    root.run(change(PlacementChange::Assign(ONE, nodes(&[7]))));
    root.run(switch(&[1, 2, 3, 4], &[7]));
    root.run(sites(SiteChange::EndSwitch([NodeId(7)].into())));
    assert!(root.broker.sites().switching_to.is_some());
}

#[test]
fn a_placement_keeps_its_number_of_replicas() {
    let mut root = Log::root();
    let with = |replicas| {
        let (name, partitions) = (name("five"), vec![nodes(&[1, 2, 3])]);
        change(PlacementChange::CreateReplicated {
            name,
            partitions,
            replicas,
        })
    };
    root.run(with(5));
    assert_eq!(root.outcome(create("five", 1)), Ok(Reply::Created(false)));
    root.assert_refused(with(3), "exists with replicas: 5, asked 3");
    let (_, record) = root.broker.placements().shards.last_key_value().unwrap();
    assert_eq!(record.replica_count(), 5);
}
