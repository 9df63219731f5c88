//! Starts an election when the leader is silent, and early when its process has died.
//!
//! openraft's lease is fixed, so it is configured as the longest, and this module ends it by the [adaptive one](Contact). Normally a
//! follower waits for that lease plus a random time. But when the leader's process dies,
//! the kernel closes its connections at once and refuses new ones. So if an append stream ends and no
//! request follows, this node dials the leader. If the connection is refused, it drops the leader's lease and starts
//! a pre-vote. Commits and reads are confirmed by a majority and do not rely on that lease. A false alarm costs one
//! rejected pre-vote round, because the other voters still honour the lease. A frozen or partitioned leader is
//! detected by the election timeout.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use crate::config::Config;
use crate::election::contact::Contact;
use crate::environment::transport::Transport;
use crate::network::pool::Pool;
use crate::types::Raft;

/// Most rounds for one dead leader, before the ordinary timeout takes over.
const ROUNDS: u32 = 8;
/// The time for a dying process to close its port, and for the other voters to notice.
const CLOSE_DELAY: Duration = Duration::from_millis(5);

/// Runs until the node stops.
pub(crate) async fn run(raft: Raft, contact: Arc<Contact>, pool: Pool, config: Config) {
    tokio::join!(biased; watch_silence(&raft, &contact, &config), watch_streams(&raft, &contact, &pool, &config));
}

/// Makes openraft forget the lease of its leader, so that it takes part in an election. A leader keeps its own.
pub(crate) async fn end_lease(raft: &Raft) {
    let (state, vote) = {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.state, metrics.vote)
    };
    if vote.committed && state != ServerState::Leader {
        // A transfer to no node does only that. No node has the id 0. It fails only if this node stops.
        drop(
            raft.handle_transfer_leader(TransferLeaderRequest::new(vote, 0, None))
                .await,
        );
    }
}

/// The election timer.
async fn watch_silence(raft: &Raft, contact: &Contact, config: &Config) {
    let mut earliest = Instant::now() + contact.lease;
    loop {
        let wait = rand::random_range(config.election_timeout_min..config.election_timeout_max);
        let due = || contact.lease_end().map_or(earliest, |end| end.max(earliest)) + wait;
        while Instant::now() < due() {
            // A transfer ends the lease at once.
            tokio::time::sleep_until(due().min(Instant::now() + wait)).await;
        }
        if raft.runtime_config().is_elect_enabled()
            && raft.server_metrics().borrow_watched().state != ServerState::Leader
        {
            end_lease(raft).await;
            // openraft ignores it on a node that does not vote.
            drop(raft.trigger().elect(true).await);
        }
        earliest = Instant::now();
    }
}

async fn watch_streams(raft: &Raft, contact: &Contact, pool: &Pool, config: &Config) {
    loop {
        contact.stream_ended.notified().await;
        let Some((leader, ended)) = contact.take_ended() else {
            continue;
        };
        for after in [CLOSE_DELAY, config.heartbeat / 3, config.heartbeat * 3 / 2] {
            tokio::time::sleep_until(ended + after).await;
            // Streams also end in normal operation, and then requests continue.
            if contact
                .heard_at(leader)
                .is_some_and(|at| at > ended + CLOSE_DELAY)
            {
                break;
            }
            campaign(raft, contact, pool, config, leader).await;
        }
    }
}

/// Stands for election for as long as that node is the leader and its port refuses connections.
async fn campaign(raft: &Raft, contact: &Contact, pool: &Pool, config: &Config, leader: u64) {
    let following = || {
        let metrics = raft.server_metrics().borrow_watched().clone();
        (metrics.current_leader == Some(leader)).then_some(metrics)
    };
    for round in 0..ROUNDS {
        let Some(metrics) = following() else { return };
        let membership = metrics.membership_config.membership();
        let Some(member) = membership.get_node(&leader) else {
            return;
        };
        let address = pool.dial(Some(leader), &member.peer_address);
        if !is_refused(&*config.transport, &address, config.heartbeat).await {
            return;
        }
        if round == 0 {
            tracing::info!(
                leader,
                "the leader's port refuses connections: standing for election early"
            );
        }
        contact.died(metrics.vote.leader_id);
        end_lease(raft).await;
        // Voters stand in the order of their ids, each with time for two round trips and their flushes.
        let ahead = membership
            .voter_ids()
            .filter(|id| *id != leader && *id < metrics.id);
        let ahead = ahead.fold(Duration::ZERO, |wait, _| wait + config.heartbeat / 3);
        tokio::time::sleep(CLOSE_DELAY + ahead).await;
        if following().is_none() || raft.trigger().elect(true).await.is_err() {
            return;
        }
        let jitter = rand::random_range(0..=config.heartbeat.as_millis() as u64 / 2);
        tokio::time::sleep(config.heartbeat / 2 + Duration::from_millis(jitter)).await;
    }
}

/// True only if the connection was actively refused.
pub(crate) async fn is_refused(transport: &dyn Transport, address: &str, limit: Duration) -> bool {
    match tokio::time::timeout(limit, transport.connect(address)).await {
        Ok(Err(error)) => error.kind() == std::io::ErrorKind::ConnectionRefused,
        Ok(Ok(_)) | Err(_) => false,
    }
}
