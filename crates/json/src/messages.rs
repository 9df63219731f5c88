//! Deliveries, and the results of publishes and settlements.
//!
//! The command line fills these types from the client's, and the HTTP API from the node's.

use std::collections::BTreeMap;

pub use quorate_client::DeadLetterInfo as DeadLetter;
pub use quorate_client::json::Body;
use quorate_client::{Error, Settled};
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::{Outcome, Position, Properties};

/// A leased message, with the token that settles it.
#[derive(Serialize, ToSchema)]
pub struct Delivery {
    /// 1 at first, and one more after each failed attempt.
    pub attempt: u32,
    /// The message's body.
    #[serde(flatten)]
    pub body: Body,
    /// Its origin, if it came here as a dead letter.
    pub dead_letter: Option<DeadLetter>,
    /// As it was published.
    pub dedup_id: Option<String>,
    /// The exchange that it was published to.
    pub exchange: Option<String>,
    /// Higher for each later lease, so that another system can refuse a worker whose lease has ended.
    pub fence: u64,
    /// The messages of a group are leased one at a time, in order.
    pub group: Option<String>,
    /// With their values as text.
    pub headers: BTreeMap<String, String>,
    /// The reason of the last failed attempt.
    pub last_error: Option<String>,
    /// When the lease expires unless it is extended.
    pub leased_until_ms: u64,
    /// The broker's id, for a trace. It is not the AMQP property.
    pub message_id: String,
    /// Higher ones are leased first.
    pub priority: u32,
    /// Its AMQP properties, with `x-death` among the headers of a dead letter.
    pub properties: Option<Properties>,
    /// Tells it from a message with the same id in another cluster, or before a disk was put back.
    pub publish_stamp: u64,
    /// When it was published.
    pub published_at_ms: u64,
    /// The queue that it is leased from.
    pub queue: String,
    /// It has been leased before.
    pub redelivered: bool,
    /// As it was published.
    pub routing_key: Option<String>,
    /// Settles or extends this lease, on any node.
    pub token: String,
}

/// What became of published messages. A place is an index into `message_ids`.
#[derive(Default, Serialize, ToSchema)]
pub struct Published {
    /// The messages that were dropped because their dedup id was known.
    pub duplicates: Vec<Duplicate>,
    /// In the order of the request. A duplicate has the id of its original.
    pub message_ids: Vec<String>,
    /// The messages that have replaced or cancelled a waiting one, if there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub replacements: Vec<Replacement>,
    /// The places of the messages that were dropped because no binding matched.
    pub unroutable: Vec<usize>,
}

/// A message that has replaced or cancelled a waiting one with its dedup id.
#[derive(Serialize, ToSchema)]
pub struct Replacement {
    /// Its index in the request, from 0.
    pub place: usize,
    /// The message that was removed.
    pub replaced_message_id: String,
}

/// A message that was deduplicated.
#[derive(Serialize, ToSchema)]
pub struct Duplicate {
    /// Its index in the request, from 0.
    pub place: usize,
    /// The state of the original, such as `ready` or `acked`.
    pub state: &'static str,
}

/// The result of a transaction.
#[derive(Serialize, ToSchema)]
pub struct Transacted {
    /// The number of leases that were acked.
    pub acked: usize,
    /// Its log entry.
    #[serde(flatten)]
    pub position: Position,
    /// Its messages.
    #[serde(flatten)]
    pub published: Published,
}

/// The result of settling one lease.
#[derive(Serialize, ToSchema)]
pub struct Settlement {
    /// The new end of an extended lease.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>)]
    pub leased_until_ms: Option<Value>,
    /// Whether it was settled.
    #[serde(flatten)]
    pub outcome: Outcome,
    /// As it was given.
    pub token: String,
}

/// Joins the publishes of a transaction, and numbers their messages consecutively.
impl FromIterator<Self> for Published {
    fn from_iter<I: IntoIterator<Item = Self>>(parts: I) -> Self {
        let mut all = Self::default();
        for part in parts {
            let first = all.message_ids.len();
            all.duplicates
                .extend(part.duplicates.into_iter().map(|it| Duplicate {
                    place: first + it.place,
                    ..it
                }));
            let replacements = part.replacements.into_iter();
            all.replacements
                .extend(replacements.map(|replacement| Replacement {
                    place: first + replacement.place,
                    ..replacement
                }));
            all.unroutable
                .extend(part.unroutable.iter().map(|place| first + place));
            all.message_ids.extend(part.message_ids);
        }
        all
    }
}

/// The JSON of a [`Delivery`].
pub fn delivery(delivery: &quorate_client::Delivery) -> Value {
    let delivery = Delivery {
        message_id: delivery.message_id().to_owned(),
        queue: delivery.queue().to_owned(),
        token: delivery.token().to_owned(),
        fence: delivery.fence(),
        attempt: delivery.attempt(),
        redelivered: delivery.redelivered(),
        leased_until_ms: delivery.leased_until_ms(),
        published_at_ms: delivery.published_at_ms(),
        publish_stamp: delivery.publish_stamp(),
        priority: delivery.priority(),
        exchange: delivery.exchange().map(str::to_owned),
        routing_key: delivery.routing_key().map(str::to_owned),
        group: delivery.group().map(str::to_owned),
        dedup_id: delivery.dedup_id().map(str::to_owned),
        last_error: delivery.last_error().map(str::to_owned),
        headers: delivery.headers().clone(),
        properties: delivery.properties_json().and_then(Properties::parse),
        dead_letter: delivery.dead_letter_info(),
        body: delivery.body().clone().into(),
    };
    json!(delivery)
}

/// Converts the result of a publish.
pub fn published(published: &quorate_client::Published) -> Published {
    let duplicate = |duplicate: &quorate_client::Duplicate| Duplicate {
        place: duplicate.place,
        state: duplicate.state.as_str(),
    };
    Published {
        duplicates: published.duplicates.iter().map(duplicate).collect(),
        message_ids: published.message_ids.clone(),
        replacements: Vec::new(),
        unroutable: published.unroutable.clone(),
    }
}

impl From<&quorate_client::PublishDetails> for Published {
    fn from(details: &quorate_client::PublishDetails) -> Self {
        let replacements = details.replacements.iter().map(|replacement| Replacement {
            place: replacement.place,
            replaced_message_id: replacement.replaced_message_id.clone(),
        });
        Self {
            replacements: replacements.collect(),
            ..published(&details.published)
        }
    }
}

/// The JSON of a [`Settlement`]. `done` is the word for success, such as `acked`.
pub fn settlement(token: &str, done: &str, result: &Result<Settled, Error>) -> Value {
    let settlement = Settlement {
        leased_until_ms: result.as_ref().ok().map(|it| it.leased_until_ms.into()),
        outcome: Outcome::of(result, done),
        token: token.to_owned(),
    };
    json!(settlement)
}
