//! A message's dead-letter history: where it was dead-lettered and how it was routed since. Kept by queues with
//! `dead_letter_history`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::{Annotations, CopyId, DEFAULT_EXCHANGE, Selector, Settings};
use crate::effect::{DeadLetter, DeadReason};
use crate::ids::{ExchangeName, QueueId, QueueName, Timestamp, Token};
use crate::legacy::{OldRule, Rules};
use crate::limits::DEATHS_MAX;
use crate::machine::state_machine::StateMachine;
use crate::message::dead_letter::AsPublished;
use crate::queue::{Head, Record};

/// A message that is published with this header has been a dead letter before.
pub(crate) const FIRST_DEATH_QUEUE: &str = "x-first-death-queue";

/// Persisted in snapshots, apart from its record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeathRecords {
    /// Under `OldRule::RoutingInfoInRecords`: the keys that it was published with beside its routing key.
    pub extra_keys: Vec<String>,
    /// One for each queue and reason, in the order in which each first happened; at most [`DEATHS_MAX`].
    pub deaths: Vec<Death>,
    /// How it came into its queue.
    pub route: Route,
    /// The exchange through which it came to its last death, if that repeats an earlier death with another exchange.
    /// Persisted by itself, because the released shape lacks it.
    #[serde(skip)]
    pub last_exchange: Option<ExchangeName>,
}

/// What dead-lettering has changed of a message's exchange and routing key. None = as it was published.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The last dead-letter exchange.
    pub exchange: Option<ExchangeName>,
    /// The last dead-letter routing key. It replaces the extra keys too.
    pub routing_key: Option<String>,
}

/// A message left a queue as a dead letter, once or more for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Death {
    /// That queue.
    pub queue: QueueName,
    /// Why.
    pub reason: DeadReason,
    /// How often.
    pub count: u64,
    /// The first time.
    pub at: Timestamp,
    /// How it had come into that queue the first time.
    pub route: Route,
    /// Higher for one that happened more recently.
    pub recency: u64,
}

/// What is known of a leased message beside its [`Leased`](crate::effect::Leased). A format between nodes, which
/// `codec::annotated` encodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseDetails {
    /// Its leases in this queue, the current one included.
    pub deliveries: u32,
    /// Its queue is neither transient nor owned by a session.
    pub is_durable: bool,
    /// None if no queue has kept one.
    pub history: Option<DeathRecords>,
    /// Those that the holders of its leases have attached.
    pub annotations: Annotations,
    /// Converts the times of its deaths. It is not sent between nodes.
    pub wall_offset: crate::WallOffset,
    /// Its failed attempts, if only those count in its queue. It is not sent between nodes.
    pub failures: Option<u32>,
}

impl StateMachine {
    /// None if the lease is not current.
    #[must_use]
    pub fn lease_details(&self, token: Token) -> Option<LeaseDetails> {
        let (queue, position) = self.current(token).ok()?;
        Some(self.details_at(queue, position))
    }

    /// The same details of a message in any state. None if the queue does not hold it.
    #[must_use]
    pub fn message_details(&self, queue: &QueueName, copy: CopyId) -> Option<LeaseDetails> {
        let queue = *self.names.get(queue)?;
        Some(self.details_at(queue, self.existing_queue(queue).find(&Selector::Copy(copy))?))
    }

    fn details_at(&self, queue: QueueId, position: u64) -> LeaseDetails {
        let (record, settings) = (
            self.record(queue, position),
            &self.existing_queue(queue).head.settings,
        );
        LeaseDetails {
            deliveries: record.grants,
            is_durable: !settings.transient && settings.owner.is_none(),
            history: record.history().cloned(),
            annotations: record
                .annotations()
                .map_or_default(|shared| Annotations::clone(shared)),
            wall_offset: self.wall_offset,
            failures: None,
        }
    }

    /// The key by which a message without one is routed when it leaves a queue as a dead letter. In a queue with a history it keeps the key
    /// of its arrival, as on RabbitMQ, so that a retry queue sends it back to where it was published.
    pub(crate) fn default_key<'a>(&self, letter: &'a Record, queue: &'a Head) -> &'a QueueName {
        match letter.dead_letter() {
            Some(last)
                if queue.settings.dead_letter_history
                    && !self.rules.has(OldRule::KeylessLetterTakesEachName) =>
            {
                letter
                    .history()
                    .map_or(&last.origin, |history| history.default_key(last))
            }
            _ => queue.origin(),
        }
    }

    /// The headers by which a message is routed when it leaves a queue as a dead letter: its own, and the
    /// `x-first-death-*` and `x-last-death-*` that an AMQP consumer will see.
    pub(crate) fn letter_headers<'a>(
        &self,
        letter: &Record,
        published: &AsPublished<'a>,
        queue: &Head,
        reason: DeadReason,
    ) -> Cow<'a, BTreeMap<String, String>> {
        let own = published.headers;
        let is_wanted = || self.routes_by_header("x-first-death-") || self.routes_by_header("x-last-death-");
        if self.rules.has(OldRule::DeathHeadersIgnored) || queue.settings.is_delay_queue() || !is_wanted() {
            return Cow::Borrowed(own);
        }
        let mut headers = own.clone();
        let mut describe = |which, (queue, reason, route): (&QueueName, DeadReason, Option<&Route>)| {
            let exchange = route
                .and_then(|route| route.exchange.as_ref())
                .or(published.exchange);
            let exchange = exchange
                .map(ExchangeName::as_str)
                .filter(|name| *name != DEFAULT_EXCHANGE);
            let values = [
                ("queue", queue.as_str()),
                ("reason", reason.header_value()),
                ("exchange", exchange.unwrap_or_default()),
            ];
            headers.extend(values.map(|(name, value)| (format!("x-{which}-death-{name}"), value.to_owned())));
        };
        let last = (
            queue.origin(),
            reason,
            letter.history().map(|history| &history.route),
        );
        describe("last", last);
        // A client that publishes a dead letter again keeps its first death.
        if !own.contains_key(FIRST_DEATH_QUEUE) {
            let first = letter.history().and_then(|history| history.deaths.first());
            describe(
                "first",
                first.map_or(last, |death| (&death.queue, death.reason, Some(&death.route))),
            );
        }
        Cow::Owned(headers)
    }
}

impl Record {
    pub(crate) fn history(&self) -> Option<&DeathRecords> {
        self.extra.as_ref()?.history.as_deref()
    }

    pub(crate) fn history_mut(&mut self) -> &mut DeathRecords {
        self.extra_mut().history.get_or_insert_default()
    }
}

impl DeathRecords {
    /// The key of a dead letter that was published without one: the name of its first queue, or of its last if that keeps no history.
    #[must_use]
    pub fn default_key<'a>(&'a self, last: &'a DeadLetter) -> &'a QueueName {
        match self.deaths.iter().any(|death| death.queue == last.origin) {
            true => &self.deaths[0].queue,
            false => &last.origin,
        }
    }

    /// The message leaves a queue with these settings.
    pub(crate) fn add_death(
        &mut self,
        queue: &QueueName,
        settings: &Settings,
        reason: DeadReason,
        at: Timestamp,
        rules: Rules,
    ) {
        let recency = self
            .deaths
            .iter()
            .map(|death| death.recency + 1)
            .max()
            .unwrap_or(0);
        let is_same = |death: &Death| death.queue == *queue && death.reason == reason;
        if let Some(same) = self.deaths.iter_mut().find(|death| is_same(death)) {
            same.count += 1;
            same.recency = recency;
            let differs =
                !rules.has(OldRule::RepeatedDeathLosesExchange) && same.route.exchange != self.route.exchange;
            self.last_exchange = self.route.exchange.clone().filter(|_| differs);
        } else if self.deaths.len() < DEATHS_MAX {
            self.last_exchange = None;
            self.deaths.push(Death {
                queue: queue.clone(),
                reason,
                count: 1,
                at,
                route: self.route.clone(),
                recency,
            });
        }
        if settings.dead_letter_exchange.is_some() {
            self.route.exchange.clone_from(&settings.dead_letter_exchange);
            if settings.dead_letter_routing_key.is_some() {
                self.route
                    .routing_key
                    .clone_from(&settings.dead_letter_routing_key);
            }
        }
    }

    /// Clears the history when the message is redriven.
    pub(crate) fn forget_deaths(&mut self) {
        self.deaths.clear();
        (self.route, self.last_exchange) = (Route::default(), None);
    }
}
