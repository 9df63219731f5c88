//! What a standby has on its disk when its leaders are lost.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::command::{Command, Request};
use quorate_core::ids::{PlacementName, ShardId, Timestamp};
use quorate_core::placement::PlacementChange;
use quorate_core::sites::SiteChange;
use quorate_core::{MachineVersion, Meta, StateMachine, batch};
use quorate_raft::Consensus;

use crate::cluster::{Cluster, Counter, Place, declare, free_address, wait_for};

const SHARD: ShardId = ShardId(1);

/// Returns its index.
async fn propose(group: &Consensus, command: Command) -> u64 {
    let entry = batch::encode(
        MachineVersion::FLOOR,
        Timestamp(1_000),
        &[Request { id: None, command }],
        &[],
    );
    let epoch = wait_for("a leader", || {
        let now = group.leadership().borrow().clone();
        now.leading.then_some(now.epoch)
    });
    group.propose(entry, epoch.await).await.unwrap().index
}

async fn learner_of(voter: &Place) -> Place {
    let mut place = Place::new(free_address(), &[voter.address]);
    place.start().await;
    let node = voter
        .node()
        .add_learner(&place.address.to_string())
        .await
        .unwrap();
    voter.node().wait_for_learner(node).await.unwrap();
    place
}

async fn replica_on(place: &Place) -> Consensus {
    let config = place
        .node()
        .replica_config(SHARD, place.config.data_dir.with_extension("shard"));
    place
        .node()
        .start_replica(config, Arc::<Counter>::default())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_on_a_standby_takes_no_definitions_that_its_root_lacks() {
    let cluster = Cluster::running(1, |_| {}).await;
    let voter = &cluster.places[0];
    let (root, mut standby) = (voter.node(), learner_of(voter).await);
    let (node, address) = (standby.node().node_id(), standby.address.to_string());
    let place = |change| Command::ChangePlacement(Box::new(change));
    let create = place(PlacementChange::Create {
        name: PlacementName::new("p").unwrap(),
        partitions: vec![vec![root.node_id()]],
    });
    propose(
        root,
        Command::Upgrade {
            to: MachineVersion::FLOOR,
        },
    )
    .await;
    propose(root, Command::ChangeSites(Box::new(SiteChange::AddStandby(node)))).await;
    let created = propose(root, create.clone()).await;
    let (leader, learner) = (replica_on(voter).await, replica_on(&standby).await);
    leader.initialize().await.unwrap();
    propose(
        &leader,
        Command::Upgrade {
            to: MachineVersion::FLOOR,
        },
    )
    .await;
    let member = leader.add_learner(&address).await.unwrap();
    leader.wait_for_learner(member).await.unwrap();
    wait_for("the placement", || {
        (standby.node().status().applied_index >= created).then_some(())
    })
    .await;

    // The definitions of a root that is one entry ahead.
    let raise = place(PlacementChange::Register {
        shard: SHARD,
        node: root.node_id(),
        since: created,
        id: leader.node_id(),
        revision: 1,
    });
    let (mut ahead, at) = (StateMachine::before_log(), Timestamp(1_000));
    let requests = [create, raise.clone()].map(|command| Request { id: None, command });
    ahead.apply(
        Meta {
            index: created,
            at,
            digest: 0,
        },
        &requests,
        &[],
    );
    let define = leader.with_state(|state| state.next_define(&ahead.definitions(SHARD).unwrap()));
    let defined = propose(&leader, Command::Define(Box::new(define.unwrap()))).await;

    // Long enough for a refusal, so the leader must also send the entry again.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(
        learner.status().last_log_index < defined,
        "the shard is ahead of its root"
    );
    propose(root, raise).await;
    wait_for("the definitions", || {
        (learner.with_state(StateMachine::defined_revision) == 2).then_some(())
    })
    .await;

    for group in [learner, leader] {
        group.shutdown().await;
    }
    standby.kill().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_standby_flushes_its_commit_index() {
    let cluster = Cluster::running(1, |_| {}).await;
    let mut standby = learner_of(&cluster.places[0]).await;
    let flushes = || standby.node().status().log.flushes;
    let last = cluster.places[0].node().status().last_log_index;
    wait_for("the log", || {
        (standby.node().status().applied_index >= last).then_some(())
    })
    .await;

    let before = flushes();
    cluster.propose(&[declare()]).await;
    wait_for("a flush after that of the entry", || {
        (flushes() >= before + 2).then_some(())
    })
    .await;
    standby.kill().await;
    cluster.shutdown().await;
}
