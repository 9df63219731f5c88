//! Routes the requests on the peer port to the Raft groups of this node, by the shard in their envelope.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use parking_lot::RwLock;
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::ShardRecord;
use quorate_core::{MachineVersion, WallOffset};
use quorate_proto::internal as wire;
use quorate_proto::internal::peer_server::Peer;
use quorate_proto::internal::snapshot_frame::Frame;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::server::PeerService;
use crate::environment::clock::Clock;
use crate::environment::time::TimeEstimate;
use crate::health::links::Links;
use crate::machine::revisions::Revisions;

/// The requests of a streaming call.
pub(crate) type Frames<T> = BoxStream<'static, Result<T, Status>>;

type Answer<T> = Result<Response<T>, Status>;

/// The groups that run on this node, and what they have in common. Clones share them.
#[derive(Clone)]
pub(crate) struct Groups {
    services: Arc<RwLock<BTreeMap<u32, Arc<PeerService>>>>,
    pub(crate) time: TimeEstimate,
    pub(crate) links: Links,
    /// Those of this node's root.
    pub(crate) revisions: Arc<Revisions>,
    /// The node is shutting down.
    pub(crate) is_stopping: Arc<AtomicBool>,
}

impl Groups {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            services: Arc::default(),
            time: TimeEstimate::new(clock),
            links: Links::default(),
            revisions: Arc::default(),
            is_stopping: Arc::default(),
        }
    }

    /// This node's id in the root.
    pub(crate) fn root_id(&self) -> Option<NodeId> {
        Some(NodeId(self.of(None).ok()?.identity.node_id))
    }

    /// The node that has a member of a group, according to this node's root.
    pub(crate) fn host_of(&self, shard: ShardId, member: u64) -> Option<NodeId> {
        if shard == ShardId::ROOT {
            return Some(NodeId(member));
        }
        let root = self.of(None).ok()?;
        let state = root.state.broker.read();
        let mut replicas = state.placements().shards.get(&shard)?.with_standbys();
        replicas
            .find(|it| it.id == Some(NodeId(member)))
            .map(|it| it.node)
    }

    /// The machine version in force in the root.
    pub(crate) fn root_version(&self) -> MachineVersion {
        let root = self.of(None);
        root.map_or(MachineVersion::FLOOR, |root| {
            root.state.broker.read().machine_version()
        })
    }

    /// The Raft ids of a group's members that are on standbys, according to this node's root. During a switch that is any
    /// replica of a shard, because the switch can be reversed.
    pub(crate) fn standbys(&self, shard: ShardId) -> BTreeSet<u64> {
        let Ok(root) = self.of(None) else {
            return BTreeSet::new();
        };
        let state = root.state.broker.read();
        let nodes = &state.sites().standbys;
        if shard == ShardId::ROOT {
            return nodes.iter().map(|node| node.0).collect();
        }
        let replicas = state
            .placements()
            .shards
            .get(&shard)
            .into_iter()
            .flat_map(ShardRecord::with_standbys);
        let on_standbys =
            replicas.filter(|it| nodes.contains(&it.node) || state.sites().switching_to.is_some());
        on_standbys.filter_map(|it| Some(it.id?.0)).collect()
    }

    /// The root's offset of wall time.
    pub(crate) fn root_wall_offset(&self) -> WallOffset {
        let root = self.of(None);
        root.map_or_else(
            |_| WallOffset::default(),
            |root| root.state.broker.read().wall_offset(),
        )
    }

    /// What this node's replica of a group answers to `Hello` and `JoinInfo`.
    pub(crate) async fn describe(
        &self,
        shard: ShardId,
    ) -> Option<(wire::HelloResponse, wire::JoinInfoResponse)> {
        let envelope = Some(wire::Envelope {
            shard: shard.0.into(),
            ..wire::Envelope::default()
        });
        let hello = wire::HelloRequest {
            envelope: envelope.clone(),
            ..wire::HelloRequest::default()
        };
        let hello = self.hello(Request::new(hello)).await.ok()?;
        let info = self.join_info(Request::new(wire::JoinInfoRequest { envelope }));
        Some((hello.into_inner(), info.await.ok()?.into_inner()))
    }

    pub(crate) fn insert(&self, shard: ShardId, service: PeerService) {
        self.services.write().insert(shard.0.into(), Arc::new(service));
    }

    pub(crate) fn remove(&self, shard: ShardId) {
        self.services.write().remove(&shard.0.into());
    }

    fn of(&self, envelope: Option<&wire::Envelope>) -> Result<Arc<PeerService>, Status> {
        let (groups, shard) = (
            self.services.read(),
            envelope.map_or(0, |envelope| envelope.shard),
        );
        groups.get(&shard).cloned().ok_or_else(|| match groups.get(&0) {
            Some(root) => root.identity.refuse_shard(shard),
            None => Status::unavailable("this node has stopped"),
        })
    }

    /// The group that the first frame names, and all frames. None if the stream ends without one.
    async fn of_stream<T: Send + 'static>(
        &self,
        mut frames: Streaming<T>,
        envelope: fn(&T) -> Option<&wire::Envelope>,
    ) -> Result<Option<(Arc<PeerService>, Frames<T>)>, Status> {
        let Some(first) = frames.message().await? else {
            return Ok(None);
        };
        let group = self.of(envelope(&first))?;
        Ok(Some((group, stream::iter([Ok(first)]).chain(frames).boxed())))
    }
}

#[tonic::async_trait]
impl Peer for Groups {
    async fn hello(&self, request: Request<wire::HelloRequest>) -> Answer<wire::HelloResponse> {
        let group = self.of(request.get_ref().envelope.as_ref())?;
        let host_node = self.of(None)?.identity.node_id;
        // It reads the state.
        let answer = group
            .state
            .runtime
            .clone()
            .spawn(async move { group.hello(request, host_node).await });
        answer
            .await
            .map_err(|_| Status::unavailable("this node has stopped"))?
    }

    async fn join_info(&self, request: Request<wire::JoinInfoRequest>) -> Answer<wire::JoinInfoResponse> {
        self.of(request.get_ref().envelope.as_ref())?
            .join_info(request)
            .await
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Answer<wire::JoinResponse> {
        self.of(None)?.join(request.into_inner()).await
    }

    async fn clock(&self, request: Request<wire::ClockRequest>) -> Answer<wire::ClockResponse> {
        self.of(request.get_ref().envelope.as_ref())?.clock(request).await
    }

    async fn probe(&self, request: Request<wire::ProbeRequest>) -> Answer<wire::HealthReport> {
        self.of(None)?.probe(request.into_inner()).await
    }

    async fn vote(&self, request: Request<wire::VoteRequest>) -> Answer<wire::VoteResponse> {
        self.of(request.get_ref().envelope.as_ref())?.vote(request).await
    }

    async fn pre_vote(&self, request: Request<wire::VoteRequest>) -> Answer<wire::VoteResponse> {
        self.of(request.get_ref().envelope.as_ref())?
            .pre_vote(request)
            .await
    }

    async fn heartbeat(&self, request: Request<wire::AppendRequest>) -> Answer<wire::AppendResponse> {
        self.of(request.get_ref().envelope.as_ref())?
            .heartbeat(request)
            .await
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Answer<wire::TransferLeaderResponse> {
        self.of(request.get_ref().envelope.as_ref())?
            .transfer_leader(request)
            .await
    }

    type StreamAppendStream = ReceiverStream<Result<wire::AppendResponse, Status>>;

    async fn stream_append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Answer<Self::StreamAppendStream> {
        let ((answers, stream), groups) = (mpsc::channel(64), self.clone());
        tokio::spawn(async move {
            match groups
                .of_stream(request.into_inner(), |frame| frame.envelope.as_ref())
                .await
            {
                Ok(Some((group, frames))) => PeerService::clone(&group).append_all(frames, answers).await,
                Ok(None) => {}
                Err(status) => drop(answers.send(Err(status)).await),
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn prepare_snapshot(
        &self,
        request: Request<wire::PrepareSnapshotRequest>,
    ) -> Answer<wire::ContentId> {
        self.of(request.get_ref().envelope.as_ref())?
            .prepare_snapshot(request.into_inner())
            .await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotFrame>>,
    ) -> Answer<wire::SnapshotResponse> {
        let found = self.of_stream(request.into_inner(), |frame| match &frame.frame {
            Some(Frame::Begin(begin)) => begin.envelope.as_ref(),
            _ => None,
        });
        let (group, frames) = found
            .await?
            .ok_or_else(|| Status::invalid_argument("the snapshot is empty"))?;
        group.install_snapshot(frames).await
    }
}
