//! What causes an election, and how soon.

use super::*;

/// From below the election timeout to far above it.
const FLUSHES_MS: [u64; 8] = [100, 200, 300, 400, 500, 700, 1_200, 2_000];

impl Cluster {
    pub(super) fn terms(&self) -> Vec<u64> {
        self.nodes().map(|node| node.status().term).collect()
    }
}

#[test]
fn slow_disks_cause_no_election_also_while_the_log_is_purged() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let before = cluster.terms();
        for place in &cluster.places {
            place.latency.store(2_500, Ordering::SeqCst);
        }
        for _ in 0..5 {
            cluster.publish("slow").await;
            for node in cluster.nodes() {
                node.snapshot().await.unwrap();
            }
        }
        assert_eq!(cluster.terms(), before);
    });
}

#[test]
fn a_slow_disk_is_measured_but_one_slow_flush_is_not() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        cluster.propose(declare(), &[]).await;
        let mut measured = Vec::new();
        // The flush of an entry, and the later one of the commit index.
        for (first_ms, later_ms) in [(2, 2), (2, 2), (2, 2), (900, 2), (2, 2), (2, 2), (500, 500)] {
            cluster.places[0].latency.store(first_ms, Ordering::SeqCst);
            cluster.publish("one flush").await;
            cluster.places[0].latency.store(later_ms, Ordering::SeqCst);
            tokio::time::sleep(Duration::from_secs(3)).await;
            measured.extend(cluster.nodes().filter_map(Consensus::recent_flush));
        }
        assert_eq!(measured.pop(), Some(Duration::from_millis(500)));
        assert!(
            measured.iter().all(|flush| flush.as_millis() <= 2),
            "{measured:?}"
        );
    });
}

#[test]
fn elections_on_slow_disks_end_within_fifteen_flushes() {
    for (nodes, flush_ms) in [3, 5]
        .into_iter()
        .flat_map(|nodes| FLUSHES_MS.map(|ms| (nodes, ms)))
    {
        simulate(async {
            let mut cluster = Cluster::start(nodes).await;
            cluster.propose(declare(), &[]).await;
            for place in &cluster.places {
                place.latency.store(flush_ms, Ordering::SeqCst);
            }
            for _ in 0..3 {
                cluster.agree(cluster.publish("before").await.index).await;
                let leader = cluster.leader().await;
                cluster.crash(leader, Unflushed::Kept).await;
                let began = Instant::now();
                cluster.publish("after").await;
                let took = began.elapsed();
                assert!(
                    took <= Duration::from_millis(15 * flush_ms),
                    "{took:?} of virtual time with {nodes} nodes and flushes of {flush_ms} ms"
                );
                cluster.start_node(leader).await;
            }
        });
    }
}

#[test]
fn an_election_ends_when_only_one_of_the_remaining_disks_is_slow() {
    for (slow, flush_ms) in [1, 2]
        .into_iter()
        .flat_map(|slow| FLUSHES_MS.map(|ms| (slow, ms)))
    {
        simulate(async {
            let mut cluster = Cluster::start(3).await;
            cluster.agree(cluster.propose(declare(), &[]).await.index).await;
            let leader = cluster.leader().await;
            cluster.places[(leader + slow) % 3]
                .latency
                .store(flush_ms, Ordering::SeqCst);
            cluster.crash(leader, Unflushed::Kept).await;
            let began = Instant::now();
            cluster.publish("after").await;
            let took = began.elapsed();
            assert!(
                took <= Duration::from_millis(15 * flush_ms),
                "{took:?} of virtual time with flushes of {flush_ms} ms"
            );
        });
    }
}

#[test]
fn leadership_is_handed_over_on_slow_disks() {
    for flush_ms in FLUSHES_MS {
        simulate(async {
            let cluster = Cluster::start(3).await;
            cluster.propose(declare(), &[]).await;
            for place in &cluster.places {
                place.latency.store(flush_ms, Ordering::SeqCst);
            }
            cluster.publish("the first slow flush").await;
            cluster.agree(cluster.publish("before").await.index).await;
            let from = cluster.leader().await;
            let node = |at: usize| cluster.places[at % 3].node.as_ref().unwrap();
            let handed_over = node(from).transfer_leader(Some(node(from + 1).node_id())).await;
            assert_eq!(handed_over, Ok(()), "flushes of {flush_ms} ms");
            cluster.publish("after").await;
            assert_eq!(cluster.leader().await, (from + 1) % 3, "flushes of {flush_ms} ms");
        });
    }
}

#[test]
fn responses_that_take_longer_than_a_heartbeat_interval_renew_the_lease() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let leader = cluster.places[cluster.leader().await].node.as_ref().unwrap();
        let mut leadership = leader.leadership().clone();
        leadership.mark_unchanged();

        cluster.network.set_delay(Config::default().heartbeat * 3 / 5);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert!(!leadership.has_changed().unwrap(), "{:?}", leadership.borrow());
    });
}

#[test]
fn a_leader_whose_disk_alone_is_stuck_hands_over() {
    simulate(async {
        let cluster = Cluster::start(3).await;
        cluster.propose(declare(), &[]).await;
        let (stuck, began) = (cluster.leader().await, Instant::now());
        cluster.places[stuck].latency.store(600_000, Ordering::SeqCst);
        while cluster.leader().await == stuck {
            assert!(began.elapsed() < Duration::from_secs(10));
            let _ = tokio::time::timeout(Duration::from_secs(1), cluster.publish("by the followers")).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        cluster.publish("under the next leader").await;
    });
}

#[test]
fn a_leader_whose_port_refuses_is_replaced_without_waiting_for_its_lease() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        cluster.propose(declare(), &[]).await;
        for _ in 0..10 {
            cluster.agree(cluster.publish("before").await.index).await;
            let leader = cluster.leader().await;
            cluster.crash(leader, Unflushed::Kept).await;
            let began = Instant::now();
            cluster.publish("after").await;
            let took = began.elapsed();
            assert!(
                took < Config::default().election_timeout_max / 2,
                "{took:?} of virtual time"
            );
            cluster.start_node(leader).await;
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    });
}
