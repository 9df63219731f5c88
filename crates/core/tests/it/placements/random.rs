//! Random changes of definitions in a root, and shards that follow it after random delays.

use std::collections::BTreeMap;

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::command::{
    Binding, Command, DEFAULT_EXCHANGE, Destination, ExchangeKind, ExchangeSettingsPatch, Publish,
    SettingsPatch,
};
use quorate_core::ids::{Millis, QueueId, ShardId};
use quorate_core::invariants;
use quorate_core::placement::{MoveStep, PlacementChange};

use super::{
    ONE, THREE, change, declare, default_exchange, delete, name, policy_id, set_default, set_policy, update,
};
use crate::log::{Log, exchange, message, patch, queue};
use crate::support;

const QUEUES: [&str; 4] = ["a", "b", "c", "d"];
const EXCHANGES: [&str; 4] = ["w", "x", "y", DEFAULT_EXCHANGE];

#[test]
fn a_shard_converges_to_the_definitions_of_the_root() {
    let (mut routes, mut redeclared) = (0, 0);
    for seed in 0..40 {
        eprintln!("seed {seed}");
        let mut random = Random(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]));
        let mut root = Log::root();
        let mut shards = [ONE, THREE[1]].map(|id| Follower {
            id,
            log: Log::new(),
            late: Vec::new(),
            published: BTreeMap::new(),
        });
        for _ in 0..400 {
            support::apply(&mut root.broker, root.now, random.command());
            // A bind can begin one, and only a node completes it.
            if let Some(id) = root.broker.moves().current.as_ref().map(|it| it.id) {
                let reason = String::new();
                root.run(change(PlacementChange::Move(MoveStep::Cancel { id, reason })));
            }
            let shard = &mut shards[random.pick(&[0, 1])];
            match random.0.random_range(0..8) {
                0 => {
                    let define = shard
                        .log
                        .broker
                        .next_define(&root.broker.definitions(shard.id).unwrap());
                    shard
                        .late
                        .extend(define.map(|define| Command::Define(define.into())));
                }
                1 if !shard.late.is_empty() => drop(shard.log.outcome(shard.late.remove(0))),
                2 => {
                    shard.log.follow(&root, shard.id);
                    assert_eq!(invariants::check(&shard.log.broker), []);
                    shard.check_definitions(&root);
                    routes += shard.check_routes(&root);
                    redeclared += shard.check_and_add_messages();
                }
                _ => {}
            }
        }
        assert_eq!(invariants::check(&root.broker), []);
    }
    assert!(
        routes > 1_000 && redeclared > 50,
        "{routes} routes, {redeclared} redeclared queues"
    );
}

struct Follower {
    id: ShardId,
    log: Log,
    /// Proposed, and not yet applied.
    late: Vec<Command>,
    /// By name: the queue that was seen last, and the messages that it took.
    published: BTreeMap<&'static str, (QueueId, u64)>,
}

impl Follower {
    /// It has the root's queues under their ids, and all that a new shard gets.
    fn check_definitions(&self, root: &Log) {
        let definitions = |log: &Log| {
            let queues = log.broker.queues(None, usize::MAX).into_iter().map(|mut it| {
                it.settings.keys_kept_from = None;
                (it.id, it.name, it.settings, it.paused)
            });
            let exchanges = log.broker.exchanges(None, usize::MAX).into_iter();
            (
                Vec::from_iter(queues),
                Vec::from_iter(exchanges.map(|it| (it.name, it.kind, it.settings, it.bindings))),
            )
        };
        assert_eq!(definitions(&self.log), definitions(&root.shard(self.id)));
        for name in QUEUES.map(queue) {
            let is_here = root.broker.placement_of_queue(&name) == root.broker.placements().of_shard(self.id);
            let summary = |log: &Log| {
                log.broker
                    .queue(&name)
                    .map(|it| (it.id, it.paused, it.settings.lease))
            };
            assert_eq!(summary(&self.log), summary(root).filter(|_| is_here));
        }
    }

    /// Returns the number of routes that reach a queue.
    fn check_routes(&self, root: &Log) -> usize {
        let here = root.broker.placements().of_shard(self.id);
        let mut routes = 0;
        for name in EXCHANGES.map(exchange) {
            let is_here =
                root.broker.placement_of_exchange(&name) == here || name.as_str() == DEFAULT_EXCHANGE;
            for key in QUEUES {
                let route = |log: &Log| Some(log.broker.preview_route(&name, key, &BTreeMap::new())?.0);
                let mut expected = route(root).filter(|_| is_here);
                if let Some(queues) = &mut expected {
                    queues.retain(|it| {
                        name.as_str() != DEFAULT_EXCHANGE || root.broker.placement_of_queue(it) == here
                    });
                    routes += queues.len();
                }
                assert_eq!(route(&self.log), expected, "from {name} by {key}");
            }
        }
        routes
    }

    /// Returns the number of queues that were declared again since the last call.
    fn check_and_add_messages(&mut self) -> usize {
        let mut redeclared = 0;
        for name in QUEUES {
            let Some(id) = self.log.broker.queue_named(&queue(name)) else {
                continue;
            };
            let (seen, count) = self.published.entry(name).or_insert((id, 0));
            if *seen != id {
                (*seen, *count) = (id, 0);
                redeclared += 1;
            }
            assert_eq!(self.log.counts(name).ready, *count, "in {name}");
            let publish = Command::Publish(Publish::to_queue(queue(name), vec![message("", 0)]));
            *count += u64::from(self.log.outcome(publish).is_ok());
        }
        redeclared
    }
}

struct Random(TestRng);

impl Random {
    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.0.random_range(0..of.len())].clone()
    }

    fn placement(&mut self) -> &'static str {
        self.pick(&["one", "one", "one", "three", "three", "root"])
    }

    fn settings(&mut self) -> SettingsPatch {
        let (queue, exchange) = (queue(self.pick(&QUEUES)), exchange(self.pick(&EXCHANGES)));
        self.pick(&[
            patch!(),
            patch!(length_max: 7),
            patch!(lease: Millis(5_000)),
            patch!(dead_letter_queue: Some(queue), discard_dead_letters: true),
            patch!(dead_letter_exchange: Some(exchange), discard_dead_letters: true),
        ])
    }

    fn exchange_settings(&mut self) -> ExchangeSettingsPatch {
        let alternate = exchange(self.pick(&EXCHANGES[..3]));
        ExchangeSettingsPatch {
            alternate: self.pick(&[None, None, Some(None), Some(Some(alternate))]),
            auto_delete: self.pick(&[None, None, None, Some(true)]),
            dedup_window: self.pick(&[None, Some(Millis(0)), Some(Millis(1_000))]),
            ..ExchangeSettingsPatch::default()
        }
    }

    fn binding(&mut self) -> Binding {
        let (queue, other) = (
            Destination::Queue(queue(self.pick(&QUEUES))),
            exchange(self.pick(&EXCHANGES[..3])),
        );
        Binding {
            source: exchange(self.pick(&EXCHANGES[..3])),
            destination: self.pick(&[queue.clone(), queue, Destination::Exchange(other)]),
            routing_key: self.pick(&["a", "b"]).to_owned(),
            headers: None,
        }
    }

    fn command(&mut self) -> Command {
        let (q, x) = (self.pick(&QUEUES), exchange(self.pick(&EXCHANGES)));
        let placement = name(self.placement());
        let placement = self.pick(&[true, false]).then_some(placement);
        match self.0.random_range(0..40) {
            0..=6 => declare(
                q,
                SettingsPatch {
                    placement,
                    ..self.settings()
                },
            ),
            7..=8 => update(q, self.settings()),
            9..=10 => delete(q),
            11 => Command::PauseQueue {
                name: queue(q),
                paused: self.pick(&[true, false]),
            },
            12..=17 if x.as_str() == DEFAULT_EXCHANGE => default_exchange(),
            12..=17 => Command::DeclareExchange {
                name: x,
                kind: self.pick(&[
                    ExchangeKind::Direct,
                    ExchangeKind::Fanout,
                    ExchangeKind::ModulusHash,
                ]),
                settings: ExchangeSettingsPatch {
                    placement,
                    ..self.exchange_settings()
                },
            },
            18..=19 => Command::UpdateExchange {
                name: x,
                settings: self.exchange_settings(),
            },
            20 => Command::DeleteExchange {
                name: x,
                if_unused: false,
            },
            21 => set_default(self.placement()),
            22 => {
                let queue = self.pick(&[patch!(length_max: 9), patch!(lease: Millis(2_000))]);
                set_policy(
                    self.pick(&["", "a|x"]),
                    SettingsPatch { placement, ..queue },
                    ExchangeSettingsPatch::default(),
                )
            }
            23 => Command::ClearPolicy(policy_id()),
            24..=27 => Command::Unbind(self.binding()),
            _ => Command::Bind(self.binding()),
        }
    }
}
