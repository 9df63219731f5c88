//! Which policy applies, how it combines with declared settings, and how a change spreads.

use quorate_core::MachineVersion;
use quorate_core::command::{Command, DedupMode, ExchangeSettingsPatch, Overflow, Settings, SettingsPatch};
use quorate_core::ids::{Millis, PolicyName, VhostName};
use quorate_core::outcome::Reply;
use quorate_core::pattern::Pattern;
use quorate_core::policy::{ApplyTo, Policy, PolicyId, PolicyKind, QueueType, Source};

use crate::log::{Log, declare_exchange, exchange, patch, queue};
use crate::support;

pub(crate) fn policy(name: &str, pattern: &str, queue: SettingsPatch) -> Policy {
    Policy {
        id: PolicyId {
            vhost: VhostName::default(),
            kind: PolicyKind::Regular,
            name: PolicyName::new(name).unwrap(),
        },
        pattern: pattern.to_owned(),
        apply_to: ApplyTo::All,
        unsupported_by: Vec::new(),
        priority: 0,
        definition: String::new(),
        queue,
        exchange: ExchangeSettingsPatch::default(),
    }
}

impl Log {
    pub(crate) fn set(&mut self, policy: Policy) -> PolicyId {
        self.run(Command::SetPolicy(Box::new(policy.clone())));
        policy.id
    }

    pub(crate) fn settings(&self, name: &str) -> &Settings {
        self.broker.settings(&queue(name)).unwrap()
    }
}

#[test]
fn the_matching_policy_with_the_highest_priority_applies_and_a_clear_restores_the_next() {
    let mut log = Log::new();
    log.declare("amq.old", patch!());
    log.declare("classic", SettingsPatch::amqp_defaults());
    let second = log.set(policy("b", "", patch!(length_max: 2)));
    let first = log.set(policy("a", r"^(?!amq\.)", patch!(length_max: 1)));
    let high = log.set(Policy {
        priority: 1,
        unsupported_by: vec![QueueType::Classic],
        ..policy("c", "^[cn]", patch!(length_max: 3))
    });
    log.set(Policy {
        priority: 2,
        apply_to: ApplyTo::Exchanges,
        ..policy("d", "", patch!(length_max: 4))
    });
    log.declare("new", patch!());
    for (limits, id) in [([2, 1, 3], high), ([2, 1, 1], first), ([2, 2, 2], second)] {
        assert_eq!(
            ["amq.old", "classic", "new"].map(|name| log.settings(name).length_max),
            limits
        );
        log.run(Command::ClearPolicy(id));
    }
    assert_eq!(
        *log.settings("new"),
        Settings::default().patched(&patch!(queue_type: QueueType::Quorum))
    );
}

#[test]
fn the_smallest_limit_applies_and_other_declared_settings_yield_only_to_an_operator() {
    let mut log = Log::new();
    let declared = patch!(length_max: 5, bytes_max: 5, message_ttl: Millis(5), lease: Millis(500), dead_letter_queue: Some(queue("dead")));
    log.declare("jobs", declared.clone());
    log.set(policy("p", "", patch!(length_max: 9, bytes_max: 4, message_ttl: Millis(4), deliveries_max: 8, dead_letter_exchange: Some(exchange("x")))));
    let mut cap = policy(
        "p",
        "",
        patch!(length_max: 0, bytes_max: 7, message_ttl: Millis(3), lease: Millis(900)),
    );
    cap.id.kind = PolicyKind::Operator;
    let cap = log.set(cap);
    let settings = log.settings("jobs");
    let set = settings
        .sources()
        .zip(settings.pairs())
        .filter(|((_, source), _)| *source != Source::Default);
    assert_eq!(
        set.map(|((name, source), (_, value))| format!("{name} {value} {}", source.name()))
            .collect::<Vec<_>>(),
        [
            "lease_ms 900 operator_policy",
            "max_deliveries 8 policy",
            "dead_letter_queue dead declared",
            "max_length 5 declared",
            "max_bytes 4 policy",
            "message_ttl_ms 3 operator_policy"
        ]
    );

    assert!(log.broker.is_declared(&queue("jobs"), &declared));
    log.run(Command::UpdateQueue {
        name: queue("jobs"),
        settings: Box::new(patch!(lease: Millis(600))),
    });
    assert_eq!(log.settings("jobs").lease, Millis(900));
    log.run(Command::ClearPolicy(cap));
    assert_eq!(log.settings("jobs").lease, Millis(600));
}

#[test]
fn a_policy_replaces_the_declared_overflow_of_a_quorum_queue_only() {
    let mut log = Log::new();
    log.set(policy("p", "", patch!(overflow: Overflow::Reject)));
    for (name, is_quorum, overflow) in [
        ("classic", false, Overflow::DropHead),
        ("quorum", true, Overflow::Reject),
    ] {
        let arguments = Some([("x-overflow".to_owned(), "drop-head".to_owned())].into());
        log.declare(
            name,
            SettingsPatch {
                arguments,
                two_priorities: Some(is_quorum),
                ..SettingsPatch::amqp_defaults()
            },
        );
        assert_eq!(log.settings(name).overflow, overflow);
    }
}

#[test]
fn an_exchange_is_redeclared_without_the_alternate_of_its_policy() {
    let mut log = Log::new();
    let alternate = |name| ExchangeSettingsPatch {
        alternate: Some(name),
        ..Default::default()
    };
    log.run(declare_exchange("events", alternate(None)));
    log.set(Policy {
        exchange: alternate(Some(exchange("rest"))),
        ..policy("p", "^e", patch!())
    });
    assert_eq!(
        log.outcome(declare_exchange("events", alternate(None))),
        Ok(Reply::Created(false))
    );
    assert_eq!(
        log.broker
            .exchange(&exchange("events"))
            .unwrap()
            .settings
            .alternate,
        Some(exchange("rest"))
    );
}

#[test]
fn a_change_takes_several_entries_and_ends_while_other_policies_keep_changing() {
    const QUEUES: usize = 2_500;
    let mut log = Log::new();
    for number in 0..QUEUES {
        support::apply(
            &mut log.broker,
            log.now,
            Command::DeclareQueue {
                name: queue(&number.to_string()),
                settings: Box::new(patch!()),
            },
        );
    }
    let limited = |log: &Log| {
        (0..QUEUES)
            .filter(|number| log.settings(&number.to_string()).length_max == 1)
            .count()
    };
    let (vhost, index) = (
        log.set(policy("p", "", patch!(length_max: 1))).vhost,
        log.broker.index(),
    );
    assert!((1..QUEUES / 2).contains(&limited(&log)));
    assert_eq!(log.broker.next_deadline(), Some(log.broker.now()));
    while !log.broker.has_applied_policies(&vhost, index) {
        assert!(log.broker.index() < index + 5);
        log.set(policy("other", "none", patch!(bytes_max: log.broker.index())));
    }
    assert_eq!(limited(&log), QUEUES);
}

#[test]
fn patterns_take_look_around() {
    for (pattern, matching, other) in [
        (r"^(?!(amq\.)|(.*_fanout_)|(reply_)).*", "jobs", "a_fanout_1"),
        (r"(?<!\.dlq)$", "bücher", "bücher.dlq"),
        (r"^[\w-.]+$", "a-b.c", "a,b"),
        (r"^((?!ü).)*$", "bar", "tür"),
        (r"(?i)^(?=\w+\d\b)JOBS", "jobs1", "jobs"),
    ] {
        let compiled = Pattern::new(pattern).unwrap();
        assert!(
            compiled.is_match(matching) && !compiled.is_match(other),
            "{pattern}"
        );
    }
    for refused in ["(", "*", "(?=(a{1000}){1000})b"] {
        assert!(Pattern::new(refused).is_err(), "{refused}");
    }
}

/// A version of the library that fails this test changes a rule of apply.
#[test]
fn the_backtrack_limit_does_not_move() {
    let pattern = Pattern::new(r"^(?:(?:a(?!x)|a(?!y))*b|a*c)").unwrap();
    let longest = (0..40).rfind(|count| pattern.is_match(&format!("{}c", "a".repeat(*count))));
    assert_eq!(longest, Some(9));
}

/// A policy for all names, with the definition that its settings come from.
fn defined(name: &str, priority: i64, definition: &str, queue: SettingsPatch) -> Policy {
    Policy {
        priority,
        definition: definition.to_owned(),
        ..policy(name, "", queue)
    }
}

#[test]
fn a_policy_changes_only_what_it_names() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    let lowest = log.set(defined(
        "lowest",
        0,
        r#"{"dedup_mode":"replace","lease_ms":1000,"max-length":5}"#,
        patch!(dedup_mode: DedupMode::Replace, lease: Millis(1_000), ready_max: Some(5)),
    ));
    let highest = log.set(defined(
        "highest",
        2,
        r#"{"lease_ms":2000}"#,
        patch!(lease: Millis(2_000)),
    ));
    let effective = |log: &Log| {
        let settings = log.settings("jobs");
        (
            settings.replaces(),
            settings.lease.0,
            settings.ready_max,
            settings.message_ttl.0,
        )
    };
    assert_eq!(effective(&log), (true, 2_000, Some(5), 0));

    // Of RabbitMQ's keys, only those of one policy apply.
    log.set(defined(
        "middle",
        1,
        r#"{"message-ttl":9}"#,
        patch!(message_ttl: Millis(9)),
    ));
    assert_eq!(effective(&log), (true, 2_000, None, 9));
    let policies = log.broker.queue(&queue("jobs")).unwrap().policies;
    let giving = |setting| {
        policies
            .giving(PolicyKind::Regular, setting)
            .unwrap()
            .id
            .name
            .to_string()
    };
    assert_eq!(
        ["dedup_mode", "message_ttl_ms", "lease_ms"].map(giving),
        ["lowest", "middle", "highest"]
    );

    log.run(Command::ClearPolicy(highest));
    assert_eq!(effective(&log), (true, 1_000, None, 9));
    log.run(Command::ClearPolicy(lowest));
    assert_eq!(effective(&log), (false, 30_000, None, 9));
}

#[test]
fn the_higher_policy_chooses_the_dead_letter_target() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    let to_exchange = patch!(dead_letter_exchange: Some(exchange("failed")));
    log.set(defined(
        "lower",
        0,
        r#"{"dead-letter-exchange":"failed"}"#,
        to_exchange,
    ));
    let to_queue = patch!(dead_letter_queue: Some(queue("parked")));
    log.set(defined(
        "higher",
        1,
        r#"{"dead_letter_queue":"parked"}"#,
        to_queue,
    ));
    let settings = log.settings("jobs");
    assert_eq!(
        (&settings.dead_letter_queue, &settings.dead_letter_exchange),
        (&Some(queue("parked")), &None)
    );
}

#[test]
fn a_ttl_does_not_outlive_the_dead_letter_exchange_of_its_policy() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log.set(defined(
        "lower",
        0,
        r#"{"dead-letter-exchange":"failures","message_ttl_ms":9}"#,
        patch!(dead_letter_exchange: Some(exchange("failures")), message_ttl: Millis(9)),
    ));
    for (definition, ttl) in [
        (r#"{"group_weights":{"expires":2}}"#, 9),
        (r#"{"max-length":5}"#, 0),
    ] {
        log.set(defined("higher", 1, definition, patch!()));
        assert_eq!(log.settings("jobs").message_ttl.0, ttl, "{definition}");
    }
}

#[test]
fn a_policy_that_was_shadowed_before_the_upgrade_stays_so_while_a_higher_one_matches() {
    let mut log = Log::at(MachineVersion(6));
    log.declare("old", SettingsPatch::amqp_defaults());
    log.set(defined(
        "low",
        0,
        r#"{"max-length":1}"#,
        patch!(ready_max: Some(1)),
    ));
    let high = |lease| defined("high", 1, "", patch!(lease: Millis(lease)));
    log.set(high(1_000));
    log.run(Command::Upgrade {
        to: MachineVersion::NEWEST,
    });
    log.declare("new", SettingsPatch::amqp_defaults());
    log.run(Command::UpdateQueue {
        name: queue("old"),
        settings: Box::new(patch!(backoff_max: Millis(5))),
    });
    let high = log.set(high(2_000));
    let limits = |log: &Log| ["old", "new"].map(|name| log.settings(name).ready_max);
    assert_eq!(limits(&log), [None, Some(1)]);
    assert_eq!(log.settings("old").lease, Millis(2_000));
    log.run(Command::ClearPolicy(high));
    assert_eq!(limits(&log), [Some(1), Some(1)]);
}

#[test]
fn a_policy_with_rabbitmqs_keys_does_not_make_another_ones_limit_drop() {
    let own_limits = [
        defined("own", 1, r#"{"max_ready":5}"#, patch!(ready_max: Some(5))),
        defined("own", 1, r#"{"max_length":5}"#, patch!(length_max: 5)),
    ];
    let others = [
        (r#"{"max-length-bytes":900}"#, patch!(ready_bytes_max: Some(900))),
        (
            r#"{"overflow":"drop-head"}"#,
            patch!(overflow: Overflow::DropHead),
        ),
    ];
    for own in &own_limits {
        for (definition, other) in &others {
            for (priority, kind) in [
                (0, PolicyKind::Regular),
                (2, PolicyKind::Regular),
                (0, PolicyKind::Operator),
            ] {
                let mut log = Log::new();
                log.declare("jobs", SettingsPatch::amqp_defaults());
                log.set(own.clone());
                let mut other = defined("other", priority, definition, other.clone());
                other.id.kind = kind;
                log.set(other);
                let settings = log.settings("jobs");
                let overflow = settings
                    .ready_max
                    .map_or(settings.length_overflow(), |_| settings.overflow);
                assert_eq!(
                    overflow,
                    Overflow::Reject,
                    "{} beside {definition}",
                    own.definition
                );
            }
        }
    }
}
