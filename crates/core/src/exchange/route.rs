//! Routing a message through exchanges to its queues.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::{ExchangeId, Headers, Node};
use crate::command::{Destination, ExchangeKind, NewMessage, Publish};
use crate::ids::{ExchangeName, QueueId, QueueName};
use crate::legacy::OldRule;
use crate::limits::ROUTE_STEPS_MAX;
use crate::machine::state_machine::StateMachine;
use crate::work::STEPS_PER_BINDING;

/// Of a message without labels.
pub(crate) static NO_HEADERS: BTreeMap<String, String> = BTreeMap::new();

/// The routing keys of a message.
#[derive(Clone, Copy)]
pub(crate) struct Keys<'a> {
    pub(crate) own: &'a str,
    pub(crate) extra: &'a [String],
}

/// Messages that came through one exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flow {
    pub(crate) received: u64,
    /// None of its bindings fitted them.
    pub(crate) unroutable: u64,
}

/// The result of routing one message, or several in sequence.
#[derive(Debug, Default)]
pub(crate) struct Routed {
    /// Of the last message; each once, in the order of their ids.
    pub(crate) queues: BTreeSet<QueueId>,
    /// Of all messages.
    pub(crate) flows: BTreeMap<ExchangeId, Flow>,
    /// The [work](crate::work) of routing all messages.
    pub(crate) steps: usize,
    /// The result may depend on the routing keys.
    pub(crate) has_read_key: bool,
    /// The result may depend on the headers.
    pub(crate) has_read_headers: bool,
    /// The last message took more than [`ROUTE_STEPS_MAX`], so its queues are incomplete.
    pub(crate) is_cut_short: bool,
    /// In a shard: the queues and alternate exchanges that the last message's route names, and that the shard does not
    /// have.
    pub(crate) missing: Vec<Destination>,
    /// Set by the caller: the message stops in the first [delay queue](super::delay) on each path.
    is_delayed: bool,
    /// A limit on `steps`, in place of the one for each message.
    steps_max: Option<usize>,
}

impl Routed {
    /// For routes that are cut short when they have taken this many steps together.
    pub(crate) fn within(steps_max: usize) -> Self {
        Self {
            steps_max: Some(steps_max),
            ..Self::default()
        }
    }
}

impl StateMachine {
    /// Finds a message's queues by following all matching bindings, through any number of exchanges. An exchange with
    /// no matching binding passes the message to its alternate exchange. Each exchange is visited once, so cycles end.
    pub(crate) fn route(
        &self,
        exchange: ExchangeId,
        keys: Keys<'_>,
        headers: Headers<'_>,
        routed: &mut Routed,
    ) {
        routed.queues.clear();
        routed.missing.clear();
        routed.is_cut_short = false;
        let mut seen = BTreeSet::from([exchange]);
        let mut ahead = vec![exchange];
        let steps_max = match self.rules.has(OldRule::RouteStepsUnlimited) {
            true => usize::MAX,
            false => routed.steps_max.unwrap_or(routed.steps + ROUTE_STEPS_MAX),
        };
        while let Some(id) = ahead.pop() {
            let exchange = self.exchanges.existing(id);
            let settings = &exchange.head.settings;
            let delay_queue = settings.delay_queue.as_ref().filter(|_| routed.is_delayed);
            if let Some(queue) = delay_queue.and_then(|name| self.names.get(name)) {
                routed.queues.insert(*queue);
                continue;
            }
            let (is_bound, hashes_header) = (!exchange.bindings.is_empty(), settings.hash_header.is_some());
            let (by_key, by_headers) = match exchange.head.kind {
                ExchangeKind::Fanout | ExchangeKind::LocalRandom => (false, false),
                ExchangeKind::Headers => (false, is_bound),
                _ => (is_bound, is_bound && hashes_header),
            };
            routed.has_read_key |= by_key || settings.by_queue_name;
            routed.has_read_headers |= by_headers;
            let hashed = match exchange.head.kind {
                ExchangeKind::LocalRandom => Some(self.random_key(id, routed).into()),
                _ => settings.hash_header.as_ref().map(|name| headers.hashed(name)),
            };
            let (mut fitted, steps_left) = (false, steps_max.saturating_sub(routed.steps));
            let mut follow = |node| {
                fitted = true;
                routed.steps += STEPS_PER_BINDING;
                match node {
                    Node::Queue(queue) => {
                        routed.queues.insert(queue);
                    }
                    Node::Exchange(next) if seen.insert(next) => ahead.push(next),
                    Node::Exchange(_) => {}
                }
            };
            let mut searched = 0;
            let extra = if exchange.router.hashes() { &[] } else { keys.extra };
            for key in
                std::iter::once(hashed.as_deref().unwrap_or(keys.own)).chain(extra.iter().map(String::as_str))
            {
                if searched > steps_left {
                    break;
                }
                searched += exchange
                    .router
                    .visit(key, headers, steps_left - searched, &mut follow);
                if exchange.head.settings.by_queue_name
                    && let Ok(name) = QueueName::join(exchange.head.name.vhost(), key)
                {
                    match self.addressable_queue(&name) {
                        Some(queue) => follow(Node::Queue(queue)),
                        None if self.locates_targets() => routed.missing.push(Destination::Queue(name)),
                        None => {}
                    }
                }
            }
            routed.steps += searched + STEPS_PER_BINDING;
            routed.is_cut_short = routed.steps > steps_max;
            if routed.is_cut_short {
                return;
            }
            let flow = routed.flows.entry(id).or_default();
            flow.received += 1;
            if !fitted {
                flow.unroutable += 1;
                if let Some(name) = &exchange.head.settings.alternate {
                    match self.exchanges.names.get(name) {
                        Some(next) => ahead.extend(seen.insert(*next).then_some(*next)),
                        None if self.locates_targets() => {
                            routed.missing.push(Destination::Exchange(name.clone()));
                        }
                        None => {}
                    }
                }
            }
        }
    }

    /// The value that a random exchange hashes for its next message: the same on every node, and another one for each message.
    /// It includes the entry's index, so that a message that a full queue has refused gets another choice when it is sent again.
    fn random_key(&self, exchange: ExchangeId, routed: &Routed) -> String {
        let uncounted = routed.flows.get(&exchange).map_or(0, |flow| flow.received);
        let received = self.exchanges.existing(exchange).head.received + uncounted;
        format!("{}.{received}", self.index)
    }

    /// [`route`](Self::route) for a message that is being published.
    pub(crate) fn route_new(
        &self,
        exchange: ExchangeId,
        message: &NewMessage,
        extra: &[String],
        routed: &mut Routed,
    ) {
        let routing_fields = message.routing_fields.as_deref();
        let (own, values) = routing_fields.map_or(("", &NO_HEADERS), |routing_fields| {
            (&routing_fields.routing_key, &routing_fields.headers)
        });
        let shortened = false;
        routed.is_delayed =
            !self.rules.has(OldRule::DelayedExchangeRoutesAtOnce) && self.due(message).is_some();
        self.route(
            exchange,
            Keys { own, extra },
            Headers { values, shortened },
            routed,
        );
    }

    /// Whether a message with this route reaches no queue. A mandatory one also does if it only waits in delay queues, and would
    /// reach no queue if its delay ended now. That second route adds its steps to `routed`.
    pub(crate) fn is_unroutable(
        &self,
        exchange: ExchangeId,
        message: &NewMessage,
        is_mandatory: bool,
        routed: &mut Routed,
    ) -> bool {
        if routed.queues.is_empty() {
            return true;
        }
        let is_delay_queue = |queue: &QueueId| self.existing_queue(*queue).head.settings.is_delay_queue();
        if !is_mandatory
            || !routed.is_delayed
            || !routed.queues.iter().all(is_delay_queue)
            || self.rules.has(OldRule::DelayHidesUnroutable)
        {
            return false;
        }
        let due_now = NewMessage {
            routing_fields: message.routing_fields.clone(),
            ..NewMessage::default()
        };
        let mut later = Routed::default();
        self.route_new(exchange, &due_now, &[], &mut later);
        routed.steps += later.steps;
        later.queues.is_empty() && !later.is_cut_short
    }

    /// Whether one of the messages of a publish to a known exchange would reach no queue.
    #[must_use]
    pub fn has_unroutable(&self, publish: &Publish) -> bool {
        let Some(exchange) = (publish.target.exchange()).and_then(|name| self.exchanges.names.get(name))
        else {
            return false;
        };
        let extra_keys = publish.target.extra_keys().unwrap_or_default();
        publish.messages.iter().any(|message| {
            let mut routed = Routed::default();
            self.route_new(*exchange, message, extra_keys, &mut routed);
            self.is_unroutable(*exchange, message, publish.target.is_mandatory(), &mut routed)
        })
    }

    /// Whether some binding or exchange routes by a header whose name starts with this.
    #[must_use]
    pub fn routes_by_header(&self, prefix: &str) -> bool {
        let from = (Bound::Included(prefix), Bound::Unbounded);
        let first = self.exchanges.header_names.range::<str, _>(from).next();
        first.is_some_and(|(name, _)| name.starts_with(prefix))
    }

    /// Whether a message with this routing key and no headers would reach a queue, and the steps of routing it.
    #[must_use]
    pub fn probe_route(&self, exchange: &ExchangeName, own: &str) -> (bool, usize) {
        // Every pub/sub message asks this, mostly of an exchange without bindings.
        let found = self
            .exchanges
            .names
            .get(exchange)
            .map(|id| self.exchanges.existing(*id));
        if found.is_none_or(|exchange| {
            let settings = &exchange.head.settings;
            exchange.bindings.is_empty() && settings.alternate.is_none() && !settings.by_queue_name
        }) {
            return (false, 0);
        }
        self.dry_route(exchange, own, &NO_HEADERS)
            .map_or((false, 0), |routed| (!routed.queues.is_empty(), routed.steps))
    }

    /// The queues that a message would reach, and the exchanges that it would pass. None if there is no such exchange.
    #[must_use]
    pub fn preview_route(
        &self,
        exchange: &ExchangeName,
        key: &str,
        headers: &BTreeMap<String, String>,
    ) -> Option<(Vec<QueueName>, Vec<ExchangeName>)> {
        let Routed { queues, flows, .. } = self.dry_route(exchange, key, headers)?;
        let queues = queues
            .into_iter()
            .filter_map(|id| self.name_of_queue(id).cloned());
        let exchanges = flows
            .into_keys()
            .map(|id| self.exchanges.existing(id).head.name.clone());
        Some((queues.collect(), exchanges.collect()))
    }

    fn dry_route(
        &self,
        exchange: &ExchangeName,
        own: &str,
        values: &BTreeMap<String, String>,
    ) -> Option<Routed> {
        let (mut routed, shortened) = (Routed::default(), false);
        let exchange = *self.exchanges.names.get(exchange)?;
        self.route(
            exchange,
            Keys { own, extra: &[] },
            Headers { values, shortened },
            &mut routed,
        );
        Some(routed)
    }

    /// Adds the flows to the exchanges' counters.
    pub(crate) fn count_flows(&mut self, flows: &BTreeMap<ExchangeId, Flow>) {
        for (id, flow) in flows {
            let head = &mut self.exchanges.existing_mut(*id).head;
            head.received += flow.received;
            head.unroutable += flow.unroutable;
        }
    }
}
