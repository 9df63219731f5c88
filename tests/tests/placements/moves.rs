//! Replicas move under load, and clients notice nothing.

use std::fs;

use anyhow::{Result, ensure};
use quorate_tests::{faults, program};

use super::load::Load;
use super::{nodes_of, place, settled};
use crate::amqp::AmqpCluster;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_rebalance_and_a_removal_move_replicas_without_a_client_error() -> Result<()> {
    let mut cluster = AmqpCluster::of(quorate_tests::trial::small_snapshots(3), 3).await?;
    let client = place(&cluster.nodes, "orders", 4).await?;
    client.declare_queue("amqp").placement("orders").send().await?;
    let mut loads = [
        Load::native(&client, "orders").await?,
        Load::amqp(cluster.channel(0).await?, "amqp").await?,
    ];
    let nodes = &mut cluster.nodes;

    let spare = nodes.start_spare().await?;
    client
        .cluster()
        .add(format!("127.0.0.1:{}", nodes.ports(spare).peer))
        .await?;
    ensure!(client.cluster().rebalance().await? >= 3);
    let shards = settled(nodes)
        .await?
        .iter()
        .map(nodes_of)
        .collect::<Result<Vec<_>>>()?;
    for node in 0..4 {
        ensure!(
            shards.iter().filter(|nodes| nodes.contains(&node)).count() == 3,
            "{shards:?}"
        );
        let has_three =
            async || (fs::read_dir(nodes.node_dir(node).join("shards")).ok()?.count() == 3).then_some(());
        nodes
            .wait_until("only the directories of its replicas", has_three)
            .await?;
    }
    // An election can undo the spread for a moment.
    let is_spread = async || {
        let shards = settled(nodes).await.ok()?;
        let leaders = shards.iter().filter_map(|shard| Some(nodes_of(shard).ok()?[0]));
        (std::collections::BTreeSet::from_iter(leaders).len() == 4).then_some(())
    };
    nodes.wait_until("one leadership on each node", is_spread).await?;

    nodes.kill(1).await?;
    for load in &mut loads {
        load.progress(nodes).await?;
    }
    faults::restart_together(nodes, &[1]).await?;
    settled(nodes).await?;
    let leaving = nodes.status(2).await?.node_id.to_string();
    program::run(nodes, &["cluster", "remove", &leaving])?.exits(0)?;
    nodes.wait_exit(2).await?;
    for shard in settled(nodes).await? {
        ensure!(
            shard.replicas.len() == 3 && !nodes_of(&shard)?.contains(&2),
            "{shard:?}"
        );
    }
    for mut load in loads {
        load.progress(nodes).await?;
        load.finish(nodes).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_leave_no_quorum_is_refused_before_replicas_move() -> Result<()> {
    let mut cluster = AmqpCluster::start(3).await?;
    place(&cluster.nodes, "orders", 1).await?;
    let nodes = &mut cluster.nodes;
    let running = nodes.status(1).await?.node_id.to_string();
    nodes.kill(2).await?;
    let refused = program::run(nodes, &["cluster", "remove", &running])?.exits(1)?;
    ensure!(format!("{refused:?}").contains("no quorum"), "{refused:?}");
    Ok(())
}
