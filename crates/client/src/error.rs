//! Error types.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::reason::Reason;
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
    #[error("the outcome of {action} is unknown: {}", cause.trim_start_matches("the outcome is unknown: "))]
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
#[non_exhaustive]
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
    /// A final refusal without details.
    pub(crate) fn of(reason: Reason, message: String) -> Self {
        Self {
            reason,
            message,
            retryable: false,
            retry_after: None,
            context: BTreeMap::new(),
            request_id: None,
        }
    }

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
