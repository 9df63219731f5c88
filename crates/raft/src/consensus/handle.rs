//! The operations on a running node: proposals, reads, membership changes, snapshots and shutdown.
//!
//! An `async fn` is compiled again in each crate that awaits it, so the large ones return boxed futures.

use std::collections::BTreeSet;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use quorate_core::ids::{Incarnation, MessageId, NodeId, ShardId, Timestamp};
use quorate_core::outcome::Outcome;
use quorate_core::{MachineVersion, Repeated, StateMachine, WallOffset};
use quorate_mutants::mutant;
use quorate_proto::internal as wire;
use quorate_storage::{DiskSpace, StorageError, Store};
use tokio::sync::watch;
use tonic::transport::Channel;

use super::{Consensus, mutants};
use crate::consensus::reads;
use crate::election::epoch::Epoch;
use crate::election::leadership::{Leadership, describe};
use crate::environment::blocking;
use crate::environment::clock::Clock;
use crate::environment::time::{QuorumClock, lower_median, time_after_outage};
use crate::error::{ContentError, Failure, MembershipError, ProposeError, ReadError, UpgradeBlocked};
use crate::health::{Health, Waits};
use crate::machine::divergence::Divergence;
use crate::machine::state_machine::members;
use crate::members::identity::ClusterId;
use crate::members::membership::Joining;
use crate::members::redundancy::{Condition, Redundancy};
use crate::members::standby::Lag;
use crate::network::pool::ChannelKind;
use crate::recovery::running_logs::RunningLogs;
use crate::recovery::superseded::FormerMember;
use crate::snapshot::backup::{self, Backup};
use crate::snapshot::compaction;
use crate::status::{Alarm, Status};
use crate::store::log_store::Appended;
use crate::types::Batch;

/// How long replication to a follower stays unbatched: a few consensus rounds.
const PROMPT_FOR: Duration = Duration::from_millis(20);

/// A proposal that is committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed {
    /// Log index of its entry.
    pub index: u64,
    /// The term of its leader.
    pub term: u64,
    /// One for each command, in the order of the batch.
    pub outcomes: Vec<Outcome>,
    /// The commands that were duplicates of earlier requests, in order.
    pub repeated: Vec<Repeated>,
}

/// A snapshot was not written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write a snapshot: {0}")]
pub struct SnapshotError(String);

impl Consensus {
    /// This node's id.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        NodeId(self.inner.identity.node_id)
    }

    /// The Raft group.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.inner.config.shard
    }

    /// This node's current incarnation.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.inner.identity.incarnation
    }

    /// The cluster id, or None while this node belongs to no cluster.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.inner.identity.cluster()
    }

    /// See [`Config::requires_login`](crate::Config::requires_login).
    #[must_use]
    pub fn requires_login(&self) -> bool {
        self.inner.config.requires_login
    }

    /// The names of the other members that do not [prove](crate::Transport::prove) themselves now.
    #[inline(never)]
    pub fn unproven_members(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(self.inner.membership.unproven())
    }

    /// Whether a member that answers now cannot end the [transition](crate::Transition).
    #[inline(never)]
    pub fn has_member_of_last_release(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.inner.membership.has_member_of_last_release())
    }

    /// This node's clock.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.inner.config.clock
    }

    /// Where the peer listener is bound.
    #[must_use]
    pub fn peer_addr(&self) -> SocketAddr {
        self.inner.peer_addr
    }

    /// Watches the current leadership.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// Watches the count of batches appended to this node's log.
    #[must_use]
    pub fn appended(&self) -> watch::Receiver<Appended> {
        self.inner.appended.clone()
    }

    /// Whether this node leads, or has heard within its election timeout from a leader that a majority answers. By contrast,
    /// [`leadership`](Self::leadership) names the last known leader until there is a new one.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        self.inner.leadership.borrow().leading || self.inner.membership.contact.is_led()
    }

    /// The health of this member, as of the last quarter of a second.
    #[must_use]
    pub fn health(&self) -> Health {
        self.inner.progress.health()
    }

    /// The commands that this node has sent to the group's leader. The caller records them here, for the member's [`Health`].
    #[must_use]
    pub fn commands(&self) -> &Waits {
        &self.inner.progress.commands
    }

    /// Makes this node probe its links, because a command for a group of which it is no member is late.
    pub fn suspect_links(&self) {
        self.inner.groups.links.suspect();
    }

    /// The voters of the root that run, but with which this node has been unable to exchange large requests for some seconds.
    #[must_use]
    pub fn broken_links(&self) -> Vec<NodeId> {
        self.inner.groups.links.lastingly_broken()
    }

    /// Whether the link to the node that leads a group is too broken to serve this node's clients, given their `commands` for it.
    #[must_use]
    pub fn is_cut_from(&self, leader: NodeId, commands: &Waits) -> bool {
        self.inner.groups.links.is_cut_from(leader, commands)
    }

    /// Whether this node should lead no group: its disk is stuck, or it has lately given way.
    #[must_use]
    pub fn is_reluctant(&self) -> bool {
        self.inner.groups.links.is_reluctant()
    }

    /// Resolves when this node next gives up the leadership of any group, because it is slow or half broken.
    pub async fn gives_way(&self) {
        self.inner.groups.links.gave_way.notified().await;
    }

    /// Whether bytes of this leader's log are moving to a follower.
    #[must_use]
    pub fn is_replicating(&self) -> bool {
        self.inner.pool.is_replicating()
    }

    /// Whether a large transfer between nodes explains why commands wait. Commands that this node forwards count only if it `awaits_all`
    /// of them.
    #[must_use]
    pub fn waits_for_transfer(&self, awaits_all: bool) -> bool {
        let is_forwarding = awaits_all && self.inner.pool.is_forwarding();
        self.inner.groups.links.has_transfer(is_forwarding)
    }

    /// By how much this node's election timeout has grown, because leaders were late. Other timeouts that wait for a node add it.
    #[must_use]
    pub fn recent_delay(&self) -> Duration {
        self.inner.membership.contact.timeout.extension()
    }

    /// Proposes one entry. The future resolves when the entry is applied on this node.
    ///
    /// The entry is queued before this returns, so accepted entries are in the log in call order. But a
    /// leader whose lease has briefly lapsed may refuse one entry and accept the next, so a caller that needs
    /// ordering waits until the first is [`appended`](Self::appended). Any number of proposals may be in
    /// flight. `epoch` is that of the [`Leadership`] under which the caller built the entry; under any other
    /// leadership the entry is refused.
    ///
    /// Dropping the future does not cancel the proposal.
    pub fn propose(
        &self,
        entry: Bytes,
        epoch: Epoch,
    ) -> impl Future<Output = Result<Proposed, ProposeError>> + Send + 'static {
        let _critical = crate::machine::critical::Section::enter();
        let (responder, answer) = ProgressResponder::complete_only();
        let write = self
            .inner
            .raft
            .write(Batch(entry))
            .with_leader(epoch.leader_id())
            .responder(responder);
        // The first poll pushes the entry into openraft's queue, unless that is full. It runs outside Tokio's
        // cooperative budget, which could defer the push.
        let pushed = tokio::task::unconstrained(write.into_future()).now_or_never();
        let inner = self.inner.clone();
        async move {
            match pushed {
                Some(Ok(())) => {}
                Some(Err(fatal)) => return Err(ProposeError::Fatal(fatal.to_string())),
                // The queue is full, and dropping the future has cancelled the push.
                None => return Err(ProposeError::NotLeader { leader: None }),
            }
            match answer.await {
                Ok(Ok(response)) => Ok(Proposed {
                    index: response.log_id.index,
                    term: response.log_id.leader_id.term,
                    outcomes: response.data.outcomes,
                    repeated: response.data.repeated,
                }),
                Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(ProposeError::NotLeader {
                    leader: describe(
                        &inner.raft,
                        to.leader_id.filter(|id| *id != inner.identity.node_id),
                    ),
                }),
                Ok(Err(error)) => Err(ProposeError::Unknown(error.to_string())),
                Err(_) => Err(ProposeError::Unknown(
                    "the node stopped while it was in flight".to_owned(),
                )),
            }
        }
    }

    /// Waits until this node's state includes everything that was committed before this call, and returns
    /// that index. Leader only; costs a round trip to a quorum.
    #[inline(never)]
    pub fn read_barrier(&self) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move {
            if mutant!("stale-reads") || (mutant!("lease-reads") && mutants::holds_lease(&self.inner.raft)) {
                return Ok(self.with_state(StateMachine::index));
            }
            reads::barrier(
                &self.inner.raft,
                self.inner.identity.node_id,
                self.inner.membership.contact.timeout.get(),
            )
            .await
        })
    }

    /// Succeeds if every member, this one included, supports a machine version. For the floor, a minority may be silent.
    /// From then on this node adds no member that does not support it. Call it before proposing the upgrade.
    #[inline(never)]
    pub fn allow_upgrade(&self, to: MachineVersion) -> BoxFuture<'_, Result<(), UpgradeBlocked>> {
        Box::pin(self.inner.membership.allow_upgrade(to))
    }

    /// The newest machine version that this node agrees to. For a shard it is at most the root's.
    #[must_use]
    pub fn version_max(&self) -> MachineVersion {
        self.inner.membership.version_max()
    }

    /// Watches whether this node's state has diverged from the cluster's.
    #[must_use]
    pub fn divergence(&self) -> &watch::Receiver<Option<Divergence>> {
        &self.inner.divergence
    }

    /// The runtime that runs this group's tasks.
    #[must_use]
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.inner.shared.runtime
    }

    /// Whether it runs on a simulated disk. A simulation has one thread, so blocking work must run inline.
    #[must_use]
    pub fn is_simulated(&self) -> bool {
        !self.inner.shared.store.log.blocks()
    }

    /// Reads the state under its lock, which blocks apply. Keep `look` short, and do not nest calls.
    pub fn with_state<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
        look(&self.inner.shared.broker.read())
    }

    /// As [`with_state`](Self::with_state), for a caller that may hold the lock already. It overtakes a waiting apply, so it is for
    /// rare reads.
    pub fn with_state_nested<T>(&self, look: impl FnOnce(&StateMachine) -> T) -> T {
        look(&self.inner.shared.broker.read_nested())
    }

    /// Reads the content of a message; `bytes` is its expected length. A read error makes the node
    /// [fail](Self::failed), because continuing would use up the attempts of a message that other nodes can
    /// deliver.
    pub async fn content(&self, id: MessageId, bytes: u32) -> Result<Bytes, ContentError> {
        let key = match id.is_moved() {
            true => self.with_state(|state| state.content_key(id)),
            false => Some(id),
        };
        let content = self
            .inner
            .contents
            .content(key.ok_or(ContentError::Gone(id))?, bytes)
            .await;
        content.inspect_err(|error| match error {
            ContentError::Gone(_) => {}
            ContentError::Damaged { .. }
            | ContentError::Storage {
                source: StorageError::Corrupt { .. },
                ..
            } => self.inner.fail(Failure::Damaged(error.to_string())),
            ContentError::Storage { .. } => self.inner.fail(Failure::Storage(error.to_string())),
        })
    }

    /// The requests and contents of an applied entry, while it is in the log.
    #[inline(never)]
    pub fn batch(&self, index: u64) -> BoxFuture<'_, Option<quorate_core::batch::Batch>> {
        Box::pin(self.inner.contents.batch(index))
    }

    /// The offset of wall time in this node's copy of the root.
    #[must_use]
    pub fn root_wall_offset(&self) -> WallOffset {
        self.inner.groups.root_wall_offset()
    }

    /// The cluster time at which a leadership begins. None if no quorum responds in time.
    ///
    /// It is the lower median of a quorum's estimates, which no wall clock affects. If all of that quorum have just started,
    /// it follows from the lower median of their wall clocks and the `offset`.
    ///
    /// The only voter of a shard may have a wrong clock, so it takes the root's time, and gets None until it has an estimate.
    #[inline(never)]
    pub fn sample_time(&self, offset: WallOffset) -> BoxFuture<'_, Option<Timestamp>> {
        Box::pin(async move {
            let inner = &self.inner;
            let membership = inner.membership.effective();
            let voters: Vec<u64> = membership.voter_ids().collect();
            if voters.len() == 1 && self.shard() != ShardId::ROOT {
                return inner.groups.time.now();
            }
            let quorum = voters.len() / 2 + 1;
            let known = members(&membership);
            let own = inner.identity.node_id;
            let within = inner.membership.contact.timeout.get();
            let mut asked: FuturesUnordered<_> = voters
                .iter()
                .filter(|id| **id != own)
                .filter_map(|id| Some((*id, known.get(id)?)))
                .filter_map(|(id, node)| {
                    Some((
                        id,
                        inner
                            .pool
                            .client(Some(id), &node.peer_address, ChannelKind::Heartbeat)?,
                    ))
                })
                .map(|(id, mut client)| async move {
                    let request = wire::ClockRequest {
                        envelope: Some(inner.identity.envelope(id)),
                    };
                    match tokio::time::timeout(within, client.clock(request)).await {
                        Ok(Ok(response)) => Some(response.into_inner()),
                        _ => None,
                    }
                })
                .collect();
            let mut samples = Vec::with_capacity(quorum);
            if voters.contains(&own) {
                samples.push(inner.membership.clocks_for_new_leader());
            }
            while samples.len() < quorum {
                samples.extend(asked.next().await?);
            }
            let median = |of: fn(&wire::ClockResponse) -> u64| {
                let known = samples.iter().map(of).filter(|ms| *ms != 0);
                lower_median(&mut Vec::from_iter(known.map(Timestamp)))
            };
            let wall = median(|sample| sample.wall_ms).unwrap_or_default();
            let by_wall_clocks = || time_after_outage(wall, offset, self.with_state(StateMachine::now));
            Some(median(|sample| sample.cluster_ms).unwrap_or_else(by_wall_clocks))
        })
    }

    /// Tells the cluster time of this node's leadership. The other nodes learn that of the root within a second.
    pub fn set_time(&self, now: Timestamp) {
        if self.shard() == ShardId::ROOT {
            self.inner.groups.time.correct(now, Duration::ZERO);
        }
    }

    /// This node's estimate of the cluster time, if it has led the root or heard from its leader since its start.
    #[must_use]
    pub fn estimated_time(&self) -> Option<Timestamp> {
        self.inner.groups.time.now()
    }

    /// The wall clocks of the voters, as of the last second. None if no majority answers.
    #[must_use]
    pub fn quorum_clock(&self) -> Option<QuorumClock> {
        self.inner.findings.borrow().quorum_clock
    }

    /// The members that did not answer this node in the last second. None until it has asked them once.
    #[must_use]
    pub fn unreachable(&self) -> Option<Vec<NodeId>> {
        self.inner.findings.borrow().unreachable.clone()
    }

    /// How long a flush of the log has taken lately. None if there have been too few in the last minute.
    #[must_use]
    pub fn recent_flush(&self) -> Option<Duration> {
        self.inner.findings.borrow().recent_flush
    }

    /// On the root: asks these nodes about their replicas of a group. It takes a second if one of them lags.
    #[inline(never)]
    pub fn redundancy<'a>(&'a self, shard: ShardId, nodes: &'a [NodeId]) -> BoxFuture<'a, Redundancy> {
        Box::pin(self.inner.membership.redundancy(shard, nodes))
    }

    /// On the root: asks these nodes about the logs of their replicas of a group.
    #[inline(never)]
    pub fn running_logs<'a>(&'a self, shard: ShardId, nodes: &'a [NodeId]) -> BoxFuture<'a, RunningLogs> {
        Box::pin(self.inner.membership.running_logs(shard, nodes))
    }

    /// Sets what this member reports for [`redundancy`](Self::redundancy).
    pub fn set_condition(&self, condition: Condition) {
        *self.inner.shared.condition.lock() = condition;
    }

    /// What was last [set](Self::set_condition).
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.inner.shared.condition.lock().clone()
    }

    /// On the root: the former members that this node has heard from within a day.
    #[must_use]
    pub fn former_members(&self) -> Vec<FormerMember> {
        self.inner.membership.former_members()
    }

    /// From now on this node counts towards no group's [redundancy](Self::redundancy).
    pub fn announce_stop(&self) {
        self.inner.groups.is_stopping.store(true, Ordering::Relaxed);
    }

    /// A connection to another member's peer port, for the services that were
    /// given as `extra` there.
    #[must_use]
    pub fn peer_channel(&self, node: NodeId) -> Option<Channel> {
        let address = self.peer_address(node)?;
        self.inner
            .pool
            .channel(Some(node.0), &address, ChannelKind::Forward)
    }

    /// Dials another member's peer port. True only if that refuses the connection, which means that its process has
    /// ended.
    pub async fn is_process_gone(&self, node: NodeId) -> bool {
        let (Some(address), config) = (self.peer_address(node), &self.inner.config) else {
            return false;
        };
        let address = self.inner.pool.dial(Some(node.0), &address);
        crate::election::failover::is_refused(&*config.transport, &address, config.heartbeat).await
    }

    fn peer_address(&self, node: NodeId) -> Option<String> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.membership().get_node(&node.0)?;
        Some(member.peer_address.clone())
    }

    /// Suspends batching of replication to a follower briefly, because one of its clients waits for it to
    /// apply.
    pub fn replicate_promptly_to(&self, node: NodeId) {
        self.inner.pool.set_urgent(node.0, PROMPT_FOR);
    }

    /// The envelope for a request to another node.
    #[must_use]
    pub fn envelope(&self, to: NodeId) -> wire::Envelope {
        self.inner.identity.envelope(to.0)
    }

    /// Checks the envelope of a request from another node and returns the sender's id, or the status to
    /// refuse it with.
    pub fn admit(&self, envelope: Option<&wire::Envelope>) -> Result<NodeId, Box<tonic::Status>> {
        let envelope = envelope
            .ok_or_else(|| Box::new(tonic::Status::invalid_argument("the request has no envelope")))?;
        self.inner.identity.check(envelope).map_err(Box::new)?;
        Ok(NodeId(envelope.from_node))
    }

    /// This node's current status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.inner.status()
    }

    /// Adds the node at `peer_address` as a learner, and promotes it to voter once it has caught up. An
    /// existing member with that address has lost its data and is replaced in the same change. Leader only. A
    /// retry after a failure resumes the change.
    #[inline(never)]
    pub fn add_node<'a>(&'a self, peer_address: &'a str) -> BoxFuture<'a, Result<NodeId, MembershipError>> {
        Box::pin(self.inner.membership.add(peer_address, None))
    }

    /// The first half of [`add_node`](Self::add_node): it returns when the learner has caught up.
    #[inline(never)]
    pub fn prepare_node<'a>(
        &'a self,
        peer_address: &'a str,
    ) -> BoxFuture<'a, Result<NodeId, MembershipError>> {
        Box::pin(async move {
            let (id, _) = self
                .inner
                .membership
                .add_learner(peer_address, Joining::Voter(None))
                .await?;
            self.inner.membership.caught_up(id).await.map(|()| NodeId(id))
        })
    }

    /// Adds the node at `peer_address` as a learner that stays one, in place of a learner that had this address. Leader only.
    #[inline(never)]
    pub fn add_learner<'a>(
        &'a self,
        peer_address: &'a str,
    ) -> BoxFuture<'a, Result<NodeId, MembershipError>> {
        let added = self.inner.membership.add_learner(peer_address, Joining::Standby);
        Box::pin(async { Ok(NodeId(added.await?.0)) })
    }

    /// Waits until a learner has nearly all of the log. Fails if it makes no progress. Leader only.
    #[inline(never)]
    pub fn wait_for_learner(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.inner.membership.caught_up(node.0))
    }

    /// Makes these members the voters. The other voters are removed, unless one is on a standby: then they stay as learners.
    /// Leader only.
    #[inline(never)]
    pub fn set_voters(&self, voters: BTreeSet<NodeId>) -> BoxFuture<'_, Result<(), MembershipError>> {
        let (membership, voters) = (&self.inner.membership, voters.iter().map(|it| it.0).collect());
        Box::pin(async move { membership.set_voters(voters, &membership.lead()?).await })
    }

    /// What a member lacks of this leader's log at cluster time `now`. None if that is unknown.
    #[inline(never)]
    pub fn lag(&self, member: NodeId, now: Timestamp) -> BoxFuture<'_, Option<Lag>> {
        Box::pin(self.inner.membership.lag(member.0, now, &self.inner.contents))
    }

    /// While this is set, adding a node waits, also one that asks to join.
    pub fn hold_additions(&self, is_held: bool) {
        self.inner.shared.holds_additions.send_replace(is_held);
    }

    /// Removes a member permanently. Leader only.
    #[inline(never)]
    pub fn remove_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.inner.membership.remove(node))
    }

    /// Fails if [`remove_node`](Self::remove_node) would leave no quorum now. Leader only.
    #[inline(never)]
    pub fn check_quorum_without(&self, node: NodeId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.inner.membership.check_quorum_without(node))
    }

    /// Those of `members` that do not answer from now on. Unlike [`status`](Self::status), it notices one that has just
    /// failed. Leader only.
    #[inline(never)]
    pub fn silent_among(
        &self,
        members: &BTreeSet<NodeId>,
    ) -> BoxFuture<'_, Result<Vec<NodeId>, MembershipError>> {
        let members = BTreeSet::from_iter(members.iter().map(|node| node.0));
        Box::pin(async move {
            let answering = self.inner.membership.answering(&members, members.len()).await?;
            Ok(members.difference(&answering).copied().map(NodeId).collect())
        })
    }

    /// Hands leadership to a voter, the most advanced if none is named, and
    /// waits until it has taken over. Leader only.
    #[inline(never)]
    pub fn transfer_leader(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.inner.membership.transfer(to))
    }

    /// Writes a snapshot that includes at least the current state, and returns its index.
    #[inline(never)]
    pub fn snapshot(&self) -> BoxFuture<'_, Result<u64, SnapshotError>> {
        Box::pin(async move {
            let index = compaction::write(&self.inner.raft, &self.inner.shared)
                .await
                .map_err(SnapshotError)?;
            self.inner.shared.grown.notify_one();
            Ok(index)
        })
    }

    /// Writes a snapshot that includes at least the current state, and streams it as a backup file.
    #[inline(never)]
    pub fn backup(&self) -> BoxFuture<'_, Result<Backup, SnapshotError>> {
        Box::pin(async move {
            let (shared, owned) = (&self.inner.shared, self.inner.shared.clone());
            let removed = blocking::run(&shared.store.log, move || backup::Removed::of(&owned)).await;
            let removed = removed.map_err(|error| SnapshotError(error.to_string()))?;
            self.snapshot().await?;
            backup::of(shared, self.shard(), removed).map_err(|error| SnapshotError(error.to_string()))
        })
    }

    /// Space on the data directory's file system, counting the next snapshot as used. None for an in-memory
    /// disk or if it cannot be measured. Blocks on the disk.
    #[must_use]
    pub fn disk_space(&self) -> Option<DiskSpace> {
        let store = &self.inner.store;
        let mut space = store.log.blocks().then(|| store.disk_space().ok())??;
        let needed = compaction::next_snapshot_bytes(&self.inner.shared);
        space.free_bytes = space.free_bytes.saturating_sub(needed);
        Some(space)
    }

    /// Raises or clears this node's watermark alarm. The other members learn of it within a second.
    pub fn set_alarm(&self, alarm: Option<Alarm>) {
        *self.inner.shared.alarm.lock() = alarm;
    }

    /// Tells this node that it is close to a watermark. It then keeps little log, and for memory also small caches.
    pub fn set_pressure(&self, disk: bool, memory: bool) {
        let shared = &self.inner.shared;
        shared.is_under_pressure.store(disk || memory, Ordering::Relaxed);
        shared.store.log.shrink_cache(memory);
    }

    /// The alarm that stops publishes on this node: its own, unless it follows and a majority of the voters has none, or
    /// another member's, if no majority is free of alarms.
    #[must_use]
    pub fn alarm(&self) -> Option<String> {
        let is_outvoted = self.inner.findings.borrow().is_alarm_outvoted;
        let is_ignored = is_outvoted && !self.inner.leadership.borrow().leading;
        self.inner.alarm().filter(|_| !is_ignored)
    }

    /// Resolves with the reason when the node must stop: the storage failed, an
    /// invariant does not hold, or the cluster removed this node.
    pub fn failed(&self) -> impl Future<Output = Failure> + Send + 'static {
        let mut failure = self.inner.failure.subscribe();
        async move {
            let reason = failure
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|reason| reason.clone());
            match reason {
                Some(reason) => reason,
                // Every handle was dropped, so the node cannot fail any more.
                None => std::future::pending().await,
            }
        }
    }

    /// Stops the node and closes the store. A leader should [transfer](Self::transfer_leader) its leadership
    /// first; otherwise the others have to detect that it is gone.
    #[inline(never)]
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.stop(Duration::from_millis(500)).await;
            let store = Store::clone(&self.inner.store);
            match blocking::run(&self.inner.store.log, move || store.close()).await {
                Ok(Ok(())) => tracing::info!(node = self.inner.identity.node_id, "consensus has stopped"),
                Ok(Err(error)) => tracing::error!(%error, "close the store"),
                Err(error) => tracing::error!(%error, "close the store"),
            }
        })
    }

    /// Stops like a killed process, without transferring leadership or closing the store. For tests.
    #[doc(hidden)]
    pub async fn abandon(self) {
        self.inner.stop(Duration::from_millis(20)).await;
    }
}
