//! The machine-readable part of an error, for every protocol: a reason code and a context of names and
//! values.
//!
//! A gateway only has to map [`Reason`] to its protocol's status codes.

use std::collections::BTreeMap;

use quorate_core::command::Selector;
use quorate_core::outcome::Rejection;

use crate::error::BrokerError;

macro_rules! reasons {
    ($($reason:ident $name:literal,)*) => {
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
        }
    };
}

reasons! {
    InvalidArgument "INVALID_ARGUMENT",
    MessageTooLarge "MESSAGE_TOO_LARGE",
    HeadersTooLarge "HEADERS_TOO_LARGE",
    NotLeader "NOT_LEADER",
    NoLeader "NO_LEADER",
    Overloaded "OVERLOADED",
    ResourcesLow "RESOURCES_LOW",
    ShuttingDown "SHUTTING_DOWN",
    UpgradePending "UPGRADE_PENDING",
    SessionLost "SESSION_LOST",
    ConsumerCancelled "CONSUMER_CANCELLED",
    UnknownOutcome "UNKNOWN_OUTCOME",
    Internal "INTERNAL",
    QueueNotFound "QUEUE_NOT_FOUND",
    QueueConflict "QUEUE_CONFLICT",
    QueueNotEmpty "QUEUE_NOT_EMPTY",
    QueueInUse "QUEUE_IN_USE",
    QueueFull "QUEUE_FULL",
    StaleLease "STALE_LEASE",
    RequestForgotten "REQUEST_FORGOTTEN",
    LimitExceeded "LIMIT_EXCEEDED",
    ExchangeNotFound "EXCHANGE_NOT_FOUND",
    ExchangeConflict "EXCHANGE_CONFLICT",
    ExchangeInUse "EXCHANGE_IN_USE",
    Unroutable "UNROUTABLE",
    MessageNotFound "MESSAGE_NOT_FOUND",
    WrongState "WRONG_STATE",
    SingleActiveConsumer "SINGLE_ACTIVE_CONSUMER",
    TransactionRefused "TRANSACTION_REFUSED",
    VhostNotFound "VHOST_NOT_FOUND",
    UserNotFound "USER_NOT_FOUND",
    UserExists "USER_EXISTS",
    QueueLocked "QUEUE_LOCKED",
    ExclusiveConsumer "EXCLUSIVE_CONSUMER",
    LoginRefused "LOGIN_REFUSED",
    AccessRefused "ACCESS_REFUSED",
    AdminRequired "ADMIN_REQUIRED",
}

impl Reason {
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
            Self::NoLeader | Self::Diverged(_) => Reason::NoLeader,
            Self::Overloaded => Reason::Overloaded,
            Self::ResourcesLow(_) => Reason::ResourcesLow,
            Self::ShuttingDown => Reason::ShuttingDown,
            Self::UpgradePending(_) => Reason::UpgradePending,
            Self::SessionLost => Reason::SessionLost,
            Self::ConsumerCancelled(_) => Reason::ConsumerCancelled,
            Self::Unknown(_) => Reason::UnknownOutcome,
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
            Self::ConsumerCancelled(queue) => vec![pair("queue", queue)],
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
        Rejection::VhostNotFound(vhost) => vec![pair("vhost", vhost)],
        Rejection::UserNotFound(user) | Rejection::UserExists(user) => vec![pair("user", user)],
        Rejection::QueueLocked(queue)
        | Rejection::ExclusiveConsumer(queue)
        | Rejection::QueueNotFound(queue)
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
    (name.to_owned(), value.to_string())
}
