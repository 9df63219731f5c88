//! The queues, exchanges and routes with which a run begins.
//!
//! Every queue except [`LOOSE`] is bound to [`DIRECT`] by its own name, so they move together.

use std::collections::BTreeSet;

use jepsen_lite_core::check::mixed::DELAY_QUEUE_PREFIX;
use jepsen_lite_core::definition::{DeadLetterRoute, Definition, Exchange, ExchangeKind};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::feature::{Feature, NONE, ROWS, Row};

pub(super) const ROOT: &str = "root";

/// The work queues that are declared over AMQP.
pub(super) const JOBS: &str = "jobs";
pub(super) const MAILS: &str = "mails";
pub(super) const RESULTS: &str = "results";
/// The work queue that is declared natively.
pub(super) const TASKS: &str = "tasks";
pub(super) const WORK_QUEUES: [&str; 4] = [JOBS, MAILS, RESULTS, TASKS];
/// In a run with AMQP 1.0, only its workers consume this queue, so that no other hides a link that is not served.
pub(super) const ONLY_FOR_LINKS: &str = MAILS;
/// Linked to nothing, so it can be in another placement than the queues whose messages name it.
pub(super) const LOOSE: &str = "loose";
pub(super) const DEAD: &str = "dead";
pub(super) const STREAM: &str = "events";
const WAIT: &str = "wait";

pub(super) const DIRECT: &str = "by-name";
pub(super) const FANOUT: &str = "to-all";
pub(super) const DEAD_LETTERS: &str = "dead-letters";
pub(super) const DELAYING: &str = "delaying";

/// What a run uses, and what it declares before its load begins.
#[derive(Debug, Default)]
pub(super) struct Plan {
    features: BTreeSet<Feature>,
    /// The placements that stay, with their numbers of partitions.
    pub(super) placements: Vec<(&'static str, u32)>,
    pub(super) default_placement: &'static str,
    /// The placement of the linked queues and exchanges.
    pub(super) home: &'static str,
    /// Each comes before those that get its dead letters.
    pub(super) queues: Vec<Queue>,
    pub(super) exchanges: Vec<(&'static str, Exchange)>,
    /// Source, key and destination.
    pub(super) bindings: Vec<(&'static str, &'static str, &'static str)>,
    pub(super) routes: Vec<Route>,
}

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) name: &'static str,
    pub(super) placement: &'static str,
    pub(super) definition: Definition,
    pub(super) rows: Vec<&'static Row>,
}

/// Where a publisher can send a message.
#[derive(Clone, Debug)]
pub(super) struct Route {
    /// The default exchange has the empty name.
    pub(super) exchange: String,
    /// The routing key, and the `CC` keys.
    pub(super) keys: Vec<String>,
}

impl Plan {
    pub(super) fn draw(features: BTreeSet<Feature>, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut plan = Self {
            features,
            ..Self::default()
        };
        plan.choose_placements(&mut rng);
        plan.add_queues(&mut rng);
        plan.give_settings(&mut rng);
        plan.add_exchanges();
        plan
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The root, or one of the placements that stay.
    pub(super) fn any_placement(&self, rng: &mut StdRng) -> &'static str {
        let number = rng.random_range(0..=self.placements.len());
        self.placements.get(number).map_or(ROOT, |(name, _)| name)
    }

    pub(super) fn delay_queue(&self) -> Option<String> {
        self.has(Feature::Delays)
            .then(|| format!("{DELAY_QUEUE_PREFIX}{DELAYING}"))
    }

    fn choose_placements(&mut self, rng: &mut StdRng) {
        if self.has(Feature::Placements) {
            let partitions = if self.has(Feature::Partitions) {
                rng.random_range(2..=3)
            } else {
                1
            };
            self.placements = vec![("one", 1), ("other", partitions)];
        }
        self.default_placement = self.any_placement(rng);
        self.home = self.any_placement(rng);
        let needs_one_partition = self.has(Feature::Streams) || self.has(Feature::SingleConsumers);
        if needs_one_partition
            && self
                .placements
                .iter()
                .any(|(name, partitions)| *name == self.home && *partitions > 1)
        {
            self.home = self.placements[0].0;
        }
    }

    fn add_queues(&mut self, rng: &mut StdRng) {
        let route = |exchange: &str, key: Option<&str>| DeadLetterRoute {
            exchange: exchange.to_owned(),
            key: key.map(str::to_owned),
        };
        if self.has(Feature::WaitQueue) {
            self.add_queue(
                WAIT,
                Definition::Queue {
                    dead_letters: Some(route("", None)),
                },
            );
        }
        for name in WORK_QUEUES {
            let route = match name {
                JOBS => Some(route(DEAD_LETTERS, None)),
                MAILS => Some(route(DIRECT, Some(DEAD))),
                TASKS => Some(route("", Some(DEAD))),
                _ => None,
            };
            let dead_letters = route.filter(|_| self.has(Feature::DeadLetters));
            self.add_queue(name, Definition::Queue { dead_letters });
        }
        self.add_queue(DEAD, Definition::Queue { dead_letters: None });
        if self.has(Feature::Streams) {
            self.add_queue(STREAM, Definition::Stream);
        }
        self.queues.push(Queue {
            name: LOOSE,
            placement: if rng.random_bool(0.7) {
                self.home
            } else {
                self.any_placement(rng)
            },
            definition: Definition::Queue { dead_letters: None },
            rows: Vec::new(),
        });
        self.add_route("", &[LOOSE]);
    }

    fn add_queue(&mut self, name: &'static str, definition: Definition) {
        self.queues.push(Queue {
            name,
            placement: self.home,
            definition,
            rows: Vec::new(),
        });
        self.bindings.push((DIRECT, name, name));
        if ![WAIT, DEAD].contains(&name) {
            self.add_route("", &[name]);
            self.add_route(DIRECT, &[name]);
        }
    }

    /// Deals the rows of the chosen features to the queues that are declared over AMQP, and gives some to the native one too.
    fn give_settings(&mut self, rng: &mut StdRng) {
        let mut names = [JOBS, MAILS, RESULTS];
        names.shuffle(rng);
        let rows = ROWS.iter().filter(|row| self.features.contains(&row.feature));
        for (row, dealt_to) in rows.zip(names.into_iter().cycle()) {
            let also_native = row.settings != NONE && rng.random_bool(0.4);
            let queues = self.queues.iter_mut();
            queues
                .filter(|queue| queue.name == dealt_to || queue.name == TASKS && also_native)
                .for_each(|queue| queue.rows.push(row));
        }
    }

    fn add_exchanges(&mut self) {
        let alternate = self.has(Feature::AlternateExchange).then_some("unmatched");
        if let Some(name) = alternate {
            self.add_exchange(name, ExchangeKind::Fanout, None, &[("", MAILS)]);
        }
        self.add_exchange(DIRECT, ExchangeKind::Direct, alternate, &[]);
        self.add_route(DIRECT, &["nobody"]);
        self.add_route("", &["nobody"]);
        self.add_exchange(FANOUT, ExchangeKind::Fanout, None, &[("", JOBS), ("", TASKS)]);
        self.add_route(FANOUT, &[""]);
        self.add_exchange(DEAD_LETTERS, ExchangeKind::Fanout, None, &[("", DEAD)]);
        if self.has(Feature::Streams) {
            self.bindings
                .extend([(FANOUT, "", STREAM), (DEAD_LETTERS, "", STREAM)]);
        }
        if self.has(Feature::ExchangeKinds) {
            self.add_exchange(
                "by-topic",
                ExchangeKind::Topic,
                alternate,
                &[("a.#", JOBS), ("*.b", MAILS), ("c.*", FANOUT)],
            );
            self.add_exchange(
                "by-header",
                ExchangeKind::Headers,
                alternate,
                &[("a.b", RESULTS), ("a.b", TASKS), ("c.d", JOBS)],
            );
            self.add_exchange(
                "by-hash",
                ExchangeKind::ConsistentHash,
                None,
                &[("1", JOBS), ("2", MAILS)],
            );
            self.add_exchange(
                "at-random",
                ExchangeKind::LocalRandom,
                None,
                &[("", JOBS), ("", MAILS)],
            );
            for (exchange, key) in [
                ("by-topic", "a.b"),
                ("by-topic", "c.d"),
                ("by-topic", "e"),
                ("by-header", "a.b"),
                ("by-header", "e"),
                ("by-hash", "a"),
                ("by-hash", "b"),
                ("at-random", "a"),
            ] {
                self.add_route(exchange, &[key]);
            }
        }
        if self.has(Feature::Delays) {
            self.add_exchange(
                DELAYING,
                ExchangeKind::Direct,
                None,
                &[("both", JOBS), ("both", RESULTS)],
            );
            self.add_route(DELAYING, &["both"]);
        }
        if self.has(Feature::FurtherKeys) {
            self.add_route(DIRECT, &[JOBS, MAILS]);
            self.add_route("", &[RESULTS, TASKS]);
            self.add_route("", &[RESULTS, LOOSE]);
        }
        if self.has(Feature::WaitQueue) {
            self.add_exchange("later", ExchangeKind::Fanout, None, &[("", WAIT)]);
            self.add_route("later", &[JOBS]);
            self.add_route("later", &[LOOSE]);
            if self.has(Feature::FurtherKeys) {
                self.add_route("later", &[RESULTS, LOOSE]);
            }
        }
    }

    fn add_exchange(
        &mut self,
        name: &'static str,
        kind: ExchangeKind,
        alternate: Option<&str>,
        bindings: &[(&'static str, &'static str)],
    ) {
        let exchange = Exchange {
            kind,
            alternate: alternate.map(str::to_owned),
            is_delaying: name == DELAYING,
        };
        self.exchanges.push((name, exchange));
        self.bindings.extend(
            bindings
                .iter()
                .map(|(key, destination)| (name, *key, *destination)),
        );
    }

    fn add_route(&mut self, exchange: &str, keys: &[&str]) {
        self.routes.push(Route::new(exchange, keys));
    }

    pub(super) fn any_route(&self, rng: &mut StdRng) -> Route {
        self.routes.choose(rng).expect("every plan has routes").clone()
    }
}

impl Queue {
    pub(super) fn is_stream(&self) -> bool {
        self.definition == Definition::Stream
    }

    /// The AMQP arguments that it has besides those of its rows and its definition.
    pub(super) fn own_arguments(&self) -> &'static str {
        match self.name {
            WAIT => r#"{"x-message-ttl":500}"#,
            STREAM => r#"{"x-queue-type":"stream","x-max-age":"1D"}"#,
            _ => NONE,
        }
    }

    /// Whether workers consume it.
    pub(super) fn is_consumed(&self) -> bool {
        self.name != WAIT
    }
}

impl Route {
    pub(super) fn new(exchange: &str, keys: &[&str]) -> Self {
        Self {
            exchange: exchange.to_owned(),
            keys: keys.iter().map(|key| (*key).to_owned()).collect(),
        }
    }
}
