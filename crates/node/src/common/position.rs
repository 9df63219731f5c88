//! The log position of an executed request.

use serde::{Deserialize, Serialize};

use quorate_core::ids::Timestamp;

/// The log position at which a request was executed. For a retry, it is that of the original request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Position {
    /// Index of the entry.
    pub index: u64,
    /// Term of the responding leader. It is the entry's term unless the request was a retry.
    pub term: u64,
    /// Cluster time of the entry.
    pub at: Timestamp,
}

/// A result with its log position.
pub type Answered<T> = Result<(Position, T), crate::common::error::BrokerError>;
