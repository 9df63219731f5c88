//! The rules that follow RabbitMQ.

use std::assert_matches;
use std::collections::BTreeMap;

use quorate_core::command::{
    Binding, Command, DEFAULT_EXCHANGE, DelayedRetry, DelayedReturns, Destination, ExchangeKind,
    ExchangeSettingsPatch, HeaderMatch, NewMessage, Publish, RoutingFields, SettingsPatch, Settlement,
    Target, Verdict,
};
use quorate_core::effect::Effect;
use quorate_core::ids::{ConsumerId, Millis, Timestamp};
use quorate_core::outcome::{Rejection, Reply};

use crate::log::{Log, SESSION, binding, declare_exchange, exchange, message, patch, queue, subscribe};
use crate::support;

fn declare_kind(log: &mut Log, name: &str, kind: ExchangeKind, settings: ExchangeSettingsPatch) {
    log.run(Command::DeclareExchange {
        name: exchange(name),
        kind,
        settings,
    });
}

fn through(name: &str, messages: Vec<NewMessage>) -> Publish {
    let target = Target::Exchange {
        name: exchange(name),
        mandatory: false,
    };
    Publish { target, messages }
}

fn with_header(routing_key: &str, dedup_id: &str, (name, value): (&str, &str)) -> NewMessage {
    let fields = RoutingFields {
        routing_key: routing_key.to_owned(),
        dedup_id: dedup_id.to_owned(),
        headers: BTreeMap::from([(name.to_owned(), value.to_owned())]),
        ..RoutingFields::default()
    };
    NewMessage {
        routing_fields: Some(Box::new(fields)),
        ..NewMessage::default()
    }
}

fn reject(log: &mut Log, name: &str) {
    let leased = log.get(name).unwrap();
    log.settle(
        &[leased],
        &Verdict::DeadLetter {
            reason: String::new(),
        },
    );
}

fn dead_lettering_to(name: &str) -> SettingsPatch {
    SettingsPatch {
        dead_letter_exchange: Some(Some(exchange(name))),
        dead_letter_history: Some(true),
        discard_dead_letters: Some(true),
        ..SettingsPatch::default()
    }
}

#[test]
fn dead_letters_are_routed_by_their_first_and_last_death() {
    let mut log = Log::new();
    declare_kind(&mut log, "in", ExchangeKind::Fanout, Default::default());
    declare_kind(&mut log, "sorter", ExchangeKind::Headers, Default::default());
    log.declare("work", dead_lettering_to("sorter"));
    log.run(Command::Bind(binding("in", "work", "")));
    log.declare(
        "wait",
        SettingsPatch {
            message_ttl: Some(Millis(10)),
            ..dead_lettering_to("sorter")
        },
    );
    let routes = [
        ("wait", "x-last-death-queue", "work", 1),
        ("a", "x-first-death-reason", "rejected", 2),
        ("b", "x-first-death-exchange", "in", 2),
        ("c", "x-first-death-queue", "wait", 0),
        ("d", "x-last-death-reason", "expired", 1),
        ("e", "x-last-death-exchange", "sorter", 1),
    ];
    for (name, header, value, _) in routes {
        log.declare(name, SettingsPatch::default());
        let headers = BTreeMap::from([(header.to_owned(), Some(value.to_owned()))]);
        log.run(Command::Bind(Binding {
            headers: Some(HeaderMatch { any: false, headers }),
            ..binding("sorter", name, "")
        }));
    }
    log.run(Command::Publish(through("in", vec![message("", 0)])));
    reject(&mut log, "work");
    log.now += 10;
    log.run(Command::Tick);
    assert_eq!(
        routes.map(|(name, ..)| log.counts(name).published),
        routes.map(|(.., count)| count)
    );
}

#[test]
fn a_repeated_death_has_the_exchange_of_its_last_arrival() {
    let mut log = Log::new();
    for name in ["in", "retry"] {
        declare_kind(&mut log, name, ExchangeKind::Fanout, Default::default());
    }
    log.declare("work", dead_lettering_to("retry"));
    for name in ["in", "retry"] {
        log.run(Command::Bind(binding(name, "work", "")));
    }
    log.run(Command::Publish(through("in", vec![message("", 0)])));
    reject(&mut log, "work");
    reject(&mut log, "work");
    let token = log.get("work").unwrap().token;
    let history = log.broker.lease_details(token).unwrap().history.unwrap();
    assert_eq!(
        (history.deaths.len(), &history.deaths[0].route.exchange),
        (1, &None)
    );
    assert_eq!(history.last_exchange, Some(exchange("retry")));
}

#[test]
fn the_key_of_a_dedup_header_is_taken_only_while_its_message_is_in_the_queue() {
    let mut log = Log::new();
    log.declare(
        "jobs",
        SettingsPatch {
            dedup_header: Some(Some("key".to_owned())),
            ..SettingsPatch::default()
        },
    );
    for (header, after_the_ack) in [("key", 1), ("other", 0)] {
        let publish = || {
            Command::Publish(Publish::to_queue(
                queue("jobs"),
                vec![with_header("", header, (header, "")); 2],
            ))
        };
        log.run(publish());
        let leased = log.get("jobs").unwrap();
        log.run(publish());
        assert_eq!(log.counts("jobs").ready, 0, "{header}");
        log.settle(&[leased], &Verdict::Ack);
        log.run(publish());
        assert_eq!(log.counts("jobs").ready, after_the_ack, "{header}");
        log.get("jobs");
    }
}

#[test]
fn a_get_that_removes_its_message_frees_the_key_at_once() {
    let mut log = Log::new();
    log.declare("jobs", patch!(dedup_header: Some("key".to_owned())));
    let message = with_header("", "key", ("key", ""));
    let publish = Command::Publish(Publish::to_queue(queue("jobs"), vec![message]));
    log.run(publish.clone());
    log.run(Command::Get {
        session: SESSION,
        consumer: ConsumerId::REMOVING_GET,
        queue: queue("jobs"),
    });
    log.run(publish);
    let counts = log.counts("jobs");
    assert_eq!((counts.leased, counts.ready), (1, 1));
}

#[test]
fn a_transaction_may_publish_the_key_of_the_message_that_it_removes() {
    let mut log = Log::new();
    let settings = SettingsPatch {
        dedup_header: Some(Some("key".to_owned())),
        ..SettingsPatch::default()
    };
    log.declare("jobs", settings);
    let publish = || Publish::to_queue(queue("jobs"), vec![with_header("", "a", ("key", "a")); 2]);
    log.run(Command::Publish(publish()));
    let reason = String::new();
    for verdict in [Verdict::Ack, Verdict::DeadLetter { reason }, Verdict::Release] {
        let token = log.get("jobs").unwrap().token;
        log.run(Command::Transact {
            settlements: vec![Settlement { token, verdict }],
            publishes: vec![publish()],
        });
        assert_eq!(log.counts("jobs").ready, 1);
    }
}

#[test]
fn an_offer_to_a_missing_queue_is_counted_and_traced_as_unroutable() {
    let mut log = Log::new();
    log.run(declare_exchange(DEFAULT_EXCHANGE, Default::default()));
    let offer = Command::Offer(Publish::to_queue(queue("missing"), vec![message("missing", 0)]));
    let applied = support::apply(&mut log.broker, log.now, offer);
    assert_matches!(&applied.outcomes[0], Ok(Reply::Published(published)) if published.unroutable == [0]);
    assert_eq!(
        applied
            .events
            .iter()
            .map(|event| event.change.name())
            .collect::<Vec<_>>(),
        ["unroutable"]
    );
    assert_eq!(
        log.broker
            .exchange(&exchange(DEFAULT_EXCHANGE))
            .unwrap()
            .unroutable,
        1
    );
}

#[test]
fn an_offer_reaches_the_queues_that_have_capacity_and_the_dead_letter_targets_of_full_ones() {
    let mut log = Log::new();
    let full = |dead_letter_overflow, target| SettingsPatch {
        ready_max: Some(Some(0)),
        dead_letter_overflow: Some(dead_letter_overflow),
        ..dead_lettering_to(target)
    };
    let queues = [
        ("dropping", full(true, "missing")),
        ("refusing", full(false, "spill")),
        ("spilling", full(true, "spill")),
        ("open", SettingsPatch::default()),
    ];
    for name in ["all", "spill"] {
        declare_kind(&mut log, name, ExchangeKind::Fanout, Default::default());
    }
    for (name, settings) in queues {
        log.declare(name, settings);
        log.run(Command::Bind(binding("all", name, "")));
    }
    log.declare("spilled", SettingsPatch::default());
    log.run(Command::Bind(binding("spill", "spilled", "")));

    let publish = through("all", vec![message("", 0)]);
    assert_matches!(
        log.outcome(Command::Publish(publish.clone())),
        Err(Rejection::QueueFull { .. })
    );
    let applied = support::apply_and_restore(&mut log.broker, log.now, Command::Offer(publish));
    assert_matches!(applied.outcomes[0], Ok(Reply::Overflowed(_)));
    assert!(
        !applied
            .effects
            .iter()
            .any(|effect| matches!(effect, Effect::ContentDropped { .. }))
    );
    let ready = ["dropping", "refusing", "spilling", "open", "spilled"].map(|name| log.counts(name).ready);
    assert_eq!(ready, [0, 0, 0, 1, 1]);
    let to_one = Command::Offer(Publish::to_queue(queue("refusing"), vec![message("", 0)]));
    assert_matches!(log.outcome(to_one), Err(Rejection::QueueFull { .. }));
}

/// The order is that of a quorum queue of RabbitMQ 4.2.
#[test]
fn two_priorities_share_the_deliveries_and_a_queue_adopts_them_at_a_redeclare() {
    let mut log = Log::new();
    let declared = |two_priorities| SettingsPatch {
        priority_max: Some(0),
        arguments: Some(BTreeMap::new()),
        two_priorities,
        ..SettingsPatch::default()
    };
    log.declare("mail", declared(None));
    log.publish("mail", &[0, 4, 0, 5, 9, 5, 200, 5]);
    log.declare("mail", declared(Some(true)));
    log.declare("mail", declared(None));
    let leases = [(); 8].map(|()| log.get("mail").unwrap());
    assert_eq!(
        leases.each_ref().map(|leased| leased.token.position),
        [3, 4, 0, 5, 6, 1, 7, 2]
    );

    log.publish("mail", &[9]);
    log.settle(&leases[7..], &Verdict::Release);
    assert_eq!(log.get("mail").unwrap().token.position, 2);
}

#[test]
fn a_delayed_retry_grows_linearly() {
    let mut log = Log::new();
    let retry = DelayedRetry {
        of: DelayedReturns::Failed,
        min: Millis(100),
        max: Millis(350),
    };
    log.declare(
        "jobs",
        SettingsPatch {
            delayed_retry: Some(Some(retry)),
            ..SettingsPatch::default()
        },
    );
    log.publish("jobs", &[0]);
    for delay in [100, 200, 300, 350] {
        let leased = log.get("jobs").unwrap();
        log.settle(
            &[leased],
            &Verdict::Nack {
                delay: None,
                reason: String::new(),
            },
        );
        log.now += delay;
        assert_eq!(log.broker.next_deadline(), Some(Timestamp(log.now)));
    }
}

#[test]
fn a_hash_exchange_gives_each_message_to_one_queue_by_its_key_or_its_header() {
    let by_header = ExchangeSettingsPatch {
        hash_header: Some(Some("user".to_owned())),
        ..Default::default()
    };
    for (kind, settings, queues_used) in [
        (ExchangeKind::ConsistentHash, Default::default(), 3),
        (ExchangeKind::ModulusHash, Default::default(), 3),
        (ExchangeKind::ConsistentHash, by_header, 1),
    ] {
        let mut log = Log::new();
        declare_kind(&mut log, "spread", kind, settings);
        let redeclared = ExchangeSettingsPatch {
            hash_header: Some(Some("ignored".to_owned())),
            ..Default::default()
        };
        declare_kind(&mut log, "spread", kind, redeclared);
        for name in ["a", "b", "c"] {
            log.declare(name, SettingsPatch::default());
            log.run(Command::Bind(binding("spread", name, "1")));
        }
        let messages = (0..30)
            .map(|key| with_header(&key.to_string(), "", ("user", "ada")))
            .collect();
        let target = Target::ExchangeWithKeys {
            name: exchange("spread"),
            extra_keys: vec!["cc".to_owned()],
        };
        log.run(Command::Publish(Publish { target, messages }));
        let ready = ["a", "b", "c"].map(|name| log.counts(name).ready);
        assert_eq!(
            (
                ready.iter().sum(),
                ready.iter().filter(|ready| **ready > 0).count()
            ),
            (30, queues_used)
        );
        let weightless = log.outcome(Command::Bind(binding("spread", "a", "0")));
        assert_eq!(weightless.is_ok(), kind == ExchangeKind::ModulusHash);
        log.run(Command::DeleteExchange {
            name: exchange("spread"),
            if_unused: false,
        });
        assert!(!log.broker.routes_by_header(""));
    }
}

#[test]
fn a_random_exchange_spreads_equal_messages_and_does_not_stay_with_a_full_queue() {
    let declare = Command::DeclareExchange {
        name: exchange("spread"),
        kind: ExchangeKind::LocalRandom,
        settings: ExchangeSettingsPatch::default(),
    };
    let mut log = Log::new();
    log.run(declare);
    for name in ["a", "b", "c"] {
        log.declare(name, SettingsPatch::default());
        log.run(Command::Bind(binding("spread", name, "")));
    }
    let publish =
        |count| Command::Publish(through("spread", vec![with_header("key", "", ("n", "1")); count]));
    log.run(publish(300));
    let ready = ["a", "b", "c"].map(|name| log.counts(name).ready);
    assert_eq!(ready.iter().sum::<u64>(), 300);
    assert!(ready.iter().all(|ready| *ready > 70), "{ready:?}");

    let is_full = SettingsPatch {
        length_max: Some(1),
        ..SettingsPatch::default()
    };
    log.declare("full", is_full);
    log.publish("full", &[0]);
    log.run(Command::Bind(binding("spread", "full", "")));
    let accepted = (0..100).filter(|_| log.outcome(publish(1)).is_ok()).count();
    assert!((60..90).contains(&accepted), "{accepted}");

    let to_exchange = Binding {
        destination: Destination::Exchange(exchange("spread")),
        ..binding("spread", "a", "")
    };
    for refused in [binding("spread", "a", "key"), to_exchange] {
        let outcome = log.outcome(Command::Bind(refused));
        assert_matches!(outcome, Err(Rejection::InvalidArgument { .. }));
    }
}

#[test]
fn a_delete_can_ignore_leases_and_bindings_to_an_exchange() {
    let mut log = Log::new();
    log.declare("jobs", SettingsPatch::default());
    log.publish("jobs", &[0, 0]);
    let delete = Command::DeleteQueueIgnoringLeases {
        name: queue("jobs"),
        if_empty: true,
        if_unused: false,
    };
    log.get("jobs");
    assert_eq!(
        log.outcome(delete.clone()),
        Err(Rejection::QueueNotEmpty {
            queue: queue("jobs"),
            count: 1
        })
    );
    log.get("jobs");
    assert_eq!(log.outcome(delete), Ok(Reply::Deleted { count: 0 }));

    for name in ["from", "to"] {
        log.run(declare_exchange(name, Default::default()));
    }
    log.run(Command::Bind(Binding {
        destination: Destination::Exchange(exchange("to")),
        ..binding("from", "jobs", "")
    }));
    let deleted = ["from", "to"].map(|name| {
        log.outcome(Command::DeleteExchangeIfNoSource { name: exchange(name) })
            .is_ok()
    });
    assert_eq!(deleted, [false, true]);
}

#[test]
fn a_get_works_beside_a_single_active_consumer_that_was_declared_with_arguments() {
    let mut log = Log::new();
    let arguments = BTreeMap::from([("x-single-active-consumer".to_owned(), "true".to_owned())]);
    log.declare(
        "jobs",
        SettingsPatch {
            single_active_consumer: Some(true),
            arguments: Some(arguments),
            ..SettingsPatch::default()
        },
    );
    log.publish("jobs", &[0, 0]);
    assert!(log.get("jobs").is_some());
    assert_eq!(log.run(subscribe(ConsumerId(1), "jobs", 5, false)).len(), 1);
}

#[test]
fn headers_of_a_whole_frame_are_accepted() {
    let mut log = Log::new();
    log.run(declare_exchange("errors", Default::default()));
    let publish = through(
        "errors",
        vec![with_header("", "", ("trace", &"x".repeat(128 * 1024)))],
    );
    log.run(Command::Publish(publish));
}
