//! The sending side: a [`Peer`] carries openraft's RPCs to another node.
//!
//! Every unary call has a timeout. A stream has no deadline: it ends when its requests neither get a response nor
//! move for `stream_stall`, and openraft opens another. The kind of failure determines the backoff. A refused
//! connection or envelope is `Unreachable` (back off at once). A broken connection is `Network` and a late
//! response is `Timeout` (a few quick retries first).

use std::collections::{BTreeMap, VecDeque};
use std::error::Error as _;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use openraft::OptionalSend;
use openraft::RPCTypes;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use quorate_mutants::mutant;
use quorate_proto::internal as wire;
use quorate_proto::internal::peer_client::PeerClient;
use quorate_proto::status::is_connect_error;
use quorate_storage::Log;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::groups::Groups;
use super::lazy_follower::{self, AckFeedback};
use super::pool::{ChannelKind, Link, Pool};
use super::{catch_up, commits, convert};
use crate::election::contact::{Contact, SILENCE_MAX};
use crate::election::election_hold::{ElectionHold, HELD, HOLD_MAX};
use crate::health::links::Links;
use crate::machine::revisions::Revisions;
use crate::machine::state_machine::Shared;
use crate::members::identity::{self, Identity};
use crate::snapshot::backup::Removed;
use crate::snapshot::{self, SnapshotData};
use crate::store::codec::{self, Malformed};
use crate::types::{Member, Snapshot, TypeConfig, Vote};

type RpcError = RPCError<TypeConfig>;

const CHECK_STALL_EVERY: Duration = Duration::from_millis(375);
/// A response may wait for a flush in progress, the vote of a new leader, and the entries.
const STALL_FLUSHES: u32 = 3;
/// A learner's stream has this many times as long. No commit waits for it, and on a distant link TCP takes seconds to speed up,
/// which a new stream with the same entries would only delay.
const LEARNER_TIMEOUT_FACTOR: u32 = 4;

/// Makes [`Peer`]s.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) identity: Arc<Identity>,
    pub(crate) pool: Pool,
    log: Log,
    state: Arc<Shared>,
    election_hold: ElectionHold,
    contact: Arc<Contact>,
    links: Links,
    revisions: Arc<Revisions>,
    /// Each peer's last error, so that only changes are logged.
    complaints: Arc<Mutex<BTreeMap<u64, String>>>,
}

impl Network {
    pub(crate) fn new(
        identity: Arc<Identity>,
        pool: Pool,
        state: Arc<Shared>,
        election_hold: ElectionHold,
        contact: Arc<Contact>,
        groups: &Groups,
    ) -> Self {
        Self {
            identity,
            pool,
            log: state.store.log.clone(),
            state,
            election_hold,
            contact,
            links: groups.links.clone(),
            revisions: Arc::clone(&groups.revisions),
            complaints: Arc::default(),
        }
    }

    /// Passes responses through. Before openraft sees each, it reports to `feedback` whether the quorum waited
    /// for it.
    fn noting<S>(&self, mut feedback: AckFeedback, answers: S) -> impl Stream<Item = S::Item>
    where
        S: Stream<Item = Result<AppendResult<TypeConfig>, RpcError>>,
    {
        answers.inspect(move |answer| {
            if let Ok(Ok(matched)) = answer {
                let committed = self.log.committed().and_then(|id| codec::decode_log_id(&id).ok());
                feedback.answered(matched.map(|id| id.index), committed.map(|id| id.index));
            }
        })
    }

    fn peer(&self, target: u64, node: &Member, usage: ChannelKind) -> Peer {
        Peer {
            network: self.clone(),
            target,
            address: node.peer_address.clone(),
            usage,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Member) -> Peer {
        self.peer(target, node, ChannelKind::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Peer {
        self.peer(target, node, ChannelKind::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Member) -> Peer {
        self.peer(target, node, ChannelKind::Snapshot)
    }
}

/// A client for one other node and one kind of channel.
pub(crate) struct Peer {
    network: Network,
    target: u64,
    address: String,
    usage: ChannelKind,
}

impl Peer {
    fn client(&self, usage: ChannelKind) -> Result<PeerClient<Channel>, RpcError> {
        self.network
            .pool
            .client(Some(self.target), &self.address, usage)
            .ok_or_else(|| {
                RPCError::Unreachable(Unreachable::from_string(format!(
                    "{:?} is not an address",
                    self.address
                )))
            })
    }

    fn envelope(&self) -> wire::Envelope {
        self.network.identity.envelope(self.target)
    }

    fn link(&self) -> Link {
        self.network.pool.link(Some(self.target), &self.address)
    }

    /// Fails if an append stream that has waited for a response since this time has also sent nothing for too long.
    fn check_stall(&self, link: &Link, since: Instant) -> Result<(), RpcError> {
        let factor = match self.network.state.is_learner(self.target) {
            true => LEARNER_TIMEOUT_FACTOR,
            false => 1,
        };
        // A response follows the follower's flush, which is often as slow as the leader's.
        let limit = link.stream_stall.get() * factor + STALL_FLUSHES * self.network.log.stats().flush_last;
        let moved_at = link
            .replication
            .moved_at()
            .filter(|_| !mutant!("transfer-restarted"));
        if moved_at.map_or(since, |at| at.max(since)).elapsed() < limit {
            return Ok(());
        }
        link.stream_stall.grow();
        Err(self.late(RPCTypes::AppendEntries, limit))
    }

    fn late(&self, action: RPCTypes, timeout: Duration) -> RpcError {
        RPCError::Timeout(Timeout {
            action,
            id: self.network.identity.node_id,
            target: self.target,
            timeout,
        })
    }

    /// Maps a status to openraft's error kinds, and logs a refusal if it is new.
    fn failed(&self, action: RPCTypes, status: &Status) -> RpcError {
        let refused = identity::refusal(status).is_some();
        let unconnected = is_connect_error(status);
        let text = status.message().to_owned();
        if refused {
            self.network.pool.disconnect(Some(self.target), &self.address);
            let mut complaints = self.network.complaints.lock();
            if complaints.get(&self.target) != Some(&text) {
                tracing::warn!(
                    node = self.network.identity.node_id,
                    target = self.target,
                    address = self.address,
                    "refused by the other node: {text}"
                );
                complaints.insert(self.target, text.clone());
            }
        }
        if refused || unconnected {
            return RPCError::Unreachable(Unreachable::from_string(text));
        }
        match status.code() {
            Code::DeadlineExceeded => self.late(action, Duration::ZERO),
            Code::Unavailable if status.source().is_none() => {
                RPCError::Unreachable(Unreachable::from_string(text))
            }
            _ => RPCError::Network(NetworkError::new(status)),
        }
    }

    /// A unary call with a timeout.
    async fn call<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RpcError> {
        match tokio::time::timeout(limit, call).await {
            Err(_) => Err(self.late(action, limit)),
            Ok(Err(status)) => Err(self.failed(action, &status)),
            Ok(Ok(response)) => Ok(response.into_inner()),
        }
    }

    /// openraft sends the next heartbeat only after this one. So a leader that hears no answers falls silent, and is replaced.
    async fn heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let mut client = self.client(ChannelKind::Heartbeat)?;
        let leaderships = self.network.state.history.lock().starts();
        let lacks_quorum = self.network.state.lacks_quorum.load(Ordering::Relaxed);
        let request = convert::append(request, self.envelope(), leaderships, lacks_quorum);
        let response = self
            .call(RPCTypes::AppendEntries, HOLD_MAX, client.heartbeat(request))
            .await?;
        convert::append_result_back(&response).map_err(garbled)
    }
}

fn garbled(error: Malformed) -> RpcError {
    RPCError::Network(NetworkError::new(&error))
}

impl NetBackoff<TypeConfig> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        None // the series in the configuration
    }
}

impl NetVote<TypeConfig> for Peer {
    /// The response follows the voter's flush, and openraft counts it however late it is.
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let mut client = self.client(ChannelKind::Heartbeat)?;
        self.network.contact.voted();
        let request = convert::vote_request(&request, self.envelope());
        let response = self.call(RPCTypes::Vote, HOLD_MAX, client.vote(request)).await?;
        convert::vote_response_back(&response).map_err(garbled)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let Network { contact, links, .. } = &self.network;
        let held = || RPCError::Unreachable(Unreachable::from_string(HELD));
        if contact.defers_election() || links.is_reluctant() && !contact.is_head_start_over() {
            return Err(held());
        }
        let mut client = self.client(ChannelKind::Heartbeat)?;
        let request = convert::vote_request(&request, self.envelope());
        let call = self.call(RPCTypes::Vote, SILENCE_MAX, client.pre_vote(request));
        let began = Instant::now();
        let response = self.network.election_hold.unless_held(call).await;
        let response = response.ok_or_else(held)??;
        contact.pre_vote_answered(began);
        convert::vote_response_back(&response).map_err(garbled)
    }
}

impl NetTransferLeader<TypeConfig> for Peer {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        let mut client = self.client(ChannelKind::Heartbeat)?;
        self.network.contact.hands_over(request.from_leader().leader_id);
        let request = convert::transfer(&request, self.envelope());
        let response = self
            .call(
                RPCTypes::TransferLeader,
                self.link().answer.get(),
                client.transfer_leader(request),
            )
            .await?;
        convert::transfer_result_back(&response).map_err(garbled)
    }
}

/// The requests of a stream that have no response yet.
#[derive(Default)]
struct Unanswered {
    /// When each was handed to the transport.
    sent: VecDeque<Instant>,
    /// No further request will be sent.
    is_complete: bool,
}

/// Owned by a stream's requests, so it is dropped when they end or the transport drops them.
struct Sending(Arc<Mutex<Unanswered>>);

impl Sending {
    fn note(&self) {
        self.0.lock().sent.push_back(Instant::now());
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.lock().is_complete = true;
    }
}

impl NetStreamAppend<TypeConfig> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.usage == ChannelKind::Heartbeat {
                let output = futures_util::stream::once(async move {
                    let request = input.next().await?;
                    Some(self.heartbeat(request).await)
                })
                .filter_map(std::future::ready);
                return Ok(Box::pin(output) as BoxStream<'s, _>);
            }

            let unanswered = Arc::default();
            let (identity, target) = (Arc::clone(&self.network.identity), self.target);
            let sending = Sending(Arc::clone(&unanswered));
            // A node is dialled only when there is something to send to it.
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures_util::stream::empty()) as BoxStream<'s, _>);
            };
            let requests = futures_util::stream::iter([first]).chain(input);
            let pool = self.network.pool.clone();
            let (lazy_follower, feedback) = lazy_follower::of_stream(move || pool.is_urgent(target));
            let requests = catch_up::paced(
                commits::with_entries(requests, lazy_follower),
                self.network.log.clone(),
            );
            let (state, mut sent) = (Arc::downgrade(&self.network.state), 0);
            let revisions = Arc::clone(&self.network.revisions);
            let requests = requests.map(move |request| {
                sending.note();
                let (leaderships, lacks_quorum) = state.upgrade().map_or_else(Default::default, |state| {
                    let leaderships = state.history.lock().starts_after(&mut sent);
                    (leaderships, state.lacks_quorum.load(Ordering::Relaxed))
                });
                wire::AppendRequest {
                    revision: revisions.of(identity.shard).unwrap_or(0),
                    ..convert::append(request, identity.envelope(target), leaderships, lacks_quorum)
                }
            });
            let (mut client, link, began) = (self.client(ChannelKind::Log)?, self.link(), Instant::now());
            // The call may wait behind the rest of an earlier stream.
            let mut call = Box::pin(client.stream_append(requests));
            let responses = loop {
                match tokio::time::timeout(CHECK_STALL_EVERY, &mut call).await {
                    Ok(opened) => {
                        break opened.map_err(|status| self.failed(RPCTypes::AppendEntries, &status))?;
                    }
                    Err(_) => self.check_stall(&link, began)?,
                }
            };
            let answers = self.watched(responses.into_inner(), unanswered, link);
            Ok(Box::pin(self.network.noting(feedback, answers)) as BoxStream<'s, _>)
        })
    }
}

impl Peer {
    /// Yields the responses of a stream until it fails, ends or stalls. openraft reads a stream to its end, even
    /// after it has stopped leading.
    fn watched<'s>(
        &'s self,
        responses: tonic::Streaming<wire::AppendResponse>,
        unanswered: Arc<Mutex<Unanswered>>,
        link: Link,
    ) -> impl Stream<Item = Result<AppendResult<TypeConfig>, RpcError>> + Send + 's {
        let start = Some((responses, unanswered, link, Instant::now()));
        futures_util::stream::unfold(start, move |state| async move {
            let (mut responses, unanswered, link, mut heard) = state?;
            loop {
                let answer = tokio::time::timeout(CHECK_STALL_EVERY, responses.message()).await;
                let result = match answer {
                    Err(_) => {
                        let unanswered = unanswered.lock();
                        match unanswered.sent.front() {
                            Some(sent) if let Err(late) = self.check_stall(&link, heard.max(*sent)) => {
                                // The others may commit without that follower, which may not know that it lacks entries.
                                self.network.links.suspect();
                                return Some((Err(late), None));
                            }
                            None if unanswered.is_complete => return None,
                            _ => continue,
                        }
                    }
                    Ok(Ok(None)) => return None,
                    Ok(Err(status)) => Err(self.failed(RPCTypes::AppendEntries, &status)),
                    Ok(Ok(Some(response))) => convert::append_result_back(&response).map_err(garbled),
                };
                unanswered.lock().sent.pop_front();
                heard = Instant::now();
                let goes_on = matches!(result, Ok(Ok(_)));
                return Some((result, goes_on.then_some((responses, unanswered, link, heard))));
            }
        })
    }
}

impl NetSnapshot<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client(ChannelKind::Snapshot)?;
        let (mut cancel, stall) = (pin!(cancel), option.hard_ttl());
        let prepare = client.prepare_snapshot(wire::PrepareSnapshotRequest {
            envelope: Some(self.envelope()),
            index: snapshot.meta.last_log_id.map_or(0, |id| id.index),
        });
        let contents_from = tokio::select! {
            biased;
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            prepared = tokio::time::timeout(stall, prepare) => match prepared {
                Ok(Ok(from)) => from.into_inner(),
                Ok(Err(status)) => return Err(self.failed(RPCTypes::InstallSnapshot, &status).into()),
                Err(_) => return Err(self.late(RPCTypes::InstallSnapshot, stall).into()),
            },
        };
        let begin = wire::SnapshotBegin {
            contents_from: Some(contents_from),
            envelope: Some(self.envelope()),
            vote: Some(convert::vote(&vote)),
            meta: crate::store::codec::encode_snapshot_meta(&snapshot.meta).into(),
            leaderships: self.network.state.history.lock().starts(),
        };
        // The frames are read from disk as fast as the other side takes them.
        let (frames, mut progress) = snapshot::send(begin, snapshot.snapshot, Removed::default());
        let mut call = pin!(client.install_snapshot(frames));
        // The last frame is followed by the other node's flush and restore.
        let response = loop {
            tokio::select! {
                response = &mut call => break response,
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                moved = tokio::time::timeout(stall, progress.changed()) => match moved {
                    Err(_) => return Err(self.late(RPCTypes::InstallSnapshot, stall).into()),
                    // All frames are out: what is left is to wait for the answer.
                    Ok(Err(_)) => break match tokio::time::timeout(stall, &mut call).await {
                        Ok(response) => response,
                        Err(_) => return Err(self.late(RPCTypes::InstallSnapshot, stall).into()),
                    },
                    Ok(Ok(())) => {}
                },
            }
        };
        let response = response
            .map_err(|status| self.failed(RPCTypes::InstallSnapshot, &status))?
            .into_inner();
        let vote = convert::vote_back(response.vote.as_ref()).map_err(garbled)?;
        Ok(SnapshotResponse::new(vote))
    }
}
