//! The receiving side of one Raft group.
//!
//! A request reaches openraft only after its envelope is admitted and its fields are validated. Any other
//! request (from another cluster, or from a client on the wrong port) gets an error and changes nothing.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use quorate_core::MachineVersion;
use quorate_core::ids::{NodeId, ShardId};
use quorate_proto::internal as wire;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::convert;
use super::groups::Frames;
use crate::election::election_hold::{ElectionHold, HELD};
use crate::election::failover;
use crate::machine::history;
use crate::machine::state_machine::Shared;
use crate::members::bootstrap::SeenPeers;
use crate::members::identity::Identity;
use crate::members::membership::Membership;
use crate::members::transition::Transition;
use crate::snapshot::Receiver;
use crate::store::codec::Malformed;
use crate::types::{Raft, Vote};

/// How long a heartbeat waits for openraft's own answer, which reports a conflict at once.
const HEARTBEAT_FLUSH_WAIT: Duration = Duration::from_millis(5);

/// The service.
#[derive(Clone)]
pub(crate) struct PeerService {
    pub(crate) identity: Arc<Identity>,
    pub(crate) raft: Raft,
    pub(crate) seen: Arc<Mutex<SeenPeers>>,
    pub(crate) election_hold: ElectionHold,
    pub(crate) receiver: Receiver,
    pub(crate) membership: Membership,
    pub(crate) state: Arc<Shared>,
    pub(crate) machine_version_max: MachineVersion,
}

type Stop = openraft::errors::Fatal<crate::types::TypeConfig>;

fn stopped(error: &Stop) -> Status {
    Status::unavailable(format!("this node has stopped: {error}"))
}

impl From<Malformed> for Status {
    fn from(error: Malformed) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

impl PeerService {
    /// Takes note of the address that a member announces. Returns where it is dialled, if that is not its address in the
    /// membership.
    fn meet(&self, request: wire::HelloRequest) -> Option<String> {
        let envelope = request.envelope?;
        let members = self.membership.effective();
        let member = members.membership().get_node(&envelope.from_node)?;
        if !self.identity.is_own_cluster(&envelope.cluster_id) || request.peer_address.is_empty() {
            return None;
        }
        if self.identity.shard == ShardId::ROOT {
            self.membership.groups.links.note_call(NodeId(envelope.from_node));
        }
        self.membership
            .pool
            .set_announced(envelope.from_node, request.peer_address);
        let found = self.membership.pool.address(envelope.from_node);
        found.filter(|address| *address != member.peer_address)
    }

    fn note(&self, from: u64, vote: &Vote, lacks_quorum: bool) {
        if vote.committed && vote.leader_id.node_id == from {
            self.membership
                .contact
                .heard(vote.leader_id, self.own_vote().leader_id, lacks_quorum);
        }
    }
}

impl PeerService {
    pub(super) async fn hello(
        &self,
        request: Request<wire::HelloRequest>,
        host_node: u64,
    ) -> Result<Response<wire::HelloResponse>, Status> {
        let request = request.into_inner();
        let successor = request.successor.as_ref();
        self.membership
            .follow_successor(&request.superseded, successor)
            .await;
        if let Some(from) = (request.envelope.as_ref()).filter(|_| self.identity.shard == ShardId::ROOT) {
            (self.membership).note_former_member(
                from.from_node,
                &request.peer_address,
                &from.cluster_id,
                &request.superseded,
            );
        }
        let cluster = request.envelope.as_ref().map(|envelope| &envelope.cluster_id);
        let is_foreign = cluster.is_some_and(|id| !id.is_empty() && !self.identity.is_own_cluster(id));
        if is_foreign && !request.peer_address.is_empty() {
            self.seen.lock().caller = Some(request.peer_address.clone());
        }
        if let Some(successor) = successor {
            self.seen.lock().successor = Some(successor.peer_address.clone());
        }
        let sender_found_at = self.meet(request).unwrap_or_default();
        let initialized = self.raft.is_initialized().await.map_err(|e| stopped(&e))?;
        // A member follows its leader through every version up to the floor. A new node joins no cluster below the floor.
        let oldest_version = match initialized {
            true => MachineVersion::default(),
            false => MachineVersion::FLOOR,
        };
        let member = &self.identity.member;
        let seen = self.seen.lock().clone();
        let state = self.state.broker.read();
        let (superseded, successor) = self.membership.succession(&state);
        let transition = self.membership.pool.transport().transition();
        Ok(Response::new(wire::HelloResponse {
            node: Some(wire::PeerNode {
                node_id: self.identity.node_id,
                name: member.name.clone(),
                client_address: member.client_address.clone(),
                peer_address: member.peer_address.clone(),
                voter: false,
            }),
            incarnation: self.identity.incarnation.0,
            cluster_id: self.identity.cluster().map_or_default(|id| id.0.to_vec().into()),
            initialized,
            seen: seen.ids.into_iter().collect(),
            peers: seen.peers,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            machine_version_min: oldest_version.0.into(),
            machine_version_max: self.machine_version_max.0.into(),
            machine_version: state.machine_version().0.into(),
            sender_found_at,
            alarm: self
                .state
                .alarm
                .lock()
                .as_ref()
                .map_or_default(|alarm| alarm.reason.clone()),
            state_index: state.index(),
            state_hash: state.state_hash().to_le_bytes().to_vec().into(),
            clock: Some(self.membership.clocks()),
            stopping: self.membership.groups.is_stopping.load(Ordering::Relaxed),
            host_node,
            superseded,
            successor,
            log: Some(self.membership.log_state(&state)),
            condition: Some(self.state.condition.lock().to_wire()),
            certificate_expired: self.membership.pool.transport().is_certificate_expired(),
            health: Some(self.membership.groups.links.own_report()),
            closed: !transition.is_some_and(Transition::is_running),
            secret_name: (self.membership.pool.transport().secret_names().into_iter().next())
                .unwrap_or_default(),
            transition_hold: transition.and_then(Transition::hold).unwrap_or_default(),
        }))
    }

    pub(super) async fn probe(
        &self,
        request: wire::ProbeRequest,
    ) -> Result<Response<wire::HealthReport>, Status> {
        let from = self.identity.admit(request.envelope.as_ref()).await?;
        let links = &self.membership.groups.links;
        links.take_report(NodeId(from), request.health.unwrap_or_default());
        Ok(Response::new(links.own_report()))
    }

    /// Adds the sender, if it is the node that answers at its address.
    pub(super) async fn join(
        &self,
        request: wire::JoinRequest,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let (sender, address) = (
            request.envelope.unwrap_or_default().from_node,
            request.peer_address,
        );
        let added = self.membership.add(&address, Some(sender)).await;
        added.map_err(|error| Status::unavailable(error.to_string()))?;
        // A refusal is not audited, because the sender repeats its request twice a second.
        let change = format!("add the node at {address}");
        tracing::info!(target: crate::AUDIT_TARGET, protocol = "auto-join", change, outcome = "done", "administrative change");
        Ok(Response::new(wire::JoinResponse {}))
    }

    pub(super) async fn join_info(
        &self,
        _: Request<wire::JoinInfoRequest>,
    ) -> Result<Response<wire::JoinInfoResponse>, Status> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let voters: std::collections::BTreeSet<u64> = committed.voter_ids().collect();
        let at = committed.log_id().as_ref();
        Ok(Response::new(wire::JoinInfoResponse {
            cluster_id: self.identity.cluster().map_or_default(|id| id.0.to_vec().into()),
            membership_index: at.map_or(0, |id| id.index),
            membership_term: at.map_or(0, |id| id.leader_id.term),
            members: committed
                .membership()
                .nodes()
                .map(|(id, node)| wire::PeerNode {
                    node_id: *id,
                    name: node.name.clone(),
                    client_address: node.client_address.clone(),
                    peer_address: node.peer_address.clone(),
                    voter: voters.contains(id),
                })
                .collect(),
            leader: metrics.current_leader.unwrap_or(0),
        }))
    }

    pub(super) async fn clock(
        &self,
        request: Request<wire::ClockRequest>,
    ) -> Result<Response<wire::ClockResponse>, Status> {
        self.identity.admit(request.get_ref().envelope.as_ref()).await?;
        Ok(Response::new(self.membership.clocks_for_new_leader()))
    }

    fn own_vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    pub(super) async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        let request = request.into_inner();
        self.identity.admit(request.envelope.as_ref()).await?;
        if !self.membership.contact.defers_election() {
            failover::end_lease(&self.raft).await;
        }
        let response = self
            .raft
            .vote(convert::vote_request_back(&request, self.own_vote())?)
            .await
            .map_err(gone)?;
        if response.vote_granted {
            self.membership.contact.voted();
        }
        Ok(Response::new(convert::vote_response(&response)))
    }

    pub(super) async fn pre_vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteResponse>, Status> {
        let request = request.into_inner();
        self.identity.admit(request.envelope.as_ref()).await?;
        let request = convert::vote_request_back(&request, self.own_vote())?;
        if self.membership.contact.defers_election() {
            return Err(Status::unavailable(HELD));
        }
        failover::end_lease(&self.raft).await;
        let response = self.election_hold.unless_held(self.raft.pre_vote(request)).await;
        let response = response.ok_or_else(|| Status::unavailable(HELD))?.map_err(gone)?;
        Ok(Response::new(convert::vote_response(&response)))
    }

    pub(super) async fn heartbeat(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendResponse>, Status> {
        let (_, request) = self.admit_append(request.into_inner()).await?;
        let (vote, matched, is_empty) = (request.vote, request.prev_log_id, request.entries.is_empty());
        let one = futures_util::stream::once(std::future::ready(request));
        let mut results = Box::pin(self.raft.stream_append(one));
        // openraft answers when all earlier entries are flushed. But the answer to a heartbeat counts towards no
        // commit: it only says that this node has not voted for a later leader.
        let without_flush = async {
            tokio::time::sleep(HEARTBEAT_FLUSH_WAIT).await;
            // In a task, because openraft logs an error if this call is cancelled.
            let raft = self.raft.clone();
            let follows = async move { raft.with_raft_state(move |state| *state.vote_ref() == vote).await };
            matches!(tokio::spawn(follows).await, Ok(Ok(true)))
        };
        let result = tokio::select! {
            biased;
            result = results.next() => result,
            true = without_flush, if is_empty => Some(Ok(Ok(matched))),
        };
        match result {
            Some(Ok(result)) => Ok(Response::new(convert::append_result(result))),
            Some(Err(stop)) => Err(stopped(&stop)),
            None => Err(Status::unavailable("this node is stopping")),
        }
    }

    pub(super) async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        self.identity.admit(request.envelope.as_ref()).await?;
        let request = convert::transfer_back(&request)?;
        self.membership
            .contact
            .hands_over(request.from_leader().leader_id);
        self.election_hold
            .expect_election(self.state.store.log.stats().flush_last);
        let result = self
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(|e| stopped(&e))?;
        Ok(Response::new(convert::transfer_result(&result)))
    }

    pub(super) async fn prepare_snapshot(
        &self,
        request: wire::PrepareSnapshotRequest,
    ) -> Result<Response<wire::ContentId>, Status> {
        self.identity.admit(request.envelope.as_ref()).await?;
        let (index, number) = self.receiver.first_needed(&self.identity, request.index).await?;
        Ok(Response::new(wire::ContentId { index, number }))
    }

    pub(super) async fn install_snapshot(
        &self,
        frames: Frames<wire::SnapshotFrame>,
    ) -> Result<Response<wire::SnapshotResponse>, Status> {
        let vote = self.receiver.receive(&self.membership, frames).await?;
        Ok(Response::new(wire::SnapshotResponse {
            vote: Some(convert::vote(&vote)),
        }))
    }
}

fn gone<E: std::error::Error>(error: openraft::errors::RaftError<crate::types::TypeConfig, E>) -> Status {
    Status::unavailable(format!("this node has stopped: {error}"))
}

impl PeerService {
    /// One append stream: requests in, answers out in their order, until either
    /// side ends it, the log conflicts, or a frame is not admitted.
    pub(super) async fn append_all(
        self,
        mut frames: Frames<wire::AppendRequest>,
        answers: mpsc::Sender<Result<wire::AppendResponse, Status>>,
    ) {
        let (accepted, requests) = mpsc::channel(8);
        let service = self.clone();
        let refused = answers.clone();
        // Reading runs concurrently, so that many frames can be in flight to the log.
        let read = async move {
            let mut leader = None;
            loop {
                let frame = tokio::select! {
                    frame = frames.try_next() => frame,
                    () = accepted.closed() => return,
                };
                let admitted = match frame {
                    Ok(Some(frame)) => service.admit_append(frame).await,
                    Ok(None) | Err(_) => {
                        // Its other end may be gone.
                        if let Some(leader) = leader {
                            service.membership.contact.ended(leader);
                        }
                        return;
                    }
                };
                match admitted {
                    Ok((from, request)) => {
                        leader = Some(from);
                        if accepted.send(request).await.is_err() {
                            return;
                        }
                    }
                    Err(status) => {
                        let _ = refused.send(Err(status)).await;
                        return;
                    }
                }
            }
        };
        let write = async move {
            let mut results = Box::pin(self.raft.stream_append(ReceiverStream::new(requests)));
            while let Some(result) = results.next().await {
                let answer = result.map(convert::append_result).map_err(|stop| stopped(&stop));
                if answers.send(answer).await.is_err() {
                    return;
                }
            }
        };
        both(read, write).await;
    }

    async fn admit_append(
        &self,
        mut frame: wire::AppendRequest,
    ) -> Result<
        (
            u64,
            openraft::raft::AppendEntriesRequest<crate::types::TypeConfig>,
        ),
        Status,
    > {
        let from = self.identity.admit(frame.envelope.as_ref()).await?;
        if let Some(node) = frame.applying.then(|| self.membership.host_of(from)).flatten() {
            self.membership.groups.links.note_applying(node);
        }
        let (leaderships, lacks_quorum) = (std::mem::take(&mut frame.leaderships), frame.lacks_quorum);
        let revision = frame.revision;
        let request = convert::append_back(frame)?;
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let log_ids = request.prev_log_id.into_iter().chain(entries);
        history::check(&self.state, &leaderships, &request.vote, log_ids)?;
        self.note(from, &request.vote, lacks_quorum);
        if let Some(committed) = request.leader_commit {
            self.state.committed_at_start.get_or_init(|| committed.index);
        }
        self.membership
            .wait_for_root_of(&request.entries, revision)
            .await?;
        Ok((from, request))
    }
}

/// Runs two halves of a stream; the second's end ends both.
async fn both(read: impl Future<Output = ()> + Send, write: impl Future<Output = ()> + Send) {
    tokio::pin!(read, write);
    tokio::select! {
        () = &mut write => {}
        () = &mut read => write.await,
    }
}
