//! What many answers have in common: the position of a change, and the parts that failed.

use quorate_client::{Commit, Error, Reason};
use serde::Serialize;
use utoipa::ToSchema;

/// Where a change stands in the log.
#[derive(Clone, Copy, Serialize, ToSchema)]
pub struct Position {
    /// The cluster's time at the change, in milliseconds since 1970.
    pub cluster_time_ms: u64,
    /// The index of the log entry. A later change has a higher one.
    pub log_index: u64,
    /// The Raft term of the log entry.
    pub term: u64,
}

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

/// A node that did not answer.
#[derive(Serialize, ToSchema)]
pub struct FailedNode {
    /// The node's address.
    pub address: String,
    /// What went wrong.
    pub error: String,
}

impl From<&Commit> for Position {
    fn from(commit: &Commit) -> Self {
        Self {
            cluster_time_ms: commit.cluster_time_ms,
            log_index: commit.log_index,
            term: commit.term,
        }
    }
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

pub(crate) fn failed_nodes(failed: &[(String, Error)]) -> Vec<FailedNode> {
    let node = |(address, error): &(String, Error)| FailedNode {
        address: address.clone(),
        error: error.to_string(),
    };
    failed.iter().map(node).collect()
}
