//! No default loses a message. Each rule is shown in the last version without it, and in the first with it.

use quorate_core::MachineVersion;
use quorate_core::command::{
    Command, ExchangeSettingsPatch, Overflow, Publish, PurgeStates, SettingsPatch, Verdict,
};
use quorate_core::ids::{ConsumerId, Millis, QueueName, VhostName};
use quorate_core::limits::{NAMED_READERS_MAX, NAMED_READERS_PER_STREAM_MAX};
use quorate_core::outcome::Rejection;
use quorate_core::stream::ReaderChange;

use super::policies::policy;
use crate::log::{Log, attach, binding, declare_exchange, exchange, message, patch, queue, subscribe};
use crate::streams::stream;
use crate::support;

fn of_amqp(given: SettingsPatch) -> SettingsPatch {
    SettingsPatch {
        dead_letter_exchange: given.dead_letter_exchange,
        ready_max: given.ready_max,
        ready_bytes_max: given.ready_bytes_max,
        idle_ttl: given.idle_ttl,
        arguments: given.arguments.or(Some(Default::default())),
        ..SettingsPatch::amqp_defaults()
    }
}

impl Log {
    fn change(&mut self, name: &str, settings: SettingsPatch) {
        let (name, settings) = (queue(name), Box::new(settings));
        self.run(Command::UpdateQueue { name, settings });
    }

    fn settle_one(&mut self, name: &str, verdict: &Verdict) {
        self.publish(name, &[0]);
        let leased = self.get(name).unwrap();
        self.settle(&[leased], verdict);
    }

    /// Of three publishes: those that were refused, and those that were dropped.
    fn overfill(&mut self, name: &str) -> (usize, u64) {
        let publish = Command::Publish(Publish::to_queue(queue(name), vec![message("", 0)]));
        let refused = (0..3).filter(|_| self.outcome(publish.clone()).is_err()).count();
        (refused, self.counts(name).dropped)
    }
}

#[test]
fn a_dead_letter_stays_unless_it_was_rejected_in_rabbitmqs_terms() {
    let reason = String::new;
    let (dead_letter, reject) = (
        Verdict::DeadLetter { reason: reason() },
        Verdict::Reject { reason: reason() },
    );
    for (version, verdict, dead) in [(6, &dead_letter, 0), (7, &dead_letter, 1), (7, &reject, 0)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("orders", of_amqp(patch!()));
        log.settle_one("orders", verdict);
        assert_eq!(log.counts("orders").dead, dead, "{version}, {verdict:?}");
    }
}

#[test]
fn a_dead_letter_waits_for_its_exchange_and_for_a_binding() {
    for (version, parked) in [(6, 0), (7, 2)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare(
            "orders",
            of_amqp(patch!(dead_letter_exchange: Some(exchange("failed")))),
        );
        let verdict = Verdict::DeadLetter {
            reason: String::new(),
        };
        log.settle_one("orders", &verdict);
        log.run(declare_exchange("failed", ExchangeSettingsPatch::default()));
        log.settle_one("orders", &verdict);
        log.declare("parked", patch!());
        log.run(Command::Bind(binding("failed", "parked", "orders")));
        log.pass(1_000);
        assert_eq!(log.counts("parked").ready, parked, "{version}");
    }
}

#[test]
fn a_limit_in_our_terms_rejects_unless_somebody_asked_for_drop_head() {
    const REJECTS: (usize, u64) = (2, 0);
    const DROPS: (usize, u64) = (0, 2);
    let mut log = Log::new();
    let asking = patch!(arguments: [("x-overflow".to_owned(), "drop-head".to_owned())].into());
    let arguments = [("x-max-length-bytes".to_owned(), "900".to_owned())].into();
    let with_byte_limit = patch!(arguments: arguments, ready_bytes_max: Some(900));
    for (name, declared, update, expected) in [
        ("length", patch!(), patch!(length_max: 1), REJECTS),
        ("bytes", patch!(), patch!(bytes_max: 1), REJECTS),
        ("ready", patch!(), patch!(ready_max: Some(1)), REJECTS),
        ("beside", with_byte_limit, patch!(ready_max: Some(1)), REJECTS),
        (
            "named",
            patch!(),
            patch!(length_max: 1, overflow: Overflow::DropHead),
            DROPS,
        ),
        ("asked", asking, patch!(length_max: 1), DROPS),
        (
            "theirs-lower",
            patch!(ready_max: Some(1)),
            patch!(length_max: 5),
            DROPS,
        ),
        (
            "ours-lower",
            patch!(ready_max: Some(5)),
            patch!(length_max: 1),
            REJECTS,
        ),
    ] {
        log.declare(name, of_amqp(declared));
        log.change(name, update);
        assert_eq!(log.overfill(name), expected, "{name}");
    }
    for (name, definition, given, expected) in [
        ("policy-a", "", patch!(length_max: 1), REJECTS),
        (
            "policy-b",
            "",
            patch!(length_max: 1, overflow: Overflow::DropHead),
            DROPS,
        ),
        (
            "policy-c",
            r#"{"max_ready":1}"#,
            patch!(ready_max: Some(1)),
            REJECTS,
        ),
        (
            "policy-d",
            r#"{"max-length":1}"#,
            patch!(ready_max: Some(1)),
            DROPS,
        ),
    ] {
        log.declare(name, of_amqp(patch!()));
        let mut limit = policy(name, name, given);
        definition.clone_into(&mut limit.definition);
        log.set(limit);
        assert_eq!(log.overfill(name), expected, "{name}");
    }
}

#[test]
fn an_upgrade_leaves_a_queue_its_overflow_and_its_backoff() {
    let mut log = Log::at(MachineVersion(6));
    log.declare("native", patch!());
    log.declare("limited", of_amqp(patch!()));
    log.declare("unlimited", of_amqp(patch!()));
    log.change("limited", patch!(length_max: 1));
    log.run(Command::Upgrade {
        to: MachineVersion::NEWEST,
    });
    log.change("unlimited", patch!(length_max: 1));
    assert_eq!(
        [log.overfill("limited"), log.overfill("unlimited")],
        [(0, 2), (2, 0)]
    );
    assert_eq!(log.settings("native").backoff_initial, Millis(0));
}

#[test]
fn the_default_backoff_rides_out_a_minute() {
    let mut log = Log::new();
    log.run(Command::DeclareQueue {
        name: queue("jobs"),
        settings: Box::default(),
    });
    log.publish("jobs", &[0; 20]);
    let nack = Verdict::Nack {
        delay: None,
        reason: String::new(),
    };
    for _ in 0..=60 {
        let leases = Vec::from_iter(std::iter::from_fn(|| log.get("jobs")));
        log.settle(&leases, &nack);
        log.pass(1_000);
    }
    assert_eq!(log.counts("jobs").dead, 0);
}

#[test]
fn with_the_default_backoff_only_the_message_that_crashes_its_worker_dies() {
    const POISON: u64 = 4;
    let mut log = Log::new();
    log.run(Command::DeclareQueue {
        name: queue("jobs"),
        settings: Box::default(),
    });
    log.publish("jobs", &[0; 12]);
    let worker = subscribe(ConsumerId(1), "jobs", 10, false);
    let mut held = log.run(worker.clone());
    while log.counts("jobs").ready + log.counts("jobs").delayed + log.counts("jobs").leased > 0 {
        held = if held.iter().any(|leased| leased.token.position == POISON) {
            log.end_session(|session, epoch| Command::AbortSession { session, epoch });
            // The worker takes long to start, so the messages are due together.
            log.pass(60_000);
            log.run(attach());
            log.run(worker.clone())
        } else if held.is_empty() {
            log.now += 1_000;
            log.run(Command::Tick)
        } else {
            log.settle(&held, &Verdict::Ack)
        };
    }
    assert_eq!((log.counts("jobs").acked, log.counts("jobs").dead), (11, 1));
}

#[test]
fn a_policy_replaces_the_default_backoff_but_not_a_declared_one() {
    let mut log = Log::new();
    for name in ["implied", "updated"] {
        log.run(Command::DeclareQueue {
            name: queue(name),
            settings: Box::default(),
        });
    }
    let default = log.settings("implied").backoff_initial;
    log.change("updated", patch!(backoff_initial: default));
    log.set(policy("retries", "", patch!(backoff_initial: Millis(1))));
    assert_eq!(
        ["implied", "updated"].map(|name| log.settings(name).backoff_initial),
        [Millis(1), default]
    );
}

#[test]
fn a_purge_leaves_the_history() {
    for (version, kept) in [(6, 0), (7, 1)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("jobs", patch!(keep_acked: Millis(60_000), keep_bytes: 1_000));
        log.settle_one("jobs", &Verdict::Ack);
        log.run(Command::PurgeQueue {
            name: queue("jobs"),
            states: PurgeStates::WAITING,
        });
        assert_eq!(log.contents.len(), kept, "{version}");
    }
}

#[test]
fn a_queue_is_not_idle_while_a_worker_holds_a_lease() {
    let idle = || patch!(idle_ttl: Millis(1_000));
    for (version, settings, stays) in [(6, idle(), false), (7, idle(), true), (7, of_amqp(idle()), false)] {
        let mut log = Log::at(MachineVersion(version));
        log.declare("jobs", settings);
        log.publish("jobs", &[0]);
        let leased = log.get("jobs").unwrap();
        log.pass(1_000);
        log.pass(999);
        log.settle(&[leased], &Verdict::Ack);
        log.pass(999);
        assert_eq!(log.broker.settings(&queue("jobs")).is_some(), stays, "{version}");
        log.pass(1);
        assert!(log.broker.settings(&queue("jobs")).is_none());
    }
}

#[test]
fn a_vhost_leaves_as_many_reader_names_to_others_as_it_has() {
    for (version, other_gets_one) in [(6, false), (7, true)] {
        let mut log = Log::at(MachineVersion(version));
        let tenant = VhostName::new("tenant").unwrap();
        log.run(Command::DeclareVhost { name: tenant.clone() });
        let mut name = |stream_name: QueueName, reader: usize| {
            let mut run = |command| {
                support::apply(&mut log.broker, log.now, command)
                    .outcomes
                    .remove(0)
            };
            if reader == 0 {
                let (name, settings) = (stream_name.clone(), Box::new(stream(patch!())));
                run(Command::DeclareQueue { name, settings }).unwrap();
            }
            run(Command::ChangeReader {
                queue: stream_name,
                reader: reader.to_string(),
                change: ReaderChange::Reset(0),
            })
        };
        let mut of_tenant = |number: usize| {
            let stream = (number / NAMED_READERS_PER_STREAM_MAX).to_string();
            name(
                QueueName::in_vhost(&tenant, &stream).unwrap(),
                number % NAMED_READERS_PER_STREAM_MAX,
            )
        };
        assert!((0..NAMED_READERS_MAX / 2).all(|number| of_tenant(number).is_ok()));
        assert!(matches!(
            of_tenant(NAMED_READERS_MAX / 2),
            Err(Rejection::LimitExceeded(_))
        ));
        assert_eq!(name(queue("events"), 0).is_ok(), other_gets_one);
    }
}

#[test]
fn a_delete_if_empty_counts_the_history() {
    let mut log = Log::new();
    log.declare("jobs", patch!(keep_acked: Millis(60_000), keep_bytes: 1_000));
    log.publish("jobs", &[0]);
    let leased = log.get("jobs").unwrap();
    log.settle(&[leased], &Verdict::Ack);
    let (name, if_empty, if_unused) = (|| queue("jobs"), true, false);
    for delete in [
        Command::DeleteQueue {
            name: name(),
            if_empty,
            if_unused,
        },
        Command::DeleteQueueIgnoringLeases {
            name: name(),
            if_empty,
            if_unused,
        },
    ] {
        std::assert_matches!(
            log.outcome(delete),
            Err(Rejection::QueueNotEmpty { count: 1, .. })
        );
    }
}

#[test]
fn a_declared_limit_rejects_under_a_policy_whose_own_limit_drops() {
    let mut log = Log::new();
    log.declare("jobs", patch!(length_max: 1));
    let mut general = policy(
        "general",
        "",
        patch!(ready_max: Some(900), overflow: Overflow::DropHead),
    );
    r#"{"max-length":900,"overflow":"drop-head"}"#.clone_into(&mut general.definition);
    log.set(general);
    assert_eq!(log.overfill("jobs"), (2, 0));
}
