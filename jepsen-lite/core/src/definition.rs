//! What the workload `mixed` has told the broker about routing and removal. The checkers derive from it where a message must go.

use serde::{Deserialize, Serialize};

/// A queue, an exchange or a binding. Its [operation](crate::history::Operation) has the name, or the binding's destination.
/// A run never defines one again after it has removed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Definition {
    /// A queue.
    Queue {
        /// Where its dead letters go.
        dead_letters: Option<DeadLetterRoute>,
    },
    /// A stream.
    Stream,
    /// An exchange.
    Exchange(Exchange),
    /// A binding of a queue or an exchange. No name is used for both.
    Binding {
        /// The exchange that routes by it.
        source: String,
        /// Its key or pattern. Of a headers exchange: the value of the header that repeats the routing key.
        key: String,
    },
}

/// The dead-letter target of a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterRoute {
    /// The exchange. The default exchange has the empty name.
    pub exchange: String,
    /// Replaces the keys of the message.
    pub key: Option<String>,
}

/// How an exchange routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// Which bindings match.
    pub kind: ExchangeKind,
    /// Gets the messages that no binding matches.
    pub alternate: Option<String>,
    /// It routes a message when its delay ends.
    pub is_delaying: bool,
}

/// The kinds of exchanges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "named as in AMQP")]
pub enum ExchangeKind {
    Direct,
    Fanout,
    Topic,
    Headers,
    ConsistentHash,
    LocalRandom,
}

impl ExchangeKind {
    /// Whether the broker chooses one of the bindings for each message.
    #[must_use]
    pub fn chooses_one(self) -> bool {
        matches!(self, Self::ConsistentHash | Self::LocalRandom)
    }
}

/// What a queue's settings, or an operator's step, allow the broker to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Permit {
    /// Expire messages.
    Expire,
    /// Drop messages at a limit, or trim a stream.
    Drop,
    /// Delete messages.
    Delete,
    /// Ignore an ack that comes after the consumer timeout.
    TimeOut,
    /// Enqueue a message again, because it is replayed.
    Repeat,
    /// Send dead letters to a target that its declare has not named.
    DeadLetter,
}
