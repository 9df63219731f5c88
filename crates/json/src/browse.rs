//! Messages in a queue, their dead-letter groups, and operations on them. Times are in milliseconds since 1970.

use std::collections::BTreeMap;

pub use quorate_client::json::Properties;
pub use quorate_client::{DeadInfo as Dead, DeadLetterGroup, LeaseInfo as MessageLease, Trace, TraceEvent};
use quorate_client::{MessageDetails, MessageInfo, OperateResult, UndoReport};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::Body;
use crate::{Outcome, Position};

/// A message in a queue.
#[derive(Serialize, ToSchema)]
pub struct Message {
    /// Its id, state and history.
    #[serde(flatten)]
    pub info: MessageInfo,
    /// Selects exactly this copy, wherever a message id is accepted.
    pub copy_id: String,
    /// Whether the queue holds another message with this id.
    pub has_copies: bool,
    /// When it was acked. Present for a message of a history.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acked_at_ms: Option<u64>,
    /// Empty unless the content was requested.
    #[serde(flatten)]
    pub content: MessageContent,
}

impl From<&MessageDetails> for Message {
    fn from(details: &MessageDetails) -> Self {
        Self {
            info: details.info.clone(),
            copy_id: details.info.copy_id(),
            has_copies: details.has_copies,
            acked_at_ms: details.acked_at_ms,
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
    /// Of a message of AMQP 1.0: the properties that `properties` has no place for, such as `subject`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp1_properties: Option<BTreeMap<String, String>>,
    /// Its body as text, if that is one encoded value of at most 1 MiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp1_text: Option<String>,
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
            amqp1_properties: Some(details.amqp1_properties.clone()).filter(|it| !it.is_empty()),
            amqp1_text: details.amqp1_text.clone(),
        }
    }
}

/// The events of messages, and their contents where a queue has kept them.
#[derive(Serialize, ToSchema)]
pub struct TraceWithKept {
    /// The events.
    #[serde(flatten)]
    pub trace: Trace,
    /// The traced messages that a history or a stream still has, up to about 100 or 4 MiB. Null if that is unknown, because the
    /// queues have not answered.
    pub kept: Option<Vec<Message>>,
}

impl TraceWithKept {
    /// `kept` is the result of [`Client::kept_messages`](quorate_client::Client::kept_messages).
    pub fn new(trace: Trace, kept: Option<&[MessageDetails]>) -> Self {
        let kept = kept.map(|kept| kept.iter().map(Message::from).collect());
        Self { trace, kept }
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
