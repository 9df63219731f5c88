//! Collects the node's status from openraft, the state machine and the store.

use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use quorate_core::ids::{NodeId, Timestamp};

use super::Inner;
use crate::election::leadership::describe;
use crate::machine::state_machine::members;
use crate::status::{MemberStatus, Role, Status};

impl Inner {
    pub(super) fn status(&self) -> Status {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let last_log = self.raft.data_metrics().borrow_watched().last_log;
        let membership = &metrics.membership_config;
        let own = self.identity.node_id;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let (known, standbys) = (members(membership), self.membership.standbys());
        let matched = |id: &u64| {
            metrics
                .replication
                .as_ref()
                .and_then(|all| all.get(id).copied().flatten())
        };
        let acked = |id: &u64| {
            metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(id).copied().flatten())
        };
        let later = self.membership.contact.leader_after(metrics.vote.leader_id);
        let leader = later.map(|it| it.node_id).or(metrics.current_leader);
        let role = match metrics.state {
            _ if *self.shared.removed().borrow() => Role::Removed,
            ServerState::Leader | ServerState::Candidate if later.is_some() => Role::Follower,
            ServerState::Leader => Role::Leader,
            ServerState::Candidate => Role::Candidate,
            ServerState::Follower => Role::Follower,
            ServerState::Learner if standbys.contains(&own) => Role::Standby,
            ServerState::Learner | ServerState::Shutdown if known.contains_key(&own) => Role::Learner,
            ServerState::Learner | ServerState::Shutdown => Role::Waiting,
        };
        let (state_index, state_hash, cluster_time, machine_version) = {
            let broker = self.shared.broker.read();
            (
                broker.index(),
                broker.state_hash(),
                broker.now(),
                broker.machine_version(),
            )
        };
        let disk = self.disk.lock().clone();
        let applied_index = self.shared.applied().map_or(0, |id| id.index);
        let committed_at_start = self.shared.committed_at_start.get();
        let lacks_since_start = committed_at_start.map(|committed| committed.saturating_sub(applied_index));
        let findings = self.findings.borrow().clone();
        Status {
            cluster_id: self.identity.cluster(),
            node_id: NodeId(own),
            role,
            term: later.map_or(metrics.current_term, |it| it.term),
            leader: describe(&self.raft, leader),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            last_log_term: last_log.map_or(0, |id| id.leader_id.term),
            committed_index: metrics.local_committed.map_or(0, |id| id.index),
            applied_index,
            snapshot_index: self.shared.snapshot_index.load(Ordering::Acquire),
            purged_index: metrics.purged.map_or(0, |id| id.index),
            state_index,
            state_hash,
            cluster_time,
            machine_version,
            machine_version_max: self.config.machine_version_max,
            diverged: *self.divergence.borrow(),
            behind: findings
                .behind
                .or(lacks_since_start.filter(|entries| *entries > 0)),
            second_cluster: findings.second_cluster,
            alarm: self.alarm(),
            log_bytes: self.store.log.log_bytes(0),
            disk_bytes: disk.iter().map(|part| part.disk_bytes).sum(),
            disk,
            uptime: self.started.elapsed(),
            members: known
                .into_iter()
                .map(|(id, member)| MemberStatus {
                    node_id: NodeId(id),
                    name: member.name,
                    client_address: member.client_address,
                    peer_address: member.peer_address,
                    voter: voters.contains(&id),
                    standby: standbys.contains(&id),
                    matched_index: matched(&id).map(|at| at.index),
                    ack_age: acked(&id).map(|at| at.elapsed()),
                    leader: leader == Some(id),
                })
                .collect(),
            is_changing_voters: membership.membership().get_joint_config().len() > 1,
            log: self.store.log.stats(),
            journal: self.store.journal.stats(),
            snapshot_bytes: self.store.snapshots.current().map_or(0, |image| image.bytes),
            snapshot_at: match self.shared.snapshot_at.load(Ordering::Acquire) {
                0 => None,
                at => Some(Timestamp(at)),
            },
            leader_changes: self.leader_changes.load(Ordering::Relaxed),
            quorum_ack_age: metrics.last_quorum_acked.map(|at| at.elapsed()),
        }
    }

    pub(super) fn alarm(&self) -> Option<String> {
        let own = self
            .shared
            .alarm
            .lock()
            .as_ref()
            .map(|alarm| alarm.reason.clone());
        own.or_else(|| {
            let findings = self.findings.borrow();
            findings.second_cluster.clone().or_else(|| findings.alarm.clone())
        })
    }
}
