//! A follower that needs a snapshot is sent only the contents that it lacks.

use quorate_core::ids::MessageId;

use super::network::Fault;
use super::*;

const BODY_BYTES: usize = 1 << 20;

/// Publishes so many bodies, and purges the log of every node that runs. Returns their indexes.
async fn publish_and_purge(cluster: &Cluster, count: usize) -> Vec<u64> {
    let mut indexes = Vec::new();
    for _ in 0..count {
        indexes.push(cluster.publish(&"x".repeat(BODY_BYTES)).await.index);
    }
    cluster.agree(indexes[count - 1]).await;
    for node in cluster.nodes() {
        node.snapshot().await.unwrap();
    }
    let purged = |node: &Consensus| node.status().purged_index >= indexes[count - 1];
    wait_for("the log to be purged", || {
        cluster.nodes().all(purged).then_some(())
    })
    .await;
    indexes
}

async fn has_all(cluster: &Cluster, at: usize, indexes: &[u64]) {
    cluster.agree(indexes[indexes.len() - 1]).await;
    for &index in indexes {
        let node = cluster.places[at].node.as_ref().unwrap();
        node.content(MessageId { index, number: 0 }, BODY_BYTES as u32)
            .await
            .unwrap();
    }
}

#[test]
fn a_backlog_that_the_follower_has_is_not_sent_again() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        cluster.propose(declare(), &[]).await;
        let mut indexes = publish_and_purge(&cluster, 12).await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.crash(away, Unflushed::Prefix { seed: 1 }).await;
        indexes.extend(publish_and_purge(&cluster, 2).await);

        let before = cluster.network.carried_bytes();
        cluster.start_node(away).await;
        has_all(&cluster, away, &indexes).await;
        let sent = cluster.network.carried_bytes() - before;
        assert!((2 * BODY_BYTES..3 * BODY_BYTES).contains(&sent), "{sent} bytes");
    });
}

#[test]
fn a_transfer_goes_on_after_a_broken_link_and_a_power_cut_also_from_another_leader() {
    const BODIES: usize = 24;
    for seed in 0..3 {
        eprintln!("seed {seed}");
        simulate(async {
            let mut cluster = Cluster::start(3).await;
            cluster.propose(declare(), &[]).await;
            let leader = cluster.leader().await;
            let away = (leader + 1) % 3;
            cluster.crash(away, Unflushed::Prefix { seed }).await;
            let indexes = publish_and_purge(&cluster, BODIES).await;
            let slow = (
                (None, Some(cluster.places[away].address)),
                Fault::BytesPerSecond(4 << 20),
            );
            cluster.network.set_faults(&[slow]);

            let (network, before) = (cluster.network.clone(), cluster.network.carried_bytes());
            let sent = || network.carried_bytes() - before;
            cluster.start_node(away).await;
            let half = (BODIES / 2 + seed as usize) * BODY_BYTES;
            wait_for("half of the transfer", || (sent() > half).then_some(())).await;
            cluster.crash(leader, Unflushed::Prefix { seed }).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            cluster.crash(away, Unflushed::Prefix { seed }).await;
            for node in [leader, away] {
                cluster.start_node(node).await;
            }
            has_all(&cluster, away, &indexes).await;
            assert!(sent() < (BODIES + 4) * BODY_BYTES, "{} bytes", sent());
        });
    }
}
