//! Each check rejects a run with its fault, and accepts the same run without it.

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::body;
use crate::cluster::Effect;
use crate::definition::{DeadLetterRoute, Exchange, ExchangeKind};
use crate::history::{Delivery, MessageId, Operation, Settle, SettleKind};
use crate::judge::judge;
use crate::run::Facts;

/// A run in the making. Its root and its shard have one entry each.
struct Scene {
    history: History,
    /// The keys of the entry's bodies.
    bodies: [u64; 3],
    events: Vec<Value>,
    shard_events: Vec<Value>,
    effects: Vec<Effect>,
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn event(key: u64, queue: &str, change: &str) -> Value {
    json!({ "message": format!("0-{key}"), "queue": queue, "change": change })
}

fn binding(source: &str) -> Definition {
    let (source, key) = (source.to_owned(), String::new());
    Definition::Binding { source, key }
}

impl Scene {
    /// The fanout exchange `orders` routes to `jobs`, and to the alternate exchange `rest`, which routes to `audit`.
    /// The dead letters of `wait` go to the queues that their keys name.
    fn new() -> Self {
        let mut scene = Self {
            history: History::default(),
            bodies: [0, 1, 2],
            events: Vec::new(),
            shard_events: Vec::new(),
            effects: Vec::new(),
        };
        let by_own_keys = DeadLetterRoute {
            exchange: String::new(),
            key: None,
        };
        for (name, dead_letters) in [("jobs", None), ("audit", None), ("wait", Some(by_own_keys))] {
            scene.operate(name, Act::Define(Definition::Queue { dead_letters }), 0..1);
        }
        for (name, alternate, queue) in [
            ("orders", Some("rest".to_owned()), "jobs"),
            ("rest", None, "audit"),
            ("later", None, "wait"),
        ] {
            let exchange = Exchange {
                kind: ExchangeKind::Fanout,
                alternate,
                is_delaying: false,
            };
            scene.operate(name, Act::Define(Definition::Exchange(exchange)), 0..1);
            scene.operate(queue, Act::Define(binding(name)), 0..1);
        }
        scene.operate("", Act::Connect { number: 1, node: 0 }, 0..100);
        scene.history.marks.push(Mark {
            name: Mark::DRAINED.to_owned(),
            ..Mark::default()
        });
        scene
    }

    fn operate(&mut self, name: &str, act: Act, during: std::ops::Range<u64>) -> &mut Operation {
        self.history.operations.push_mut(Operation {
            queue: name.to_owned(),
            act,
            invoked: ms(during.start),
            answered: ms(during.end),
            outcome: Outcome::Done(0),
            ..Operation::default()
        })
    }

    /// A publish that is confirmed between 10 and 20 ms.
    fn publish(&mut self, key: u64, exchange: &str) -> &mut Publish {
        self.history.publishes.push_mut(Publish {
            key,
            queue: exchange.to_owned(),
            routing_keys: vec!["jobs".to_owned(), "audit".to_owned()],
            invoked: ms(10),
            answered: ms(20),
            outcome: Outcome::Done(MessageId::UNTOLD),
            ..Publish::default()
        })
    }

    /// A delivery on the first connection, and its ack.
    fn ack(&mut self, key: u64, queue: &str) -> &mut Settle {
        let token = self.history.deliveries.len().to_string();
        self.history.deliveries.push(Delivery {
            key: Some(key),
            queue: queue.to_owned(),
            token: token.clone(),
            stream: 1,
            ..Delivery::default()
        });
        self.history.settles.push_mut(Settle {
            token,
            wish: SettleKind::Ack,
            ..Settle::default()
        })
    }

    /// A message that enters a queue, and is acked there.
    fn pass(&mut self, key: u64, queue: &str) {
        self.events
            .extend([event(key, queue, "published"), event(key, queue, "acked")]);
        self.ack(key, queue);
    }

    fn connection(&mut self) -> &mut Operation {
        let mut operations = self.history.operations.iter_mut();
        operations
            .find(|operation| matches!(operation.act, Act::Connect { .. }))
            .expect("it has one")
    }

    /// The names of the checks that it violates.
    fn violated(&self) -> Vec<String> {
        let mut audit = Audit::default();
        for (node, events) in [("n1", &self.events), ("n1-s1", &self.shard_events)] {
            let line =
                json!({ "entry": { "index": 0, "events": events, "bodies": self.bodies.map(body::digest) } });
            audit
                .add(node, line.to_string().as_bytes())
                .expect("memory can be read");
        }
        let schedule = json!({ "name": "", "seed": 0, "nodes": 3, "load_ms": 1, "heal_ms": 1, "workload": { "name": "mixed" }, "steps": [] });
        let run = Run {
            schedule: serde_json::from_value(schedule).expect("it is a schedule"),
            history: self.history.clone(),
            audit,
            effects: self.effects.clone(),
            facts: Facts::default(),
            sights: Vec::new(),
        };
        assert_eq!(why_undecidable(&run), None);
        let findings = judge(&run).findings.into_iter();
        findings
            .filter(|finding| finding.violations > 0)
            .map(|finding| finding.name)
            .collect()
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn a_confirmed_message_follows_the_bindings_that_had_returned() {
    let mut scene = Scene::new();
    scene.publish(0, "orders");
    scene.pass(0, "jobs");
    assert_eq!(scene.violated(), NOTHING);
    scene.operate("audit", Act::Define(binding("orders")), 5..15);
    assert_eq!(scene.violated(), NOTHING, "the bind overlaps the publish");
    scene.history.operations.last_mut().expect("the bind").answered = ms(9);
    assert_eq!(scene.violated(), ["publishes follow their routes"]);
}

#[test]
fn the_alternate_exchange_gets_only_what_no_binding_matches() {
    let mut scene = Scene::new();
    scene.publish(0, "orders");
    scene.operate("jobs", Act::Undefine(binding("orders")), 5..9);
    assert_eq!(scene.violated(), ["publishes follow their routes"]);
    scene.pass(0, "audit");
    assert_eq!(scene.violated(), NOTHING);
    scene.pass(0, "jobs");
    assert_eq!(scene.violated(), ["publishes follow their routes"]);
}

#[test]
fn a_dead_letter_reaches_all_that_its_keys_name() {
    for (targets, expected) in [
        (&["jobs", "audit"][..], &NOTHING[..]),
        (&["jobs"], &["dead letters follow their routes"]),
    ] {
        let mut scene = Scene::new();
        scene.publish(0, "later");
        let mut exit = event(0, "wait", "dead-lettered");
        exit["to"] = json!(targets);
        scene.events.extend([event(0, "wait", "published"), exit]);
        for target in targets {
            let mut arrival = event(0, target, "arrived");
            arrival["from"] = json!("wait");
            scene.events.extend([arrival, event(0, target, "acked")]);
            scene.ack(0, target);
        }
        assert_eq!(scene.violated(), expected);
    }
}

#[test]
fn a_move_neither_loses_nor_doubles_a_message() {
    for (copies, expected) in [
        (0, &["every message leaves once"][..]),
        (1, &NOTHING),
        (2, &["every message leaves once"]),
    ] {
        let mut scene = Scene::new();
        scene.publish(0, "orders");
        scene
            .events
            .extend([event(0, "jobs", "published"), event(0, "jobs", "moved")]);
        for change in ["arrived", "acked"].repeat(copies) {
            let moved = json!({ "message": "0-0", "client_id": "0-0", "queue": "jobs", "from": "jobs", "change": change });
            scene.shard_events.push(moved);
        }
        for _ in 0..copies {
            scene.ack(0, "jobs");
        }
        assert_eq!(scene.violated(), expected, "{copies} copies");
    }
}

#[test]
fn a_removal_needs_a_reason() {
    for (change, permit) in [
        ("expired", Permit::Expire),
        ("dropped", Permit::Drop),
        ("deleted", Permit::Delete),
    ] {
        let mut scene = Scene::new();
        scene.publish(0, "orders");
        scene
            .events
            .extend([event(0, "jobs", "published"), event(0, "jobs", change)]);
        assert_eq!(scene.violated(), ["every removal has a reason"], "{change}");
        scene.operate("jobs", Act::Permit(permit), 0..0);
        assert_eq!(scene.violated(), NOTHING, "{change}");
    }
}

#[test]
fn only_a_broken_connection_loses_a_message_with_an_automatic_ack() {
    let mut scene = Scene::new();
    scene.publish(0, "orders");
    scene.operate("jobs", Act::ConsumeWithoutAcks(1), 0..0);
    scene
        .events
        .extend([event(0, "jobs", "published"), event(0, "jobs", "acked")]);
    assert_eq!(scene.violated(), ["every removal has a reason"]);
    scene.connection().outcome = Outcome::Unknown;
    assert_eq!(scene.violated(), NOTHING);
}

#[test]
fn an_ack_takes_effect_unless_its_connection_or_its_node_fails() {
    let mut scene = Scene::new();
    scene.publish(0, "orders");
    scene.ack(0, "jobs");
    scene.pass(0, "jobs");
    assert_eq!(scene.violated(), ["acks take effect"]);
    scene.effects.push(Effect::of(Fault::PowerLoss, &[0], 101, 102));
    assert_eq!(scene.violated(), NOTHING);
    scene.effects.clear();
    scene.connection().outcome = Outcome::Unknown;
    assert_eq!(scene.violated(), NOTHING);
}

#[test]
fn a_transaction_of_unknown_outcome_is_applied_whole_or_not_at_all() {
    let mut scene = Scene::new();
    for key in [0, 1] {
        let publish = scene.publish(key, "orders");
        (publish.outcome, publish.transaction) = (Outcome::Unknown, Some(7));
    }
    scene.publish(2, "orders");
    scene.pass(2, "jobs");
    scene.ack(2, "jobs").transaction = Some(7);
    assert_eq!(scene.violated(), NOTHING);
    scene.pass(0, "jobs");
    assert_eq!(scene.violated(), ["acks take effect", "transactions are whole"]);
}

#[test]
fn a_refused_publish_and_a_duplicate_are_not_enqueued() {
    let mut refused = Scene::new();
    refused.publish(0, "orders").outcome = Outcome::Refused(None);
    refused.pass(0, "jobs");
    assert_eq!(refused.violated(), ["a publish is enqueued once"]);

    let mut repeated = Scene::new();
    for _ in 0..2 {
        repeated.publish(0, "orders");
        repeated.pass(0, "jobs");
    }
    assert_eq!(repeated.violated(), NOTHING);
    repeated.history.publishes[0].dedup_id = Some("order-1".to_owned());
    assert_eq!(repeated.violated(), ["a publish is enqueued once"]);
}

#[test]
fn a_channel_keeps_its_order() {
    let mut scene = Scene::new();
    for key in [0, 1] {
        scene.publish(key, "orders").batch = Some(3);
        scene.pass(key, "jobs");
    }
    assert_eq!(scene.violated(), NOTHING);
    scene.bodies.swap(0, 1);
    assert_eq!(scene.violated(), ["a channel's publishes are in order"]);
}

#[test]
fn a_delivery_comes_from_a_queue_that_its_message_has_entered() {
    let mut scene = Scene::new();
    scene.publish(0, "orders");
    scene.pass(0, "jobs");
    scene.ack(0, "audit");
    assert_eq!(scene.violated(), ["deliveries were enqueued"]);
}

#[test]
fn only_a_fault_of_its_node_or_of_the_root_closes_a_connection() {
    let mut scene = Scene::new();
    scene.connection().outcome = Outcome::Refused(Some("shard 1 has no leader".to_owned()));
    scene.effects.push(Effect::of(Fault::Kill, &[1], 50, 60));
    assert_eq!(scene.violated(), ["connections stay open"]);
    scene.effects.push(Effect::of(Fault::Kill, &[2], 50, 60));
    assert_eq!(scene.violated(), NOTHING);
}
