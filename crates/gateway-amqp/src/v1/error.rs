//! Error conditions. Those of the broker's errors follow from their reply codes in 0-9-1.

use std::fmt::Display;

use fe2o3_amqp_types::definitions::{Error, ErrorCondition};
use quorate_rabbitmq::amqp1::Malformed;

use crate::error::{Code, Fault, Refusal};

pub(crate) const UNAUTHORIZED_ACCESS: &str = "amqp:unauthorized-access";
pub(super) const DECODE_ERROR: &str = "amqp:decode-error";
pub(super) const FRAMING_ERROR: &str = "amqp:connection:framing-error";
pub(super) const HANDLE_IN_USE: &str = "amqp:session:handle-in-use";
pub(super) const ILLEGAL_STATE: &str = "amqp:illegal-state";
pub(super) const INVALID_FIELD: &str = "amqp:invalid-field";
pub(super) const MESSAGE_SIZE_EXCEEDED: &str = "amqp:link:message-size-exceeded";
pub(super) const NOT_IMPLEMENTED: &str = "amqp:not-implemented";
pub(super) const RESOURCE_DELETED: &str = "amqp:resource-deleted";
pub(crate) const RESOURCE_LIMIT_EXCEEDED: &str = "amqp:resource-limit-exceeded";
pub(super) const RESOURCE_LOCKED: &str = "amqp:resource-locked";
pub(super) const UNATTACHED_HANDLE: &str = "amqp:session:unattached-handle";

/// With this description, a detach or a disposition fits the smallest frame that a client may ask for.
const DESCRIPTION_BYTES_MAX: usize = 400;

/// An error that ends a link, or refuses a message.
pub(super) fn refuse(condition: &'static str, text: impl Display) -> Fault {
    Code::PreconditionFailed.because(text).with_condition(condition)
}

/// A violation of the protocol, which ends the connection.
pub(super) fn violation(condition: &'static str, text: impl Display) -> Fault {
    Code::FrameError.because(text).with_condition(condition)
}

/// The refusal in a fault that concerns one link. Any other fault ends the connection.
pub(super) fn of_link(fault: Fault) -> Result<Refusal, Fault> {
    match fault {
        Fault::Refused(refusal) if !matches!(refusal.code, Code::ConnectionForced | Code::InternalError) => {
            Ok(refusal)
        }
        other => Err(other),
    }
}

pub(super) fn encoded(refusal: &Refusal) -> Error {
    let condition = refusal.condition.unwrap_or(match refusal.code {
        Code::ConnectionForced => "amqp:connection:forced",
        Code::AccessRefused => UNAUTHORIZED_ACCESS,
        Code::NotFound | Code::NoRoute => "amqp:not-found",
        Code::ResourceLocked => RESOURCE_LOCKED,
        Code::PreconditionFailed => "amqp:precondition-failed",
        Code::FrameError | Code::SyntaxError => DECODE_ERROR,
        Code::CommandInvalid | Code::ChannelError | Code::UnexpectedFrame => ILLEGAL_STATE,
        Code::NotAllowed => "amqp:not-allowed",
        Code::NotImplemented => NOT_IMPLEMENTED,
        Code::InternalError => "amqp:internal-error",
    });
    let text = &refusal.text[..refusal.text.floor_char_boundary(DESCRIPTION_BYTES_MAX)];
    Error::new(
        ErrorCondition::Custom(condition.into()),
        Some(text.to_owned()),
        refusal.info.as_deref().cloned(),
    )
}

impl From<Malformed> for Fault {
    fn from(problem: Malformed) -> Self {
        violation(DECODE_ERROR, problem)
    }
}
