//! The dead-letter headers: `x-death`, `x-first-death-*` and `x-last-death-*`.
//!
//! The stored properties never change, so these are added on delivery from the history that the broker keeps.

use std::cmp::Reverse;

use amq_protocol::types::{AMQPValue, FieldArray, FieldTable};
use quorate_node::content::Content;
use quorate_node::types::{DeadLetter, Death, DeathRecords, LeaseDetails, QueueName, Route};

use super::Result;
use super::property_list::{Property, PropertyList};
use crate::exchanges::shown;
use crate::table::{as_integer, field, short, string, table};

/// Most entries of `x-death` that are looked at; older ones are dropped.
const ENTRIES_MAX: usize = 256;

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
        content: &'a Content,
    ) -> Self {
        let published_to = dead_letter.map_or(queue, |letter| &letter.origin);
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
    let cc = field(&headers, "CC").and_then(AMQPValue::as_array);
    let cc = cc.into_iter().flat_map(FieldArray::as_slice);
    let cc = cc.filter(|key| key.as_long_string().is_some());
    // A client that publishes a dead letter again sends its entries along, and expects their counts to go on.
    let brought = field(&headers, "x-death").and_then(AMQPValue::as_array);
    let brought = brought.into_iter().flat_map(FieldArray::as_slice);
    let brought: Vec<_> = brought.filter_map(AMQPValue::as_field_table).cloned().collect();
    let mut entries = Vec::new();
    for (number, death) in history.deaths.iter().enumerate() {
        let (exchange, routing_key) = published.after(&death.route);
        let cc = cc.clone().filter(|_| death.route.routing_key.is_none());
        let routing_keys = Vec::from_iter(std::iter::once(string(routing_key)).chain(cc.cloned()));

        let mut entry = table([
            ("count", AMQPValue::LongLongInt(death.count.cast_signed())),
            ("reason", string(death.reason.header_value())),
            ("queue", string(death.queue.as_str())),
            ("time", AMQPValue::Timestamp(death.at.0 / 1000)),
            ("exchange", string(exchange)),
            ("routing-keys", AMQPValue::FieldArray(routing_keys.into())),
        ]);
        if let (0, Some(expiration)) = (number, properties.get(Property::Expiration)) {
            entry.insert(
                "original-expiration".into(),
                AMQPValue::LongString(expiration.into()),
            );
        }
        entries.push((death.recency, entry));
    }
    if let Some((_, first)) = entries
        .first()
        .filter(|_| !headers.contains_key("x-first-death-queue"))
    {
        summarize(&mut added, "first", first);
    }
    entries.sort_by_key(|(recency, _)| Reverse(*recency));
    if let Some((_, last)) = entries.first() {
        summarize(&mut added, "last", last);
    }
    if let Some(exchange) = &history.last_exchange {
        added.insert("x-last-death-exchange".into(), string(shown(exchange.as_str())));
    }
    let entries = merged(entries.into_iter().map(|(_, entry)| entry).chain(brought));
    added.insert("x-death".into(), AMQPValue::FieldArray(entries.into()));
    properties.set(Property::Expiration, None);
    let removed: &[&str] = if history.route.routing_key.is_some() {
        &["CC"]
    } else {
        &[]
    };
    properties.change_headers(removed, &added)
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
