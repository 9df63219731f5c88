//! Messages as gateways publish them, and their encoding for the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use quorate_core::command::{self, DedupMarks, NewMessage, PUBSUB_EXCHANGE, RoutingFields, Target};
use quorate_core::ids::{ExchangeName, MessageId, Millis, QueueName, RequestId, Timestamp};
use quorate_core::limits::PRIORITY_MAX;
use quorate_core::outcome::{self, Duplicate, Replacement};

use crate::common::config::{
    COMMAND_BYTES_MAX, Limits, MESSAGES_PER_REQUEST_MAX, check_count, check_count_up_to,
};
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::times::check_time;

/// One message of a publish.
#[derive(Clone, Debug, Default)]
pub struct Publication {
    /// Headers, body and the other properties that a consumer sees. The exchange is overwritten with the
    /// publish's, except in an [import](Target::Import) or a replay.
    pub content: Content,
    /// Delay before the first delivery.
    pub delay: Millis,
    /// Earliest delivery time; zero = now. If a delay is also set, the later time applies.
    pub deliver_at: Timestamp,
    /// Time to live. Zero = the queue's TTL.
    pub ttl: Millis,
    /// It has the priority 0, and not none.
    pub is_lowest: bool,
    /// The values that exchanges route by instead of, or beside, the text of the headers.
    pub typed_headers: BTreeMap<String, String>,
    /// Its dedup id is only shown to consumers, and drops neither this message nor a later one.
    pub skips_dedup: bool,
    /// What its gateway knows beside its dedup id. The marks that follow from its headers are added.
    pub marks: DedupMarks,
}

/// A publish with its request id.
#[derive(Clone, Debug)]
pub struct Publish {
    /// Makes the publish safe to retry.
    pub id: Option<RequestId>,
    /// The queue or exchange.
    pub target: Target,
    /// All are accepted or none.
    pub messages: Vec<Publication>,
}

/// The result of a publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// Message ids in order. A duplicate has the id of the original.
    pub ids: Vec<MessageId>,
    /// Zero-based indexes of the messages that matched no binding.
    pub unroutable: Vec<u32>,
    /// The messages that were deduplicated, in order.
    pub duplicates: Vec<Duplicate>,
    /// The messages that have replaced a waiting one, in order.
    pub replacements: Vec<Replacement>,
}

/// The target of a publish to an exchange, from a protocol other than AMQP. An unroutable message is refused unless the caller says
/// otherwise. The exception is pub/sub, whose subscribers are no route.
#[must_use]
pub fn exchange_target(name: ExchangeName, mandatory: Option<bool>) -> Target {
    let mandatory = mandatory.unwrap_or_else(|| name.as_str() != PUBSUB_EXCHANGE);
    Target::Exchange { name, mandatory }
}

impl Publish {
    pub(crate) fn first_key(&self) -> &str {
        self.messages.first().map_or("", |it| &it.content.routing_key)
    }
}

impl From<outcome::Published> for Published {
    fn from(published: outcome::Published) -> Self {
        let outcome::Published {
            first,
            count,
            unroutable,
            duplicates,
            replacements,
        } = published;
        let id = |place| MessageId {
            index: first.index,
            number: first.number + place,
        };
        let mut ids: Vec<MessageId> = (0..count).map(id).collect();
        for duplicate in &duplicates {
            ids[duplicate.place as usize] = duplicate.first;
        }
        Self {
            ids,
            unroutable,
            duplicates,
            replacements,
        }
    }
}

/// What the encoding of some publishes depends on in the state.
#[derive(Default)]
pub(crate) struct Encoding {
    /// Queues whose messages need their headers in the state, for dead-letter routing.
    pub(crate) routed: BTreeSet<QueueName>,
    /// The machine version in force is 6, which takes the marks of a dedup id for a part of it.
    pub(crate) ignores_marks: bool,
    /// The machine version in force is at least 7, whose nodes derive the text of AMQP headers.
    pub(crate) derives_headers: bool,
}

/// Encodes the messages of one command for the log, and enforces the command's limits.
pub(crate) struct Encoder<'a> {
    encoding: &'a Encoding,
    pub(crate) contents: Vec<Bytes>,
    /// The contents of a publish share its allocation.
    buffer: BytesMut,
    bytes: usize,
    body_bytes_max: usize,
    messages_max: usize,
    bytes_max: usize,
}

impl<'a> Encoder<'a> {
    pub(crate) fn new(encoding: &'a Encoding, limits: &Limits) -> Self {
        Self {
            encoding,
            contents: Vec::new(),
            buffer: BytesMut::new(),
            bytes: 0,
            body_bytes_max: limits.body_bytes,
            messages_max: MESSAGES_PER_REQUEST_MAX,
            bytes_max: COMMAND_BYTES_MAX,
        }
    }

    /// For the transaction of a connection, which may be larger than other commands.
    pub(crate) fn for_transaction(encoding: &'a Encoding, limits: &Limits) -> Self {
        Self {
            messages_max: limits.transaction_messages(),
            bytes_max: limits.transaction_bytes(),
            ..Self::new(encoding, limits)
        }
    }

    /// Encodes one publish of the command, and appends its contents.
    pub(crate) fn publish(&mut self, publish: Publish) -> Result<command::Publish, BrokerError> {
        let Publish { target, messages, .. } = publish;
        check_count("messages", messages.len())?;
        check_count_up_to(
            "messages",
            self.contents.len() + messages.len(),
            self.messages_max,
        )?;
        let exchange = target.exchange().map_or_default(ToString::to_string);
        let is_import = matches!(
            target,
            Target::Import(_) | Target::Replay(_) | Target::Replayed { .. }
        );
        let with_headers =
            !is_import && !matches!(&target, Target::Queue(name) if !self.encoding.routed.contains(name));
        self.contents.reserve(messages.len());
        if messages.len() > 1 {
            let bytes = messages
                .iter()
                .map(|message| message.content.encoded_bytes_max() + exchange.len());
            self.buffer.reserve(bytes.sum::<usize>().min(self.bytes_max));
        }
        let mut encoded = Vec::with_capacity(messages.len());
        for mut publication in messages {
            if !is_import {
                publication.content.exchange.clone_from(&exchange);
                publication.content.extra_keys = target.extra_keys().unwrap_or_default().to_vec();
            }
            let is_cancel = !is_import && publication.content.is_cancel();
            encoded.push(self.message(publication, with_headers || is_cancel)?);
        }
        Ok(command::Publish {
            target,
            messages: encoded,
        })
    }

    fn message(&mut self, publication: Publication, with_headers: bool) -> Result<NewMessage, BrokerError> {
        let (bytes, limit) = (publication.content.body.len(), self.body_bytes_max);
        if bytes > limit {
            return Err(BrokerError::MessageTooLarge { bytes, limit });
        }
        if with_headers {
            // Before they are copied.
            publication.content.check_headers()?;
        }
        let mut routing_fields = publication.content.routing_fields(with_headers);
        if with_headers && !publication.typed_headers.is_empty() {
            routing_fields
                .get_or_insert_default()
                .headers
                .extend(publication.typed_headers);
        }
        if let Some(RoutingFields { dedup_id, .. }) = routing_fields.as_deref_mut() {
            let content = &publication.content;
            if publication.skips_dedup || dedup_id.is_empty() {
                dedup_id.clear();
            } else {
                let given = (!self.encoding.ignores_marks).then_some(publication.marks);
                content.mark_dedup_id(dedup_id, given);
            }
        }
        let priority = publication.content.priority;
        self.bytes += publication.content.body.len() + publication.content.headers_bytes();
        self.contents.push(
            publication
                .content
                .encode_in(&mut self.buffer, self.encoding.derives_headers)?,
        );
        if self.bytes > self.bytes_max && self.contents.len() > 1 {
            let problem = format!(
                "bodies and headers together have at most {} bytes, not {} or more",
                self.bytes_max, self.bytes
            );
            return Err(BrokerError::Invalid {
                field: "messages",
                problem,
            });
        }
        Ok(NewMessage {
            delay: publication.delay,
            deliver_at: check_time("deliver_at_ms", publication.deliver_at)?,
            ttl: publication.ttl,
            priority,
            is_lowest: publication.is_lowest && !self.encoding.ignores_marks,
            routing_fields,
        })
    }
}

impl Publication {
    /// Checks the priority of a message from a protocol other than AMQP.
    ///
    /// # Errors
    ///
    /// If it is out of range.
    pub fn priority(priority: u32) -> Result<u8, BrokerError> {
        let checked = u8::try_from(priority)
            .ok()
            .filter(|priority| *priority <= PRIORITY_MAX);
        checked.ok_or_else(|| BrokerError::Invalid {
            field: "priority",
            problem: format!("0 to {PRIORITY_MAX}, not {priority}"),
        })
    }

    /// About the bytes of memory that its headers take. A command that routes by them keeps as much until it is applied.
    #[must_use]
    pub fn headers_memory_bytes(&self) -> usize {
        /// The first node of a map, and an entry with the allocations of its two strings.
        const MAP_BYTES: usize = 544;
        const ENTRY_BYTES: usize = 96;
        let of = |headers: &BTreeMap<String, String>| {
            let entries = headers
                .iter()
                .map(|(name, value)| ENTRY_BYTES + name.len() + value.len());
            entries.sum::<usize>() + if headers.is_empty() { 0 } else { MAP_BYTES }
        };
        of(&self.content.headers) + of(&self.typed_headers)
    }

    pub(crate) fn has_headers(&self) -> bool {
        !self.content.headers.is_empty() || !self.typed_headers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::outcome::MessageState;

    use super::*;
    use crate::common::config::BODY_BYTES_MAX;

    fn queue(name: &str) -> QueueName {
        QueueName::new(name).unwrap()
    }

    fn publish(target: Target, contents: Vec<Content>) -> Publish {
        let publication = |content| Publication {
            content,
            ..Publication::default()
        };
        Publish {
            id: None,
            target,
            messages: contents.into_iter().map(publication).collect(),
        }
    }

    fn with_header() -> Content {
        Content {
            headers: BTreeMap::from([("kind".to_owned(), "report".to_owned())]).into(),
            ..Content::default()
        }
    }

    fn routing_fields(target: Target, content: Content, routed: &[&str]) -> Option<Box<RoutingFields>> {
        let routed = routed.iter().map(|name| queue(name)).collect();
        let encoding = Encoding {
            routed,
            ..Encoding::default()
        };
        let publish = Encoder::new(&encoding, &Limits::default())
            .publish(publish(target, vec![content]))
            .unwrap();
        publish.messages[0].routing_fields.clone()
    }

    #[test]
    fn a_publish_is_mandatory_by_default_except_in_pubsub() {
        for (name, given, mandatory) in [
            ("x", None, true),
            ("x", Some(false), false),
            (PUBSUB_EXCHANGE, None, false),
            (PUBSUB_EXCHANGE, Some(true), true),
        ] {
            let name = ExchangeName::new(name).unwrap();
            assert_eq!(
                exchange_target(name.clone(), given),
                Target::Exchange { name, mandatory }
            );
        }
    }

    #[test]
    fn a_plain_message_has_no_labels() {
        assert_eq!(
            routing_fields(Target::Queue(queue("q")), Content::default(), &[]),
            None
        );
        assert_eq!(
            routing_fields(Target::Queue(queue("q")), with_header(), &["other"]),
            None
        );
    }

    #[test]
    fn a_retry_counter_changes_neither_a_cancel_nor_the_reach_of_a_plugin_key() {
        let dedup_id = |headers: &[(&str, &str)]| {
            let all = headers.iter().chain(&[("retry_count", "1")]);
            let content = Content {
                dedup_id: "order-1".to_owned(),
                headers: all
                    .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                    .collect(),
                amqp_properties: Bytes::from_static(&[0, 0]),
                ..Content::default()
            };
            routing_fields(Target::Queue(queue("q")), content, &[])
                .unwrap()
                .dedup_id
        };
        assert_eq!(dedup_id(&[(command::DEDUP_CANCEL_HEADER, "true")]), "order-1");
        assert!(dedup_id(&[("x-deduplication-header", "order-1")]).contains(":plugin,origin="));
        assert!(dedup_id(&[]).starts_with("order-1#"));
    }

    #[test]
    fn headers_are_labels_where_an_exchange_may_look_at_them() {
        let exchange = Target::Exchange {
            name: ExchangeName::new("x").unwrap(),
            mandatory: false,
        };
        let headers = BTreeMap::from(with_header().headers);
        assert_eq!(
            routing_fields(exchange, with_header(), &[]).unwrap().headers,
            headers
        );
        let to_queue = routing_fields(Target::Queue(queue("q")), with_header(), &["q"]);
        assert_eq!(to_queue.unwrap().headers, headers);
    }

    #[test]
    fn the_content_names_the_exchange_of_the_publish() {
        let target = Target::Exchange {
            name: ExchangeName::new("x").unwrap(),
            mandatory: true,
        };
        let none = Encoding::default();
        let mut encoder = Encoder::new(&none, &Limits::default());
        let forged = Content {
            exchange: "other".to_owned(),
            ..Content::default()
        };
        encoder.publish(publish(target, vec![forged])).unwrap();
        assert_eq!(Content::decode(&encoder.contents[0]).unwrap().exchange, "x");
    }

    #[test]
    fn a_command_has_so_many_messages_and_bytes_over_all_its_publishes() {
        let none = Encoding::default();
        let mut encoder = Encoder::new(&none, &Limits::default());
        let many = |count| publish(Target::Queue(queue("q")), vec![Content::default(); count]);
        assert!(encoder.publish(many(0)).is_err());
        encoder.publish(many(4_000)).unwrap();
        let error = encoder.publish(many(97)).unwrap_err();
        assert!(
            error.to_string().contains("messages: 1 to 4096, not 4097"),
            "{error}"
        );

        let mut encoder = Encoder::new(&none, &Limits::default());
        let large = Content {
            body: Bytes::from(vec![0; BODY_BYTES_MAX]),
            ..Content::default()
        };
        let large = |count| publish(Target::Queue(queue("q")), vec![large.clone(); count]);
        encoder.publish(large(1)).unwrap();
        let error = encoder.publish(large(1)).unwrap_err();
        assert!(error.to_string().contains("at most 16842752 bytes"), "{error}");
    }

    #[test]
    fn a_body_above_the_limit_of_the_node_is_refused() {
        let limits = Limits {
            body_bytes: 3,
            ..Limits::default()
        };
        let encode = |body: &'static str| {
            let content = Content {
                body: body.into(),
                ..Content::default()
            };
            let publish = publish(Target::Queue(queue("q")), vec![content]);
            Encoder::new(&Encoding::default(), &limits).publish(publish)
        };
        encode("abc").unwrap();
        assert_eq!(
            encode("abcd").unwrap_err().to_string(),
            "the message has 4 bytes, the limit is 3"
        );
    }

    #[test]
    fn a_duplicate_is_answered_with_the_id_of_the_first() {
        let id = |index, number| MessageId { index, number };
        let duplicate = Duplicate {
            place: 1,
            first: id(3, 7),
            state: MessageState::Ready,
        };
        let published = Published::from(outcome::Published {
            first: id(9, 2),
            count: 3,
            unroutable: vec![2],
            duplicates: vec![duplicate],
            replacements: Vec::new(),
        });
        assert_eq!(published.ids, [id(9, 2), id(3, 7), id(9, 4)]);
    }
}
