//! What a shard's leader does besides serving: it applies the root's definitions, makes the wanted replicas the voters and
//! those of standbys learners, returns the leadership to the preferred one, and ends the sessions that the root has ended.

use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_core::command::Command;
use quorate_core::ids::{NodeId, SessionId};
use quorate_core::placement::{PlacementChange, Replica, ShardRecord};
use quorate_mutants::mutant;
use quorate_raft::{MembershipError, Status};
use tokio::time::Instant;

use crate::common::wait;
use crate::groups::Member;
use crate::shard::COMMIT_WITHIN;

const CHECK_EVERY: Duration = Duration::from_millis(500);

const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// How long the other nodes take to learn of a new leader, and to send it the commands that have waited.
const SETTLEMENTS_ARRIVE_WITHIN: Duration = Duration::from_secs(2);

/// A replica that lacks no more entries than this keeps up.
const CAUGHT_UP_ENTRIES: u64 = 1_000;

/// Proposes the difference between the definitions in this node's root and in the replica.
pub(super) async fn define(replica: Member) {
    let (shard, mut changes, mut leadership) = (
        replica.consensus().shard(),
        replica.groups().placement_changes(),
        replica.consensus().leadership(),
    );
    loop {
        let is_behind = replica
            .consensus()
            .with_state(quorate_core::StateMachine::defined_revision)
            < replica.groups().revision_of(shard);
        if is_behind && leadership.borrow_and_update().leading {
            let wanted = replica
                .groups()
                .look_at_root(|root| root.definitions(shard))
                .unwrap_or_default();
            while let Some(define) = replica.consensus().with_state(|state| state.next_define(&wanted)) {
                let letters = (replica.consensus()).with_state(|state| state.letters_affected_by(&define));
                let command = Command::Define(Box::new(define));
                if try_join_all(letters.iter().map(|of| replica.wait_for_letters(of)))
                    .await
                    .is_err()
                    || !replica
                        .shard()
                        .propose_own_as_leader(command, COMMIT_WITHIN)
                        .await
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    break;
                }
            }
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            _ = changes.changed() => {}
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

pub(super) async fn supervise(replica: Member, return_after: Duration) {
    let (mut changes, mut leadership) = (
        replica.groups().placement_changes(),
        replica.consensus().leadership(),
    );
    let mut members = Members {
        replica: &replica,
        return_after,
        preferred_since: None,
        transferred_for: None,
    };
    loop {
        if !replica.shard().is_leading() {
            members.preferred_since = None;
            if leadership.wait_for(|now| now.leading).await.is_err() {
                return;
            }
        }
        changes.mark_unchanged();
        match members.step().await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => tracing::info!(%error, "a change of the shard's members will be tried again"),
        }
        end_orphans(&replica).await;
        tokio::time::sleep(RETRY_PAUSE).await;
        wait::at_most(CHECK_EVERY, changes.changed()).await;
    }
}

struct Members<'a> {
    replica: &'a Member,
    return_after: Duration,
    /// Since when the preferred replica has been fit to lead.
    preferred_since: Option<Instant>,
    /// The [`changed_at`](ShardRecord::changed_at) of the assignment for which the leadership was handed over once.
    transferred_for: Option<u64>,
}

impl Members<'_> {
    /// Takes one step, and returns whether another may follow at once. New voters are added before old ones are removed.
    async fn step(&mut self) -> Result<bool, MembershipError> {
        let Some(record) = self.record() else {
            return Ok(false);
        };
        // Such a node refuses all commands, because it checks their callers against its root.
        if self.replica.groups().root().check_not_diverged().is_err() {
            return self
                .replica
                .consensus()
                .transfer_leader(None)
                .await
                .map(|()| false);
        }
        if record.is_settled {
            self.return_leadership(&record).await?;
            return self.step_learners(&record).await;
        }
        // An old state of the root could undo a move.
        if self.replica.groups().root().catch_up().await.is_err() {
            return Ok(false);
        }
        let Some(record) = self
            .record()
            .filter(|record| !record.is_settled && !record.is_recovering)
        else {
            return Ok(false);
        };
        let (consensus, status) = (self.replica.consensus(), self.replica.consensus().status());
        let is_voter = |replica: &&Replica| {
            status
                .members
                .iter()
                .any(|it| it.voter && Some(it.node_id) == replica.id)
        };
        let missing = Vec::from_iter(record.wanted().filter(|replica| !is_voter(replica)));
        if !missing.is_empty() {
            let nodes = self.replica.groups().root().consensus.status().members;
            let running = missing.iter().filter(|replica| self.is_running(replica));
            let Some(node) = running
                .filter_map(|replica| nodes.iter().find(|it| it.node_id == replica.node))
                .next()
            else {
                return Ok(false);
            };
            return consensus.add_node(&node.peer_address).await.map(|_| true);
        }
        let is_wanted = |id: NodeId| record.wanted().any(|replica| replica.id == Some(id));
        let successor = record.wanted().find(|replica| self.can_lead(replica, &status));
        if !is_wanted(status.node_id) {
            return consensus
                .transfer_leader(successor.and_then(|replica| replica.id))
                .await
                .map(|()| false);
        }
        let mut unwanted = status.members.iter().filter(|member| !is_wanted(member.node_id));
        match unwanted.find(|member| member.voter || !member.standby) {
            Some(member) if member.standby => {
                let others = status
                    .members
                    .iter()
                    .filter(|it| it.voter && it.node_id != member.node_id);
                return consensus
                    .set_voters(others.map(|it| it.node_id).collect())
                    .await
                    .map(|()| true);
            }
            Some(member) => return consensus.remove_node(member.node_id).await.map(|()| true),
            None => {}
        }
        if let Some(preferred) = self.other_preferred(&record, &status)
            && self.transferred_for.replace(record.changed_at) != Some(record.changed_at)
        {
            return consensus.transfer_leader(Some(preferred)).await.map(|()| false);
        }
        let settle = PlacementChange::Settle(consensus.shard(), record.changed_at);
        self.replica
            .groups()
            .root()
            .propose_own(Command::ChangePlacement(Box::new(settle)), COMMIT_WITHIN)
            .await;
        Ok(false)
    }

    /// In a settled shard: makes the replicas of standbys the learners. Nothing waits for them to catch up.
    async fn step_learners(&self, record: &ShardRecord) -> Result<bool, MembershipError> {
        let (consensus, members) = (
            self.replica.consensus(),
            self.replica.consensus().status().members,
        );
        let is_listed = |id| record.with_standbys().any(|it| it.id == Some(id));
        let surplus = members.iter().find(|it| !it.voter && !is_listed(it.node_id));
        let is_missing = |replica: &&Replica| members.iter().all(|it| Some(it.node_id) != replica.id);
        let missing = record
            .standbys
            .iter()
            .filter(is_missing)
            .find(|it| self.is_running(it));
        // An old state of the root could remove a replica that is about to become a voter.
        if surplus.is_none() && missing.is_none()
            || self.replica.groups().root().catch_up().await.is_err()
            || self.record().as_ref() != Some(record)
        {
            return Ok(false);
        }
        let nodes = self.replica.groups().root().consensus.status().members;
        match (
            surplus,
            missing.and_then(|it| nodes.iter().find(|node| node.node_id == it.node)),
        ) {
            (Some(member), _) => consensus.remove_node(member.node_id).await.map(|()| true),
            (None, Some(node)) => consensus.add_learner(&node.peer_address).await.map(|_| true),
            (None, None) => Ok(false),
        }
    }

    async fn return_leadership(&mut self, record: &ShardRecord) -> Result<(), MembershipError> {
        let is_preferred = record.replicas[0].id == Some(self.replica.consensus().node_id());
        let preferred = (!is_preferred)
            .then(|| self.other_preferred(record, &self.replica.consensus().status()))
            .flatten();
        self.preferred_since = preferred.map(|_| self.preferred_since.unwrap_or_else(Instant::now));
        match self
            .preferred_since
            .take_if(|since| since.elapsed() >= self.return_after)
        {
            Some(_) => self.replica.consensus().transfer_leader(preferred).await,
            None => Ok(()),
        }
    }

    /// The preferred replica, if it is another one and can lead.
    fn other_preferred(&self, record: &ShardRecord, status: &Status) -> Option<NodeId> {
        let preferred = record
            .wanted()
            .next()
            .filter(|replica| self.can_lead(replica, status))?;
        preferred
            .id
            .filter(|id| *id != status.node_id && !mutant!("leader-not-returned"))
    }

    fn can_lead(&self, replica: &Replica, status: &Status) -> bool {
        let keeps_up = status.members.iter().any(|member| {
            Some(member.node_id) == replica.id
                && member.ack_age.is_some_and(|age| age < CHECK_EVERY)
                && member
                    .matched_index
                    .is_some_and(|index| index + CAUGHT_UP_ENTRIES >= status.last_log_index)
        });
        keeps_up
            && self
                .replica
                .groups()
                .report_of(replica.node)
                .is_some_and(|report| !report.is_unfit)
    }

    fn is_running(&self, replica: &Replica) -> bool {
        let report = self.replica.groups().report_of(replica.node);
        let shard = self.replica.consensus().shard();
        report.is_some_and(|report| {
            report
                .replicas
                .get(&shard)
                .is_some_and(|it| Some(it.id) == replica.id)
        })
    }

    fn record(&self) -> Option<ShardRecord> {
        let shard = self.replica.consensus().shard();
        self.replica
            .groups()
            .look_at_placements(|all| all.shards.get(&shard).cloned())
    }
}

/// Every session is in the root for as long as it lives. One that is detached here and gone there need not wait for the
/// end of its grace period. After an outage, the settlements that have waited at its origin go first.
async fn end_orphans(replica: &Member) {
    if replica.shard().last_outage_end().elapsed() < SETTLEMENTS_ARRIVE_WITHIN {
        return;
    }
    let detached = (replica.consensus()).with_state(|state| Vec::from_iter(state.detached_sessions()));
    let is_gone = |(session, _): &(SessionId, u64)| replica.groups().node_of_session(*session).is_none();
    if detached.iter().any(is_gone) && replica.groups().root().catch_up_if_possible().await {
        for (session, epoch) in detached.into_iter().filter(is_gone) {
            replica
                .shard()
                .propose_own_as_leader(Command::InterruptSession { session, epoch }, COMMIT_WITHIN)
                .await;
        }
    }
}
