//! A naive model of routing, over the definitions that the clients have made.
//!
//! A definition that changes during a publish may or may not apply to it. So the model gives two sets of queues: those that must
//! get the message, and those that may.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::definition::{Definition, Exchange, ExchangeKind};
use crate::history::{Act, History, NEVER};

/// All definitions of a run, with the times at which they existed.
pub(super) struct Topology<'a> {
    /// Queues and exchanges, by name.
    objects: BTreeMap<&'a str, Defined<'a>>,
    /// Bindings, by the name of their source.
    bindings: BTreeMap<&'a str, Vec<Defined<'a>>>,
}

struct Defined<'a> {
    name: &'a str,
    definition: &'a Definition,
    /// From the request that adds it to the response that removes it.
    possibly: RangeInclusive<Duration>,
    /// From the response that adds it to the request that removes it.
    surely: RangeInclusive<Duration>,
}

/// One message on its way through the exchanges.
pub(super) struct Trip<'a> {
    /// Its routing key, and its further keys.
    pub(super) keys: &'a [String],
    /// It is routed at some moment of this time.
    pub(super) during: RangeInclusive<Duration>,
}

/// Which definitions a route may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Certainty {
    /// Those that existed all the time.
    Surely,
    /// Those that may have existed at some moment.
    Possibly,
}

impl<'a> Topology<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let mut topology = Self {
            objects: BTreeMap::new(),
            bindings: BTreeMap::new(),
        };
        for added in &history.operations {
            let Act::Define(definition) = &added.act else {
                continue;
            };
            let mut removals = history
                .operations
                .iter()
                .filter(|operation| operation.queue == added.queue);
            let removal = removals
                .find(|operation| matches!(&operation.act, Act::Undefine(removed) if removed == definition));
            let added_at = if added.outcome.is_done() {
                added.answered
            } else {
                NEVER
            };
            let removed_at = removal
                .filter(|removal| removal.outcome.is_done())
                .map_or(NEVER, |removal| removal.answered);
            let defined = Defined {
                name: &added.queue,
                definition,
                possibly: added.invoked..=removed_at,
                surely: added_at..=removal.map_or(NEVER, |removal| removal.invoked),
            };
            match definition {
                Definition::Binding { source, .. } => {
                    topology.bindings.entry(source).or_default().push(defined);
                }
                _ => drop(topology.objects.insert(&added.queue, defined)),
            }
        }
        topology
    }

    pub(super) fn definition(&self, name: &str) -> Option<&'a Definition> {
        self.objects.get(name).map(|object| object.definition)
    }

    pub(super) fn exchange(&self, name: &str) -> Option<&'a Exchange> {
        match self.definition(name)? {
            Definition::Exchange(exchange) => Some(exchange),
            _ => None,
        }
    }

    /// Whether the queue may have been deleted with its messages.
    pub(super) fn may_be_deleted(&self, queue: &str) -> bool {
        self.objects
            .get(queue)
            .is_some_and(|queue| *queue.surely.end() != NEVER)
    }

    /// The queues that a message reaches from a queue or an exchange. The default exchange has the empty name.
    pub(super) fn queues(&self, target: &str, trip: &Trip<'_>, certainty: Certainty) -> BTreeSet<&'a str> {
        if target.is_empty() {
            let named = trip.keys.iter().filter(|key| !key.is_empty());
            return named.flat_map(|key| self.queues(key, trip, certainty)).collect();
        }
        let Some(object) = self
            .objects
            .get(target)
            .filter(|object| object.exists(trip, certainty))
        else {
            return BTreeSet::new();
        };
        let Definition::Exchange(exchange) = object.definition else {
            return BTreeSet::from([object.name]);
        };
        let mut next = self.destinations(target, exchange.kind, trip, certainty);
        let opposite = match certainty {
            Certainty::Surely => Certainty::Possibly,
            Certainty::Possibly => Certainty::Surely,
        };
        if self
            .destinations(target, exchange.kind, trip, opposite)
            .is_empty()
        {
            next.extend(exchange.alternate.as_deref());
        }
        // The workload's bindings have no cycles.
        next.into_iter()
            .flat_map(|name| self.queues(name, trip, certainty))
            .collect()
    }

    /// The destinations of the bindings of one exchange that match.
    fn destinations(
        &self,
        source: &str,
        kind: ExchangeKind,
        trip: &Trip<'_>,
        certainty: Certainty,
    ) -> Vec<&'a str> {
        let is_match = |binding: &Defined<'_>| {
            let Definition::Binding { key, .. } = binding.definition else {
                return false;
            };
            match kind {
                ExchangeKind::Fanout => true,
                ExchangeKind::Direct => trip.keys.contains(key),
                ExchangeKind::Headers => trip.keys.first() == Some(key),
                ExchangeKind::Topic => trip
                    .keys
                    .iter()
                    .any(|text| matches_topic(&words(key), &words(text))),
                ExchangeKind::ConsistentHash | ExchangeKind::LocalRandom => certainty == Certainty::Possibly,
            }
        };
        let has_destination = |binding: &Defined<'_>| {
            self.objects
                .get(binding.name)
                .is_some_and(|object| object.exists(trip, certainty))
        };
        let bindings = self.bindings.get(source).into_iter().flatten();
        let matching = bindings.filter(|binding| {
            binding.exists(trip, certainty) && is_match(binding) && has_destination(binding)
        });
        matching.map(|binding| binding.name).collect()
    }
}

impl Defined<'_> {
    fn exists(&self, trip: &Trip<'_>, certainty: Certainty) -> bool {
        let (from, until) = (trip.during.start(), trip.during.end());
        match certainty {
            // The same moment on the harness's clock leaves the order open, unless the end is never.
            Certainty::Surely => {
                self.surely.start() < from && (until < self.surely.end() || *self.surely.end() == NEVER)
            }
            Certainty::Possibly => self.possibly.start() <= until && from <= self.possibly.end(),
        }
    }
}

fn words(key: &str) -> Vec<&str> {
    key.split('.').collect()
}

fn matches_topic(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| matches_topic(rest, &key[skipped..])),
        ([wanted, rest @ ..], [word, later @ ..]) => {
            (*wanted == "*" || wanted == word) && matches_topic(rest, later)
        }
        _ => pattern.is_empty() && key.is_empty(),
    }
}
