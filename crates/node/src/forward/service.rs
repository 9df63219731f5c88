//! Serves the calls that other nodes make on the peer port.

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use quorate_core::command::Command;
use quorate_core::ids::{NodeId, SessionId};
use quorate_proto::internal::forward_server::{Forward, ForwardServer};
use quorate_proto::internal::{
    BroadcastRequest, BroadcastResponse, CountSubscribersRequest, CountSubscribersResponse, Envelope,
    ForwardRequest, ForwardResponse, HoldsSessionRequest, HoldsSessionResponse, ReadIndexRequest,
    ReadIndexResponse, RelayBytes,
};
use tonic::{Request as GrpcRequest, Response, Status, Streaming};

use super::{CALL_BYTES_MAX, wire};
use crate::broker::Broker;

/// A forwarded batch of up to this many bytes is latency-sensitive, so its sender gets prompt replication.
const PROMPT_BYTES_MAX: usize = 16 * 1024;

/// Serves the requests that other nodes forward.
#[derive(Clone)]
pub(crate) struct Service(pub(crate) std::sync::Arc<std::sync::OnceLock<Broker>>);

impl Service {
    fn broker(&self) -> Result<&Broker, Status> {
        self.0
            .get()
            .ok_or_else(|| Status::unavailable("the node is starting"))
    }

    /// Checks the envelope of another member's request, and returns the broker and the sender.
    fn admit(&self, envelope: Option<&Envelope>) -> Result<(&Broker, NodeId), Status> {
        let broker = self.broker()?;
        let sender = broker.consensus().admit(envelope).map_err(|refusal| *refusal)?;
        Ok((broker, sender))
    }

    async fn decide(self, request: ForwardRequest) -> Result<ForwardResponse, Status> {
        let (broker, sender) = self.admit(request.envelope.as_ref())?;
        if request.batch.len() <= PROMPT_BYTES_MAX {
            broker.consensus().replicate_promptly_to(sender);
        }
        let mut submission = wire::submission(request)
            .map_err(|error| Status::invalid_argument(format!("the batch is malformed: {error}")))?;
        for request in &mut submission.proposal.requests {
            // A firewall between two followers also refuses connections.
            if let Command::NodeGone { node, .. } = request.command
                && !broker.consensus().is_process_gone(node).await
            {
                request.command = Command::Tick;
            }
        }
        let result = match broker.check_serving() {
            Ok(()) => broker.decide(submission, broker.deadline()).await,
            Err(error) => Err(error),
        };
        Ok(ForwardResponse {
            result: Some(wire::response(result)),
        })
    }

    pub(crate) fn into_server(self) -> ForwardServer<Self> {
        ForwardServer::new(self)
            .max_decoding_message_size(CALL_BYTES_MAX)
            .max_encoding_message_size(CALL_BYTES_MAX)
    }
}

#[tonic::async_trait]
impl Forward for Service {
    async fn propose(
        &self,
        request: GrpcRequest<ForwardRequest>,
    ) -> Result<Response<ForwardResponse>, Status> {
        self.clone().decide(request.into_inner()).await.map(Response::new)
    }

    type ProposeEachStream = BoxStream<'static, Result<ForwardResponse, Status>>;

    async fn propose_each(
        &self,
        requests: GrpcRequest<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ProposeEachStream>, Status> {
        let service = self.clone();
        let mut leadership = self.broker()?.consensus().leadership();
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
        let (broker, sender) = self.admit(request.get_ref().envelope.as_ref())?;
        broker.consensus().replicate_promptly_to(sender);
        let state_index = broker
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
        let (broker, _) = self.admit(request.get_ref().envelope.as_ref())?;
        let holds = broker.dispatch().holds(SessionId(request.get_ref().session));
        Ok(Response::new(HoldsSessionResponse { holds }))
    }

    async fn broadcast(
        &self,
        request: GrpcRequest<BroadcastRequest>,
    ) -> Result<Response<BroadcastResponse>, Status> {
        let BroadcastRequest { envelope, messages } = request.into_inner();
        let (broker, _) = self.admit(envelope.as_ref())?;
        broker.subscriptions().receive(messages);
        Ok(Response::new(BroadcastResponse {}))
    }

    async fn count_subscribers(
        &self,
        request: GrpcRequest<CountSubscribersRequest>,
    ) -> Result<Response<CountSubscribersResponse>, Status> {
        let (broker, _) = self.admit(request.get_ref().envelope.as_ref())?;
        Ok(Response::new(
            broker.subscriptions().count_here(request.get_ref()).await,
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
        let (broker, _) = self.admit(open.envelope.as_ref())?;
        broker.serve_relay(open, incoming).await.map(Response::new)
    }
}
