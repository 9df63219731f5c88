//! This node's member of one Raft group, and whether it serves.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::command::LettersOf;
use quorate_core::history::LeaseDetails;
use quorate_core::ids::{ShardId, Token};
use quorate_raft::{Consensus, Role, Status};

use super::RaftGroups;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::shard::COMMIT_WITHIN;
use crate::shard::Shard;

/// A change waits this long for dead letters, and is then refused.
const ROUTED_WITHIN: Duration = Duration::from_secs(30);

/// This node's member of one Raft group: the root, or its replica of a shard. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Member {
    pub(super) groups: RaftGroups,
    /// None is the root.
    replica: Option<Arc<Shard>>,
}

impl RaftGroups {
    pub(crate) fn root_member(&self) -> Member {
        Member {
            groups: self.clone(),
            replica: None,
        }
    }

    /// This node's replica of a shard.
    pub(crate) fn replica(&self, shard: ShardId) -> Option<Member> {
        let replica = self.shards().replicas.read().get(&shard).cloned();
        replica.map(|replica| Member::of_replica(self, replica))
    }

    /// [`replica`](Self::replica) for any Raft group. Every node is a member of the root.
    pub(crate) fn member(&self, shard: ShardId) -> Option<Member> {
        match shard {
            ShardId::ROOT => Some(self.root_member()),
            _ => self.replica(shard),
        }
    }

    /// This node's replicas of shards.
    pub(crate) fn replicas(&self) -> Vec<Member> {
        let replicas = self.shards().replicas.read();
        replicas
            .values()
            .map(|replica| Member::of_replica(self, replica.clone()))
            .collect()
    }
}

impl Member {
    pub(crate) fn of_replica(groups: &RaftGroups, replica: Arc<Shard>) -> Self {
        Self {
            groups: groups.clone(),
            replica: Some(replica),
        }
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        &self.groups
    }

    /// Whether the group is a shard.
    pub(crate) fn is_replica(&self) -> bool {
        self.replica.is_some()
    }

    pub(crate) fn shard(&self) -> &Arc<Shard> {
        self.replica.as_ref().unwrap_or_else(|| self.groups.root())
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.shard().consensus
    }

    /// Refuses, with a redirect if possible, while the node drains or has diverged.
    pub(crate) fn check_running(&self) -> Result<(), BrokerError> {
        if self.groups.is_draining() {
            return Err(self.shard().redirect_or(BrokerError::ShuttingDown));
        }
        self.shard().check_not_diverged()
    }

    /// [`check_running`](Self::check_running) for a client's request, which a standby refuses too.
    pub(crate) fn check_serving(&self) -> Result<(), BrokerError> {
        // During a switch, a standby's replica can still lead a shard.
        if self.groups.is_standby() && !self.is_replica() {
            return Err(self.shard().redirect_or(BrokerError::NoLeader));
        }
        self.check_running()
    }

    /// [`check_serving`](Self::check_serving) for a client that cannot follow a redirect.
    pub(crate) fn check_open(&self) -> Result<(), BrokerError> {
        self.check_serving().map_err(|error| match error {
            BrokerError::NotLeader(_) | BrokerError::NoLeader if self.groups.is_standby() => {
                BrokerError::Standby
            }
            BrokerError::NotLeader(_) => BrokerError::ShuttingDown,
            error => error,
        })
    }

    /// The details of a message that was leased in this group.
    pub(crate) fn lease_details(&self, token: Token, content: &Content) -> Option<LeaseDetails> {
        let sent = content.lease_details.as_deref().map(|details| LeaseDetails {
            wall_offset: self.groups.wall_offset(),
            ..details.clone()
        });
        let details = sent.or_else(|| self.consensus().with_state(|state| state.lease_details(token)))?;
        let counts_only_failures = self.groups.look_at_root(|state| {
            let settings = state
                .name_of_queue(token.queue)
                .and_then(|name| state.settings(name));
            settings.is_some_and(|settings| settings.count_only_failures)
        });
        Some(LeaseDetails {
            failures: counts_only_failures.then_some(token.attempt.saturating_sub(1)),
            ..details
        })
    }

    /// A linearizable read, for which the origin has checked the permissions. The origin's read of the root, in which it found
    /// the queue, was one already.
    pub(crate) async fn read_state<T>(
        &self,
        look: impl FnOnce(&StateMachine) -> T,
    ) -> Result<T, BrokerError> {
        if self.is_replica() {
            self.shard().read_barrier(COMMIT_WITHIN).await?;
        }
        Ok(self.consensus().with_state(look))
    }

    /// Waits until the dead letters that these queues have now are read and routed.
    pub(crate) async fn wait_for_letters(&self, of: &LettersOf) -> Result<(), BrokerError> {
        let now = self.consensus().with_state(StateMachine::now);
        let is_routed = (self.shard()).wait_for(ROUTED_WITHIN, |state| !state.has_unread_letters(of, now));
        is_routed.await.then_some(()).ok_or(BrokerError::Busy(
            "dead letters that this change would lose are still being routed; try again in a moment",
        ))
    }

    /// Ok if this node can serve requests, or redirect them, and is not stalled; otherwise why not.
    pub(crate) fn can_serve(&self) -> Result<(), String> {
        if self.groups.is_draining() {
            return Err("shutting down".to_owned());
        }
        if self.groups.is_standby() && !self.is_replica() {
            return Err("is a standby".to_owned());
        }
        let current = self.shard().check_current();
        match (!self.is_replica()).then(|| self.groups.stall()).flatten() {
            Some(stall) if current.is_ok() || self.groups.fault().is_some() => Err(stall),
            _ => current,
        }
    }

    /// Ok if this node can serve this Raft group, and is one of its voters.
    pub(crate) fn serves_as_voter(&self) -> Result<(), String> {
        self.can_serve()?;
        let Status {
            role,
            is_changing_voters,
            ..
        } = self.consensus().status();
        match role {
            Role::Learner | Role::Standby | Role::Waiting | Role::Removed => {
                Err("is not a voter yet".to_owned())
            }
            _ if is_changing_voters => Err("waits for a change of the voters to end".to_owned()),
            _ => Ok(()),
        }
    }
}
