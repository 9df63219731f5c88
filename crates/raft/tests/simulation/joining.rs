//! Nodes under an orchestrator: their names are stale for a while, and empty ones join by themselves.

use super::*;

impl Cluster {
    async fn empty(&mut self, at: usize) {
        self.crash(at, Unflushed::Lost).await;
        self.places[at].disk.wipe();
    }

    /// The peer addresses of the voters, in each running node's view, by name.
    fn addresses(&self) -> Vec<Vec<(String, String)>> {
        let of = |node: &Consensus| {
            let voters = node.status().members.into_iter().filter(|member| member.voter);
            let mut addresses = Vec::from_iter(voters.map(|member| (member.name, member.peer_address)));
            addresses.sort();
            addresses
        };
        self.nodes().map(of).collect()
    }
}

#[test]
fn stale_names_change_no_member_and_are_resolved_again() {
    simulate(async {
        let mut cluster = Cluster::start(3).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let (before, [one, other]) = (cluster.addresses(), [0, 1].map(|at| cluster.places[at].address));
        cluster.network.set_stale_names(&[(one, other), (other, one)]);
        for at in [0, 1] {
            cluster.crash(at, Unflushed::Kept).await;
            cluster.start_node(at).await;
        }
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(cluster.addresses(), before);

        cluster.network.set_stale_names(&[]);
        cluster.agree(cluster.publish("on all three").await.index).await;
        cluster.crash(2, Unflushed::Kept).await;
        cluster.agree(cluster.publish("on the two").await.index).await;
        assert_eq!(cluster.addresses(), before[..2]);
    });
}

#[test]
fn empty_nodes_replace_their_predecessors_at_the_same_time() {
    simulate(async {
        let mut cluster = Cluster::start(5).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let before = cluster.addresses();
        cluster.auto_join = true;
        for at in [0, 1] {
            cluster.empty(at).await;
            cluster.start_node(at).await;
        }
        let votes = |node: &Consensus| matches!(node.status().role, Role::Leader | Role::Follower);
        let is_done = || cluster.nodes().all(votes) && cluster.addresses() == before;
        wait_for("five voters", || is_done().then_some(())).await;
    });
}

#[test]
fn an_empty_node_does_not_replace_the_member_whose_stale_name_leads_to_it() {
    simulate(async {
        let mut cluster = Cluster::start(5).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        let (before, [empty, absent]) = (cluster.addresses(), [0, 1].map(|at| cluster.places[at].address));
        cluster.auto_join = true;
        cluster.crash(1, Unflushed::Kept).await;
        cluster.empty(0).await;
        cluster
            .network
            .set_stale_names(&[(absent, empty), (empty, absent)]);
        cluster.start_node(0).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(cluster.addresses()[1..], before[2..]);
    });
}

#[test]
fn empty_nodes_found_no_second_cluster_while_a_member_runs() {
    simulate(async {
        let mut cluster = Cluster::start(5).await;
        cluster.agree(cluster.propose(declare(), &[]).await.index).await;
        // Their list is from before the cluster grew.
        (cluster.auto_join, cluster.listed) = (true, 3);
        for at in 0..3 {
            cluster.empty(at).await;
        }
        for at in 0..3 {
            cluster.start_node(at).await;
        }
        tokio::time::sleep(Duration::from_secs(30)).await;
        // If the leader has survived, it may have begun to add one of them before it stepped down.
        let original = cluster.nodes().last().unwrap().status().cluster_id;
        for status in cluster.nodes().take(3).map(Consensus::status) {
            let state = (status.role, status.cluster_id);
            assert!(matches!(status.role, Role::Waiting | Role::Learner), "{state:?}");
            assert!([None, original].contains(&status.cluster_id), "{state:?}");
        }
    });
}
