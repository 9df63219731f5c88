//! Node liveness: reports to the state machine which nodes are up, silent or down.
//!
//! A starting node proposes `NodeUp` with its new incarnation, so that the sessions of its previous
//! incarnation can end. The leader proposes `NodeSilent` for a node that has not responded for
//! [`SILENT_AFTER`]. This stops deliveries to connections that may be dead, where each expired lease would
//! use up a delivery attempt. After [`Config::node_down_after`] the leader proposes `NodeDown`, which
//! releases the leases of that node's sessions.
//!
//! A node whose peer port refuses connections is known to be gone. `NodeGone` then ends its sessions that no client can
//! resume, without that wait. The leader looks for such nodes, and so does each new connection before its first
//! command, because its client may be back sooner than the leader notices. The leader verifies a follower's finding.
//!
//! Each node also ends its own sessions that have lost their connection: either the client did not reconnect
//! after a leader change, or an attach or a close got no response.
//!
//! [`Config::node_down_after`]: crate::Config::node_down_after

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::command::Command;
use quorate_core::ids::{ShardId, Token};
use tokio::sync::mpsc;

use crate::common::caller::Route;
use crate::shard::Shard;
use crate::shard::forward;

/// Deliveries to a node stop after it has been silent for this long, a few heartbeats, plus the group's recent delay.
/// A false alarm costs a connected client only the time of a resume.
const SILENT_AFTER: Duration = Duration::from_secs(1);

const PROPOSE_WITHIN: Duration = Duration::from_secs(1);
const RELEASE_WITHIN: Duration = Duration::from_secs(30);

/// How often the leader looks for nodes that are gone, and how long a node may take to show that it is not.
const GONE_CHECK: Duration = Duration::from_millis(250);

/// Announces this node's new incarnation.
pub(crate) async fn announce(shard: Arc<Shard>) {
    let command = Command::NodeUp {
        node: shard.consensus.node_id(),
        incarnation: shard.consensus.incarnation(),
    };
    if let Some(index) = shard
        .propose_own(command, Duration::from_secs(365 * 24 * 3600))
        .await
    {
        shard.dispatch().wait_applied(index).await;
        shard.announced.send_replace(true);
    }
}

/// While leading, looks for nodes that have gone silent.
pub(crate) async fn watch(shard: Arc<Shard>, down_after: Duration) {
    let often = (down_after / 10).max(Duration::from_millis(100));
    let mut interval = tokio::time::interval(often.min(SILENT_AFTER / 4));
    let mut leading_since = None;
    let mut reported_silent = BTreeSet::new();
    let mut looked_at = shard.consensus.clock().now();
    loop {
        interval.tick().await;
        let now = shard.consensus.clock().now();
        // While this process was frozen, it could not hear the others.
        let was_frozen =
            now.saturating_duration_since(std::mem::replace(&mut looked_at, now)) >= SILENT_AFTER;
        if was_frozen || shard.clock.now().is_none() {
            leading_since = None;
            reported_silent.clear();
            continue;
        }
        // A new leader has no acknowledgements yet, so it counts silence from the start of its leadership.
        let leading = now.saturating_duration_since(*leading_since.get_or_insert(now));
        if leading < down_after.min(SILENT_AFTER) {
            continue;
        }
        let mut known = shard
            .consensus
            .with_state(quorate_core::StateMachine::nodes_with_sessions);
        known.retain(|(node, _)| *node != shard.consensus.node_id());
        if known.is_empty() {
            continue;
        }
        let members = shard.consensus.status().members;
        for life in known {
            let (node, incarnation) = life;
            let member = members.iter().find(|member| member.node_id == node);
            let ack_age = member.and_then(|member| member.ack_age);
            let silence = ack_age.map_or(leading, |age| age.min(leading));
            let command = if silence >= down_after {
                tracing::warn!(node = node.0, "a node is down: ending its sessions");
                Command::NodeDown { node, incarnation }
            } else if silence < SILENT_AFTER + shard.consensus.recent_delay() {
                reported_silent.remove(&life);
                continue;
            } else if reported_silent.insert(life) {
                tracing::info!(
                    node = node.0,
                    "a node is silent: pausing deliveries to its sessions"
                );
                Command::NodeSilent { node, incarnation }
            } else {
                continue;
            };
            // A later leader may hear that node.
            if !shard.propose_own_as_leader(command, PROPOSE_WITHIN).await {
                reported_silent.remove(&life);
            }
            // A slow proposal is no freeze, but time beyond its timeout is.
            looked_at = shard.consensus.clock().now().min(looked_at + PROPOSE_WITHIN);
        }
    }
}

/// While leading, ends the sessions of nodes that are gone.
pub(crate) async fn watch_processes(shard: Arc<Shard>) {
    loop {
        tokio::time::sleep(GONE_CHECK).await;
        if shard.is_leading() {
            for command in gone_nodes(&shard).await {
                tracing::info!(
                    ?command,
                    "a node's port refuses connections: ending the sessions of its connections"
                );
                shard.propose_own(command, PROPOSE_WITHIN).await;
            }
        }
    }
}

/// A `NodeGone` for each other node that has sessions of connections and whose process has ended. It asks over an
/// existing connection first, so that a running node is not dialled.
pub(crate) async fn gone_nodes(shard: &Shard) -> Vec<Command> {
    let mut nodes: Vec<_> = shard
        .consensus
        .with_state(|state| state.nodes_with_connections().collect());
    nodes.retain(|(node, ..)| *node != shard.consensus.node_id());
    let checks = nodes.into_iter().map(async |(node, incarnation, session)| {
        let holds = tokio::time::timeout(GONE_CHECK, forward::holds_session(shard, node, session)).await;
        let is_gone = holds != Ok(true) && shard.consensus.is_process_gone(node).await;
        is_gone.then_some(Command::NodeGone { node, incarnation })
    });
    // Discarded: None is a node that runs.
    join_all(checks).await.into_iter().flatten().collect()
}

/// Ends sessions of this node that have been without a connection for `grace`.
///
/// A replica detaches them at its second look. Their origins attach again at each change of leader, and give up on an attach
/// that can still be applied. Its consumers would then use up the attempts of messages that reach nobody.
pub(crate) async fn end_abandoned(shard: Arc<Shard>, grace: Duration) {
    let node = shard.consensus.node_id();
    let is_replica = shard.consensus.shard() != ShardId::ROOT;
    let often = if is_replica {
        grace.min(2 * SILENT_AFTER)
    } else {
        grace
    };
    let mut interval = tokio::time::interval((often / 4).max(Duration::from_millis(100)));
    // Keyed by session and epoch, because a later attach is another connection.
    let mut abandoned_since = BTreeMap::new();
    loop {
        interval.tick().await;
        // No client can come back while there is no leader.
        if !shard.consensus.hears_leader() {
            abandoned_since.clear();
            continue;
        }
        let incarnation = shard.incarnation();
        let mut here = shard
            .consensus
            .with_state(|state| Vec::from_iter(state.sessions_on(node)));
        // Most sessions have a connection, and need no second read of the state.
        here.retain(|session| !shard.dispatch().holds(*session));
        let now = shard.consensus.clock().now();
        abandoned_since = here
            .into_iter()
            .filter_map(|session| shard.consensus.with_state(|state| state.session(session)))
            .filter(|session| session.incarnation == incarnation && session.node == node)
            .map(|session| (session.id, session.epoch))
            // It may have been attached again since.
            .filter(|(session, _)| !shard.dispatch().holds(*session))
            .map(|key| (key, abandoned_since.get(&key).copied().unwrap_or(now)))
            .collect();
        for ((session, epoch), since) in &abandoned_since {
            if now.duration_since(*since) >= grace {
                tracing::info!(
                    session = session.0,
                    "ending a session whose client did not reconnect"
                );
                let (session, epoch) = (*session, *epoch);
                shard
                    .propose_own(
                        Command::InterruptSession { session, epoch },
                        Duration::from_secs(10),
                    )
                    .await;
            } else if is_replica
                && *since < now
                && shard
                    .consensus
                    .with_state(|state| state.detached_epoch(*session).is_none())
            {
                let detach = Command::DetachSession {
                    session: *session,
                    epoch: *epoch,
                };
                shard.propose_own(detach, PROPOSE_WITHIN).await;
            }
        }
    }
}

/// Releases leases that were granted to callers who have stopped waiting.
pub(crate) async fn release_unclaimed(
    shard: Arc<Shard>,
    mut unclaimed: mpsc::UnboundedReceiver<(Route, Vec<Token>)>,
) {
    while let Some((route, tokens)) = unclaimed.recv().await {
        let command = Command::release(tokens);
        if route != Route::Redirect {
            shard.propose_own(command, RELEASE_WITHIN).await;
            continue;
        }
        // The caller may have got these leases by a retry at a later leader, so only this node's leadership releases them.
        shard.propose_own_as_leader(command, RELEASE_WITHIN).await;
    }
}
