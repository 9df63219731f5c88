//! A long apply causes no election.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::ids::NodeId;
use quorate_raft::{Consensus, Journal, Observed, Observer};
use tokio::sync::oneshot;
use tonic::service::Routes;

use crate::cluster::{Cluster, declare, wait_for};

/// Holds its node's runtime for several election timeouts, once, when told to.
#[derive(Default)]
struct Slow(AtomicBool);

impl Observer for Slow {
    fn opened(&self, _: NodeId, _: Journal) {}
    fn applied(&self, _: Observed<'_>, _: &StateMachine) {
        if self.0.swap(false, Ordering::SeqCst) {
            std::thread::sleep(Duration::from_secs(4));
        }
    }
    fn restored(&self, _: u64, _: u64, _: &StateMachine) {}
    fn keep(&self, _: u64) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_stays_while_all_nodes_apply_one_entry_for_seconds() {
    let mut cluster = Cluster::new(3);
    let (mut observers, mut running) = (Vec::new(), Vec::new());
    for place in &mut cluster.places {
        // Slack for a loaded test machine.
        place.config.election_timeout_max = Duration::from_millis(700);
        let (config, observer) = (place.config.clone(), Arc::new(Slow::default()));
        let ((started, node), (stop, stopped)) = (oneshot::channel(), oneshot::channel::<()>());
        observers.push(observer.clone());
        // One thread for each node, as a server has on two cores.
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let node = Consensus::start(config, observer, Routes::default())
                    .await
                    .unwrap();
                assert!(started.send(node.clone()).is_ok());
                let _ = stopped.await;
                node.abandon().await;
            });
        });
        place.node = Some(node.await.unwrap());
        running.push((stop, thread));
    }
    let before = cluster.propose(&[declare()]).await;
    cluster.agree(before.index).await;

    observers
        .iter()
        .for_each(|slow| slow.0.store(true, Ordering::SeqCst));
    cluster.propose(&[declare()]).await;
    let all_began = || {
        observers
            .iter()
            .all(|slow| !slow.0.load(Ordering::SeqCst))
            .then_some(())
    };
    wait_for("every node to apply it", all_began).await;
    let after = cluster.propose(&[declare()]).await;
    cluster.agree(after.index).await;
    assert_eq!(after.term, before.term);

    for (stop, thread) in running {
        drop(stop);
        thread.join().unwrap();
    }
}
