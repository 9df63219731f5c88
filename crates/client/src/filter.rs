//! Message filters for browse, redrive and replay.

use quorate_proto::v1;

use crate::state::MessageState;

/// Selects the messages of a queue to [browse](crate::Client::browse) or [redrive](crate::Client::redrive). A
/// message must match every condition that is set. An empty filter matches all messages.
///
/// ```
/// use quorate_client::{MessageFilter, MessageState};
///
/// let failed_for_acme = MessageFilter::new()
///     .state(MessageState::Dead)
///     .reason("max-deliveries")
///     .header("tenant", "acme");
/// ```
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MessageFilter {
    wire: v1::MessageFilter,
}

impl MessageFilter {
    /// Creates a filter that matches all messages.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a state. A message must be in one of the added states. [`Acked`](MessageState::Acked), without another state, selects
    /// the queue's history; the two times then apply to the ack.
    #[must_use]
    pub fn state(self, state: MessageState) -> Self {
        self.states([state])
    }

    /// Adds several states. A message must be in one of the added states.
    #[must_use]
    pub fn states(mut self, states: impl IntoIterator<Item = MessageState>) -> Self {
        let states = states.into_iter().map(MessageState::to_wire);
        self.wire.states.extend(states);
        self
    }

    /// Matches messages published before this cluster time (milliseconds since the Unix epoch).
    #[must_use]
    pub fn published_before_ms(mut self, at_ms: u64) -> Self {
        self.wire.published_before_ms = at_ms;
        self
    }

    /// Matches messages published at or after this cluster time (milliseconds since the Unix epoch).
    #[must_use]
    pub fn published_from_ms(mut self, at_ms: u64) -> Self {
        self.wire.published_from_ms = at_ms;
        self
    }

    /// Adds a header. A message must have all the added headers. The node has to read message contents to
    /// check this.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.wire.headers.insert(name.into(), value.into());
        self
    }

    /// Matches messages in this group.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.wire.group = group.into();
        self
    }

    /// Matches messages published with this dedup id.
    #[must_use]
    pub fn dedup_id(mut self, id: impl Into<String>) -> Self {
        self.wire.dedup_id = id.into();
        self
    }

    /// Matches dead letters with this reason: `rejected`, `max-deliveries`, `expired` or `dropped-by-limit`.
    #[must_use]
    pub fn reason(mut self, reason: impl Into<String>) -> Self {
        self.wire.reason = reason.into();
        self
    }

    /// Matches the messages in the dead set, and those that arrived as dead letters.
    #[must_use]
    pub fn dead_letters(mut self) -> Self {
        self.wire.push_states(v1::MessageState::DeadLettered);
        self
    }

    /// Matches [dead letters](Self::dead_letters) from this queue. The origin of a message in the dead set is its own
    /// queue.
    #[must_use]
    pub fn origin_queue(mut self, queue: impl Into<String>) -> Self {
        self.wire.origin_queue = Some(queue.into());
        self.dead_letters()
    }

    /// Matches [dead letters](Self::dead_letters) whose error differs from this one at most in its numbers. An empty
    /// text matches those without an error.
    #[must_use]
    pub fn error(mut self, error: impl Into<String>) -> Self {
        self.wire.error = Some(error.into());
        self.dead_letters()
    }

    /// Adds a message id, which matches all copies of the message, or a [copy id](crate::MessageInfo::copy_id). A
    /// message must have one of the added ids.
    #[must_use]
    pub fn message_id(self, id: impl Into<String>) -> Self {
        self.message_ids([id])
    }

    /// Adds several message ids. A message must have one of the added ids.
    #[must_use]
    pub fn message_ids<I>(mut self, ids: I) -> Self
    where
        I: IntoIterator,
        I::Item: Into<String>,
    {
        self.wire.message_ids.extend(ids.into_iter().map(Into::into));
        self
    }

    /// Matches messages requeued by this [redrive](crate::Redriven::redrive).
    #[must_use]
    pub fn redrive(mut self, redrive: u64) -> Self {
        self.wire.redrive = redrive;
        self
    }

    pub(crate) fn into_wire(self) -> v1::MessageFilter {
        self.wire
    }
}
