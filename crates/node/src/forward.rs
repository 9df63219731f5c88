//! Forwards requests from a follower to the leader.
//!
//! Calls are independent of each other: a caller that needs ordering waits for each response before its next
//! call, as the [pipeline](crate::pipeline) does. Native clients follow a redirect instead.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use quorate_core::command::Request;
use quorate_core::ids::{NodeId, SessionId, Timestamp};
use quorate_core::{Repeated, batch};
use quorate_proto::internal::forward_client::ForwardClient;
use quorate_proto::internal::forward_response::Result as Forwarded;
use quorate_proto::internal::forward_server::{Forward, ForwardServer};
use quorate_proto::internal::{
    BroadcastRequest, BroadcastResponse, Envelope, ForwardCommitted, ForwardRefused, ForwardRepeated,
    ForwardRequest, ForwardResponse, ForwardUnknown, HoldsSessionRequest, HoldsSessionResponse,
    ReadIndexRequest, ReadIndexResponse, RelayBytes,
};
use quorate_raft::{Consensus, Leadership};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request as GrpcRequest, Response, Status, Streaming};

use crate::batcher::{Committed, Proposal};
use crate::broker::Broker;
use crate::error::BrokerError;

/// Maximum bytes of a forwarded call. Batches are bounded well below this.
const CALL_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A forwarded batch of up to this many bytes is latency-sensitive, so its sender gets prompt replication.
const PROMPT_BYTES_MAX: usize = 16 * 1024;

/// Sends requests to the leader and waits until they are applied there.
pub(crate) async fn propose(
    broker: &Broker,
    proposal: &Proposal,
    deadline: Instant,
) -> Result<Committed, BrokerError> {
    let consensus = broker.consensus();
    let (mut client, envelope) = to_leader(consensus)?;
    let version = consensus.with_state(quorate_core::Broker::machine_version);
    let batch = batch::encode(version, Timestamp(0), &proposal.requests, &proposal.contents);
    let request = ForwardRequest {
        envelope: Some(envelope),
        batch,
    };
    let mut request = GrpcRequest::new(request);
    let left = deadline.saturating_duration_since(Instant::now());
    request.set_timeout(left);
    let answer = tokio::time::timeout(left + Duration::from_millis(100), client.propose(request)).await;
    let response = match answer {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status)) if status.code() == Code::Unavailable && not_sent(&status) => {
            return Err(BrokerError::NoLeader);
        }
        Ok(Err(status)) => return Err(BrokerError::Unknown(format!("forwarding: {}", status.message()))),
        Err(_) => return Err(BrokerError::Unknown("forwarding: the deadline passed".to_owned())),
    };
    match response.result {
        Some(Forwarded::Committed(committed)) => Ok(Committed {
            index: committed.log_index,
            term: committed.term,
            at: Timestamp(committed.cluster_time_ms),
            outcomes: batch::decode_outcomes(&committed.outcomes)
                .map_err(|error| BrokerError::Internal(format!("forwarding: {error}")))?,
            repeated: committed.repeats.iter().map(repeated_from_wire).collect(),
        }),
        Some(Forwarded::Refused(_)) => Err(BrokerError::NoLeader),
        Some(Forwarded::Unknown(unknown)) => Err(BrokerError::Unknown(unknown.why)),
        None => Err(BrokerError::Unknown(
            "forwarding: the response is empty".to_owned(),
        )),
    }
}

/// Asks the leader for the index that this node must apply before a consistent read.
pub(crate) async fn read_index(consensus: &Consensus) -> Result<u64, BrokerError> {
    let (mut client, envelope) = to_leader(consensus)?;
    let answer = client
        .read_index(ReadIndexRequest {
            envelope: Some(envelope),
        })
        .await;
    answer
        .map(|answer| answer.into_inner().state_index)
        .map_err(|_| BrokerError::NoLeader)
}

/// Whether a node has the connection of a session. False also if it does not answer.
pub(crate) async fn holds_session(broker: &Broker, node: NodeId, session: SessionId) -> bool {
    let consensus = broker.consensus();
    if node == consensus.node_id() {
        return broker.dispatch().holds(session);
    }
    let Some(mut client) = consensus.peer_channel(node).map(ForwardClient::new) else {
        return false;
    };
    let request = HoldsSessionRequest {
        envelope: Some(consensus.envelope(node)),
        session: session.0,
    };
    let answer = tokio::time::timeout(Duration::from_secs(1), client.holds_session(request)).await;
    matches!(answer, Ok(Ok(answer)) if answer.get_ref().holds)
}

fn to_leader(consensus: &Consensus) -> Result<(ForwardClient<Channel>, Envelope), BrokerError> {
    let leader = consensus
        .leadership()
        .borrow()
        .leader
        .as_ref()
        .map(|leader| leader.node_id);
    let leader = leader.ok_or(BrokerError::NoLeader)?;
    let channel = consensus.peer_channel(leader).ok_or(BrokerError::NoLeader)?;
    let client = ForwardClient::new(channel).max_decoding_message_size(CALL_BYTES_MAX);
    Ok((client, consensus.envelope(leader)))
}

fn repeated_to_wire(repeated: &Repeated) -> ForwardRepeated {
    ForwardRepeated {
        ordinal: repeated.ordinal,
        log_index: repeated.index,
        cluster_time_ms: repeated.at.0,
    }
}

fn repeated_from_wire(repeated: &ForwardRepeated) -> Repeated {
    Repeated {
        ordinal: repeated.ordinal,
        index: repeated.log_index,
        at: Timestamp(repeated.cluster_time_ms),
    }
}

/// The call never left this node: there was no connection.
fn not_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error
            .downcast_ref::<std::io::Error>()
            .is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
        {
            return true;
        }
        source = error.source();
    }
    false
}

/// Serves the requests that other nodes forward.
pub(crate) struct Service(pub(crate) std::sync::Arc<std::sync::OnceLock<Broker>>);

impl Service {
    /// Checks the envelope of another member's request, and returns the broker and the sender.
    fn admit(&self, envelope: Option<&Envelope>) -> Result<(&Broker, NodeId), Status> {
        let broker = self
            .0
            .get()
            .ok_or_else(|| Status::unavailable("the node is starting"))?;
        let sender = broker.consensus().admit(envelope).map_err(|refusal| *refusal)?;
        Ok((broker, sender))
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
        let ForwardRequest { envelope, batch } = request.into_inner();
        let (broker, sender) = self.admit(envelope.as_ref())?;
        if batch.len() <= PROMPT_BYTES_MAX {
            broker.consensus().replicate_promptly_to(sender);
        }
        let batch = batch::Batch::decode(batch)
            .map_err(|error| Status::invalid_argument(format!("the batch is malformed: {error}")))?;
        let deadline = Instant::now() + broker.limits().request_timeout;
        let result = match broker
            .propose_here(batch.requests, batch.contents, deadline)
            .await
        {
            Ok(committed) => Forwarded::Committed(ForwardCommitted {
                log_index: committed.index,
                term: committed.term,
                cluster_time_ms: committed.at.0,
                outcomes: batch::encode_outcomes(&committed.outcomes),
                repeats: committed.repeated.iter().map(repeated_to_wire).collect(),
            }),
            Err(error) if error.may_have_applied() => Forwarded::Unknown(ForwardUnknown {
                why: error.to_string(),
            }),
            Err(error) => Forwarded::Refused(ForwardRefused {
                why: error.to_string(),
            }),
        };
        Ok(Response::new(ForwardResponse { result: Some(result) }))
    }

    async fn read_index(
        &self,
        request: GrpcRequest<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        let (broker, sender) = self.admit(request.get_ref().envelope.as_ref())?;
        broker.consensus().replicate_promptly_to(sender);
        let state_index = broker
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

/// Proposes an idempotent internal request, retrying until it is applied, `give_up` has passed or the node
/// stops.
pub(crate) async fn propose_with_retry(broker: &Broker, request: Request, give_up: Duration) {
    let until = Instant::now() + give_up;
    let mut pause = Duration::from_millis(20);
    let mut leadership = broker.consensus().leadership();
    loop {
        leadership.mark_unchanged();
        let deadline = Instant::now() + Duration::from_secs(2);
        let proposal = Proposal {
            requests: vec![request.clone()],
            contents: Vec::<Bytes>::new(),
        };
        match broker.propose_anywhere(&proposal, deadline).await {
            Ok(_) | Err(BrokerError::ShuttingDown) => return,
            Err(error) if Instant::now() >= until => {
                tracing::warn!(%error, command = ?request.command, "gave up retrying an internal command");
                return;
            }
            Err(_) => {
                if !may_try_again(&mut leadership, pause).await {
                    return;
                }
                pause = (pause * 2).min(Duration::from_secs(1));
            }
        }
    }
}

/// Waits for `pause` or a leadership change, whichever comes first. Returns false if the node has stopped.
pub(crate) async fn may_try_again(leadership: &mut watch::Receiver<Leadership>, pause: Duration) -> bool {
    match tokio::time::timeout(pause, leadership.changed()).await {
        Ok(changed) => changed.is_ok(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_stopped_does_not_insist() {
        let pause = Duration::from_secs(1);
        let (leads, mut leadership) = watch::channel(Leadership::default());
        let began = Instant::now();
        assert!(may_try_again(&mut leadership, pause).await);
        assert_eq!(began.elapsed(), pause, "nothing has changed");
        leads.send_replace(Leadership::default());
        assert!(may_try_again(&mut leadership, pause).await);
        assert_eq!(began.elapsed(), pause, "somebody else leads");
        drop(leads);
        assert!(!may_try_again(&mut leadership, pause).await);
    }
}
