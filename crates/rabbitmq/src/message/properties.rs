//! Converts the properties of published and delivered messages.
//!
//! They are stored as they came and delivered byte for byte, unless the broker has something to change in them. Other
//! protocols and `browse` see the headers as [text](Headers).

use std::collections::BTreeMap;

use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use bytes::Bytes;
use quorate_node::access::{Identity, REPLY_TO};
use quorate_node::broker::{Publication, REPLAY_HEADER, StreamMessage};
use quorate_node::content::dedup::{DEDUP_ID_HEADER, DEDUPLICATION_HEADER};
use quorate_node::content::{AmqpRouting, Content, Headers};
use quorate_node::schedule;
use quorate_node::types::{
    Annotations, DEDUP_ORIGIN_HEADER, DeadLetter, LeaseDetails, Leased, Letter, Millis, QueueName,
    ROUTING_KEY_BYTES_MAX, SPAN_MAX, Timestamp, UserName,
};

use super::{Error, Result, deaths};
use crate::amqp1::{DELIVERY_TIME, fits_frame, header_of_annotation};
use crate::arguments::{self, HASHED_PROPERTIES, PROPERTY_PREFIX};
use crate::streams::OFFSET;
use crate::table::{as_integer, field, label, short, string, table, text, typed_text};
use quorate_amqp_properties::{Property, PropertyList, visible, without_sections};

pub(crate) const DELAY: &str = "x-delay";
const GROUP: &str = "x-group";
const DELIVERY_COUNT: &str = "x-delivery-count";
const ACQUIRED_COUNT: &str = "x-acquired-count";
pub(crate) const REDELIVERY_COUNTS: [&str; 2] = [DELIVERY_COUNT, ACQUIRED_COUNT];
/// `ImportedMessage::IMPORTED_INTO` of the client describes it.
const IMPORTED_INTO: &str = "x-imported-into";
const TRANSIENT: u8 = 1;
pub(crate) const PERSISTENT: u8 = 2;

/// A message as a publisher sent it.
pub struct Inbound {
    /// The message to publish.
    pub publication: Publication,
    /// From the headers `CC` and `BCC`.
    pub extra_keys: Vec<String>,
}

/// A message as a consumer gets it.
#[allow(missing_docs, reason = "named as in AMQP")]
pub struct Outbound {
    pub exchange: ShortString,
    pub routing_key: ShortString,
    pub properties: Bytes,
    pub body: Bytes,
}

/// `identity` looks up `user`. `reply_queue` is the queue of the channel's consumer of direct replies.
/// `is_hashed` says whether an exchange hashes properties.
pub fn inbound(
    encoded: &Bytes,
    body: Bytes,
    routing_key: String,
    user: &UserName,
    identity: impl FnOnce() -> Option<Identity>,
    reply_queue: Option<ShortString>,
    is_hashed: impl FnOnce() -> bool,
) -> Result<Inbound> {
    let mut properties = PropertyList::parse(encoded)?;
    if let Some(claimed) = properties
        .get(Property::UserId)
        .filter(|claimed| *claimed != user.as_str().as_bytes())
        && !identity().is_some_and(|identity| identity.may_claim(claimed))
    {
        return Err(Error::ForeignUser(format!(
            "user_id property set to '{}' but authenticated user was '{user}'",
            String::from_utf8_lossy(claimed)
        )));
    }
    let headers = &properties.headers()?;
    let delay = delay(headers)?;
    let extra_keys = [keys(headers, "CC")?, keys(headers, "BCC")?].concat();
    let content = Content {
        body,
        routing_key,
        dedup_id: label_of(headers, DEDUP_ID_HEADER)
            .or_else(|| label_of(headers, DEDUPLICATION_HEADER))
            .unwrap_or_default(),
        amqp_properties: encoded.clone(),
        ..Content::default()
    };
    let mut publication = Publication {
        delay: Millis(delay.unsigned_abs()),
        deliver_at: delivery_time(headers)?,
        typed_headers: typed_headers(&properties, headers, is_hashed),
        ..queued(content, &properties, headers)?
    };

    let changes_headers = delay > 0 || headers.contains_key("BCC");
    if changes_headers {
        // As the delayed-message plugin does, so that a consumer who publishes it again does not delay it again.
        let negated = (delay > 0).then_some((DELAY, AMQPValue::LongLongInt(-delay)));
        properties.change_headers(&["BCC"], &table(negated))?;
    }
    let wants_direct_reply = properties.get(Property::ReplyTo) == Some(REPLY_TO.as_bytes());
    if wants_direct_reply {
        let queue =
            reply_queue.ok_or_else(|| Error::Invalid("fast reply consumer does not exist".to_owned()))?;
        properties.set(Property::ReplyTo, Some(queue.as_str().into()));
    }
    if changes_headers || wants_direct_reply {
        publication.content.amqp_properties = properties.encode();
    }
    Ok(Inbound {
        publication,
        extra_keys,
    })
}

/// A message from a queue of another broker. `content` has its exchange, routing key, properties and body. That broker has
/// routed, delayed and deduplicated it, so those headers have no effect.
///
/// A message of a stream gets a header that names `queue`. It is not among the properties, so an AMQP client cannot forward it.
pub fn imported(mut content: Content, has_delivery_count: bool, queue: &QueueName) -> Result<Publication> {
    if content.exchange.len() > u8::MAX.into() {
        return Err(Error::Invalid(
            "an exchange name has at most 255 bytes".to_owned(),
        ));
    }
    let encoded = content.amqp_properties.clone();
    let mut properties = PropertyList::parse(&encoded)?;
    if has_delivery_count {
        properties.change_headers(&REDELIVERY_COUNTS, &FieldTable::default())?;
        if properties.get(Property::Headers) == Some(&[]) {
            properties.set(Property::Headers, None);
        }
        content.amqp_properties = properties.encode();
    }
    let mut publication = queued(content, &properties, &properties.headers()?)?;
    let headers = &mut publication.content.headers;
    if headers.contains_key(OFFSET) {
        let name = format!("{}@{}", queue.as_str(), queue.vhost());
        headers.insert(IMPORTED_INTO.to_owned(), name);
    }
    Ok(publication)
}

/// Adds the effects that properties have in a queue.
fn queued(content: Content, properties: &PropertyList<'_>, headers: &FieldTable) -> Result<Publication> {
    Ok(Publication {
        ttl: properties
            .get(Property::Expiration)
            .map_or(Ok(Millis(0)), expiration)?,
        is_lowest: properties.get(Property::Priority) == Some(&[0]),
        content: Content {
            headers: Headers::of_properties(&content.amqp_properties, headers),
            priority: properties
                .get(Property::Priority)
                .map_or(0, |priority| priority[0]),
            group: label_of(headers, GROUP).unwrap_or_default(),
            ..content
        },
        ..Publication::default()
    })
}

fn label_of(headers: &FieldTable, name: &str) -> Option<String> {
    field(headers, name)
        .filter(|value| **value != AMQPValue::Void)
        .map(label)
}

/// What [`inbound`] has derived from the properties of a stored message for its routing, with its annotations as headers.
#[must_use]
pub fn stored_routing(content: &Content, annotations: Option<&Annotations>) -> AmqpRouting {
    let routing = || -> Result<AmqpRouting> {
        let (properties, _) = PropertyList::parse_stored(&content.amqp_properties)?;
        let headers = &properties.headers()?;
        Ok(AmqpRouting {
            headers: typed_headers(&properties, headers, || true),
            extra_keys: keys(headers, "CC").unwrap_or_default(),
        })
    };
    // A message of another protocol has no properties.
    let mut routing = routing().unwrap_or_default();
    for (name, value) in annotations.into_iter().flatten() {
        let header =
            header_of_annotation(value).map(|value| typed_text(&value).unwrap_or_else(|| text(&value)));
        routing
            .headers
            .extend(header.map(|header| (name.clone(), header)));
    }
    routing
}

fn typed_headers(
    properties: &PropertyList<'_>,
    headers: &FieldTable,
    is_hashed: impl FnOnce() -> bool,
) -> BTreeMap<String, String> {
    let typed =
        visible(headers).filter_map(|(name, value)| typed_text(value).map(|text| (name.to_string(), text)));
    let mut typed = BTreeMap::from_iter(typed);
    let hashed = [Property::CorrelationId, Property::MessageId, Property::Timestamp]
        .map(|property| properties.get(property));
    if hashed.iter().any(Option::is_some) && is_hashed() {
        let named = HASHED_PROPERTIES.iter().zip(hashed);
        let as_header = |(name, value): (_, Option<&[u8]>)| {
            Some((
                format!("{PROPERTY_PREFIX}{name}"),
                value?.escape_ascii().to_string(),
            ))
        };
        typed.extend(named.filter_map(as_header));
    }
    typed
}

/// In milliseconds. The plugin reads numbers and numeric strings, and takes anything else for no delay. Here, other text that
/// begins with a digit is meant as a delay, so it must be a duration.
fn delay(headers: &FieldTable) -> Result<i64> {
    let Some(value) = field(headers, DELAY) else {
        return Ok(0);
    };
    if let Some(millis) = as_integer(value) {
        return Ok(millis.max(0));
    }
    let text = text(value);
    if let Ok(millis) = text.trim().parse::<f64>() {
        return Ok((millis as i64).max(0));
    }
    match quorate_values::duration(&text) {
        Ok(span) => Ok(i64::try_from(span.as_millis()).unwrap_or(i64::MAX)),
        Err(problem) if text.trim().starts_with(|first: char| first.is_ascii_digit()) => {
            Err(Error::Invalid(format!("invalid {DELAY} '{text:.40}': {problem}")))
        }
        Err(_) => Ok(0),
    }
}

/// As in RabbitMQ, a value that is neither a timestamp nor a whole number delays nothing.
fn delivery_time(headers: &FieldTable) -> Result<Timestamp> {
    let millis = match field(headers, DELIVERY_TIME) {
        Some(AMQPValue::Timestamp(seconds)) => seconds.saturating_mul(1_000),
        other => other.and_then(as_integer).unwrap_or(0).max(0).cast_unsigned(),
    };
    quorate_node::check_time(DELIVERY_TIME, Timestamp(millis))
        .map_err(|error| Error::Invalid(error.to_string()))
}

fn expiration(text: &[u8]) -> Result<Millis> {
    let text = String::from_utf8_lossy(text);
    let span = text.parse().ok().map(Millis).filter(|span| *span <= SPAN_MAX);
    let invalid = || {
        Error::Invalid(format!(
            "invalid expiration '{text}': expected milliseconds from 0 to {}",
            SPAN_MAX.0
        ))
    };
    span.map(arguments::ttl).ok_or_else(invalid)
}

/// The strings in an array of routing keys. One that is not UTF-8 can still match a wildcard, and is ignored if its
/// replacement characters make it too long.
fn keys(headers: &FieldTable, name: &str) -> Result<Vec<String>> {
    match field(headers, name) {
        None => Ok(Vec::new()),
        Some(AMQPValue::FieldArray(keys)) => Ok(keys
            .as_slice()
            .iter()
            .filter(|key| matches!(key, AMQPValue::LongString(_) | AMQPValue::ShortString(_)))
            .map(text)
            .filter(|key| key.len() <= ROUTING_KEY_BYTES_MAX || !key.contains(char::REPLACEMENT_CHARACTER))
            .collect()),
        Some(_) => Err(Error::Invalid(format!(
            "the {name} header must be an array of routing keys"
        ))),
    }
}

/// `details` are needed of a message that was redelivered or dead-lettered.
pub fn outbound(leased: &Leased, content: Content, details: &LeaseDetails) -> Outbound {
    let (exchange, routing_key, properties) = outbound_from(
        &leased.queue,
        leased.dead_letter.as_deref(),
        leased.redelivered,
        &content,
        details,
    );
    Outbound {
        exchange,
        routing_key,
        properties,
        body: content.body,
    }
}

/// A message of a stream, with its offset in a header.
///
/// RabbitMQ converts the messages of a stream to AMQP 1.0 and back. As there, a message always has a delivery mode and never a
/// cluster id, and a dead letter keeps its expiration.
#[must_use]
pub fn outbound_of_stream(queue: &QueueName, message: StreamMessage) -> Outbound {
    let (content, letter) = (message.content, message.details.letter);
    let details = details_of_letter(letter.as_deref());
    let dead_letter = letter.map(|letter| letter.dead_letter);
    let (exchange, routing_key, plain) =
        outbound_from(queue, dead_letter.as_ref(), false, &content, &details);
    let with_offset = || -> Result<Bytes> {
        let mut properties = PropertyList::parse(&plain)?;
        if content.headers.contains_key(OFFSET) || details.annotations.contains_key(OFFSET) {
            properties.change_headers(&[OFFSET], &FieldTable::default())?;
        }
        properties.append_header(OFFSET, message.offset.cast_signed());
        if properties.get(Property::DeliveryMode) != Some(&[PERSISTENT]) {
            properties.set(Property::DeliveryMode, Some(vec![TRANSIENT]));
        }
        properties.set(Property::ClusterId, None);
        if dead_letter.is_some()
            && let Ok((published, _)) = PropertyList::parse_stored(&content.amqp_properties)
        {
            properties.set(
                Property::Expiration,
                published.get(Property::Expiration).map(<[u8]>::to_vec),
            );
        }
        Ok(properties.encode())
    };
    Outbound {
        exchange,
        routing_key,
        properties: with_offset().unwrap_or_else(|_| plain.clone()),
        body: content.body,
    }
}

/// The details of a stream's message that a lease would have.
pub(crate) fn details_of_letter(letter: Option<&Letter>) -> LeaseDetails {
    letter.map_or_else(LeaseDetails::default, |letter| LeaseDetails {
        history: letter.history.clone(),
        annotations: letter.annotations.clone(),
        ..LeaseDetails::default()
    })
}

/// The properties of a message of any protocol, without what its deliveries and deaths add.
pub(crate) fn basic_properties(queue: &QueueName, content: &Content) -> Bytes {
    outbound_from(queue, None, false, content, &LeaseDetails::default()).2
}

/// The exchange, routing key and properties of a message that need not be leased.
#[inline]
pub(super) fn outbound_from(
    queue: &QueueName,
    dead_letter: Option<&DeadLetter>,
    redelivered: bool,
    content: &Content,
    details: &LeaseDetails,
) -> (ShortString, ShortString, Bytes) {
    let history = deaths::history(dead_letter, details);
    let published = deaths::Published::of(queue, dead_letter, &history, content);
    let (exchange, routing_key) = published.after(&history.route);
    let counts_deliveries = redelivered && details.is_durable;
    let is_native = content.amqp_properties.is_empty();
    let changed = || -> Result<Bytes> {
        let mut properties = if is_native {
            of_native(content)?
        } else {
            PropertyList::parse_stored(&content.amqp_properties)?.0
        };
        if content.is_scheduled {
            let added = schedule::HEADERS.map(|name| Some((name, string(content.headers.get(name)?))));
            properties.change_headers(&[], &table(added.into_iter().flatten()))?;
        }
        // A publisher's own header keeps its type.
        for (name, value) in added_headers(content) {
            if field(&properties.headers()?, name).is_none_or(|own| text(own) != value) {
                add_if_it_fits(&mut properties, &table([(name, string(value))]))?;
            }
        }
        if !details.annotations.is_empty() {
            let headers = (details.annotations.iter())
                .filter_map(|(name, value)| Some((name.as_str(), header_of_annotation(value)?)));
            add_if_it_fits(&mut properties, &table(headers))?;
        }
        if !history.deaths.is_empty() {
            deaths::describe(&mut properties, &history, &published)?;
        }
        if counts_deliveries {
            let counts =
                redelivery_counts(details).map(|(name, count)| (name, AMQPValue::LongLongInt(count)));
            properties.change_headers(&[DELIVERY_COUNT], &table(counts))?;
        }
        Ok(properties.encode())
    };
    let is_changed = is_native
        || content.is_scheduled
        || added_headers(content).next().is_some()
        || counts_deliveries
        || !details.annotations.is_empty()
        || !history.deaths.is_empty();
    let properties = is_changed
        .then(changed)
        .and_then(Result::ok)
        .unwrap_or_else(|| without_sections(&content.amqp_properties));
    (short(exchange), short(routing_key), properties)
}

/// The headers of a redelivery: its earlier deliveries, and those that count toward the limit. Where only failures count, the
/// second is absent until there is one.
pub(crate) fn redelivery_counts(details: &LeaseDetails) -> impl Iterator<Item = (&'static str, i64)> {
    let acquired = i64::from(details.deliveries) - 1;
    let counted = match details.failures {
        Some(0) => None,
        Some(failures) => Some(failures.into()),
        None => Some(acquired),
    };
    std::iter::once((ACQUIRED_COUNT, acquired)).chain(counted.map(|count| (DELIVERY_COUNT, count)))
}

/// A client closes its connection on a frame that is too large, and could never take the message.
fn add_if_it_fits(properties: &mut PropertyList<'_>, headers: &FieldTable) -> Result<()> {
    let mut changed = properties.clone();
    changed.change_headers(&[], headers)?;
    if fits_frame(changed.encoded_bytes()) {
        *properties = changed;
    }
    Ok(())
}

/// The headers that a replay and a delivery add to a content, and that its stored properties lack.
pub(crate) fn added_headers(content: &Content) -> impl Iterator<Item = (&'static str, &str)> {
    let names = [REPLAY_HEADER, DEDUP_ORIGIN_HEADER].into_iter();
    names.filter_map(|name| Some((name, content.headers.get(name)?.as_str())))
}

/// The properties of a message that another protocol published.
pub(super) fn of_native(content: &Content) -> Result<PropertyList<'static>> {
    let labels = [(GROUP, &content.group), (DEDUP_ID_HEADER, &content.dedup_id)]
        .into_iter()
        .filter(|(_, value)| !value.is_empty());
    let headers = content
        .headers
        .iter()
        .map(|(name, value)| (name.as_str(), value))
        .chain(labels);
    let headers = table(headers.map(|(name, value)| (name, string(value))));
    let mut properties = PropertyList::default();
    properties.set(Property::DeliveryMode, Some(vec![PERSISTENT]));
    properties.set(
        Property::Priority,
        (content.priority > 0).then(|| vec![content.priority]),
    );
    if !headers.inner().is_empty() {
        properties.change_headers(&[], &headers)?;
    }
    Ok(properties)
}

#[cfg(test)]
mod tests {
    use quorate_node::types::{DeadReason, Timestamp};

    use super::*;

    const BINARY: &[u8] = b"\xf0\xf1";

    fn published(set: &[(Property, &[u8])], headers: &[(&str, AMQPValue)]) -> Result<Inbound> {
        let mut properties = PropertyList::default();
        for (property, value) in set {
            properties.set(*property, Some(value.to_vec()));
        }
        properties.change_headers(&[], &table(headers.iter().cloned()))?;
        let user = UserName::new("guest").unwrap();
        inbound(
            &properties.encode(),
            Bytes::new(),
            "jobs".to_owned(),
            &user,
            || None,
            None,
            || true,
        )
    }

    fn dead_letter_of(origin: &str) -> Leased {
        let token: quorate_node::types::Token = "1.0.1.1".parse().unwrap();
        Leased {
            token,
            message: "1-0".parse().unwrap(),
            queue: QueueName::new("failed").unwrap(),
            content_bytes: 0,
            redelivered: true,
            leased_until: Timestamp(0),
            published_at: Timestamp(0),
            last_error: String::new(),
            dead_letter: Some(Box::new(DeadLetter {
                origin: QueueName::new(origin).unwrap(),
                origin_id: token.queue,
                reason: DeadReason::DeliveriesMax,
                attempts: 1,
                first_error: String::new(),
                last_error: String::new(),
                at: Timestamp(0),
            })),
        }
    }

    #[test]
    fn a_dead_letter_keeps_its_binary_ids_and_loses_its_expiration() {
        let set = [
            (Property::CorrelationId, BINARY),
            (Property::MessageId, BINARY),
            (Property::Expiration, b"50"),
        ];
        let publication = published(&set, &[]).unwrap().publication;
        assert_eq!(publication.ttl, Millis(50));
        assert_eq!(
            publication.typed_headers["x-hash-property-message_id"],
            r"\xf0\xf1"
        );

        let details = LeaseDetails {
            deliveries: 3,
            is_durable: true,
            ..LeaseDetails::default()
        };
        let delivered = outbound(&dead_letter_of("jobs"), publication.content, &details).properties;
        let properties = PropertyList::parse(&delivered).unwrap();
        assert_eq!(
            set.map(|(property, _)| properties.get(property)),
            [Some(BINARY), Some(BINARY), None]
        );
        let headers = properties.headers().unwrap();
        let header = |name| text(field(&headers, name).unwrap());
        assert_eq!(
            ["x-first-death-reason", "x-last-death-queue", "x-delivery-count"].map(header),
            ["delivery_limit", "jobs", "2"]
        );
        assert!(header("x-death").contains("original-expiration: 50"));
    }

    #[test]
    fn annotations_become_headers_only_while_the_properties_fit_a_frame() {
        let value = serde_amqp::to_vec(&"v".repeat(10_000)).unwrap();
        let details = LeaseDetails {
            annotations: [("x-note".to_owned(), value.into())].into(),
            ..LeaseDetails::default()
        };
        for (bytes, has_note) in [(100_000, true), (125_000, false)] {
            let inbound = published(&[], &[("large", string(&"x".repeat(bytes)))]).unwrap();
            let delivered = outbound(&dead_letter_of("jobs"), inbound.publication.content, &details);
            let headers = PropertyList::parse(&delivered.properties)
                .unwrap()
                .headers()
                .unwrap();
            assert_eq!(headers.contains_key("x-note"), has_note, "{bytes}");
        }
    }

    #[test]
    fn binary_and_long_groups_and_dedup_ids_stay_different() {
        let labels = |bytes: &[u8]| {
            let value = || AMQPValue::LongString(bytes.to_vec().into());
            let inbound = published(&[], &[(GROUP, value()), (DEDUPLICATION_HEADER, value())]).unwrap();
            let Content { group, dedup_id, .. } = inbound.publication.content;
            assert!(group == dedup_id && group.len() <= 255, "{group}");
            group
        };
        assert_eq!(labels("größe".as_bytes()), "größe");
        assert_ne!(labels(&[0, 200]), labels(&[0, 201]));
        assert_ne!(labels(&[b'a'; 300]), labels(&[b'a'; 301]));
    }

    #[test]
    fn a_cc_key_that_is_not_utf_8_is_routed_or_ignored_but_not_refused() {
        let binary = |len| AMQPValue::LongString(vec![0xff; len].into());
        let keys = vec![binary(1), binary(100), AMQPValue::LongInt(1)];
        let inbound = published(&[], &[("CC", AMQPValue::FieldArray(keys.into()))]).unwrap();
        assert_eq!(inbound.extra_keys.len(), 1);
    }

    #[test]
    fn bcc_routes_and_is_removed_and_a_delay_is_negated() {
        let keys = |key| AMQPValue::FieldArray(vec![string(key)].into());
        let Inbound {
            publication,
            extra_keys,
        } = published(
            &[],
            &[("CC", keys("a")), ("BCC", keys("b")), (DELAY, string("20"))],
        )
        .unwrap();
        assert_eq!(
            (extra_keys.join(" "), publication.delay),
            ("a b".to_owned(), Millis(20))
        );
        let stored = PropertyList::parse(&publication.content.amqp_properties)
            .unwrap()
            .headers()
            .unwrap();
        assert_eq!(text(&AMQPValue::FieldTable(stored)), "{CC: [a], x-delay: -20}");
    }

    #[test]
    fn a_delay_may_have_a_unit() {
        for (text, ms) in [
            ("1.5e3", 1_500),
            ("30s", 30_000),
            ("7 days", 604_800_000),
            ("soon", 0),
        ] {
            let inbound = published(&[], &[(DELAY, string(text))]).unwrap();
            assert_eq!(inbound.publication.delay, Millis(ms), "{text}");
        }
        for ambiguous in ["5M", "1h30", "2027-02-07"] {
            assert!(
                published(&[], &[(DELAY, string(ambiguous))]).is_err(),
                "{ambiguous}"
            );
        }
    }

    #[test]
    fn an_imported_message_is_unchanged_but_for_the_other_brokers_delivery_count() {
        let encoded = |headers: &[(&str, AMQPValue)]| {
            let mut properties = PropertyList::default();
            properties.set(Property::UserId, Some(b"someone".to_vec()));
            if !headers.is_empty() {
                properties.change_headers(&[], &table(headers.to_vec())).unwrap();
            }
            properties.encode()
        };
        let import = |amqp_properties, has_delivery_count| {
            let content = Content {
                amqp_properties,
                ..Content::default()
            };
            imported(content, has_delivery_count, &QueueName::new("jobs").unwrap()).unwrap()
        };
        let count = (DELIVERY_COUNT, AMQPValue::LongLongInt(2));
        let all = encoded(&[
            (DELAY, string("20")),
            (DEDUP_ID_HEADER, string("a")),
            count.clone(),
        ]);
        let Publication { content, delay, .. } = import(all.clone(), false);
        assert_eq!(
            (content.amqp_properties, &*content.dedup_id, delay),
            (all, "", Millis(0))
        );
        assert_eq!(
            import(encoded(&[count]), true).content.amqp_properties,
            encoded(&[])
        );
        let of_stream = encoded(&[(OFFSET, AMQPValue::LongLongInt(2))]);
        let content = import(of_stream.clone(), false).content;
        assert_eq!(content.headers[IMPORTED_INTO], "jobs@/");
        assert_eq!(content.amqp_properties, of_stream);
    }

    #[test]
    fn a_wrong_property_is_invalid_but_not_malformed() {
        for wrong in [
            (Property::UserId, BINARY),
            (Property::Expiration, BINARY),
            (Property::Expiration, b"-1"),
            (Property::ReplyTo, REPLY_TO.as_bytes()),
        ] {
            let refused = published(&[wrong], &[]);
            assert!(matches!(refused, Err(Error::Invalid(_) | Error::ForeignUser(_))));
        }
    }
}
