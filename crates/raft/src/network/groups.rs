//! Routes the requests on the peer port to the Raft groups of this node, by the shard in their envelope.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use parking_lot::RwLock;
use quorate_core::ids::ShardId;
use quorate_proto::internal as wire;
use quorate_proto::internal::peer_server::Peer;
use quorate_proto::internal::snapshot_frame::Frame;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::server::PeerService;

/// The requests of a streaming call.
pub(crate) type Frames<T> = BoxStream<'static, Result<T, Status>>;

type Answer<T> = Result<Response<T>, Status>;

/// The groups that run on this node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Groups(Arc<RwLock<BTreeMap<u32, Arc<PeerService>>>>);

impl Groups {
    pub(crate) fn insert(&self, shard: ShardId, service: PeerService) {
        self.0.write().insert(shard.0.into(), Arc::new(service));
    }

    pub(crate) fn remove(&self, shard: ShardId) {
        self.0.write().remove(&shard.0.into());
    }

    fn of(&self, envelope: Option<&wire::Envelope>) -> Result<Arc<PeerService>, Status> {
        let (groups, shard) = (self.0.read(), envelope.map_or(0, |envelope| envelope.shard));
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
        // It reads the state.
        let answer = group
            .state
            .runtime
            .clone()
            .spawn(async move { group.hello(request).await });
        answer
            .await
            .map_err(|_| Status::unavailable("this node has stopped"))?
    }

    async fn join_info(&self, request: Request<wire::JoinInfoRequest>) -> Answer<wire::JoinInfoResponse> {
        self.of(request.get_ref().envelope.as_ref())?
            .join_info(request)
            .await
    }

    async fn clock(&self, request: Request<wire::ClockRequest>) -> Answer<wire::ClockResponse> {
        self.of(request.get_ref().envelope.as_ref())?.clock(request).await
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
