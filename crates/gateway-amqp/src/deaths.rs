//! The dead-letter headers: `x-death`, `x-first-death-*` and `x-last-death-*`.
//!
//! The stored properties never change, so these are added on delivery from the history that the broker keeps.

use std::cmp::Reverse;

use amq_protocol::protocol::basic::AMQPProperties;
use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use quorate_node::types::{DeadReason, Death, History, LeaseDetails, Leased, Route};
use quorate_rabbitmq::exchanges::shown;
use quorate_rabbitmq::table::{as_integer, field, short, string, table};

use crate::properties::keys;

/// Most entries of `x-death` that are looked at; older ones are dropped.
const ENTRIES_MAX: usize = 256;

/// Where a message was published to.
pub(crate) struct Published<'a> {
    pub(crate) exchange: &'a str,
    pub(crate) routing_key: &'a str,
}

impl<'a> Published<'a> {
    /// Exchange and routing key once dead-lettering has changed them.
    pub(crate) fn after(&self, route: &'a Route) -> (&'a str, &'a str) {
        let exchange = route
            .exchange
            .as_ref()
            .map_or(self.exchange, |name| shown(name.as_str()));
        (exchange, route.routing_key.as_deref().unwrap_or(self.routing_key))
    }
}

/// A queue that was not declared over AMQP keeps no history, and only its dead letter's last death is known.
pub(crate) fn history(leased: &Leased, details: &LeaseDetails) -> History {
    let mut history = details.history.clone().unwrap_or_default();
    if let Some(letter) = leased.dead_letter.as_ref().filter(|_| history.deaths.is_empty()) {
        history.deaths.push(Death {
            queue: letter.origin.clone(),
            reason: letter.reason,
            count: 1,
            at: letter.at,
            route: Route::default(),
            recency: 0,
        });
    }
    history
}

/// The properties of a dead letter. It loses its expiration, or it would expire again in its new queue.
pub(crate) fn describe(
    properties: &AMQPProperties,
    history: &History,
    published: &Published<'_>,
) -> AMQPProperties {
    let mut headers = properties.headers().clone().unwrap_or_default();
    let cc = keys(&headers, "CC").unwrap_or_default();
    // A client that publishes a dead letter again sends its entries along, and expects their counts to go on.
    let brought = field(&headers, "x-death").and_then(AMQPValue::as_array);
    let brought = brought.into_iter().flat_map(FieldArray::as_slice);
    let brought: Vec<_> = brought.filter_map(AMQPValue::as_field_table).cloned().collect();
    let mut entries = Vec::new();
    for (number, death) in history.deaths.iter().enumerate() {
        let (exchange, routing_key) = published.after(&death.route);
        let cc = cc
            .iter()
            .filter(|_| death.route.routing_key.is_none())
            .map(String::as_str);
        let routing_keys: Vec<_> = std::iter::once(routing_key).chain(cc).map(string).collect();

        let mut entry = table([
            ("count", AMQPValue::LongLongInt(death.count.cast_signed())),
            ("reason", string(reason(death.reason))),
            ("queue", string(death.queue.as_str())),
            ("time", AMQPValue::Timestamp(death.at.0 / 1000)),
            ("exchange", string(exchange)),
            ("routing-keys", AMQPValue::FieldArray(routing_keys.into())),
        ]);
        if let (0, Some(expiration)) = (number, properties.expiration()) {
            entry.insert("original-expiration".into(), string(expiration.as_str()));
        }
        entries.push((death.recency, entry));
    }
    if let Some((_, first)) = entries
        .first()
        .filter(|_| !headers.contains_key("x-first-death-queue"))
    {
        summarize(&mut headers, "first", first);
    }
    entries.sort_by_key(|(recency, _)| Reverse(*recency));
    if let Some((_, last)) = entries.first() {
        summarize(&mut headers, "last", last);
    }
    let entries = merged(entries.into_iter().map(|(_, entry)| entry).chain(brought));
    headers.insert("x-death".into(), AMQPValue::FieldArray(entries.into()));
    if history.route.routing_key.is_some() {
        let mut fields = headers.inner().clone();
        fields.remove("CC");
        headers = fields.into();
    }
    without_expiration(properties).with_headers(headers)
}

/// One entry for each queue and reason: the first, with the sum of their counts.
fn merged(entries: impl Iterator<Item = FieldTable>) -> Vec<AMQPValue> {
    let count = |entry: &FieldTable| field(entry, "count").and_then(as_integer).unwrap_or(1);
    let mut merged: Vec<FieldTable> = Vec::new();
    for mut entry in entries.take(ENTRIES_MAX) {
        let is_same = |other: &&mut FieldTable| {
            ["queue", "reason"]
                .iter()
                .all(|name| field(other, name) == field(&entry, name))
        };
        if let Some(same) = merged.iter_mut().find(is_same) {
            same.insert(
                "count".into(),
                AMQPValue::LongLongInt(count(same).saturating_add(count(&entry))),
            );
        } else {
            entry.insert("count".into(), AMQPValue::LongLongInt(count(&entry)));
            merged.push(entry);
        }
    }
    merged.into_iter().map(AMQPValue::FieldTable).collect()
}

fn summarize(headers: &mut FieldTable, which: &str, entry: &FieldTable) {
    for name in ["queue", "reason", "exchange"] {
        if let Some(value) = field(entry, name) {
            headers.insert(short(&format!("x-{which}-death-{name}")), value.clone());
        }
    }
}

fn reason(reason: DeadReason) -> &'static str {
    match reason {
        DeadReason::Rejected => "rejected",
        DeadReason::DeliveriesMax => "delivery_limit",
        DeadReason::Expired => "expired",
        DeadReason::DroppedByLimit => "maxlen",
    }
}

/// `AMQPProperties` cannot unset a field, so the others are copied.
fn without_expiration(properties: &AMQPProperties) -> AMQPProperties {
    let mut copy = AMQPProperties::default();
    macro_rules! copy {
        ($($get:ident $set:ident),*) => {$(
            if let Some(value) = properties.$get() {
                copy = copy.$set(value.to_owned());
            }
        )*};
    }
    copy!(
        content_type with_content_type, content_encoding with_content_encoding, delivery_mode with_delivery_mode,
        priority with_priority, correlation_id with_correlation_id, reply_to with_reply_to, message_id with_message_id,
        timestamp with_timestamp, kind with_type, user_id with_user_id, app_id with_app_id, cluster_id with_cluster_id
    );
    copy
}
