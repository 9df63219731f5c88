//! Parts that are slow or half broken: a leader gives way if another would do better, and health follows progress.

use quorate_raft::{DiskOperation, STALLED_AFTER, Waits};
use tokio::time::{sleep, timeout};

use super::network::Fault;
use super::*;

/// The longest pause of confirms while a healthy majority can communicate.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Larger than a packet.
const LARGE_BYTES: usize = 2_000;

impl Cluster {
    /// With a declared queue. Returns the place of the leader too.
    async fn settled(count: u8) -> (Self, usize) {
        let cluster = Self::start(count).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let leader = cluster.leader().await;
        (cluster, leader)
    }

    fn node(&self, at: usize) -> &Consensus {
        self.places[at % self.places.len()].node.as_ref().unwrap()
    }

    fn address(&self, at: usize) -> SocketAddr {
        self.places[at % self.places.len()].address
    }

    /// Publishes as a client does, which repeats its request when another node leads.
    async fn publish_large(&self) {
        let body = "x".repeat(LARGE_BYTES);
        loop {
            let first = self.leader().await;
            let is_replaced = async {
                while self.leader().await == first {
                    sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::select! {
                _ = self.publish(&body) => return,
                () = is_replaced => {}
            }
        }
    }
}

#[test]
fn a_leader_whose_large_packets_are_lost_gives_way_and_stays_out() {
    for nodes in [3, 5] {
        simulate(async {
            let (cluster, faulty) = Cluster::settled(nodes).await;
            let outbound = (Some(cluster.address(faulty)), None);
            cluster.network.set_faults(&[(outbound, Fault::WrongMtu)]);
            timeout(PAUSE_MAX, cluster.publish_large()).await.unwrap();

            sleep(2 * STALLED_AFTER).await;
            let (terms, node) = (cluster.terms(), cluster.node(faulty));
            assert_eq!(node.broken_links().len(), usize::from(nodes) - 1);
            assert!(node.health().is_stalled && !cluster.node(faulty + 1).health().is_stalled);
            sleep(2 * PATIENCE).await;
            assert!(node.is_reluctant());
            assert_eq!(cluster.terms(), terms);

            cluster.network.set_faults(&[]);
            wait_for("the repair", || (!node.health().is_stalled).then_some(())).await;
            assert_eq!(node.broken_links(), []);
        });
    }
}

#[test]
fn a_leader_that_a_follower_cannot_forward_to_gives_way() {
    for fault in [Fault::WrongMtu, Fault::BlockedPort] {
        simulate(async {
            let (cluster, faulty) = Cluster::settled(3).await;
            let inbound = (None, Some(cluster.address(faulty)));
            cluster.network.set_faults(&[(inbound, fault)]);
            let (_forwarded, began) = (cluster.node(faulty + 1).commands().begin(), Instant::now());
            while cluster.leader().await == faulty {
                sleep(Duration::from_millis(20)).await;
                assert!(began.elapsed() < PAUSE_MAX, "{fault:?}");
            }
        });
    }
}

#[test]
fn a_leader_whose_links_alone_are_slow_gives_way() {
    for delay_ms in [250, 350, 500] {
        simulate(async {
            let (cluster, faulty) = Cluster::settled(3).await;
            let delay = Fault::Delay(Duration::from_millis(delay_ms));
            cluster
                .network
                .set_faults(&[((Some(cluster.address(faulty)), None), delay)]);
            sleep(PAUSE_MAX).await;
            assert_ne!(cluster.leader().await, faulty, "{delay:?}");
        });
    }
}

#[test]
fn a_cluster_whose_links_are_all_slow_commits_and_fails_over() {
    for delay_ms in [125, 250, 500] {
        simulate(async {
            let (mut cluster, _) = Cluster::settled(3).await;
            cluster.network.set_delay(Duration::from_millis(delay_ms));
            sleep(Duration::from_secs(15)).await;
            let (terms, leader) = (cluster.terms(), cluster.leader().await);
            let mut leadership = cluster.node(leader).leadership();
            leadership.mark_unchanged();
            for _ in 0..20 {
                timeout(PAUSE_MAX, cluster.publish_large()).await.unwrap();
            }
            assert!(!leadership.has_changed().unwrap(), "{delay_ms} ms");
            assert_eq!(cluster.terms(), terms);

            cluster.crash(leader, Unflushed::Kept).await;
            timeout(3 * PAUSE_MAX, cluster.publish_large()).await.unwrap();
        });
    }
}

#[test]
fn the_fault_of_a_follower_causes_no_election() {
    simulate(async {
        let (cluster, leader) = Cluster::settled(3).await;
        let (terms, faulty) = (cluster.terms(), Some(cluster.address(leader + 1)));
        let faults = [(faulty, None), (None, faulty)].map(|way| (way, Fault::WrongMtu));
        cluster.network.set_faults(&faults);
        for _ in 0..30 {
            cluster.publish_large().await;
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(cluster.terms(), terms);
        let stalled = [0, 1, 2].map(|next| cluster.node(leader + next).health().is_stalled);
        assert_eq!(stalled, [false, true, false]);

        let nodes = [0, 1, 2].map(|next| cluster.node(leader + next).node_id());
        let group = cluster.node(leader).redundancy(Default::default(), &nodes).await;
        let left_without = |node| Vec::from_iter(group.caught_up.iter().copied().filter(|it| *it != node));
        assert_eq!(
            nodes.map(|node| group.linked_among(&left_without(node)) >= 2),
            [false, true, false]
        );
    });
}

#[test]
fn a_follower_that_receives_no_large_packets_names_its_links() {
    simulate(async {
        let (cluster, leader) = Cluster::settled(3).await;
        let inbound = (None, Some(cluster.address(leader + 1)));
        cluster.network.set_faults(&[(inbound, Fault::WrongMtu)]);
        cluster.publish_large().await;
        sleep(2 * STALLED_AFTER).await;
        assert_eq!(cluster.node(leader + 1).broken_links().len(), 2);
        // A small command that passes changes nothing.
        let (faulty, commands) = (cluster.node(leader + 1), Waits::default());
        commands.begin().done();
        assert!(faulty.is_cut_from(cluster.node(leader).node_id(), &commands));
        let stalled = [0, 1, 2].map(|next| cluster.node(leader + next).health().is_stalled);
        assert_eq!(stalled, [false, true, false]);

        cluster.network.set_faults(&[]);
        let is_repaired = || {
            cluster
                .nodes()
                .all(|node| node.broken_links().is_empty())
                .then_some(())
        };
        wait_for("the repair", is_repaired).await;
    });
}

#[test]
fn a_fault_of_all_links_stalls_the_leader_and_causes_no_election() {
    simulate(async {
        let (cluster, leader) = Cluster::settled(3).await;
        let terms = cluster.terms();
        cluster.network.set_faults(&[((None, None), Fault::WrongMtu)]);
        assert!(
            timeout(Duration::from_secs(10), cluster.publish_large())
                .await
                .is_err()
        );
        assert!(cluster.nodes().all(|node| node.health().is_stalled));
        sleep(PATIENCE).await;
        assert_eq!(cluster.terms(), terms);

        cluster.network.set_faults(&[]);
        cluster.publish_large().await;
        wait_for("progress", || {
            (!cluster.node(leader).health().is_stalled).then_some(())
        })
        .await;
    });
}

#[test]
fn a_leader_does_not_give_way_to_followers_that_have_just_fallen_silent() {
    simulate(async {
        let (cluster, leader) = Cluster::settled(3).await;
        let (terms, _late) = (cluster.terms(), cluster.node(leader).commands().begin());
        sleep(Duration::from_secs(3)).await;
        cluster.network.set_delay(Duration::from_secs(4));
        sleep(Duration::from_secs(4)).await;
        assert!(!cluster.node(leader).is_reluctant());
        assert_eq!(cluster.terms(), terms);
    });
}

#[test]
fn a_leader_that_only_a_minority_answers_steps_down() {
    simulate(async {
        let (mut cluster, leader) = Cluster::settled(5).await;
        // The others need the vote of the one follower that still hears the leader.
        cluster.crash((leader + 1) % 5, Unflushed::Kept).await;
        let cut = |from, to| {
            let way = (Some(cluster.address(from)), Some(cluster.address(to)));
            (way, Fault::Delay(100 * PATIENCE))
        };
        let faults = [leader + 2, leader + 3].map(|other| [cut(leader, other), cut(other, leader)]);
        cluster.network.set_faults(faults.as_flattened());
        sleep(Duration::from_millis(500)).await;
        timeout(PAUSE_MAX, cluster.publish_large()).await.unwrap();
    });
}

#[test]
fn a_large_entry_crosses_a_slow_link_once() {
    const ENTRY_BYTES: usize = 6 << 20;
    simulate(async {
        let (cluster, _) = Cluster::settled(3).await;
        let (terms, before) = (cluster.terms(), cluster.network.carried_bytes());
        cluster
            .network
            .set_faults(&[((None, None), Fault::BytesPerSecond(200_000))]);
        cluster
            .agree(cluster.publish(&"x".repeat(ENTRY_BYTES)).await.index)
            .await;
        let carried = cluster.network.carried_bytes() - before;
        assert!(carried < 3 * ENTRY_BYTES, "{carried} bytes");
        assert_eq!(cluster.terms(), terms);
    });
}

#[test]
fn only_bytes_that_arrive_count_as_a_transfer() {
    for (fault, is_transfer) in [(Fault::BytesPerSecond(200_000), true), (Fault::WrongMtu, false)] {
        simulate(async {
            let (cluster, _) = Cluster::settled(3).await;
            cluster.network.set_faults(&[((None, None), fault)]);
            let body = "x".repeat(6 << 20);
            assert!(timeout(STALLED_AFTER, cluster.publish(&body)).await.is_err());
            for _ in 0..15 {
                sleep(Duration::from_secs(1)).await;
                for node in cluster.nodes() {
                    assert_eq!(node.waits_for_transfer(false), is_transfer, "{fault:?}");
                }
            }
        });
    }
}

#[test]
fn a_node_whose_disk_is_stuck_follows_its_successor_and_is_stalled() {
    simulate(async {
        let (cluster, stuck) = Cluster::settled(3).await;
        cluster.places[stuck].latency.store(600_000, Ordering::SeqCst);
        for _ in 0..20 {
            timeout(PAUSE_MAX, cluster.publish_large()).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
        let (node, leader) = (cluster.node(stuck), cluster.node(cluster.leader().await));
        let (health, status) = (node.health(), node.status());
        assert!(health.is_stalled);
        assert_eq!(health.stuck_disk, Some(DiskOperation::Flush));
        assert_eq!(status.role, Role::Follower);
        assert_eq!(status.leader.map(|it| it.node_id), Some(leader.node_id()));
    });
}

#[test]
fn a_network_that_keeps_pausing_settles_on_one_leader_and_the_timeout_shrinks_again() {
    simulate(async {
        let (cluster, leader) = Cluster::settled(3).await;
        let mut terms = Vec::new();
        for _ in 0..40 {
            cluster.network.set_delay(Duration::from_millis(900));
            sleep(Duration::from_millis(200)).await;
            cluster.network.set_delay(Duration::ZERO);
            sleep(Duration::from_millis(2_500)).await;
            terms.extend(cluster.terms().into_iter().max());
        }
        assert_eq!(terms[3], terms[39], "{terms:?}");
        assert!(!cluster.node(leader + 1).recent_delay().is_zero());
        sleep(3 * PATIENCE).await;
        assert!(cluster.nodes().all(|node| node.recent_delay().is_zero()));
    });
}

#[test]
fn an_idle_cluster_sends_no_probes_also_while_a_node_is_down() {
    simulate(async {
        let (mut cluster, leader) = Cluster::settled(3).await;
        cluster.crash((leader + 1) % 3, Unflushed::Kept).await;
        cluster.publish_large().await;
        sleep(STALLED_AFTER).await;
        let before = cluster.network.carried_bytes();
        sleep(Duration::from_secs(10)).await;
        // Two nodes that probe would send 200 KB.
        let carried = cluster.network.carried_bytes() - before;
        assert!(carried < 50_000, "{carried} bytes");
    });
}
