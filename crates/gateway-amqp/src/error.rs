//! Errors that close a channel or a connection, and the table from the broker's reasons to reply codes.

use std::fmt::Display;

use amq_protocol::types::ShortString;
use fe2o3_amqp_types::definitions::Fields;
use quorate_node::access::without_tokens;
use quorate_node::types::Rejection;
use quorate_node::{BrokerError, Class, Reason};
use quorate_rabbitmq::arguments::Invalid;
use quorate_rabbitmq::table::short;
use serde_amqp::Value;

use crate::v1::{RESOURCE_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS};

pub(crate) type Result<T, E = Fault> = std::result::Result<T, E>;

#[derive(Debug)]
pub(crate) enum Fault {
    /// Reported to the client with a close method.
    Refused(Refusal),
    /// The socket ended, or the client fell silent.
    Broken(&'static str),
    /// The client sent `connection.close`.
    ClosedByClient,
}

#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) code: Code,
    pub(crate) text: String,
    /// It ends the connection even if its code would end a channel.
    pub(crate) is_fatal: bool,
    /// The method that caused it; zeros if none did.
    pub(crate) method: MethodId,
    /// A shard is unavailable, so a retry may succeed.
    pub(crate) is_outage: bool,
    /// Its error condition in AMQP 1.0, if that does not follow from the code.
    pub(crate) condition: Option<&'static str>,
    /// The `info` of that error.
    pub(crate) info: Option<Box<Fields>>,
}

/// Class id and method id.
pub(crate) type MethodId = (u16, u16);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    NoRoute = 312,
    ConnectionForced = 320,
    AccessRefused = 403,
    NotFound = 404,
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    SyntaxError = 502,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    NotAllowed = 530,
    NotImplemented = 540,
    InternalError = 541,
}

impl Code {
    fn of(reason: Reason) -> Self {
        match (reason, reason.class()) {
            (Reason::ExclusiveConsumer, _) | (_, Class::Unauthenticated | Class::Denied) => {
                Self::AccessRefused
            }
            (Reason::QueueLocked | Reason::SingleActiveConsumer, _) => Self::ResourceLocked,
            (Reason::VhostNotFound | Reason::UpgradePending, _) => Self::NotAllowed,
            (Reason::SessionLost | Reason::Overloaded | Reason::ResourcesLow, _)
            | (_, Class::Unavailable) => Self::ConnectionForced,
            (Reason::RequestForgotten, _) | (_, Class::Unknown | Class::Internal) => Self::InternalError,
            (_, Class::NotFound) => Self::NotFound,
            (_, Class::Invalid | Class::Exists | Class::Conflict | Class::Exhausted) => {
                Self::PreconditionFailed
            }
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::NoRoute => "NO_ROUTE",
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::SyntaxError => "SYNTAX_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }

    pub(crate) fn because(self, text: impl Display) -> Fault {
        Fault::Refused(Refusal {
            code: self,
            text: without_tokens(&text.to_string()),
            is_fatal: !(400..500).contains(&(self as u16)),
            method: (0, 0),
            is_outage: false,
            condition: None,
            info: None,
        })
    }
}

impl Fault {
    /// The client closed the connection in order, or sent something that closes it.
    pub(crate) fn is_caused_by_client(&self) -> bool {
        match self {
            Self::ClosedByClient => true,
            Self::Refused(refusal) => !matches!(refusal.code, Code::ConnectionForced | Code::InternalError),
            Self::Broken(_) => false,
        }
    }

    /// For `basic.get` and `queue.purge`, which RabbitMQ does not implement for streams.
    pub(crate) fn of_take(error: BrokerError) -> Self {
        match error.reason() {
            Reason::WrongQueueType => Code::NotImplemented.because(error),
            _ => error.into(),
        }
    }

    /// The same, but it ends the connection.
    pub(crate) fn fatal(mut self) -> Self {
        if let Self::Refused(refusal) = &mut self {
            refusal.is_fatal = true;
        }
        self
    }

    /// The same, with this error condition in AMQP 1.0.
    pub(crate) fn with_condition(mut self, condition: &'static str) -> Self {
        if let Self::Refused(refusal) = &mut self {
            refusal.condition = Some(condition);
        }
        self
    }

    /// The same, with these details in AMQP 1.0.
    pub(crate) fn with_info(mut self, info: impl IntoIterator<Item = (&'static str, Value)>) -> Self {
        if let Self::Refused(refusal) = &mut self {
            refusal.info = Some(Box::new(
                info.into_iter()
                    .map(|(name, value)| (name.into(), value))
                    .collect(),
            ));
        }
        self
    }

    /// The node closes a connection.
    pub(crate) fn forced(reason: Reason, text: impl Display) -> Self {
        let fault = Code::ConnectionForced.because(text);
        match reason.class() {
            Class::Unauthenticated | Class::Denied => fault.with_condition(UNAUTHORIZED_ACCESS),
            _ => fault,
        }
    }

    /// Names the method that caused it, unless one is named.
    pub(crate) fn at(mut self, method: MethodId) -> Self {
        if let Self::Refused(refusal) = &mut self
            && refusal.method == (0, 0)
        {
            refusal.method = method;
        }
        self
    }
}

impl Refusal {
    pub(crate) fn reply_text(&self) -> ShortString {
        short(&format!("{} - {}", self.code.name(), self.text))
    }
}

impl From<Invalid> for Fault {
    fn from(Invalid(problem): Invalid) -> Self {
        Code::PreconditionFailed.because(problem)
    }
}

impl From<BrokerError> for Fault {
    fn from(error: BrokerError) -> Self {
        // It closes only the channel. Clients retry after this code, and take 404 to mean that the queue is gone.
        let is_outage = error.is_limited_to_shard();
        let code = match is_outage {
            true => Code::ResourceLocked,
            false => Code::of(error.reason()),
        };
        // Client libraries look for RabbitMQ's words in these.
        let mut fault = match &error {
            BrokerError::Rejected(Rejection::QueueNotFound(name)) => {
                code.because(format_args!("no queue '{name}' in vhost '{}'", name.vhost()))
            }
            BrokerError::Rejected(Rejection::ExchangeNotFound(name)) => {
                code.because(format_args!("no exchange '{name}' in vhost '{}'", name.vhost()))
            }
            BrokerError::Rejected(Rejection::QueueLocked(name)) => code.because(format_args!(
                "cannot obtain exclusive access to locked queue '{name}' in vhost '{}': it belongs to another connection, or the \
                 exclusive property value does not match that of the original declaration",
                name.vhost()
            )),
            BrokerError::Rejected(Rejection::QueueConflict { queue, differing }) => {
                code.because(inequivalent("queue", queue, queue.vhost(), differing))
            }
            BrokerError::Rejected(Rejection::ExchangeConflict { exchange, differing }) => {
                code.because(inequivalent("exchange", exchange, exchange.vhost(), differing))
            }
            // A revoked login ends the connection, not one channel.
            BrokerError::LoginRefused(_) => Self::forced(error.reason(), error),
            BrokerError::Rejected(Rejection::LimitExceeded(_)) => {
                code.because(error).with_condition(RESOURCE_LIMIT_EXCEEDED)
            }
            BrokerError::Unknown(why) | BrokerError::UnknownInShard(why) => {
                code.because(format_args!("the outcome is unknown: {why}"))
            }
            _ => code.because(error),
        };
        if let Self::Refused(refusal) = &mut fault {
            refusal.is_outage = is_outage;
        }
        fault
    }
}

/// The first difference, under the name that AMQP has for it.
fn inequivalent(what: &str, name: &dyn Display, vhost: &str, differing: &[String]) -> String {
    let first = differing.first().and_then(|first| first.split_once(": "));
    let (argument, values) = match first.unwrap_or_default() {
        ("transient", "is true, asked false") => ("durable", "is false, asked true"),
        ("transient", _) => ("durable", "is true, asked false"),
        ("type", values) => ("x-queue-type", values),
        ("kind", values) => ("type", values),
        ("alternate_exchange", values) => ("alternate-exchange", values),
        other => other,
    };
    format!("inequivalent arg '{argument}' for {what} '{name}' in vhost '{vhost}': {values}")
}
