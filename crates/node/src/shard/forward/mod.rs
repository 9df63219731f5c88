//! Forwards requests from any node to the leader, each with the caller that made it.
//!
//! Calls are independent of each other: a caller that needs ordering waits for each response before its next
//! call, as the [pipeline](crate::pipeline) does. Native clients follow a redirect instead.
//!
//! | file | purpose |
//! | --- | --- |
//! | `stream` | keeps a stream to the leader open between batches |
//! | `transfer` | extends a timeout by the time that its bytes need |
//! | `wire` | converts to and from the messages of the peer port |

mod stream;
pub(crate) mod transfer;
pub(crate) mod wire;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::command::Request;
use quorate_core::ids::{NodeId, RequestId, SessionId, ShardId};
use quorate_core::outcome::Reply;
use quorate_proto::internal::forward_client::ForwardClient;
use quorate_proto::internal::{Envelope, ForwardRequest, HoldsSessionRequest, ReadIndexRequest};
use quorate_raft::{Consensus, Leadership};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(crate) use self::stream::IdleStreams;
use crate::common::caller::Caller;
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::shard::Shard;
use crate::shard::batcher::{Committed, Proposal};

/// Maximum bytes of a forwarded call. Batches are bounded well below this.
pub(crate) const CALL_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The largest answer to a query is the summary of a shard with the most queues. With the longest names, it has about 100 MiB.
pub(crate) const ANSWER_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Requests for the leader to authorize and propose.
#[derive(Clone, Default)]
pub(crate) struct Submission {
    pub(crate) proposal: Proposal,
    /// One for each request. None is the node itself, which needs no permission.
    pub(crate) callers: Vec<Option<Arc<Caller>>>,
    /// The [work](crate::shard::work::weight) of each request, so that the leader does not route its messages again. It is zero or
    /// missing if the origin has not estimated it.
    pub(crate) works: Vec<u64>,
}

/// The leader's response to a [`Submission`].
pub(crate) struct Decided {
    /// The requests that it proposed.
    pub(crate) committed: Committed,
    /// The others, by their ascending places in the submission.
    pub(crate) refused: Vec<(u32, BrokerError)>,
}

/// Where a [`Submission`] is sent.
pub(crate) struct Addressee<'a> {
    /// The Raft group of which both nodes are members.
    pub(crate) group: &'a Consensus,
    pub(crate) node: NodeId,
    pub(crate) stream: &'a IdleStreams,
    /// Unless it is the root: the requests are not for `group`, but for this shard, as of this revision of its placement.
    pub(crate) shard: ShardId,
    pub(crate) revision: u64,
}

impl Submission {
    pub(crate) fn of(request: Request, contents: Vec<Bytes>, caller: Option<Arc<Caller>>) -> Self {
        let requests = vec![request];
        Self {
            proposal: Proposal { requests, contents },
            callers: vec![caller],
            works: Vec::new(),
        }
    }

    /// For each request, its id if a client has chosen that.
    pub(crate) fn ids_of_calls(&self) -> Vec<Option<RequestId>> {
        let requests = self.proposal.requests.iter().zip(&self.callers);
        requests
            .map(|(request, caller)| {
                request
                    .id
                    .filter(|_| caller.as_ref().is_some_and(|it| it.is_call()))
            })
            .collect()
    }
}

impl Decided {
    /// For a submission without requests, which is complete in the state of this index.
    pub(crate) fn nothing(index: u64) -> Self {
        Self {
            committed: Committed::empty(index),
            refused: Vec::new(),
        }
    }

    /// One answer for each request, in order.
    pub(crate) fn into_answers(self) -> impl Iterator<Item = Answered<Reply>> {
        let (mut applied, mut refused) = (self.committed.into_answers(), self.refused.into_iter().peekable());
        (0..).map_while(
            move |ordinal| match refused.next_if(|(place, _)| *place == ordinal) {
                Some((_, error)) => Some(Err(error)),
                None => applied.next().map(|(position, outcome)| Ok((position, outcome?))),
            },
        )
    }
}

/// Sends requests to the leader once, and waits until they are applied there.
pub(crate) async fn propose(
    shard: &Shard,
    submission: &Submission,
    deadline: Instant,
) -> Result<Decided, BrokerError> {
    let (group, stream) = (&shard.consensus, &shard.forward_stream);
    // It would only refuse them, and a first look-up of this node's own name may hang.
    if is_elected(group) {
        return Err(BrokerError::NoLeader);
    }
    let to = Addressee {
        group,
        node: leader_of(group)?,
        stream,
        shard: ShardId::ROOT,
        revision: 0,
    };
    send(to, submission, deadline).await
}

/// Sends requests to a node once, and waits until they are applied there.
pub(crate) async fn send(
    to: Addressee<'_>,
    submission: &Submission,
    deadline: Instant,
) -> Result<Decided, BrokerError> {
    let (client, envelope) = to_node(to.group, to.node)?;
    let version = to.group.with_state(quorate_core::StateMachine::machine_version);
    let request = ForwardRequest {
        shard: to.shard.0.into(),
        revision: to.revision,
        ..wire::request(envelope, version, submission)
    };
    let call = to.stream.call(client, to.node.0, request);
    let response = match tokio::time::timeout_at(deadline + Duration::from_millis(100), call).await {
        Ok(Ok(response)) => response,
        Ok(Err(status)) if status.code() == Code::Unavailable && not_sent(&status) => {
            return Err(BrokerError::NoLeader);
        }
        Ok(Err(status)) => return Err(BrokerError::Unknown(format!("forwarding: {}", status.message()))),
        Err(_) => return Err(BrokerError::Unknown("forwarding: the deadline passed".to_owned())),
    };
    wire::decided(response.result)
}

/// Asks the leader for the index that this node must apply before a consistent read.
pub(crate) async fn read_index(consensus: &Consensus) -> Result<u64, BrokerError> {
    let (mut client, envelope) = to_node(consensus, leader_of(consensus)?)?;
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
pub(crate) async fn holds_session(shard: &Shard, node: NodeId, session: SessionId) -> bool {
    let consensus = &shard.consensus;
    if node == consensus.node_id() {
        return shard.dispatch().holds(session);
    }
    let Some(mut client) = consensus.peer_channel(node).map(ForwardClient::new) else {
        return false;
    };
    let request = HoldsSessionRequest {
        envelope: Some(consensus.envelope(node)),
        session: session.0,
    };
    let answer = tokio::time::timeout(
        Duration::from_secs(1) + consensus.recent_delay(),
        client.holds_session(request),
    )
    .await;
    matches!(answer, Ok(Ok(answer)) if answer.get_ref().holds)
}

/// Whether this node is the leader, even if no majority has confirmed that yet.
pub(super) fn is_elected(consensus: &Consensus) -> bool {
    leader_of(consensus).is_ok_and(|leader| leader == consensus.node_id())
}

fn leader_of(consensus: &Consensus) -> Result<NodeId, BrokerError> {
    let leader = consensus
        .leadership()
        .borrow()
        .leader
        .as_ref()
        .map(|leader| leader.node_id);
    leader.ok_or(BrokerError::NoLeader)
}

/// A client for a member of a Raft group, and the envelope of its requests.
pub(crate) fn to_node(
    consensus: &Consensus,
    node: NodeId,
) -> Result<(ForwardClient<Channel>, Envelope), BrokerError> {
    let channel = consensus.peer_channel(node).ok_or(BrokerError::NoLeader)?;
    let client = ForwardClient::new(channel).max_decoding_message_size(CALL_BYTES_MAX);
    Ok((client, consensus.envelope(node)))
}

/// The call never left this node: there was no connection.
fn not_sent(status: &Status) -> bool {
    quorate_proto::status::causes(status)
        .filter_map(|error| error.downcast_ref::<std::io::Error>())
        .any(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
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
