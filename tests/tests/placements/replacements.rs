//! Nodes are replaced one after another, and the operator waits only for what the manual names.

use anyhow::{Result, ensure};
use quorate_client::placement::Shard;
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use super::{nodes_of, place, settled, spread};

const MESSAGES: usize = 60;

/// Replaces each node of three by an empty one, and goes on as soon as `wait` returns.
async fn replace_in_turn(
    mut cluster: Cluster,
    wait: impl AsyncFn(&Cluster, usize) -> Result<()>,
) -> Result<()> {
    let client = place(&cluster, "jobs", 3).await?;
    spread(&client, "jobs", MESSAGES).await?;
    for node in 0..3 {
        cluster.kill(node).await?;
        cluster.wipe(node)?;
        cluster.restart(node).await?;
        wait(&cluster, node).await?;
    }
    settled(&cluster).await?;
    let counts = cluster.client().await?.describe_queue("jobs").await?.counts;
    ensure!(counts.ready == MESSAGES as u64, "{counts:?}");
    ensure!(client.cluster().status().await?.members.len() == 3);
    Ok(())
}

async fn is_ready(cluster: &Cluster, node: usize) -> Result<()> {
    let ready = async || {
        cluster
            .http(node, "/readyz")
            .await
            .ok()
            .filter(|(code, _)| *code == 200)
    };
    cluster.wait_until("the node to be ready", ready).await.map(drop)
}

async fn joining_by_themselves() -> Result<Cluster> {
    Cluster::builder(3).setting("auto-join", "true").start().await
}

#[tokio::test]
#[ignore = "long"]
async fn no_placed_message_is_lost_by_waiting_for_cluster_add() -> Result<()> {
    replace_in_turn(Cluster::start(3).await?, async |cluster, node| {
        let client = cluster.client().await?;
        let shards = async || client.cluster().placements().await.ok();
        let is_missed = async || {
            shards()
                .await
                .filter(|all| all.shards().all(|it| it.state == "degraded"))
        };
        cluster
            .wait_until("the shards to miss the node", is_missed)
            .await?;
        let of_empty_node = program::at(&cluster.endpoint(node), &["placement", "list", "--timeout", "2s"])?;
        ensure!(
            !of_empty_node.output.contains("no placements"),
            "{of_empty_node:?}"
        );

        let address = format!("127.0.0.1:{}", cluster.ports(node).peer);
        program::run(cluster, &["cluster", "add", &address])?.exits(0)?;
        let status = async || cluster.status(node).await;
        let id = cluster.wait_until_ok("the node's status", status).await?.node_id;
        let all = client.cluster().placements().await?;
        ensure!(
            all.shards()
                .all(|shard| shard.replicas.iter().any(|it| it.node_id == id)),
            "{all:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "long"]
async fn no_placed_message_is_lost_by_waiting_for_readiness() -> Result<()> {
    replace_in_turn(joining_by_themselves().await?, async |cluster, node| {
        is_ready(cluster, node).await?;
        let logs = (0..3).map(|node| std::fs::read_to_string(cluster.log_file(node)));
        let change = format!("add the node at 127.0.0.1:{}", cluster.ports(node).peer);
        ensure!(logs.flatten().any(|log| log.contains(&change)), "no audit line");
        Ok(())
    })
    .await
}

#[tokio::test]
#[ignore = "long"]
async fn no_placed_message_is_lost_by_waiting_until_the_next_node_is_safe_to_stop() -> Result<()> {
    replace_in_turn(joining_by_themselves().await?, async |cluster, node| {
        let next = format!("node-{}", (node + 1) % 3);
        let wait = ["cluster", "safe-to-stop", &next, "--wait", "--timeout", "2m"];
        program::run(cluster, &wait)?.exits(0).map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "long"]
async fn a_forced_cluster_recovers_its_shards_before_waiting_nodes_join() -> Result<()> {
    let mut cluster = joining_by_themselves().await?;
    spread(&place(&cluster, "jobs", 6).await?, "jobs", MESSAGES).await?;
    let has_all = async || {
        let all = cluster.client().await.ok()?.cluster().placements().await.ok()?;
        let is_even = |shard: &Shard| {
            shard
                .replicas
                .iter()
                .all(|it| it.applied_index == shard.replicas[0].applied_index)
        };
        let messages: u64 = all.shards().map(|shard| shard.messages).sum();
        (all.shards().all(is_even) && messages == MESSAGES as u64).then_some(())
    };
    cluster
        .wait_until("every replica to have the messages", has_all)
        .await?;
    cluster.kill_together(&[0, 1, 2]).await?;
    for node in [1, 2] {
        cluster.wipe(node)?;
        cluster.restart(node).await?;
    }
    cluster.start_with(0, &["--force-new-cluster"]).await?;
    cluster.ready().await?;
    settled(&cluster).await?;
    let counts = cluster.client().await?.describe_queue("jobs").await?.counts;
    ensure!(counts.ready == MESSAGES as u64, "{counts:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "long"]
async fn a_shard_decides_which_nodes_are_safe_to_stop_and_a_dead_one_leaves_the_others_ready() -> Result<()> {
    let mut cluster = Cluster::start(5).await?;
    place(&cluster, "jobs", 1).await?;
    let holders = nodes_of(&settled(&cluster).await?[0])?;
    let others = Vec::from_iter((0..5).filter(|node| !holders.contains(node)));
    let check = |cluster: &Cluster, node: usize, wait: &[&str]| {
        let name = format!("node-{node}");
        program::run(
            cluster,
            &[&["cluster", "safe-to-stop", &name, "--json"], wait].concat(),
        )
    };
    let wait = ["--wait", "--timeout", "2m"];
    check(&cluster, holders[0], &wait)?.exits(0)?;

    cluster.kill(holders[1]).await?;
    let answer = check(&cluster, holders[0], &[])?.exits(1)?.json()?.remove(0);
    ensure!(answer["safe"] == false, "{answer}");
    let groups = answer["critical_groups"].as_array();
    ensure!(
        groups.is_some_and(|all| all.iter().any(|it| it["shard"] == 1)),
        "{answer}"
    );
    check(&cluster, others[0], &wait)?.exits(0)?;

    cluster.kill(holders[2]).await?;
    for node in [holders[0], others[0]] {
        cluster.kill(node).await?;
        cluster.restart(node).await?;
        is_ready(&cluster, node).await?;
    }
    Ok(())
}
