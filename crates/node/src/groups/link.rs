//! This node's way to one shard's leader, whether or not it has a replica, and the leader's end of it.
//!
//! Every command for a shard goes through the [pipeline](crate::pipeline) of its link, which keeps it in order and
//! retries it under one request id. A shard without a majority therefore holds up no other.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::ids::{NodeId, ShardId};
use quorate_mutants::mutant;
use quorate_raft::{Leadership, Waits};
use tokio::sync::watch;
use tokio::time::Instant;

use super::RaftGroups;
use super::member::Member;
use super::pipeline::Pipeline;
use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::common::wait;
use crate::shard::batcher::Committed;
use crate::shard::forward::{self, Decided, IdleStreams, Submission};

/// Longer than an election, while the leaders' leases have their least length.
const ELECTION_TIME_MIN: Duration = Duration::from_secs(2);

pub(crate) struct Link {
    pub(crate) shard: ShardId,
    /// As the [reports](super::reports) have it. The leader is named by its node's id in the root.
    pub(crate) leadership: watch::Sender<Leadership>,
    /// Those that this node has sent to the leader.
    pub(crate) commands: Waits,
    pipeline: Arc<Pipeline>,
    stream: IdleStreams,
}

/// A link with the task of its pipeline.
pub(super) struct Connected {
    pub(super) link: Arc<Link>,
    _task: Task,
}

impl Link {
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leadership
            .borrow()
            .leader
            .as_ref()
            .map(|leader| leader.node_id)
    }

    /// Whether no command is in its pipeline, or on the way there. The caller must hold the lock of the links.
    pub(super) fn is_idle(&self) -> bool {
        // The link and its task have one reference each.
        Arc::strong_count(&self.pipeline) <= 2 && self.pipeline.is_empty()
    }

    /// Sends requests to the leader once.
    pub(crate) async fn attempt(
        &self,
        groups: &RaftGroups,
        submission: &Submission,
        give_up_at: Instant,
    ) -> Result<Decided, BrokerError> {
        if submission.proposal.requests.is_empty() {
            return Ok(Decided::nothing(0));
        }
        let (root, leader) = (
            &groups.root().consensus,
            self.leader().ok_or(BrokerError::NoLeader)?,
        );
        let revision = groups.revision_of(self.shard);
        let mut decided = if leader == root.node_id() {
            groups
                .decide_in_shard(self.shard, revision, submission.clone())
                .await?
        } else {
            let to = forward::Addressee {
                group: root,
                node: leader,
                stream: &self.stream,
                shard: self.shard,
                revision,
            };
            forward::send(to, submission, give_up_at).await?
        };
        let Committed { outcomes, .. } = &mut decided.committed;
        outcomes
            .iter_mut()
            .flatten()
            .for_each(|reply| reply.map_message_ids(|id| id.in_shard(self.shard)));
        Ok(decided)
    }
}

impl RaftGroups {
    /// The link to a shard. That of a deleted shard is dropped when its commands have gone to their new groups.
    pub(crate) fn link(&self, shard: ShardId) -> Arc<Link> {
        if let Some(connected) = self.shards().links.read().get(&shard) {
            return connected.link.clone();
        }
        let mut links = self.shards().links.write();
        let connected = links.entry(shard).or_insert_with(|| {
            let (pipeline, commands) = Pipeline::new();
            let link = Arc::new(Link {
                shard,
                leadership: watch::Sender::new(self.leadership_of(shard)),
                commands: Waits::default(),
                pipeline,
                stream: IdleStreams::default(),
            });
            let _task = Task::spawn(commands.run(self.clone(), Some(link.clone())));
            Connected { link, _task }
        });
        connected.link.clone()
    }

    /// The links that this node has used.
    pub(super) fn used_links(&self) -> Vec<Arc<Link>> {
        let links = self.shards().links.read();
        links.values().map(|connected| connected.link.clone()).collect()
    }

    /// The pipeline to a group's leader.
    pub(super) fn pipeline(&self, shard: ShardId) -> Arc<Pipeline> {
        if shard == ShardId::ROOT {
            return self.0.pipeline.clone();
        }
        loop {
            // Under the lock, so that the link is not dropped as idle.
            if let Some(connected) = self.shards().links.read().get(&shard) {
                return connected.link.pipeline.clone();
            }
            self.link(shard);
        }
    }

    /// Whether this node knows a leader of a group.
    pub(crate) fn has_leader(&self, group: ShardId) -> bool {
        match group {
            ShardId::ROOT => self.root().consensus.hears_leader(),
            shard => self.link(shard).leader().is_some(),
        }
    }

    /// How long to wait for a group to replace its leader. It grows with the leases, as far as this node knows them.
    pub(crate) fn election_time(&self, group: ShardId) -> Duration {
        let of_replica = self
            .replica(group)
            .map(|replica| replica.consensus().recent_delay());
        ELECTION_TIME_MIN
            + self
                .root()
                .consensus
                .recent_delay()
                .max(of_replica.unwrap_or(Duration::ZERO))
    }

    /// Waits out an election. A shard that has had no leader for longer delays no caller.
    pub(crate) async fn wait_for_leader(&self, shard: ShardId) -> Result<NodeId, BrokerError> {
        let link = self.link(shard);
        let mut leadership = link.leadership.subscribe();
        let known = leadership.wait_for(|now| now.leader.is_some());
        let until = self.leaderless_since(shard) + self.election_time(shard);
        wait::until(until, known).await;
        link.leader().ok_or(BrokerError::ShardUnavailable(shard))
    }

    /// Fails if there are shards, and none has a leader.
    pub(crate) async fn wait_for_any_leader(&self, shards: &[ShardId]) -> Result<(), BrokerError> {
        if shards.is_empty() {
            return Ok(());
        }
        let leaders = shards
            .iter()
            .map(|shard| Box::pin(async { self.wait_for_leader(*shard).await }));
        futures_util::future::select_ok(leaders).await.map(drop)
    }

    /// The revision of the definitions that a shard should have, as far as this node knows.
    pub(crate) fn revision_of(&self, shard: ShardId) -> u64 {
        self.look_at_placements(|all| all.of_shard(shard).map_or(0, |placement| placement.revision))
    }

    /// On a shard's leader: a client of that node waits for its replica, if it has one.
    pub(crate) fn replicate_promptly_in(&self, shard: ShardId, node: NodeId) {
        let id = self.look_at_placements(|all| all.shards.get(&shard)?.on(node)?.id);
        if let Some((replica, id)) = self.replica(shard).zip(id) {
            replica.consensus().replicate_promptly_to(id);
        }
    }

    /// On a shard's leader: decides on requests that were routed by this revision of the definitions.
    pub(crate) async fn decide_in_shard(
        &self,
        shard: ShardId,
        revision: u64,
        submission: Submission,
    ) -> Result<Decided, BrokerError> {
        let replica = self.replica(shard).filter(|replica| replica.shard().is_leading());
        let replica = replica.ok_or(BrokerError::NoLeader)?;
        replica.check_serving()?;
        if mutant!("shards-wait-for-root") {
            self.root().catch_up().await?;
        }
        let decide = |replica: Member| async move {
            replica.wait_for_definitions(revision).await?;
            let ids = submission.ids_of_calls();
            let mut decided = replica
                .authorize_and_propose(submission, replica.shard().deadline())
                .await?;
            replica.check_retries(&ids, &mut decided).await;
            Ok(decided)
        };
        replica.on_own_thread(decide).await
    }
}

impl Member {
    /// Waits until this replica has the definitions of a revision, and those that this node's root has.
    pub(crate) async fn wait_for_definitions(&self, revision: u64) -> Result<(), BrokerError> {
        let own = self.groups.revision_of(self.consensus().shard());
        self.wait_for_revision(revision.max(own).max(1)).await
    }

    /// Waits until this replica has the definitions of a revision. This node's root then has them too.
    pub(super) async fn wait_for_revision(&self, wanted: u64) -> Result<(), BrokerError> {
        let wanted = if mutant!("bind-not-awaited") { 1 } else { wanted };
        // This node's root may have to elect a leader first.
        let within = self.groups.election_time(self.consensus().shard());
        let defined = self
            .shard()
            .wait_for(within, |state: &StateMachine| state.defined_revision() >= wanted);
        defined.await.then_some(()).ok_or(BrokerError::NoLeader)
    }
}
