//! What many answers have in common: the position of a change, and the parts that failed.

pub use quorate_client::Commit as Position;
pub use quorate_client::json::FailedNode;
use quorate_client::{Error, Reason};
use serde::Serialize;
use utoipa::ToSchema;

/// The result of one part of a request.
#[derive(Serialize, ToSchema)]
pub struct Outcome {
    /// The word for success, such as `acked` or `moved`; else `refused`, or `unknown` if it may have taken effect.
    pub result: String,
    /// Why it did not succeed, for programs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub reason: Option<serde_json::Value>,
    /// Why it did not succeed, for people.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

impl Outcome {
    /// A success, with the word for it.
    pub fn done(result: &str) -> Self {
        Self {
            result: result.to_owned(),
            reason: None,
            message: None,
        }
    }

    /// A refusal by this node.
    pub fn refused(reason: &str, message: &str) -> Self {
        Self {
            result: "refused".to_owned(),
            reason: Some(reason.into()),
            message: Some(format!("refused: {message} ({reason})")),
        }
    }

    /// The outcome of a client's call. `done` is the word for success.
    pub fn of<T>(result: &Result<T, Error>, done: &str) -> Self {
        result.as_ref().map_or_else(Self::from, |_| Self::done(done))
    }
}

impl From<&Error> for Outcome {
    fn from(error: &Error) -> Self {
        let result = match error.may_have_applied() {
            true => "unknown",
            false => "refused",
        };
        Self {
            result: result.to_owned(),
            reason: Some(error.reason().map(Reason::as_str).into()),
            message: Some(error.to_string()),
        }
    }
}
