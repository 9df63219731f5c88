//! [`BrokerError`]: why a call failed, whether to retry, and whether it may have been applied.

mod reason;

use std::borrow::Cow;
use std::time::Duration;

use quorate_core::ids::{QueueName, ShardId};
use quorate_core::outcome::{Rejection, Reply};
use quorate_mutants::mutant;
use quorate_raft::{Divergence, LeaderInfo};

pub use self::reason::{Class, Reason};

/// Why a call failed.
///
/// [`is_retryable`](Self::is_retryable) reports whether a retry can succeed, and
/// [`may_have_applied`](Self::may_have_applied) whether the command may have taken effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BrokerError {
    /// The state machine rejected the command, identically on all nodes.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The request is malformed; it was not proposed.
    #[error("{field}: {problem}")]
    Invalid {
        /// Which field.
        field: &'static str,
        /// What is wrong, with the bound.
        problem: String,
    },
    /// A message is above the limit.
    #[error("the message has {bytes} bytes, the limit is {limit}")]
    MessageTooLarge {
        /// Its size.
        bytes: usize,
        /// The most that is accepted.
        limit: usize,
    },
    /// The headers of a message are above the limit.
    #[error("the headers have {bytes} bytes, the limit is {limit}")]
    HeadersTooLarge {
        /// Their size.
        bytes: usize,
        /// The most that is accepted.
        limit: usize,
    },
    /// Another node leads.
    #[error("this node does not lead; node {} at {} does", .0.node_id.0, .0.client_address)]
    NotLeader(LeaderInfo),
    /// There is no leader at the moment, or the leader has lost its majority.
    #[error("there is no leader at the moment; try again in a moment")]
    NoLeader,
    /// The shard of a placed queue has no leader.
    #[error(
        "shard {0} has no leader at the moment; try again in a moment, and see `quorate cluster status` if that lasts"
    )]
    ShardUnavailable(ShardId),
    /// The node's buffers are full, or the request timed out waiting for them.
    #[error("the node has more work queued than it accepts; try again in a moment")]
    Overloaded,
    /// The node cannot serve this client for now, for the given reason.
    #[error("{0}")]
    Busy(&'static str),
    /// This node cannot decide, because its state may be outdated.
    #[error("this node is not up to date with a cluster; try again in a moment, or use another node")]
    NotCurrent,
    /// The node has not finished its [start](crate::Broker::set_starting).
    #[error(
        "this node waits for a leader to check its logins, or to set up its first user or its definitions; until then it serves \
         only the commands of `quorate cluster`"
    )]
    Starting,
    /// The client has closed its socket or does not answer.
    #[error("the client has gone")]
    ClientGone,
    /// A node has an alarm, usually because it is past its disk or memory watermark.
    #[error("publishes are refused for now: {0}")]
    ResourcesLow(String),
    /// The node is shutting down.
    #[error("the node is shutting down; use another one")]
    ShuttingDown,
    /// The state of this node differs from the cluster's.
    #[error("this node serves no clients: {0}; use another one")]
    Diverged(Divergence),
    /// This node is a standby.
    #[error("this node is a standby, and serves no clients; use a node of the active site")]
    Standby,
    /// The command needs a newer machine version than the one in force.
    #[error("{0}; try again when all nodes run the new release")]
    UpgradePending(String),
    /// The session has ended, or moved to another stream.
    #[error(
        "the session has ended, as after an outage or the recovery of a shard, or moved to another stream; open a new one"
    )]
    SessionLost,
    /// The consumer was cancelled, because its queue was deleted.
    #[error("the consumer was cancelled: its queue {0} was deleted")]
    ConsumerCancelled(QueueName),
    /// The caller's position or offset is of an earlier queue with this name.
    #[error(
        "queue {0} was deleted and declared again, so the position is that of another message; begin at its first message"
    )]
    QueueReplaced(QueueName),
    /// The caller's credentials are missing, wrong or revoked.
    #[error("{0}")]
    LoginRefused(Cow<'static, str>),
    /// The caller lacks a permission or a role.
    #[error("{0}")]
    AccessRefused(String),
    /// The command was handed to consensus and its outcome is unknown.
    #[error("the outcome is unknown: {0}; repeat the request with the same request id")]
    Unknown(String),
    /// [`Unknown`](Self::Unknown) because of one shard. This node and the other Raft groups are not affected.
    #[error("the outcome is unknown: {0}; repeat the request with the same request id")]
    UnknownInShard(String),
    /// This node failed.
    #[error("the node failed: {0}")]
    Internal(String),
}

impl BrokerError {
    /// The same error in a form that another node can decode: an invalid argument becomes a rejection.
    pub(crate) fn for_other_node(self) -> Self {
        match self {
            Self::Invalid { field, problem } => Self::Rejected(Rejection::InvalidArgument {
                field: field.to_owned(),
                problem,
            }),
            other => other,
        }
    }

    /// Whether a transaction was refused because one of its leases has ended.
    #[must_use]
    pub fn is_stale_transaction(&self) -> bool {
        matches!(self, Self::Rejected(Rejection::TransactionRefused { cause, .. }) if **cause == Rejection::StaleLease)
    }

    /// Repeating the same request, here later or elsewhere, can succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Rejected(Rejection::Moving(_)) => true,
            Self::Rejected(rejection) => lacks_capacity(rejection),
            _ => self.reason().class().is_passing(),
        }
    }

    /// False: the command certainly had no effect and never will.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        matches!(
            self,
            Self::Unknown(_) | Self::UnknownInShard(_) | Self::Internal(_)
        )
    }

    /// Whether it concerns only the queues of one shard. A gateway then fails the request, and keeps its connection open.
    #[must_use]
    pub fn is_limited_to_shard(&self) -> bool {
        matches!(self, Self::ShardUnavailable(_) | Self::UnknownInShard(_))
            && !mutant!("shard-outage-closes-connection")
    }

    /// The unknown outcome of a request that this failure has ended after a part of it.
    pub(crate) fn after_a_part(&self, why: String) -> Self {
        match self.is_limited_to_shard() {
            true => Self::UnknownInShard(why),
            false => Self::Unknown(why),
        }
    }

    /// The id of the move that has refused the request.
    pub(crate) fn refusing_move(&self) -> Option<u64> {
        match self {
            Self::Rejected(Rejection::Moving(id)) => Some(*id),
            _ => None,
        }
    }

    /// How long to wait before a retry, where that is known.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::NoLeader
            | Self::ShardUnavailable(_)
            | Self::NotCurrent
            | Self::Starting
            | Self::Diverged(_) => Some(Duration::from_millis(50)),
            Self::Overloaded | Self::Busy(_) => Some(Duration::from_millis(100)),
            Self::ResourcesLow(_) => Some(Duration::from_secs(1)),
            Self::Rejected(rejection) if lacks_capacity(rejection) => Some(Duration::from_millis(250)),
            _ => None,
        }
    }
}

/// Whether the rejection is due to a full queue, which consumers can drain.
fn lacks_capacity(rejection: &Rejection) -> bool {
    match rejection {
        Rejection::QueueFull { .. } => true,
        Rejection::TransactionRefused { cause, .. } => lacks_capacity(cause),
        _ => false,
    }
}

/// A reply of another kind than the command's is the stored outcome of an earlier request with the same id.
pub(crate) fn unexpected(reply: &Reply) -> BrokerError {
    tracing::debug!(?reply, "a request id was reused");
    reused()
}

pub(crate) fn reused() -> BrokerError {
    BrokerError::Invalid {
        field: "request_id",
        problem:
            "it was already used for a different request; give each new request the next sequence number"
                .to_owned(),
    }
}
