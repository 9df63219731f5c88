//! A node whose state diverges from the cluster's reports it and serves no clients.
//!
//! The tests simulate a bug: they give a follower an entry under the log id that the leader uses next. Raft
//! compares log ids only, so the follower keeps its entry.

use std::fs;

use anyhow::{Context, Result, ensure};
use quorate_proto::internal as wire;
use quorate_proto::internal::peer_client::PeerClient;
use quorate_test_cluster::Cluster;
use quorate_tests::converge::Hashes;
use quorate_tests::{alive, program};

use crate::placements::{place, spread};

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_differs_says_so_and_serves_no_clients() -> Result<()> {
    let cluster = settled_cluster().await?;
    let wrong = (cluster.leader().await? + 1) % 3;
    forge_next_entry(&cluster, &[wrong], 1).await?;
    let client = cluster.client().await?;
    client.declare_queue("lost-there").send().await?;
    only_this_node_has_diverged(&cluster, wrong).await?;

    let endpoint = cluster.endpoint(wrong);
    let status = program::run(&cluster, &["cluster", "status"])?;
    assert!(
        status.output.contains(&format!("{endpoint} has diverged")),
        "{}",
        status.output
    );
    assert!(
        cluster
            .http(wrong, "/metrics")
            .await?
            .1
            .contains("\nquorate_diverged 1\n")
    );
    assert_eq!(cluster.http(wrong, "/readyz").await?.0, 503);
    let log = fs::read_to_string(cluster.log_file(wrong))?;
    assert!(
        log.lines()
            .any(|line| line.contains(" ERROR ") && line.contains("has diverged")),
        "{log}"
    );

    // Its own state has no such queue, and it does not say so.
    let browsed = program::run(&cluster, &["browse", "lost-there", "--at", &endpoint])?;
    assert!(browsed.error.contains("does not lead"), "{browsed:?}");

    // It does not keep a leadership that it is given.
    let before = cluster.status(wrong).await?;
    client.cluster().transfer_leader(Some(before.node_id)).await?;
    let handed_on = async || {
        let leader = cluster.leader_now().await.filter(|leader| *leader != wrong)?;
        (cluster.status(leader).await.ok()?.term > before.term + 1).then_some(())
    };
    cluster.wait_until("another leader", handed_on).await?;
    alive::serves(&client).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_root_differs_hands_its_shards_over() -> Result<()> {
    let cluster = settled_cluster().await?;
    // Each node leads one shard.
    let client = place(&cluster, "jobs", 3).await?;
    until_quiet(&cluster).await?;
    let wrong = (cluster.leader().await? + 1) % 3;
    forge_next_entry(&cluster, &[wrong], 1).await?;
    client.declare_queue("lost-there").send().await?;
    only_this_node_has_diverged(&cluster, wrong).await?;
    spread(&client, "jobs", 30).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_differs_from_the_majority_steps_down() -> Result<()> {
    let cluster = settled_cluster().await?;
    let leader = cluster.leader().await?;
    forge_next_entry(&cluster, &[(leader + 1) % 3, (leader + 2) % 3], 1).await?;
    let client = cluster.client().await?;
    client.declare_queue("only-on-the-leader").send().await?;
    cluster.new_leader(leader).await?;
    only_this_node_has_diverged(&cluster, leader).await?;
    alive::serves(&client).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_meets_a_newer_machine_version_stops() -> Result<()> {
    let mut cluster = settled_cluster().await?;
    let follower = (cluster.leader().await? + 1) % 3;
    forge_next_entry(&cluster, &[follower], 200).await?;
    cluster.client().await?.declare_queue("commits-it").send().await?;
    assert_eq!(cluster.wait_exit(follower).await?.code(), Some(11));
    let log = fs::read_to_string(cluster.log_file(follower))?;
    let last = log.lines().next_back().unwrap_or_default();
    assert!(
        last.contains("machine version 200") && last.contains("newer release"),
        "{log}"
    );
    Ok(())
}

/// Three nodes that have announced themselves, and propose nothing by themselves any more.
async fn settled_cluster() -> Result<Cluster> {
    // No election may come between a forged entry and the real one.
    let builder = Cluster::builder(3).setting("election-timeout-max", "1500ms");
    let cluster = builder.start().await?;
    until_quiet(&cluster).await?;
    Ok(cluster)
}

async fn until_quiet(cluster: &Cluster) -> Result<()> {
    // A node repeats its announcement at least once a second until it is applied.
    let mut last = 0;
    let quiet = async || {
        let index = Hashes::default().converge(cluster).await.ok()?.state_index;
        tokio::time::sleep(std::time::Duration::from_millis(1_100)).await;
        (std::mem::replace(&mut last, index) == index).then_some(())
    };
    cluster.wait_until("a log that stands still", quiet).await
}

/// Appends an empty batch of a machine version to the logs of followers, as if the leader had sent it.
async fn forge_next_entry(cluster: &Cluster, followers: &[usize], machine_version: u8) -> Result<()> {
    let leader = cluster.status(cluster.leader().await?).await?;
    let (term, node) = (leader.term, leader.node_id);
    let log_id = |index| Some(wire::LogId { term, node, index });
    let mut batch = vec![0; 21];
    batch[0] = machine_version;
    for &follower in followers {
        let request = wire::AppendRequest {
            revision: 0,
            leaderships: Vec::new(),
            lacks_quorum: false,
            applying: false,
            envelope: Some(wire::Envelope {
                cluster_id: u128::from_str_radix(&leader.cluster_id, 16)?
                    .to_be_bytes()
                    .to_vec()
                    .into(),
                from_node: node,
                to_node: cluster.status(follower).await?.node_id,
                shard: 0,
            }),
            vote: Some(wire::Vote {
                term,
                node,
                committed: true,
            }),
            prev_log_id: log_id(leader.last_log_index),
            leader_commit: None,
            entries: vec![wire::Entry {
                log_id: log_id(leader.last_log_index + 1),
                kind: 1,
                payload: batch.clone().into(),
            }],
        };
        let mut peer =
            PeerClient::connect(format!("http://127.0.0.1:{}", cluster.ports(follower).peer)).await?;
        let answer = peer
            .heartbeat(request)
            .await?
            .into_inner()
            .result
            .context("no answer")?;
        ensure!(
            matches!(answer, wire::append_response::Result::Matched(_)),
            "{answer:?}"
        );
    }
    Ok(())
}

async fn only_this_node_has_diverged(cluster: &Cluster, wrong: usize) -> Result<()> {
    let noticed = async || cluster.details(wrong).await.ok()?.diverged;
    cluster.wait_until("the node to notice", noticed).await?;
    for node in (0..3).filter(|node| *node != wrong) {
        assert_eq!(cluster.details(node).await?.diverged, None, "node {node}");
    }
    Ok(())
}
