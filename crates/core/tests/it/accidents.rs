//! Broken connections, outages and large headers.

use std::collections::BTreeMap;

use quorate_core::command::{
    Binding, Command, Destination, ExchangeKind, HeaderMatch, NewMessage, Publish, RoutingFields,
    SettingsPatch, Settlement, Target, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{
    ConsumerId, ExchangeName, Incarnation, Millis, NodeId, QueueName, SessionId, Timestamp,
};
use quorate_core::outcome::Reply;
use quorate_core::{Applied, QueueCounts, StateMachine};

use crate::support::{self, deliveries};

#[test]
fn of_ten_prefetched_messages_only_the_one_that_crashes_its_worker_dies() {
    for attempts in 1..=6 {
        for poison in [0, 4, 9] {
            let mut log = Log::with_jobs(SettingsPatch {
                deliveries_max: Some(attempts),
                ..SettingsPatch::default()
            });
            log.publish(vec![NewMessage::default(); 25]);
            let mut crashes = 0;
            // A worker that acks nothing of a batch before it has run all of it.
            while log.counts("jobs").ready > 0 {
                let (epoch, mut held) = log.consume(10);
                while !held.is_empty() && held.iter().all(|leased| leased.token.position != poison) {
                    held = deliveries(log.settle(&held, &Verdict::Ack));
                }
                crashes += u32::from(!held.is_empty());
                log.apply(Command::AbortSession {
                    session: SESSION,
                    epoch,
                });
            }
            let QueueCounts { acked, dead, .. } = log.counts("jobs");
            assert_eq!((acked, dead), (24, 1), "{attempts} attempts, position {poison}");
            assert!(
                (attempts..=attempts + 1).contains(&crashes),
                "{crashes} of {attempts}"
            );
        }
    }
}

#[test]
fn an_orderly_close_and_a_lost_node_use_no_attempt_and_a_broken_connection_uses_one() {
    let mut log = Log::with_jobs(SettingsPatch::default());
    log.publish(vec![NewMessage::default()]);
    let (epoch, _) = log.consume(1);
    log.apply(Command::CloseSession {
        session: SESSION,
        epoch,
    });
    log.consume(1);
    let (node, incarnation) = (NodeId(1), Incarnation(1));
    log.apply(Command::NodeDown { node, incarnation });
    let (epoch, held) = log.consume(1);
    assert_eq!(held[0].token.attempt, 1);

    log.apply(Command::AbortSession {
        session: SESSION,
        epoch,
    });
    let (_, held) = log.consume(1);
    assert_eq!(
        (held[0].token.attempt, &*held[0].last_error),
        (2, "the consumer's connection broke")
    );
}

#[test]
fn an_outage_is_added_to_leases_and_not_to_delays_or_ttls() {
    let mut log = Log::with_jobs(SettingsPatch {
        lease: Some(Millis(10_000)),
        ..SettingsPatch::default()
    });
    let message = |delay, ttl| NewMessage {
        delay: Millis(delay),
        ttl: Millis(ttl),
        ..NewMessage::default()
    };
    log.publish(vec![message(0, 0), message(30_000, 0), message(0, 30_000)]);
    log.consume(1);
    log.now += 4_000;
    log.apply(Command::Tick);

    log.now += 60_000;
    log.apply(Command::BeginLeadership);
    let QueueCounts {
        leased,
        ready,
        expired,
        ..
    } = log.counts("jobs");
    assert_eq!((leased, ready, expired), (1, 1, 1));
    assert_eq!(log.broker.next_deadline(), Some(Timestamp(log.now + 6_000)));
}

#[test]
fn a_dead_letter_is_routed_by_a_long_header_among_thousands_of_which_few_are_kept() {
    let exchange = ExchangeName::new("dead").unwrap();
    let mut log = Log::with_jobs(SettingsPatch {
        dead_letter_exchange: Some(Some(exchange.clone())),
        ..SettingsPatch::default()
    });
    log.declare_exchange(&exchange, ExchangeKind::Headers);
    for value in ["a", "b"] {
        let headers = BTreeMap::from([("zone".to_owned(), Some(value.repeat(10_000)))]);
        log.bind(&exchange, value, Some(HeaderMatch { any: false, headers }));
    }
    let before = support::image(&log.broker).len();

    let mut headers: BTreeMap<_, _> = (0..5_000).map(|n| (n.to_string(), "x".to_owned())).collect();
    headers.insert("zone".to_owned(), "b".repeat(10_000));
    let routing_fields = Some(Box::new(RoutingFields {
        headers,
        ..RoutingFields::default()
    }));
    log.publish(vec![NewMessage {
        routing_fields,
        ..NewMessage::default()
    }]);
    assert!(support::image(&log.broker).len() < before + 2_048);

    let (_, held) = log.consume(1);
    log.settle(
        &held,
        &Verdict::DeadLetter {
            reason: String::new(),
        },
    );
    assert_eq!((log.counts("a").ready, log.counts("b").ready), (0, 1));
}

#[test]
fn the_work_of_a_publish_grows_with_its_copies_and_with_the_header_bindings_that_it_misses() {
    for kind in [ExchangeKind::Fanout, ExchangeKind::Headers] {
        let (mut log, name) = (
            Log::with_jobs(SettingsPatch::default()),
            ExchangeName::new("wide").unwrap(),
        );
        log.declare_exchange(&name, kind);
        for queue in 0..100 {
            let headers = BTreeMap::from([("absent".to_owned(), None)]);
            log.bind(
                &name,
                &queue.to_string(),
                Some(HeaderMatch { any: false, headers }),
            );
        }
        let work = |count, steps_max| {
            let target = Target::Exchange {
                name: name.clone(),
                mandatory: false,
            };
            let messages = vec![NewMessage::default(); count];
            log.broker
                .work(&Command::Publish(Publish { target, messages }), steps_max)
                .steps
        };
        let one = work(1, usize::MAX);
        assert!(one >= 100);
        assert_eq!(work(50, usize::MAX), 50 * one);
        assert!((10 * one + 1..=11 * one).contains(&work(50, 10 * one)));
    }
}

const SESSION: SessionId = SessionId(7);

struct Log {
    broker: StateMachine,
    now: u64,
}

impl Log {
    fn with_jobs(mut settings: SettingsPatch) -> Self {
        settings.backoff_initial.get_or_insert_default();
        let mut log = Self {
            broker: StateMachine::new(),
            now: 1,
        };
        log.apply(Command::DeclareQueue {
            name: queue("jobs"),
            settings: Box::new(settings),
        });
        log
    }

    fn apply(&mut self, command: Command) -> Applied {
        let applied = support::apply_and_restore(&mut self.broker, self.now, command);
        assert!(applied.outcomes[0].is_ok(), "{applied:?}");
        applied
    }

    fn publish(&mut self, messages: Vec<NewMessage>) {
        self.apply(Command::Publish(Publish::to_queue(queue("jobs"), messages)));
    }

    fn declare_exchange(&mut self, name: &ExchangeName, kind: ExchangeKind) {
        let (name, settings) = (name.clone(), Default::default());
        self.apply(Command::DeclareExchange { name, kind, settings });
    }

    fn bind(&mut self, source: &ExchangeName, name: &str, headers: Option<HeaderMatch>) {
        let settings = SettingsPatch::default();
        self.apply(Command::DeclareQueue {
            name: queue(name),
            settings: Box::new(settings),
        });
        self.apply(Command::Bind(Binding {
            source: source.clone(),
            destination: Destination::Queue(queue(name)),
            routing_key: String::new(),
            headers,
        }));
    }

    /// The epoch of a new session, and its first deliveries.
    fn consume(&mut self, credit: u32) -> (u64, Vec<Leased>) {
        let (session, node, incarnation) = (SESSION, NodeId(1), Incarnation(1));
        let attached = self.apply(Command::AttachSession {
            session,
            node,
            incarnation,
        });
        let [Ok(Reply::Attached { epoch, .. })] = attached.outcomes[..] else {
            panic!("{attached:?}");
        };
        let consume = Command::Consume {
            session,
            consumer: ConsumerId(1),
            queue: queue("jobs"),
            credit,
            lease: None,
            name: String::new(),
            priority: 0,
        };
        (epoch, deliveries(self.apply(consume)))
    }

    fn settle(&mut self, held: &[Leased], verdict: &Verdict) -> Applied {
        let settlement = |leased: &Leased| Settlement {
            token: leased.token,
            verdict: verdict.clone(),
        };
        let settlements = held.iter().map(settlement).collect();
        self.apply(Command::Settle { settlements })
    }

    fn counts(&self, name: &str) -> QueueCounts {
        self.broker.queue(&queue(name)).unwrap().counts
    }
}

fn queue(name: &str) -> QueueName {
    QueueName::new(name).unwrap()
}
