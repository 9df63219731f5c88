//! Error types.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use quorate_proto::v1;

use crate::failure::reason;
use crate::request_id::RequestId;

/// A call failed, or its outcome is unknown.
///
/// Use [`is_retryable`](Error::is_retryable) and [`may_have_applied`](Error::may_have_applied) to decide how
/// to handle it.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The broker refused the call. Nothing was changed.
    #[error("refused: {0}")]
    Refused(Box<Refusal>),
    /// The call was sent, but no response arrived in time. It is applied at most once, and may have been
    /// already.
    #[error("the outcome of {action} is unknown: {cause}")]
    Unknown {
        /// The operation, such as `publish`.
        action: &'static str,
        /// Why the last attempt failed.
        cause: String,
        /// The request id of all attempts. `None` if none was assigned yet, or the call does not use one.
        request_id: Option<RequestId>,
    },
    /// No node that could serve the call was reached in time. Nothing was changed.
    #[error("could not reach {who}: {cause}")]
    Unreachable {
        /// The node that the call was meant for.
        who: CallTarget,
        /// Why the last attempt failed.
        cause: String,
        /// The request id of all attempts. `None` if none was assigned yet, or the call does not use one.
        request_id: Option<RequestId>,
    },
    /// Client-side validation failed. Nothing was sent.
    #[error("invalid: {0}")]
    Invalid(String),
}

/// The target of a call that failed with [`Error::Unreachable`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CallTarget {
    /// The leader.
    Leader,
    /// Any node.
    Any,
    /// The node at this address (`host:port`).
    Node(String),
}

/// The details of a call that the broker refused.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refusal {
    /// The machine-readable reason.
    pub reason: Reason,
    /// A human-readable description of the problem and what to do about it.
    pub message: String,
    /// Whether the same call can succeed later.
    pub retryable: bool,
    /// The recommended minimum delay before a retry.
    pub retry_after: Option<Duration>,
    /// The message's details as key-value pairs, such as the field, limit, queue or differing settings.
    pub context: BTreeMap<String, String>,
    /// The id of the refused request. `None` if the call does not use one.
    pub request_id: Option<RequestId>,
}

/// The part that caused a transaction to be refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedPart {
    /// The refused settlement or publish.
    pub part: TransactionPart,
    /// The reason that the broker would have given for this part alone.
    pub reason: Reason,
}

/// A part of a transaction, by its zero-based index among the settlements or among the publishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransactionPart {
    /// An ack, nack, release, dead-letter or extend.
    Settlement(usize),
    /// A publish.
    Publish(usize),
}

/// Why the broker refused a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reason {
    /// A field is malformed or out of bounds; `context` names it.
    InvalidArgument,
    /// There is no queue of that name.
    QueueNotFound,
    /// The queue exists with other settings; `context` lists the differing ones.
    QueueConflict,
    /// The queue has messages, and the call required it to be empty.
    QueueNotEmpty,
    /// The queue has consumers, and the call required it to be unused.
    QueueInUse,
    /// The queue is at a limit, and its overflow policy is to reject.
    QueueFull,
    /// A body is larger than 16 MiB.
    MessageTooLarge,
    /// Header names and values are together larger than 64 KiB.
    HeadersTooLarge,
    /// The token does not identify the message's current lease: the lease expired or was settled, or the
    /// message is gone.
    StaleLease,
    /// The request id is too old: the broker has discarded its outcome.
    RequestForgotten,
    /// The session has ended, or was taken over by another stream.
    SessionLost,
    /// A limit of the cluster is reached.
    LimitExceeded,
    /// The consumer's queue was deleted.
    ConsumerCancelled,
    /// There is no exchange of that name.
    ExchangeNotFound,
    /// The exchange exists with another kind or other settings; `context` lists
    /// the differing ones.
    ExchangeConflict,
    /// The exchange is the source or destination of a binding, and the call required it to be unused.
    ExchangeInUse,
    /// A message has no route, and the publish is mandatory.
    Unroutable,
    /// The queue holds no such message.
    MessageNotFound,
    /// The operation is not allowed in the message's current state; `context` names the state.
    WrongState,
    /// The queue has a single active consumer, and cannot be leased from.
    SingleActiveConsumer,
    /// One part of the transaction was refused, so none of it was applied; see [`Refusal::refused_part`].
    TransactionRefused,
    /// The node is not the leader.
    NotLeader,
    /// The cluster has no leader at the moment.
    NoLeader,
    /// The node is overloaded and rejects new work.
    Overloaded,
    /// The node is shutting down.
    ShuttingDown,
    /// The node belongs to another cluster.
    WrongCluster,
    /// The broker does not know whether the call was applied.
    UnknownOutcome,
    /// The node had an internal error; see its log.
    Internal,
    /// An unrecognized reason, from an older or newer broker or from an intermediary such as a proxy.
    Other,
    /// The call needs a newer machine version than the cluster has: some node runs an older release.
    UpgradePending,
    /// A node is low on disk space or memory. Publishes are refused until consumers have freed enough.
    ResourcesLow,
    /// There is no vhost of that name.
    VhostNotFound,
    /// There is no user of that name.
    UserNotFound,
    /// A user of that name exists.
    UserExists,
    /// The queue is exclusive to an AMQP connection.
    QueueLocked,
    /// The queue has an exclusive consumer.
    ExclusiveConsumer,
    /// The credentials are missing, wrong, expired or revoked.
    LoginRefused,
    /// The user lacks a permission or a role.
    AccessRefused,
    /// The change would leave authentication enabled with no administrator.
    AdminRequired,
}

/// The result type of all calls.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Returns whether a later retry can succeed.
    ///
    /// A new call uses a new request id, so after [`Error::Unknown`] it may apply the operation a second
    /// time. That is harmless for idempotent operations (declare, ack), but can duplicate a publish. The
    /// library has by then retried the *same* request, which is always safe, until its deadline.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Error::Refused(refusal) => refusal.retryable,
            Error::Unknown { .. } | Error::Unreachable { .. } => true,
            Error::Invalid(_) => false,
        }
    }

    /// Returns whether the call may have been applied. If false, it definitely was not.
    #[must_use]
    pub fn may_have_applied(&self) -> bool {
        matches!(self, Error::Unknown { .. })
    }

    /// Returns the request id, which identifies the request in the broker's log. `None` if no request was
    /// made or the call is read-only.
    #[must_use]
    pub fn request_id(&self) -> Option<RequestId> {
        match self {
            Error::Refused(refusal) => refusal.request_id,
            Error::Unknown { request_id, .. } | Error::Unreachable { request_id, .. } => *request_id,
            Error::Invalid(_) => None,
        }
    }

    /// Attaches a request id to this error.
    pub(crate) fn of(mut self, id: RequestId) -> Self {
        match &mut self {
            Error::Refused(refusal) => refusal.request_id = Some(id),
            Error::Unknown { request_id, .. } | Error::Unreachable { request_id, .. } => {
                *request_id = Some(id);
            }
            Error::Invalid(_) => {}
        }
        self
    }

    /// No leader was found in time.
    pub(crate) fn no_leader(cause: String) -> Self {
        Error::Unreachable {
            who: CallTarget::Leader,
            cause,
            request_id: None,
        }
    }

    /// Returns the details if the broker refused the call.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Error::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Returns the reason if the broker refused the call.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.refusal().map(|refusal| refusal.reason)
    }
}

impl fmt::Display for CallTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallTarget::Leader => f.write_str("a leader"),
            CallTarget::Any => f.write_str("any node"),
            CallTarget::Node(address) => write!(f, "node {address}"),
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Error::Refused(Box::new(refusal))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.message, self.reason)
    }
}

impl std::error::Error for Refusal {}

impl Refusal {
    /// Returns the part that caused a [transaction](crate::Transaction) to be refused, and its reason.
    #[must_use]
    pub fn refused_part(&self) -> Option<RefusedPart> {
        if self.reason != Reason::TransactionRefused {
            return None;
        }
        let (kind, place) = self.context.get("part")?.split_once(' ')?;
        let place = place.parse().ok()?;
        let part = match kind {
            "settlement" => TransactionPart::Settlement(place),
            "publish" => TransactionPart::Publish(place),
            _ => return None,
        };
        let reason = self.context.get("reason").map_or("", String::as_str);
        Some(RefusedPart {
            part,
            reason: Reason::from_name(reason),
        })
    }
}

impl Reason {
    /// Returns the protocol's name for the reason, such as `QUEUE_NOT_FOUND`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Reason::InvalidArgument => "INVALID_ARGUMENT",
            Reason::QueueNotFound => "QUEUE_NOT_FOUND",
            Reason::QueueConflict => "QUEUE_CONFLICT",
            Reason::QueueNotEmpty => "QUEUE_NOT_EMPTY",
            Reason::QueueInUse => "QUEUE_IN_USE",
            Reason::QueueFull => "QUEUE_FULL",
            Reason::MessageTooLarge => "MESSAGE_TOO_LARGE",
            Reason::HeadersTooLarge => "HEADERS_TOO_LARGE",
            Reason::StaleLease => "STALE_LEASE",
            Reason::RequestForgotten => "REQUEST_FORGOTTEN",
            Reason::SessionLost => "SESSION_LOST",
            Reason::LimitExceeded => "LIMIT_EXCEEDED",
            Reason::ConsumerCancelled => "CONSUMER_CANCELLED",
            Reason::ExchangeNotFound => "EXCHANGE_NOT_FOUND",
            Reason::ExchangeConflict => "EXCHANGE_CONFLICT",
            Reason::ExchangeInUse => "EXCHANGE_IN_USE",
            Reason::Unroutable => "UNROUTABLE",
            Reason::MessageNotFound => "MESSAGE_NOT_FOUND",
            Reason::WrongState => "WRONG_STATE",
            Reason::SingleActiveConsumer => "SINGLE_ACTIVE_CONSUMER",
            Reason::VhostNotFound => "VHOST_NOT_FOUND",
            Reason::UserNotFound => "USER_NOT_FOUND",
            Reason::UserExists => "USER_EXISTS",
            Reason::QueueLocked => "QUEUE_LOCKED",
            Reason::ExclusiveConsumer => "EXCLUSIVE_CONSUMER",
            Reason::LoginRefused => "LOGIN_REFUSED",
            Reason::AccessRefused => "ACCESS_REFUSED",
            Reason::AdminRequired => "ADMIN_REQUIRED",
            Reason::TransactionRefused => "TRANSACTION_REFUSED",
            Reason::NotLeader => "NOT_LEADER",
            Reason::NoLeader => "NO_LEADER",
            Reason::Overloaded => "OVERLOADED",
            Reason::ShuttingDown => "SHUTTING_DOWN",
            Reason::WrongCluster => "WRONG_CLUSTER",
            Reason::UpgradePending => "UPGRADE_PENDING",
            Reason::ResourcesLow => "RESOURCES_LOW",
            Reason::UnknownOutcome => "UNKNOWN_OUTCOME",
            Reason::Internal => "INTERNAL",
            Reason::Other => "OTHER",
        }
    }
}

impl Reason {
    /// Parses the protocol's name for a reason.
    fn from_name(name: &str) -> Self {
        let wire = v1::Reason::from_str_name(&format!("REASON_{name}"));
        wire.map_or(Reason::Other, reason)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
