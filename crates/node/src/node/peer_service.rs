//! Serves the calls that other nodes make on the peer port.

use std::sync::Arc;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_core::command::Command;
use quorate_core::ids::{NodeId, SessionId, ShardId};
use quorate_proto::internal::forward_server::{Forward, ForwardServer};
use quorate_proto::internal::{
    BroadcastRequest, BroadcastResponse, CountSubscribersRequest, CountSubscribersResponse, Envelope,
    ForwardRequest, ForwardResponse, HoldsSessionRequest, HoldsSessionResponse, ReadIndexRequest,
    ReadIndexResponse, RelayBytes, ShardMessage,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Request as GrpcRequest, Response, Status, Streaming};

use crate::broker::Services;
use crate::common::error::BrokerError;
use crate::controllers::step_check::Step;
use crate::groups::Member;
use crate::groups::wire::{Encoding, decode, encode, message};
use crate::requests::serve_query;
use crate::services::session::host_session;
use crate::shard::forward::{ANSWER_BYTES_MAX, CALL_BYTES_MAX, wire};

/// A forwarded batch of up to this many bytes is latency-sensitive, so its sender gets prompt replication.
const PROMPT_BYTES_MAX: usize = 16 * 1024;

/// Serves the requests that other nodes forward.
#[derive(Clone)]
pub(crate) struct Service(pub(crate) std::sync::Arc<std::sync::OnceLock<Arc<Services>>>);

impl Service {
    fn services(&self) -> Result<&Arc<Services>, Status> {
        self.0
            .get()
            .ok_or_else(|| Status::unavailable("the node is starting"))
    }

    /// Checks the envelope of another member's request, and returns this node's member of its Raft group, and the sender.
    fn admit(&self, envelope: Option<&Envelope>) -> Result<(Member, NodeId), Status> {
        let member = self
            .services()?
            .groups
            .member(shard_id(envelope.map_or(0, |envelope| envelope.shard))?);
        let member = member.ok_or_else(|| Status::unavailable("there is no such replica"))?;
        let sender = member.consensus().admit(envelope).map_err(|refusal| *refusal)?;
        Ok((member, sender))
    }

    async fn decide(self, request: ForwardRequest) -> Result<ForwardResponse, Status> {
        let (member, sender) = self.admit(request.envelope.as_ref())?;
        let (shard, revision) = (shard_id(request.shard)?, request.revision);
        if request.batch.len() <= PROMPT_BYTES_MAX {
            match shard {
                ShardId::ROOT => member.consensus().replicate_promptly_to(sender),
                _ => member.groups().replicate_promptly_in(shard, sender),
            }
        }
        let mut submission = wire::submission(request)
            .map_err(|error| Status::invalid_argument(format!("the batch is malformed: {error}")))?;
        for request in &mut submission.proposal.requests {
            // A firewall between two followers also refuses connections.
            if let Command::NodeGone { node, .. } = request.command
                && !member.consensus().is_process_gone(node).await
            {
                request.command = Command::Tick;
            }
        }
        let result = match member.check_running() {
            Ok(()) if shard != ShardId::ROOT => {
                member.groups().decide_in_shard(shard, revision, submission).await
            }
            Ok(()) => {
                member
                    .authorize_and_propose(submission, member.shard().deadline())
                    .await
            }
            Err(error) => Err(error),
        };
        Ok(ForwardResponse {
            result: Some(wire::response(result)),
        })
    }

    pub(crate) fn into_server(self) -> ForwardServer<Self> {
        ForwardServer::new(self)
            .max_decoding_message_size(CALL_BYTES_MAX)
            .max_encoding_message_size(ANSWER_BYTES_MAX)
    }
}

fn shard_id(shard: u32) -> Result<ShardId, Status> {
    shard
        .try_into()
        .map(ShardId)
        .map_err(|_| Status::invalid_argument("the shard is out of range"))
}

fn payload_of<T: DeserializeOwned>(request: &GrpcRequest<ShardMessage>) -> Result<T, Status> {
    let request = request.get_ref();
    (Encoding::of(request).decode(&request.payload)).map_err(|error| malformed(&error))
}

fn respond(request: &GrpcRequest<ShardMessage>, answer: &impl Serialize) -> Response<ShardMessage> {
    Response::new(message(Encoding::of(request.get_ref()).encode(answer)))
}

fn malformed(error: &BrokerError) -> Status {
    Status::invalid_argument(error.to_string())
}

#[tonic::async_trait]
impl Forward for Service {
    type ProposeEachStream = BoxStream<'static, Result<ForwardResponse, Status>>;

    async fn propose_each(
        &self,
        requests: GrpcRequest<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ProposeEachStream>, Status> {
        let service = self.clone();
        let mut leadership = self.services()?.groups.root().consensus.leadership();
        // An idle stream would keep the store of a stopped node open.
        let stopped = async move { while leadership.changed().await.is_ok() {} };
        let requests = requests.into_inner().take_until(stopped);
        let responses = requests.and_then(move |request| service.clone().decide(request));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn read_index(
        &self,
        request: GrpcRequest<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        let (member, sender) = self.admit(request.get_ref().envelope.as_ref())?;
        member.consensus().replicate_promptly_to(sender);
        let state_index = member
            .shard()
            .read_index_here()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(ReadIndexResponse { state_index }))
    }

    async fn holds_session(
        &self,
        request: GrpcRequest<HoldsSessionRequest>,
    ) -> Result<Response<HoldsSessionResponse>, Status> {
        let (member, _) = self.admit(request.get_ref().envelope.as_ref())?;
        let holds = member
            .shard()
            .dispatch()
            .holds(SessionId(request.get_ref().session));
        Ok(Response::new(HoldsSessionResponse { holds }))
    }

    async fn broadcast(
        &self,
        request: GrpcRequest<BroadcastRequest>,
    ) -> Result<Response<BroadcastResponse>, Status> {
        let BroadcastRequest { envelope, messages } = request.into_inner();
        self.admit(envelope.as_ref())?;
        let subscriptions = &self.services()?.subscriptions;
        subscriptions.receive(messages);
        Ok(Response::new(BroadcastResponse {
            has_no_subscribers: subscriptions.is_empty(),
        }))
    }

    async fn count_subscribers(
        &self,
        request: GrpcRequest<CountSubscribersRequest>,
    ) -> Result<Response<CountSubscribersResponse>, Status> {
        self.admit(request.get_ref().envelope.as_ref())?;
        Ok(Response::new(
            self.services()?.subscriptions.count_here(request.get_ref()).await,
        ))
    }

    async fn report(&self, request: GrpcRequest<ShardMessage>) -> Result<Response<ShardMessage>, Status> {
        let (member, sender) = self.admit(request.get_ref().envelope.as_ref())?;
        let own = member
            .groups()
            .receive_report(
                sender,
                Encoding::of(request.get_ref()),
                &request.get_ref().payload,
            )
            .map_err(|error| malformed(&error))?;
        Ok(Response::new(message(own)))
    }

    async fn query(&self, request: GrpcRequest<ShardMessage>) -> Result<Response<ShardMessage>, Status> {
        let request = request.get_ref();
        let (member, _) = self.admit(request.envelope.as_ref())?;
        let (shard, encoding) = (shard_id(request.shard)?, Encoding::of(request));
        let response = serve_query(member.groups(), shard, encoding, &request.payload).await;
        Ok(Response::new(message(response)))
    }

    async fn activity(&self, request: GrpcRequest<ShardMessage>) -> Result<Response<ShardMessage>, Status> {
        let (member, _) = self.admit(request.get_ref().envelope.as_ref())?;
        let rows = payload_of(&request)?;
        Ok(respond(&request, &member.groups().activity().read(&rows)))
    }

    async fn stream_readers(
        &self,
        request: GrpcRequest<ShardMessage>,
    ) -> Result<Response<ShardMessage>, Status> {
        let (member, _) = self.admit(request.get_ref().envelope.as_ref())?;
        let queue = payload_of(&request)?;
        let readers = self.services()?.readers.of(queue, member.groups().node_id());
        Ok(respond(&request, &readers))
    }

    async fn critical_groups(
        &self,
        request: GrpcRequest<ShardMessage>,
    ) -> Result<Response<ShardMessage>, Status> {
        self.admit(request.get_ref().envelope.as_ref())?;
        let node = payload_of(&request)?;
        let (groups, _) = Step::Stop(node).examine(&self.services()?.placements).await;
        Ok(respond(&request, &groups))
    }

    type HostSessionStream = BoxStream<'static, Result<ShardMessage, Status>>;

    async fn host_session(
        &self,
        request: GrpcRequest<Streaming<ShardMessage>>,
    ) -> Result<Response<Self::HostSessionStream>, Status> {
        let mut requests = request.into_inner();
        let ShardMessage {
            envelope,
            shard,
            payload,
            ..
        } = requests.message().await?.unwrap_or_default();
        let (member, _) = self.admit(envelope.as_ref())?;
        let caller = decode(&payload).map_err(|error| malformed(&error))?;
        let requests = tokio_stream::StreamExt::map_while(requests, |request| request.ok().map(drop));
        let frames = host_session(member.groups(), shard_id(shard)?, caller, requests.boxed());
        Ok(Response::new(
            frames.map(|frame| Ok(message(encode(&frame)))).boxed(),
        ))
    }

    type BackUpShardStream = BoxStream<'static, Result<ShardMessage, Status>>;

    async fn back_up_shard(
        &self,
        request: GrpcRequest<ShardMessage>,
    ) -> Result<Response<Self::BackUpShardStream>, Status> {
        let (member, _) = self.admit(request.get_ref().envelope.as_ref())?;
        let parts = member
            .groups()
            .back_up_replica(shard_id(request.get_ref().shard)?)
            .await;
        let parts = parts.map_err(|error| Status::unavailable(error.to_string()))?;
        let messages = parts
            .map_ok(message)
            .map_err(|error| Status::internal(error.to_string()));
        Ok(Response::new(
            messages
                .chain(futures_util::stream::iter([Ok(ShardMessage::default())]))
                .boxed(),
        ))
    }

    type RelayStream = BoxStream<'static, Result<RelayBytes, Status>>;

    async fn relay(
        &self,
        request: GrpcRequest<Streaming<RelayBytes>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        let mut incoming = request.into_inner();
        let open = incoming
            .message()
            .await?
            .and_then(|first| first.open)
            .unwrap_or_default();
        self.admit(open.envelope.as_ref())?;
        self.services()?
            .relays
            .serve_relay(open, incoming)
            .await
            .map(Response::new)
    }
}
