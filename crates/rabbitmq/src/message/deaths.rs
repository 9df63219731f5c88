//! The dead-letter headers: `x-death`, `x-first-death-*` and `x-last-death-*`.
//!
//! The stored properties never change, so these are added on delivery from the history that the broker keeps.

use std::cmp::Reverse;

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use quorate_node::content::Content;
use quorate_node::types::{DeadLetter, Death, DeathRecords, LeaseDetails, QueueName, Route};

use super::Result;
use crate::exchanges::shown;
use crate::table::{as_integer, field, string, table};
use quorate_amqp_properties::{Property, PropertyList};

/// Most entries of `x-death` that are looked at; older ones are dropped.
const ENTRIES_MAX: usize = 256;
const FIRST: [&str; 3] = [
    "x-first-death-queue",
    "x-first-death-reason",
    "x-first-death-exchange",
];
const LAST: [&str; 3] = [
    "x-last-death-queue",
    "x-last-death-reason",
    "x-last-death-exchange",
];

/// An entry of `x-death`.
pub(crate) struct Entry {
    pub(crate) fields: FieldTable,
    /// The wall time of the death. The field has only seconds.
    pub(crate) at_ms: u64,
}

impl Entry {
    pub(crate) fn count(&self) -> i64 {
        field(&self.fields, "count").and_then(as_integer).unwrap_or(1)
    }

    fn brought(fields: &FieldTable) -> Self {
        let seconds = field(fields, "time").and_then(AMQPValue::as_timestamp);
        Self {
            fields: fields.clone(),
            at_ms: seconds.map_or(0, |seconds| seconds.saturating_mul(1_000)),
        }
    }

    fn set_count(&mut self, count: i64) {
        self.fields.insert("count".into(), AMQPValue::LongLongInt(count));
    }
}

/// Where a message was published to.
pub(crate) struct Published<'a> {
    exchange: &'a str,
    routing_key: &'a str,
}

impl<'a> Published<'a> {
    /// Of a message in `queue`.
    pub(crate) fn of(
        queue: &'a QueueName,
        dead_letter: Option<&'a DeadLetter>,
        history: &'a DeathRecords,
        content: &'a Content,
    ) -> Self {
        let published_to = dead_letter.map_or(queue, |letter| history.default_key(letter));
        Self {
            exchange: shown(&content.exchange),
            // A native publish to a queue is one through the default exchange.
            routing_key: match (content.exchange.as_str(), content.routing_key.as_str()) {
                ("", "") => published_to.as_str(),
                (_, key) => key,
            },
        }
    }

    /// Exchange and routing key once dead-lettering has changed them.
    pub(crate) fn after(&self, route: &'a Route) -> (&'a str, &'a str) {
        let exchange = route
            .exchange
            .as_ref()
            .map_or(self.exchange, |name| shown(name.as_str()));
        (exchange, route.routing_key.as_deref().unwrap_or(self.routing_key))
    }
}

/// The history in wall time. A queue that was not declared over AMQP keeps no history, and only its dead letter's last death is known.
pub(crate) fn history(dead_letter: Option<&DeadLetter>, details: &LeaseDetails) -> DeathRecords {
    let mut history = details.history.clone().unwrap_or_default();
    if let Some(letter) = dead_letter.filter(|_| history.deaths.is_empty()) {
        history.deaths.push(Death {
            queue: letter.origin.clone(),
            reason: letter.reason,
            count: 1,
            at: letter.at,
            route: Route::default(),
            recency: 0,
        });
    }
    for death in &mut history.deaths {
        death.at = details.wall_offset.to_wall(death.at);
    }
    history
}

/// Changes properties into those of a dead letter. It loses its expiration, or it would expire again in its new queue.
pub(super) fn describe(
    properties: &mut PropertyList<'_>,
    history: &DeathRecords,
    published: &Published<'_>,
) -> Result<()> {
    let (headers, mut added) = (properties.headers()?, FieldTable::default());
    let entries = entries(&headers, properties.get(Property::Expiration), history, published);
    for (name, value) in summary(&headers, history, published) {
        added.insert(name.into(), string(value));
    }
    let entries = Vec::from_iter(
        entries
            .into_iter()
            .map(|entry| AMQPValue::FieldTable(entry.fields)),
    );
    added.insert("x-death".into(), AMQPValue::FieldArray(entries.into()));
    properties.set(Property::Expiration, None);
    let removed: &[&str] = if history.route.routing_key.is_some() {
        &["CC"]
    } else {
        &[]
    };
    Ok(properties.change_headers(removed, &added)?)
}

/// The names and values of `x-first-death-*` and `x-last-death-*`. A message that was published as a dead letter keeps the former.
pub(crate) fn summary<'a>(
    headers: &FieldTable,
    history: &'a DeathRecords,
    published: &Published<'a>,
) -> impl Iterator<Item = (&'static str, &'a str)> {
    let values = |death: &'a Death| {
        let (exchange, _) = published.after(&death.route);
        [death.queue.as_str(), death.reason.header_value(), exchange]
    };
    let first = (history.deaths.first()).filter(|_| !headers.contains_key(FIRST[0]));
    let last = history.deaths.iter().min_by_key(|death| Reverse(death.recency));
    let last = last.map(values).map(|[queue, reason, exchange]| {
        let last_exchange = history.last_exchange.as_ref();
        [
            queue,
            reason,
            last_exchange.map_or(exchange, |name| shown(name.as_str())),
        ]
    });
    let first = first.map(|death| FIRST.into_iter().zip(values(death)));
    let last = last.map(|values| LAST.into_iter().zip(values));
    first.into_iter().chain(last).flatten()
}

/// The entries of `x-death`: those of the history, latest first, and then those that the message was published with.
pub(crate) fn entries(
    headers: &FieldTable,
    expiration: Option<&[u8]>,
    history: &DeathRecords,
    published: &Published<'_>,
) -> Vec<Entry> {
    let cc = field(headers, "CC").and_then(AMQPValue::as_array);
    let cc = cc.into_iter().flat_map(FieldArray::as_slice);
    let cc = cc.filter(|key| key.as_long_string().is_some());
    // A client that publishes a dead letter again sends its entries along, and expects their counts to go on.
    let brought = field(headers, "x-death").and_then(AMQPValue::as_array);
    let brought = brought.into_iter().flat_map(FieldArray::as_slice);
    let brought = brought.filter_map(AMQPValue::as_field_table).map(Entry::brought);
    let mut entries = Vec::new();
    for (number, death) in history.deaths.iter().enumerate() {
        let (exchange, routing_key) = published.after(&death.route);
        let cc = cc.clone().filter(|_| death.route.routing_key.is_none());
        let routing_keys = Vec::from_iter(std::iter::once(string(routing_key)).chain(cc.cloned()));

        let mut fields = table([
            ("count", AMQPValue::LongLongInt(death.count.cast_signed())),
            ("reason", string(death.reason.header_value())),
            ("queue", string(death.queue.as_str())),
            ("time", AMQPValue::Timestamp(death.at.0 / 1000)),
            ("exchange", string(exchange)),
            ("routing-keys", AMQPValue::FieldArray(routing_keys.into())),
        ]);
        if let (0, Some(expiration)) = (number, expiration) {
            fields.insert(
                "original-expiration".into(),
                AMQPValue::LongString(expiration.into()),
            );
        }
        let at_ms = death.at.0;
        entries.push((death.recency, Entry { fields, at_ms }));
    }
    entries.sort_by_key(|(recency, _)| Reverse(*recency));
    merged(entries.into_iter().map(|(_, entry)| entry).chain(brought))
}

/// One entry for each queue and reason: the first, with the sum of their counts.
fn merged(entries: impl Iterator<Item = Entry>) -> Vec<Entry> {
    let mut merged: Vec<Entry> = Vec::new();
    for mut entry in entries.take(ENTRIES_MAX) {
        let is_same = |other: &&mut Entry| {
            ["queue", "reason"]
                .iter()
                .all(|name| field(&other.fields, name) == field(&entry.fields, name))
        };
        if let Some(same) = merged.iter_mut().find(is_same) {
            same.set_count(same.count().saturating_add(entry.count()));
        } else {
            entry.set_count(entry.count());
            merged.push(entry);
        }
    }
    merged
}
