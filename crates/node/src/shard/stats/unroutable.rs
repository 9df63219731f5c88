//! The exchanges that keep dropping messages, counted from the events of applied entries.
//!
//! An exchange's counter does not show that: it includes the messages that an alternate exchange took, and leaves out those that
//! an exchange behind it dropped.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_core::StateMachine;
use quorate_core::command::{DEFAULT_EXCHANGE, PUBSUB_EXCHANGE, REPLY_TO};
use quorate_core::event::{Change, Event};
use quorate_core::ids::{ExchangeName, Millis, QueueName, Timestamp, VhostName};
use quorate_core::outcome::RemovalReason;
use serde::{Deserialize, Serialize};

/// Most exchanges that are followed at a time.
const EXCHANGES_MAX: usize = 1_000;
/// A stream has ended after twice its longest pause, and at least this time.
const PAUSE_MIN: Millis = Millis(30_000);
/// A message that is dropped after a longer pause starts a new stream.
const PAUSE_MAX: Millis = Millis(600_000);

#[derive(Default)]
pub(crate) struct Unroutable(Mutex<BTreeMap<QueueName, Stream>>);

/// What an exchange has dropped in one group. A format between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Dropped {
    pub(crate) exchange: ExchangeName,
    pub(crate) count: u64,
    /// Of the last message. None for a dead letter with its own key, which its event lacks.
    pub(crate) routing_key: Option<String>,
}

#[derive(Default)]
struct Stream {
    count: u64,
    routing_key: Option<String>,
    last_at: Timestamp,
    longest_pause: Millis,
}

impl Unroutable {
    pub(crate) fn applied(&self, at: Timestamp, events: &[Event], state: &StateMachine) {
        for event in events {
            match &event.change {
                // Such an event has the name of its exchange.
                Change::Unroutable { routing_key, .. }
                    if !is_optional(event.queue_name.as_str(), routing_key) =>
                {
                    self.record(&event.queue_name, Some(routing_key), at);
                }
                // With a dead-letter exchange, a queue drops only what that exchange cannot route. A delay ends in the same way.
                Change::Left {
                    removal: RemovalReason::Dropped,
                    ..
                } if let Some(settings) = state.settings(&event.queue_name)
                    && let Some(exchange) = &settings.dead_letter_exchange
                    && let Ok(exchange) = QueueName::from_stored(exchange.stored()) =>
                {
                    self.record(&exchange, settings.dead_letter_routing_key.as_deref(), at);
                }
                _ => {}
            }
        }
    }

    pub(super) fn end_period(&self, now: Timestamp) {
        let mut streams = self.0.lock();
        streams.retain(|_, stream| now.since(stream.last_at) <= PAUSE_MAX);
    }

    /// The streams that have not ended.
    pub(crate) fn current(&self, now: Timestamp) -> Vec<Dropped> {
        let streams = self.0.lock();
        let current = streams.iter().filter(|(_, stream)| {
            now.since(stream.last_at) <= Millis(2 * stream.longest_pause.0).clamp(PAUSE_MIN, PAUSE_MAX)
        });
        let dropped = current.filter_map(|(name, stream)| {
            let vhost = VhostName::new(name.vhost()).ok()?;
            Some(Dropped {
                exchange: ExchangeName::in_vhost(&vhost, name.as_str()).ok()?,
                count: stream.count,
                routing_key: stream.routing_key.clone(),
            })
        });
        dropped.collect()
    }

    fn record(&self, exchange: &QueueName, routing_key: Option<&str>, at: Timestamp) {
        let mut streams = self.0.lock();
        if streams.len() >= EXCHANGES_MAX && !streams.contains_key(exchange) {
            return;
        }
        let stream = streams.entry(exchange.clone()).or_default();
        match at.since(stream.last_at) {
            pause if stream.count > 0 && pause <= PAUSE_MAX => {
                stream.longest_pause = stream.longest_pause.max(pause);
            }
            _ => *stream = Stream::default(),
        }
        (stream.count, stream.last_at) = (stream.count + 1, at);
        stream.routing_key = routing_key.map(str::to_owned);
    }
}

/// Whether a message is meant for whoever happens to listen: pub/sub, Celery's events and remote control, and a reply to a client
/// that has left. Such a client's queue has a name from the broker, or a UUID.
fn is_optional(exchange: &str, routing_key: &str) -> bool {
    let is_uuid = || {
        routing_key.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && routing_key.bytes().all(|it| it == b'-' || it.is_ascii_hexdigit())
    };
    match exchange {
        PUBSUB_EXCHANGE | "celeryev" | "celery.pidbox" | "reply.celery.pidbox" => true,
        DEFAULT_EXCHANGE => {
            routing_key.starts_with("amq.gen-") || routing_key.starts_with(REPLY_TO) || is_uuid()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(unroutable: &Unroutable, at_s: u64) -> Vec<u64> {
        let current = unroutable.current(Timestamp(at_s * 1_000));
        current.iter().map(|it| it.count).collect()
    }

    fn drop_at(unroutable: &Unroutable, times_s: &[u64]) {
        for at_s in times_s {
            unroutable.record(
                &QueueName::new("orders").unwrap(),
                Some("eu"),
                Timestamp(at_s * 1_000),
            );
        }
    }

    #[test]
    fn a_fast_stream_ends_soon_and_a_slow_one_lasts_through_its_pauses() {
        let unroutable = Unroutable::default();
        drop_at(&unroutable, &[100, 101, 102]);
        assert_eq!([132, 133].map(|at| counts(&unroutable, at)), [vec![3], vec![]]);
        drop_at(&unroutable, &[1_000, 1_100]);
        assert_eq!(
            [1_300, 1_301].map(|at| counts(&unroutable, at)),
            [vec![2], vec![]]
        );
    }

    #[test]
    fn the_exchanges_are_limited_and_forgotten() {
        let unroutable = Unroutable::default();
        for number in 0..=EXCHANGES_MAX {
            unroutable.record(&QueueName::new(&number.to_string()).unwrap(), None, Timestamp(0));
        }
        assert_eq!(counts(&unroutable, 0).len(), EXCHANGES_MAX);
        unroutable.end_period(Timestamp(PAUSE_MAX.0 + 1));
        assert!(unroutable.0.lock().is_empty());
    }

    #[test]
    fn events_and_late_replies_are_no_lost_work() {
        let uuid = "0c6f2a4e-91d3-3b7a-8f55-2d1e6b9c7a10";
        assert!(is_optional("celeryev", "task.succeeded"));
        assert!(is_optional(DEFAULT_EXCHANGE, uuid) && is_optional(DEFAULT_EXCHANGE, "amq.gen-x"));
        assert!(!is_optional(DEFAULT_EXCHANGE, "celery") && !is_optional("orders", uuid));
    }
}
