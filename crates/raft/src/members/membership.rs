//! Membership changes and leadership transfer.
//!
//! A node joins as a learner and becomes a voter when it has caught up, so that an empty log never counts
//! towards a quorum. Each change is conditional on the membership that it was based on, so of two concurrent
//! changes one is refused. A change is also refused if no quorum of the new voters responds, because it could
//! not commit and would block all later entries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Precondition, ServerState};
use quorate_core::access::LoginRule;
use quorate_core::ids::{NodeId, ShardId};
use tokio::time::Instant;

use crate::election::contact::Contact;
use crate::election::leadership::describe;
use crate::environment::clock::Clock;
use crate::error::MembershipError;
use crate::machine::state_machine::{Shared, members};
use crate::members::bootstrap;
use crate::members::identity::Identity;
use crate::members::versions::Versions;
use crate::network::groups::Groups;
use crate::network::pool::Pool;
use crate::types::{LogId, Member, Raft, StoredMembership, TypeConfig};

/// Timeout for committing a change. The change may still commit afterwards.
const COMMIT_WITHIN: Duration = Duration::from_secs(10);
/// Adding a learner fails after this long without progress. A retry resumes it.
const PROGRESS_WITHIN: Duration = Duration::from_secs(30);
/// A learner within this many entries of the log's end has caught up.
const CAUGHT_UP_ENTRIES: u64 = 100;
/// Handing over takes two round trips, and the flushes of an election.
const TRANSFER_WITHIN: Duration = Duration::from_millis(1_500);
const FLUSHES_PER_CHANGE: u32 = 6;
const HELLO_WITHIN: Duration = Duration::from_secs(3);
/// A running voter responds to its leader many times within this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// What a learner is added for.
#[derive(Clone, Copy)]
pub(crate) enum Joining {
    /// With the id that the node must have, if any.
    Voter(Option<u64>),
    Standby,
}

#[derive(Clone)]
pub(crate) struct Membership {
    pub(crate) raft: Raft,
    pub(crate) identity: Arc<Identity>,
    pub(crate) pool: Pool,
    pub(crate) state: Arc<Shared>,
    pub(crate) versions: Arc<Versions>,
    pub(crate) groups: Groups,
    pub(crate) clock: Clock,
    pub(crate) contact: Arc<Contact>,
    /// See [`Config::requires_login`](crate::Config::requires_login).
    pub(crate) requires_login: bool,
    /// See [`Config::has_default_name`](crate::Config::has_default_name).
    pub(crate) has_default_name: bool,
}

impl Membership {
    fn own(&self) -> u64 {
        self.identity.node_id
    }

    /// Extends a timeout by the flushes that an election or a change of the voters waits for, and by the recent delays of leaders.
    pub(crate) fn with_flushes(&self, timeout: Duration) -> Duration {
        timeout
            + FLUSHES_PER_CHANGE * self.state.store.log.stats().flush_last
            + self.contact.timeout.extension()
    }

    /// Waits for a change. The timeout grows if flushes turn out to be slow meanwhile, and the error is its length.
    async fn within<T>(&self, timeout: Duration, change: impl Future<Output = T>) -> Result<T, Duration> {
        let (began, mut change) = (Instant::now(), std::pin::pin!(change));
        loop {
            let limit = self.with_flushes(timeout);
            if began.elapsed() >= limit {
                return Err(limit);
            }
            if let Ok(done) = tokio::time::timeout_at(began + limit, &mut change).await {
                return Ok(done);
            }
        }
    }

    /// The latest membership in this node's log.
    pub(crate) fn effective(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    /// The last known leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let later = self.contact.leader_after(metrics.vote.leader_id);
        later.map(|it| it.node_id).or(metrics.current_leader)
    }

    /// The node that has a member of this group.
    pub(crate) fn host_of(&self, member: u64) -> Option<NodeId> {
        self.groups.host_of(self.identity.shard, member)
    }

    /// The effective membership, if this node leads.
    pub(crate) fn lead(&self) -> Result<StoredMembership, MembershipError> {
        let state = self.raft.server_metrics().borrow_watched().state;
        let leader = self.leader();
        if state == ServerState::Leader && leader.is_none_or(|id| id == self.own()) {
            return Ok(self.effective().as_ref().clone());
        }
        let leader = describe(&self.raft, leader.filter(|id| *id != self.own()));
        Err(MembershipError::NotLeader { leader })
    }

    pub(crate) async fn change(
        &self,
        change: ChangeMembers<u64, Member>,
        based_on: Option<LogId>,
    ) -> Result<(), MembershipError> {
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: based_on,
        };
        let text = change.to_string();
        // A voter on a standby stays as a learner.
        let (standbys, membership) = (self.standbys(), self.effective());
        let retain = matches!(&change, ChangeMembers::ReplaceAllVoters(new)
            if membership.voter_ids().any(|old| !new.contains(&old) && standbys.contains(&old)));
        let changed = self.raft.change_membership_if(change, retain, [unchanged]);
        match self.within(COMMIT_WITHIN, changed).await {
            Ok(result) => result.map(drop).map_err(|error| self.failed(error)),
            Err(limit) => Err(MembershipError::Unknown(format!(
                "{text} is not committed after {limit:.1?}"
            ))),
        }
    }

    fn failed(&self, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MembershipError {
        match error {
            RaftError::Fatal(fatal) => MembershipError::Fatal(fatal.to_string()),
            RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => MembershipError::NotLeader {
                leader: describe(&self.raft, to.leader_id.filter(|id| *id != self.own())),
            },
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                MembershipError::Unknown("leadership changed".to_owned())
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            )) => MembershipError::Refused("another membership change is in progress".to_owned()),
            RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => MembershipError::Refused(
                "the membership changed concurrently; check `quorate cluster status`, then retry".to_owned(),
            ),
            RaftError::APIError(error) => MembershipError::Refused(error.to_string()),
        }
    }

    /// Adds the node at an address as a voter. With `expected`, it must be that node: behind a stale name, another one would
    /// replace the member there.
    pub(crate) async fn add(&self, address: &str, expected: Option<u64>) -> Result<NodeId, MembershipError> {
        let (id, replaced) = self.add_learner(address, Joining::Voter(expected)).await?;
        self.caught_up(id).await?;
        let membership = self.lead()?;
        let others = membership.voter_ids().filter(|old| !replaced.contains(old));
        self.set_voters(others.chain([id]).collect(), &membership).await?;
        tracing::info!(node = id, address, ?replaced, "a node is a voter now");
        Ok(NodeId(id))
    }

    pub(crate) async fn set_voters(
        &self,
        voters: BTreeSet<u64>,
        based_on: &StoredMembership,
    ) -> Result<(), MembershipError> {
        self.quorum_answers(&voters).await?;
        self.change(ChangeMembers::ReplaceAllVoters(voters), *based_on.log_id())
            .await
    }

    /// Makes the node at an address a learner, unless it is one. Returns its id, and the members that had its address.
    pub(crate) async fn add_learner(
        &self,
        address: &str,
        joining: Joining,
    ) -> Result<(u64, BTreeSet<u64>), MembershipError> {
        let refused = |text: String| Err(MembershipError::Refused(text));
        self.lead()?;
        if self.requires_login && self.state.broker.read().login_rule() != LoginRule::Required {
            return refused(
                "this node requires logins by its own setting, and the cluster does not have that rule yet; try again, \
                 or restart it with --require-login=false"
                    .to_owned(),
            );
        }
        let mut is_held = self.state.holds_additions.subscribe();
        if self
            .within(COMMIT_WITHIN, is_held.wait_for(|is_held| !is_held))
            .await
            .is_err()
        {
            return refused("the leader is still starting its shards; try again".to_owned());
        }
        let membership = self.lead()?;
        // A kept connection may lead to a node that had this name earlier.
        self.pool.disconnect(None, address);
        let (envelope, own_address) = (
            self.identity.envelope(0),
            self.identity.member.peer_address.clone(),
        );
        let hello = bootstrap::hello_with(&self.pool, envelope, own_address, None, address, HELLO_WITHIN)
            .await
            .map_err(|cause| {
                MembershipError::Unreachable(format!(
                    "the leader reaches no node's peer port at {address}; check that the node runs, and give its peer \
                     address, not that of its clients ({cause})"
                ))
            })?;
        let node = hello.node.clone().unwrap_or_default();
        let id = node.node_id;
        if matches!(joining, Joining::Voter(Some(expected)) if expected != id) {
            return refused(format!("the leader reaches another node at {address}"));
        }

        let known = members(&membership);
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        if voters.contains(&id) {
            return refused(format!("node {id} at {address} is a member already"));
        }
        if !hello.cluster_id.is_empty() && !self.identity.is_own_cluster(&hello.cluster_id) {
            return refused(format!(
                "node {id} at {address} belongs to another cluster; empty its data directory to bring it here"
            ));
        }
        // A replica has data if the entry that added it was lost with its leader. The root lists no removed replica again.
        if hello.initialized && !known.contains_key(&id) && self.identity.shard == ShardId::ROOT {
            return refused(format!(
                "node {id} at {address} has data from an earlier membership; empty its data directory, so that it \
                 becomes a new node"
            ));
        }
        // Two nodes cannot be at one address: the other one is gone.
        let replaced: BTreeSet<u64> = known
            .iter()
            .filter(|(old, member)| **old != id && member.peer_address == address)
            .map(|(old, _)| *old)
            .collect();

        // Unnamed nodes on one machine all have its host name.
        let is_host_name = self.has_default_name && node.name == self.identity.member.name;
        let namesake = (known.iter()).find(|(old, member)| {
            member.name == node.name && **old != id && !replaced.contains(old) && !is_host_name
        });

        let standbys = self.standbys();
        match joining {
            _ if self.identity.shard != ShardId::ROOT => {}
            _ if let Some((old, member)) = namesake.filter(|_| !known.contains_key(&id)) => {
                return refused(format!(
                    "node {old} at {} is called {} too; start the new node with another --name, or remove that member first",
                    member.peer_address, node.name
                ));
            }
            Joining::Standby if !replaced.is_disjoint(&voters) => {
                return refused(format!(
                    "a voter had the address {address}; replace it with `quorate cluster add` without --standby, or remove it first"
                ));
            }
            Joining::Voter(_) if standbys.contains(&id) => {
                return refused(format!(
                    "node {id} at {address} is a standby; `quorate cluster switch` makes it a voter"
                ));
            }
            Joining::Voter(_) if !replaced.is_disjoint(&standbys) => {
                return refused(format!(
                    "a standby had the address {address}; replace it with `quorate cluster add --standby`, or remove it first"
                ));
            }
            _ => {}
        }
        let lost_learners = &replaced - &voters;
        if !lost_learners.is_empty() {
            self.change(ChangeMembers::RemoveNodes(lost_learners), *membership.log_id())
                .await?;
        }

        self.admit_secret(address).await?;
        let no_upgrade = self.admit_version(address, &hello).await?;
        if !known.contains_key(&id) {
            let member = Member {
                name: node.name,
                client_address: node.client_address,
                peer_address: address.to_owned(),
            };
            let added = self.raft.add_learner(id, member, false);
            self.within(COMMIT_WITHIN, added)
                .await
                .map_err(|_| MembershipError::Unknown(format!("node {id} is not yet known as a learner")))?
                .map_err(|error| self.failed(error))?;
        }
        drop(no_upgrade);
        tracing::info!(node = id, address, ?replaced, "a node is joining as a learner");
        Ok((id, replaced))
    }

    /// Waits until a learner has nearly all of the log, and at least the entry that added it: if it is
    /// removed soon, it must know that it was a member.
    pub(crate) async fn caught_up(&self, id: u64) -> Result<(), MembershipError> {
        let member_at = self.lead()?.log_id().map_or(0, |id| id.index);
        let mut metrics = self.raft.data_metrics();
        let (mut best, mut moved) = (None, Instant::now());
        loop {
            self.lead()?;
            let (last, matched) = {
                let metrics = metrics.borrow_and_update();
                let matched = metrics
                    .replication
                    .as_ref()
                    .and_then(|all| all.get(&id).copied().flatten());
                (
                    metrics.last_log.map_or(0, |id| id.index),
                    matched.map(|id| id.index),
                )
            };
            if matched.is_some_and(|index| index >= member_at && index + CAUGHT_UP_ENTRIES >= last) {
                return Ok(());
            }
            if matched > best {
                (best, moved) = (matched, Instant::now());
            }
            // A snapshot moves no index until its end.
            if let Some(member) = self.effective().membership().get_node(&id) {
                let link = self.pool.link(Some(id), &member.peer_address);
                moved = link.replication.moved_at().map_or(moved, |at| at.max(moved));
            }
            if moved.elapsed() > PROGRESS_WITHIN {
                // Half of the change has taken place.
                return Err(MembershipError::Unknown(format!(
                    "node {id} is a learner now, and has made no progress for {PROGRESS_WITHIN:?}; once it runs, add it \
                     again, or remove it"
                )));
            }
            let changed = tokio::time::timeout(Duration::from_millis(100), metrics.changed()).await;
            if let Ok(Err(error)) = changed {
                return Err(MembershipError::Fatal(error.to_string()));
            }
        }
    }

    /// Removes a voter or learner permanently.
    pub(crate) async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        let membership = self.lead()?;
        let id = node.0;
        if membership.membership().get_node(&id).is_none() {
            return Err(MembershipError::Refused(format!("node {id} is not a member")));
        }
        let mut voters: BTreeSet<u64> = membership.voter_ids().collect();
        if voters.remove(&id) {
            if voters.is_empty() {
                return Err(MembershipError::Refused(
                    "the last node cannot be removed".to_owned(),
                ));
            }
            self.set_voters(voters, &membership).await?;
            if !self.standbys().contains(&id) {
                tracing::info!(node = id, "a voter was removed");
                return Ok(());
            }
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.change(change, *self.lead()?.log_id()).await?;
        tracing::info!(node = id, "a learner was removed");
        Ok(())
    }

    /// Refuses a removal unless a quorum of the other voters responds.
    pub(crate) async fn check_quorum_without(&self, node: NodeId) -> Result<(), MembershipError> {
        let others = self.lead()?.voter_ids().filter(|id| *id != node.0).collect();
        self.quorum_answers(&others).await
    }

    /// Refuses a set of voters unless a quorum of them responds.
    async fn quorum_answers(&self, voters: &BTreeSet<u64>) -> Result<(), MembershipError> {
        if voters.is_empty() {
            return Err(MembershipError::Refused(
                "it is the only voter; add another first, or switch to a standby".to_owned(),
            ));
        }
        let needed = voters.len() / 2 + 1;
        match self.answering(voters, needed).await?.len() {
            answer if answer < needed => Err(MembershipError::Refused(format!(
                "the change would leave no quorum: of the {} voters after it, {needed} must answer and only {answer} \
                 do; bring back an unreachable voter, or remove that one instead",
                voters.len()
            ))),
            _ => Ok(()),
        }
    }

    /// Those of `members` that answer this leader from now on, as soon as `enough` have, or after [`ANSWER_WITHIN`].
    pub(crate) async fn answering(
        &self,
        members: &BTreeSet<u64>,
        enough: usize,
    ) -> Result<BTreeSet<u64>, MembershipError> {
        let asked = Instant::now();
        let mut metrics = self.raft.data_metrics();
        loop {
            let answering = {
                let metrics = metrics.borrow_and_update();
                let has_answered = |id: &u64| {
                    let heard = metrics
                        .heartbeat
                        .as_ref()
                        .and_then(|all| all.get(id).copied().flatten());
                    *id == self.own() || heard.is_some_and(|at| at.elapsed() <= asked.elapsed())
                };
                BTreeSet::from_iter(members.iter().copied().filter(has_answered))
            };
            if answering.len() >= enough || asked.elapsed() > ANSWER_WITHIN + self.contact.timeout.extension()
            {
                return Ok(answering);
            }
            let changed = tokio::time::timeout(Duration::from_millis(50), metrics.changed()).await;
            if let Ok(Err(error)) = changed {
                return Err(MembershipError::Fatal(error.to_string()));
            }
        }
    }

    /// Hands leadership to a voter, the most advanced if none is named, and
    /// waits until it leads.
    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> Result<(), MembershipError> {
        let membership = self.lead()?;
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let to = match to {
            Some(NodeId(id)) if id == self.own() => return Ok(()),
            Some(NodeId(id)) if !voters.contains(&id) => {
                return Err(MembershipError::Refused(format!("node {id} is not a voter")));
            }
            Some(NodeId(id)) => id,
            None => self
                .most_advanced(&voters)
                .ok_or_else(|| MembershipError::Refused("there is no other voter that answers".to_owned()))?,
        };
        let mut metrics = self.raft.server_metrics();
        self.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|error| MembershipError::Fatal(error.to_string()))?;
        let taken_over = async {
            loop {
                let leader = metrics.borrow_and_update().current_leader;
                if leader.is_some_and(|leader| leader != self.own()) || metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        self.within(TRANSFER_WITHIN, taken_over).await.map_err(|limit| {
            MembershipError::Unknown(format!("node {to} has not taken over within {limit:.1?}"))
        })
    }

    /// The other voter with the most of the log, among those that answer.
    pub(crate) fn most_advanced(&self, voters: &BTreeSet<u64>) -> Option<u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let answers = |id: &u64| {
            let heard = metrics
                .heartbeat
                .as_ref()
                .and_then(|all| all.get(id).copied().flatten());
            heard.is_some_and(|at| at.elapsed() < Duration::from_secs(1))
        };
        let matched = |id: &u64| {
            metrics
                .replication
                .as_ref()
                .and_then(|all| all.get(id).copied().flatten())
        };
        voters
            .iter()
            .copied()
            .filter(|id| *id != self.own())
            .max_by_key(|id| (answers(id), matched(id), *id))
    }

    /// Completes a membership change whose leader died between its two entries.
    pub(crate) async fn finish_changes(self) {
        /// Longer than a normal change takes.
        const SETTLED: Duration = Duration::from_secs(3);
        let mut metrics = self.raft.server_metrics();
        let mut joint: Option<(Option<LogId>, Instant)> = None;
        loop {
            let (state, membership) = {
                let metrics = metrics.borrow_and_update();
                (metrics.state, metrics.membership_config.as_ref().clone())
            };
            let at = *membership.log_id();
            let half_done = membership.membership().get_joint_config().len() > 1;
            joint = (state == ServerState::Leader && half_done).then(|| {
                joint
                    .filter(|(since, _)| *since == at)
                    .unwrap_or((at, Instant::now()))
            });
            if joint.is_some_and(|(_, since)| since.elapsed() > SETTLED)
                && let Some(target) = membership.membership().get_joint_config().last()
            {
                tracing::info!(?target, "finishing an interrupted membership change");
                if let Err(error) = self
                    .change(ChangeMembers::ReplaceAllVoters(target.clone()), at)
                    .await
                {
                    tracing::warn!(%error, "finish a membership change");
                }
                joint = None;
            }
            let wait = if joint.is_some() {
                SETTLED / 6
            } else {
                Duration::from_secs(3_600)
            };
            if let Ok(Err(_)) = tokio::time::timeout(wait, metrics.changed()).await {
                return;
            }
        }
    }

    /// Returns when the cluster turns out to have removed this node. A removed node is not notified, so a
    /// node without leader contact asks the others. That includes a node that has its removal in its log but
    /// does not know whether it was committed.
    pub(crate) async fn removed_elsewhere(self) {
        const ASK_AFTER: Duration = Duration::from_secs(2);
        loop {
            tokio::time::sleep(ASK_AFTER).await;
            let (state, committed, effective) = {
                let metrics = self.raft.server_metrics();
                let metrics = metrics.borrow_watched();
                let committed = metrics.committed_membership_config.as_ref().clone();
                let effective = metrics.membership_config.as_ref().clone();
                (metrics.state, committed, effective)
            };
            // A node is never taken back: any later membership without it is final.
            let as_member = [&effective, &committed]
                .into_iter()
                .find(|membership| membership.membership().get_node(&self.own()).is_some());
            let led = state == ServerState::Leader || !self.contact.silent_for(ASK_AFTER);
            let Some(as_member) = as_member.filter(|_| !led) else {
                continue;
            };
            let at = as_member.log_id().map_or(0, |id| id.index);
            let mut others = members(&committed);
            others.extend(members(&effective));
            others.remove(&self.own());
            for (id, member) in others {
                let address = &member.peer_address;
                let Ok(info) =
                    bootstrap::join_info(&self.pool, self.identity.envelope(0), Some(id), address).await
                else {
                    continue;
                };
                let same = self.identity.is_own_cluster(&info.cluster_id);
                let gone = info.members.iter().all(|member| member.node_id != self.own());
                if same && info.membership_index > at && gone {
                    return;
                }
            }
        }
    }
}
