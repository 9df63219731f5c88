//! Messages in a queue, their dead-letter groups, and operations on them. Times are in milliseconds since 1970.

mod properties;

use std::collections::BTreeMap;

pub use quorate_client::{DeadInfo as Dead, DeadLetterGroup, LeaseInfo as MessageLease, Trace, TraceEvent};
use quorate_client::{MessageDetails, OperateResult, UndoReport};
use serde::Serialize;
use utoipa::ToSchema;

pub use self::properties::Properties;
use crate::messages::{Body, DeadLetter};
use crate::{Outcome, Position};

/// A message in a queue.
#[derive(Serialize, ToSchema)]
pub struct Message {
    /// The id, which all copies of the message share.
    pub message_id: String,
    /// Selects exactly this copy, wherever a message id is accepted.
    pub copy_id: String,
    /// Whether the queue holds another message with this id.
    pub has_copies: bool,
    /// The queue that holds it.
    pub queue: String,
    /// Its position in the queue.
    pub position: u64,
    /// `ready`, `delayed`, `leased` or `dead`.
    pub state: String,
    /// When a delayed message is due.
    pub ready_at_ms: Option<u64>,
    /// The current lease.
    pub lease: Option<MessageLease>,
    /// Higher ones are leased first.
    pub priority: u32,
    /// The message group.
    pub group: Option<String>,
    /// The dedup id that it was published with.
    pub dedup_id: Option<String>,
    /// Failed attempts in this queue.
    pub attempts: u32,
    /// Leases in this queue.
    pub grants: u32,
    /// When it was published.
    pub published_at_ms: u64,
    /// When it expires.
    pub expires_at_ms: Option<u64>,
    /// The size of its body and headers.
    pub content_bytes: u64,
    /// The error of its first failed attempt.
    pub first_error: Option<String>,
    /// The error of its last failed attempt.
    pub last_error: Option<String>,
    /// Set if it is in the dead set.
    pub dead: Option<Dead>,
    /// Set if it arrived as a dead letter from another queue.
    pub dead_letter: Option<DeadLetter>,
    /// The redrive that requeued it.
    pub redrive: Option<u64>,
    /// Empty unless the content was requested.
    #[serde(flatten)]
    pub content: MessageContent,
}

impl From<&MessageDetails> for Message {
    fn from(details: &MessageDetails) -> Self {
        let info = &details.info;
        Self {
            message_id: info.message_id.clone(),
            copy_id: info.copy_id(),
            has_copies: details.has_copies,
            queue: info.queue.clone(),
            position: info.position,
            state: info.state.as_str().to_owned(),
            ready_at_ms: info.ready_at_ms,
            lease: info.lease,
            priority: info.priority,
            group: info.group.clone(),
            dedup_id: info.dedup_id.clone(),
            attempts: info.attempts,
            grants: info.grants,
            published_at_ms: info.published_at_ms,
            expires_at_ms: info.expires_at_ms,
            content_bytes: info.content_bytes,
            first_error: info.first_error.clone(),
            last_error: info.last_error.clone(),
            dead: info.dead.clone(),
            dead_letter: info.dead_letter.clone(),
            redrive: info.redrive,
            content: details.into(),
        }
    }
}

/// The fields of a message that are present only if its content was requested.
#[derive(Default, Serialize, ToSchema)]
#[allow(clippy::option_option, reason = "absent and null differ")]
pub struct MessageContent {
    /// The body.
    #[serde(flatten)]
    #[schema(value_type = Body)]
    pub body: Option<Body>,
    /// The headers as published, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<BTreeMap<String, String>>,
    /// The exchange that it was published to.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub exchange: Option<Option<String>>,
    /// The routing key that it was published with.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub routing_key: Option<Option<String>>,
    /// Null unless it was published with properties or arrived as a dead letter.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Properties>)]
    pub properties: Option<Option<Properties>>,
}

impl From<&MessageDetails> for MessageContent {
    fn from(details: &MessageDetails) -> Self {
        let info = &details.info;
        let Some(body) = &info.body else {
            return Self::default();
        };
        Self {
            body: Some(body.clone().into()),
            headers: Some(info.headers.clone()),
            exchange: Some(info.exchange.clone()),
            routing_key: Some(info.routing_key.clone()),
            properties: Some(details.properties_json.as_deref().and_then(Properties::parse)),
        }
    }
}

/// The result of an operation on one message.
#[derive(Serialize, ToSchema)]
pub struct Operated {
    /// Empty if it is not known.
    pub message_id: String,
    /// Whether the operation succeeded.
    #[serde(flatten)]
    pub outcome: Outcome,
}

impl Operated {
    /// `done` is the word for success, such as `moved`.
    pub fn new(result: &OperateResult, done: &str) -> Self {
        Self {
            message_id: result.message_id.clone(),
            outcome: Outcome::of(&result.result, done),
        }
    }

    /// [`new`](Self::new) for each result.
    pub fn all(results: &[OperateResult], done: &str) -> Vec<Self> {
        results.iter().map(|result| Self::new(result, done)).collect()
    }
}

/// The result of undoing a redrive.
#[derive(Serialize, ToSchema)]
pub struct Undone {
    /// The queue that the messages were redriven to.
    pub queue: String,
    /// The redrive's id.
    pub redrive: u64,
    /// Messages that are dead letters again.
    pub undone: u64,
    /// Messages that stay, because their former queue is full or missing.
    pub refused: u64,
    /// The first 1,000 of those.
    pub refusals: Vec<Operated>,
    /// Of the last batch.
    #[serde(flatten)]
    pub position: Position,
}

impl Undone {
    /// The report of an undo in `queue`.
    pub fn new(queue: &str, redrive: u64, report: &UndoReport) -> Self {
        Self {
            queue: queue.to_owned(),
            redrive,
            undone: report.undone.count,
            refused: report.refused,
            refusals: Operated::all(&report.refusals, "undone"),
            position: report.undone.commit,
        }
    }
}
