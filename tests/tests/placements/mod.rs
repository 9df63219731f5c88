//! Queues in placements, on real nodes.

mod disasters;
pub(crate) mod load;
mod moves;
mod order_in_moves;
mod outages;
mod ownership;
mod partitions;
mod poison;
pub(crate) mod queue_moves;
mod replacements;
mod routing;
pub(crate) mod same_behaviour;

use std::time::Duration;

use anyhow::{Context, Result};
use quorate_client::placement::Shard;
use quorate_client::recovery::RecoveryPlan;
use quorate_client::{Client, Message, Reason};
use quorate_test_cluster::Cluster;
use quorate_tests::program;

/// Waits until the survivors agree on a recovery from the loss of these nodes.
pub(crate) async fn plan_without(cluster: &Cluster, lost: &[usize]) -> Result<RecoveryPlan> {
    let admin = cluster.client().await?.cluster();
    let names = Vec::from_iter(lost.iter().map(|node| format!("node-{node}")));
    let plan = async || Ok(admin.plan_recovery(&names).await?);
    cluster.wait_until_ok("the plan of a recovery", plan).await
}

/// Carries out a recovery.
pub(crate) async fn recover(cluster: &Cluster, plan: &RecoveryPlan) -> Result<()> {
    let client = cluster.client().await?.with_timeout(Duration::from_mins(1));
    Ok(client.cluster().recover(plan, |_| {}).await?)
}

/// Creates a placement with a queue of the same name.
pub(crate) async fn place(cluster: &Cluster, name: &str, partitions: u32) -> Result<Client> {
    let client = cluster.client().await?;
    client.cluster().create_placement(name, partitions).await?;
    settled(cluster).await?;
    client.declare_queue(name).placement(name).send().await?;
    Ok(client)
}

/// Puts every new queue and exchange of the vhost `/` into a placement.
pub(crate) async fn place_all(cluster: &Cluster, partitions: u32) -> Result<()> {
    let partitions = partitions.to_string();
    program::run(
        cluster,
        &["placement", "create", "all", "--partitions", &partitions],
    )?
    .exits(0)?;
    settled(cluster).await?;
    program::run(cluster, &["placement", "default", "all"])?
        .exits(0)
        .map(drop)
}

/// Waits until every shard has all its replicas and no move is left.
pub(crate) async fn settled(cluster: &Cluster) -> Result<Vec<Shard>> {
    let shards = async || {
        let all = cluster.client().await.ok()?.cluster().placements().await.ok()?;
        let is_calm =
            all.moves_left == 0 && !all.rebalancing && all.shards().all(|shard| shard.state == "ok");
        is_calm.then(|| all.shards().cloned().collect())
    };
    cluster.wait_until("every shard to be ok", shards).await
}

/// The numbers of a shard's nodes in the test cluster, its leader first.
pub(crate) fn nodes_of(shard: &Shard) -> Result<Vec<usize>> {
    let mut replicas = shard.replicas.clone();
    replicas.sort_by_key(|replica| replica.role != "leader");
    let number = |name: Option<&str>| Ok(name.context("no name")?.trim_start_matches("node-").parse()?);
    replicas
        .iter()
        .map(|replica| number(replica.node_name.as_deref()))
        .collect()
}

/// Publishes one message in each of `count` groups, and returns their ids.
pub(crate) async fn spread(client: &Client, queue: &str, count: usize) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for number in 0..count {
        let message = Message::new(number.to_string()).group(format!("group-{number}"));
        ids.push(client.publish(queue, message).await?.message_id().to_owned());
    }
    Ok(ids)
}

fn shard_of(id: &str) -> &str {
    id.split(':').next().unwrap_or_default()
}

fn is_cross_placement<T>(result: quorate_client::Result<T>) -> bool {
    result.err().and_then(|error| error.reason()) == Some(Reason::CrossPlacement)
}
