//! The messages of a publish, a transaction or a schedule, as a request has them.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_client::Message;
use quorate_json::Properties;
use quorate_node::Broker;
use quorate_node::broker::{self, Publication};
use quorate_node::content::Content;
use quorate_node::types::{LABEL_BYTES_MAX, Millis, Target, Timestamp};
use quorate_rabbitmq::message::set_properties;
use serde::Deserialize;
use utoipa::ToSchema;

use super::fields;
use crate::caller::Messenger;
use crate::input::{With as _, duration};
use crate::problem::{Problem, Result};
use crate::trace_context::TraceContext;

/// Both types have the fields of a message. With `#[serde(flatten)]`, errors would not name the field.
macro_rules! message_types {
    ($($(#[$attribute:meta])* $field:ident: $outer:ident<$($inner:ident),+>,)*) => {
        /// A message of a batch or a schedule, with a `body` or a `body_base64`.
        #[derive(Default, Deserialize, ToSchema)]
        #[serde(deny_unknown_fields)]
        pub(super) struct NewMessage {
            $($(#[$attribute])* pub(super) $field: $outer<$($inner),+>,)*
        }

        /// For a `queue` or an `exchange`: one message with a `body` or a `body_base64`, or a batch of `messages`.
        #[derive(Deserialize, ToSchema)]
        #[serde(deny_unknown_fields)]
        pub(crate) struct Publish {
            /// The queue, which must exist.
            pub(super) queue: Option<String>,
            /// The exchange that routes the messages.
            pub(super) exchange: Option<String>,
            /// False drops a message that the exchange routes to no queue. If not given, such a message fails the request, except in
            /// `amq.pubsub`.
            mandatory: Option<bool>,
            /// Up to 4,096 messages of 16 MiB in all. All are published, in this order, or none.
            messages: Option<Vec<NewMessage>>,
            $($(#[$attribute])* $field: $outer<$($inner),+>,)*
        }

        impl Publish {
            fn into_messages(self) -> Result<Vec<NewMessage>> {
                let Some(batch) = self.messages else {
                    return Ok(vec![NewMessage { $($field: self.$field,)* }]);
                };
                $(if self.$field.into_iter().next().is_some() {
                    let field = stringify!($field);
                    return Err(Problem::of_field(field, format_args!("put `{field}` into each of `messages`")));
                })*
                Ok(batch)
            }
        }
    };
}

message_types! {
    /// The key that an exchange compares with its bindings.
    routing_key: Option<String>,
    /// The body as text. Any other JSON value is published as it is written.
    #[serde(default, deserialize_with = "fields::body")]
    body: Option<String>,
    /// The body in base64.
    body_base64: Option<String>,
    /// Headers with text values. A number or a boolean becomes its text. Typed ones go into `properties.headers`.
    #[serde(default, deserialize_with = "fields::headers")]
    headers: BTreeMap<String, String>,
    /// AMQP properties, such as `content_type` and `correlation_id`.
    properties: Option<Properties>,
    /// It becomes ready after this long.
    delay_ms: Option<u64>,
    /// It becomes ready at this time.
    deliver_at_ms: Option<u64>,
    /// It expires after this long; the queue's TTL if not given.
    ttl_ms: Option<u64>,
    /// 0 to 9. Higher ones are leased first.
    priority: Option<u32>,
    /// The messages of a group are leased one at a time, in order.
    #[serde(default, deserialize_with = "fields::label")]
    group: Option<String>,
    /// A later message with this id is dropped as a duplicate, within the dedup window.
    #[serde(default, deserialize_with = "fields::label")]
    dedup_id: Option<String>,
}

impl Publish {
    pub(super) fn traced(mut self, trace: &TraceContext) -> Self {
        let add = |headers: &mut BTreeMap<String, String>, properties: Option<&Properties>| {
            trace.add_to(headers, properties.and_then(|it| it.headers.as_ref()));
        };
        match &mut self.messages {
            Some(batch) => batch
                .iter_mut()
                .for_each(|it| add(&mut it.headers, it.properties.as_ref())),
            None => add(&mut self.headers, self.properties.as_ref()),
        }
        self
    }

    /// `key` is the dedup id of a message that has none, and tells a repeat of one that has. In a batch, the message's place is appended.
    pub(crate) fn resolve(self, messenger: &Messenger, key: Option<&str>) -> Result<broker::Publish> {
        let target = match (&self.queue, &self.exchange) {
            (Some(queue), None) => Target::Queue(messenger.queue(queue)?),
            (None, Some(exchange)) => broker::exchange_target(messenger.exchange(exchange)?, self.mandatory),
            _ => return Err(no_single_target()),
        };
        let is_batch = self.messages.is_some();
        let convert = |(place, mut message): (usize, NewMessage)| {
            // Before it is copied for each message.
            if message.dedup_id.is_none() && key.is_some_and(|key| key.len() > LABEL_BYTES_MAX) {
                return Err(Problem::invalid(format_args!(
                    "Idempotency-Key: a dedup id has at most {LABEL_BYTES_MAX} bytes"
                )));
            }
            let key = key.map(|key| {
                if is_batch {
                    format!("{key}#{place}")
                } else {
                    key.to_owned()
                }
            });
            let request = key.clone();
            message.dedup_id = message.dedup_id.or(key);
            message
                .take_body()
                .and_then(|body| message.into_publication(&messenger.broker, body))
                .map(|publication| of_request(publication, request.as_deref()))
                .map_err(|problem| {
                    if is_batch {
                        problem.within("messages", place)
                    } else {
                        problem
                    }
                })
        };
        let messages = self
            .into_messages()?
            .into_iter()
            .enumerate()
            .map(convert)
            .collect::<Result<_>>()?;
        Ok(broker::Publish {
            id: None,
            target,
            messages,
        })
    }
}

/// Marks a message that has a dedup id beside the request's key. Where that id is a key, a repeat must not replace a newer message.
pub(super) fn of_request(mut message: Publication, key: Option<&str>) -> Publication {
    message.marks = (message.marks).with_request(key.filter(|key| *key != message.content.dedup_id));
    message
}

pub(super) fn no_single_target() -> Problem {
    Problem::invalid("give either a queue or an exchange")
}

impl NewMessage {
    fn take_body(&mut self) -> Result<Bytes> {
        match (self.body.take(), self.body_base64.take()) {
            (Some(text), None) => Ok(text.into()),
            (None, Some(encoded)) => STANDARD
                .decode(encoded)
                .map(Bytes::from)
                .map_err(|error| Problem::invalid(format_args!("body_base64: {error}"))),
            _ => Err(Problem::invalid("give either a body or a body_base64")),
        }
    }

    /// Without its `properties`, which the client's message has no field for.
    pub(super) fn into_client_message(mut self) -> Result<Message> {
        Ok(Message::new(self.take_body()?)
            .headers(self.headers)
            .with(self.routing_key, Message::routing_key)
            .with(duration(self.delay_ms), Message::delay)
            .with(self.deliver_at_ms, Message::deliver_at_ms)
            .with(duration(self.ttl_ms), Message::ttl)
            .with(self.priority, Message::priority)
            .with(self.group, Message::group)
            .with(self.dedup_id, Message::dedup_id))
    }

    pub(super) fn into_publication(self, broker: &Broker, body: Bytes) -> Result<Publication> {
        let content = Content {
            headers: self.headers.into(),
            body,
            routing_key: self.routing_key.unwrap_or_default(),
            priority: Publication::priority(self.priority.unwrap_or(0))?,
            group: self.group.unwrap_or_default(),
            dedup_id: self.dedup_id.unwrap_or_default(),
            ..Content::default()
        };
        let mut message = Publication {
            content,
            delay: Millis(self.delay_ms.unwrap_or(0)),
            deliver_at: Timestamp(self.deliver_at_ms.unwrap_or(0)),
            // Zero would mean the queue's TTL.
            ttl: Millis(self.ttl_ms.map_or(0, |ttl| ttl.max(1))),
            ..Publication::default()
        };

        if let Some(properties) = self.properties {
            set_properties(broker, &mut message, properties.into_map())
                .map_err(|error| error.into_refusal(Problem::invalid))?;
        }
        Ok(message)
    }
}
