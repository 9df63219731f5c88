//! The machine-readable part of an error, for every protocol: a reason code and a context of names and
//! values.
//!
//! A gateway maps each [`Class`] to its protocol's status codes, and names only the reasons that are exceptions there.

use std::collections::BTreeMap;

use quorate_core::command::Selector;
use quorate_core::outcome::Rejection;
use quorate_proto::redact::without_tokens;

use super::BrokerError;

/// The kind of a [`Reason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The request is malformed.
    Invalid,
    /// The caller has no valid login.
    Unauthenticated,
    /// The caller lacks a permission.
    Denied,
    /// Something that the request names does not exist.
    NotFound,
    /// Something that the request would create exists, and differs.
    Exists,
    /// The state does not allow the request.
    Conflict,
    /// A limit is reached.
    Exhausted,
    /// This node cannot serve the request now.
    Unavailable,
    /// The request may have been applied.
    Unknown,
    /// The node has failed.
    Internal,
}

impl Class {
    /// Whether the refusal can pass without a change by the client. A gateway never reports such a refusal in a way that
    /// makes clients give up.
    #[must_use]
    pub fn is_passing(self) -> bool {
        matches!(
            self,
            Self::Exhausted | Self::Unavailable | Self::Unknown | Self::Internal
        )
    }
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $reason:ident $name:literal $class:ident $($advice:literal)?;)*) => {
        /// Why a call did not succeed. `docs/errors.md` explains each by its [name](Self::name).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Reason {
            $(#[doc = concat!("`", $name, "`")] $reason,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$reason,)*];

            /// As clients and the audit log see it. Released names never change.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$reason => $name,)*
                }
            }

            /// The class that gateways map to their codes.
            #[must_use]
            pub fn class(self) -> Class {
                match self {
                    $(Self::$reason => Class::$class,)*
                }
            }
        }
    };
}

quorate_proto::with_reasons!(reasons);

impl Reason {
    /// The reason with this [name](Self::name), unless that stands for one that a client does not know.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|reason| reason.name() == name && *reason != Self::Other)
    }

    pub(crate) fn of(rejection: &Rejection) -> Self {
        match rejection {
            Rejection::QueueNotFound(_) => Self::QueueNotFound,
            Rejection::QueueConflict { .. } => Self::QueueConflict,
            Rejection::QueueNotEmpty { .. } => Self::QueueNotEmpty,
            Rejection::QueueInUse { .. } => Self::QueueInUse,
            Rejection::QueueFull { .. } => Self::QueueFull,
            Rejection::InvalidArgument { .. } => Self::InvalidArgument,
            Rejection::StaleLease => Self::StaleLease,
            Rejection::RequestForgotten => Self::RequestForgotten,
            Rejection::SessionNotFound => Self::SessionLost,
            Rejection::LimitExceeded(_) => Self::LimitExceeded,
            Rejection::ExchangeNotFound(_) => Self::ExchangeNotFound,
            Rejection::ExchangeConflict { .. } => Self::ExchangeConflict,
            Rejection::ExchangeInUse { .. } => Self::ExchangeInUse,
            Rejection::Unroutable { .. } => Self::Unroutable,
            Rejection::MessageNotFound { .. } => Self::MessageNotFound,
            Rejection::WrongState { .. } => Self::WrongState,
            Rejection::SingleActiveConsumer(_) => Self::SingleActiveConsumer,
            Rejection::TransactionRefused { .. } => Self::TransactionRefused,
            Rejection::VhostNotFound(_) => Self::VhostNotFound,
            Rejection::UserNotFound(_) => Self::UserNotFound,
            Rejection::UserExists(_) => Self::UserExists,
            Rejection::QueueLocked(_) => Self::QueueLocked,
            Rejection::ExclusiveConsumer(_) => Self::ExclusiveConsumer,
            Rejection::AdminRequired => Self::AdminRequired,
            Rejection::ScheduleNotFound(_) => Self::ScheduleNotFound,
            Rejection::ScheduleConflict(_) => Self::ScheduleConflict,
            Rejection::CrossPlacement(_) => Self::CrossPlacement,
            Rejection::PlacementNotFound(_) => Self::PlacementNotFound,
            Rejection::PlacementConflict { .. } => Self::PlacementConflict,
            Rejection::Moving(_) => Self::NoLeader,
            Rejection::WrongQueueType { .. } => Self::WrongQueueType,
            Rejection::ReaderNotFound(..) => Self::ReaderNotFound,
            Rejection::ReaderActive(..) => Self::ReaderActive,
            Rejection::StaleReader(..) => Self::StaleReader,
            Rejection::ForeignReader(..) => Self::AccessRefused,
        }
    }
}

impl BrokerError {
    /// The machine-readable reason.
    #[must_use]
    pub fn reason(&self) -> Reason {
        match self {
            Self::Rejected(rejection) => Reason::of(rejection),
            Self::Invalid { .. } => Reason::InvalidArgument,
            Self::MessageTooLarge { .. } => Reason::MessageTooLarge,
            Self::HeadersTooLarge { .. } => Reason::HeadersTooLarge,
            Self::NotLeader(_) => Reason::NotLeader,
            Self::NoLeader
            | Self::ShardUnavailable(_)
            | Self::NotCurrent
            | Self::Starting
            | Self::Diverged(_) => Reason::NoLeader,
            Self::Overloaded | Self::Busy(_) => Reason::Overloaded,
            Self::ResourcesLow(_) => Reason::ResourcesLow,
            Self::ShuttingDown | Self::Standby => Reason::ShuttingDown,
            Self::UpgradePending(_) => Reason::UpgradePending,
            Self::SessionLost | Self::ClientGone => Reason::SessionLost,
            Self::ConsumerCancelled(_) => Reason::ConsumerCancelled,
            Self::QueueReplaced(_) => Reason::QueueNotFound,
            Self::Unknown(_) | Self::UnknownInShard(_) => Reason::UnknownOutcome,
            Self::Internal(_) => Reason::Internal,
            Self::LoginRefused(_) => Reason::LoginRefused,
            Self::AccessRefused(_) => Reason::AccessRefused,
        }
    }

    /// The names and values that the error message mentions.
    #[must_use]
    pub fn context(&self) -> BTreeMap<String, String> {
        let pairs = match self {
            Self::Rejected(rejection) => return rejection_context(rejection),
            Self::Invalid { field, .. } => vec![pair("field", field)],
            Self::ConsumerCancelled(queue) | Self::QueueReplaced(queue) => vec![pair("queue", queue)],
            Self::MessageTooLarge { bytes, limit } | Self::HeadersTooLarge { bytes, limit } => {
                vec![pair("bytes", bytes), pair("limit", limit)]
            }
            _ => vec![],
        };
        pairs.into_iter().collect()
    }
}

fn rejection_context(rejection: &Rejection) -> BTreeMap<String, String> {
    let pairs = match rejection {
        Rejection::PlacementNotFound(placement) | Rejection::PlacementConflict { placement, .. } => {
            vec![pair("placement", placement)]
        }
        Rejection::VhostNotFound(vhost) => vec![pair("vhost", vhost)],
        Rejection::UserNotFound(user) | Rejection::UserExists(user) => vec![pair("user", user)],
        Rejection::ScheduleNotFound(name) | Rejection::ScheduleConflict(name) => vec![pair("schedule", name)],
        Rejection::QueueLocked(queue)
        | Rejection::ExclusiveConsumer(queue)
        | Rejection::QueueNotFound(queue)
        | Rejection::WrongQueueType { queue, .. }
        | Rejection::ReaderNotFound(queue, _)
        | Rejection::ReaderActive(queue, _)
        | Rejection::StaleReader(queue, _)
        | Rejection::ForeignReader(queue, _)
        | Rejection::SingleActiveConsumer(queue) => {
            vec![pair("queue", queue)]
        }
        Rejection::QueueConflict { queue, differing } => {
            vec![pair("queue", queue), pair("differing", &differing.join("; "))]
        }
        Rejection::QueueNotEmpty { queue, count } => vec![pair("queue", queue), pair("messages", count)],
        Rejection::QueueInUse { queue, consumers } => {
            vec![pair("queue", queue), pair("consumers", consumers)]
        }
        Rejection::QueueFull { queue, limit } => vec![pair("queue", queue), pair("limit", limit)],
        Rejection::InvalidArgument { field, .. } => vec![pair("field", field)],
        Rejection::LimitExceeded(limit) => vec![pair("limit", limit)],
        Rejection::StaleLease
        | Rejection::RequestForgotten
        | Rejection::SessionNotFound
        | Rejection::CrossPlacement(_)
        | Rejection::Moving(_)
        | Rejection::AdminRequired => vec![],
        Rejection::ExchangeNotFound(exchange) => vec![pair("exchange", exchange)],
        Rejection::ExchangeConflict { exchange, differing } => {
            vec![
                pair("exchange", exchange),
                pair("differing", &differing.join("; ")),
            ]
        }
        Rejection::ExchangeInUse { exchange, bindings } => {
            vec![pair("exchange", exchange), pair("bindings", bindings)]
        }
        Rejection::Unroutable {
            exchange,
            routing_key,
        } => {
            vec![pair("exchange", exchange), pair("routing_key", routing_key)]
        }
        Rejection::MessageNotFound { queue, message } => vec![
            pair("queue", queue),
            match message {
                Selector::Message(id) => pair("message", id),
                Selector::Copy(copy) => pair("message", copy),
                Selector::DedupId(dedup_id) => pair("dedup_id", dedup_id),
            },
        ],
        Rejection::WrongState { message, state, .. } => {
            vec![pair("message", message), pair("state", state)]
        }
        Rejection::TransactionRefused { part, cause } => return refusal_context(part, cause),
    };
    pairs.into_iter().collect()
}

/// The context of a refused transaction: that of the refused part, plus the part's name and reason.
fn refusal_context(part: &str, cause: &Rejection) -> BTreeMap<String, String> {
    let reason = Reason::of(cause).name();
    let mut context = rejection_context(cause);
    context.extend([pair("part", &part), pair("reason", &reason)]);
    context
}

fn pair(name: &str, value: &dyn ToString) -> (String, String) {
    (name.to_owned(), without_tokens(&value.to_string()))
}
