//! Vhosts, users, automatic deletion, shared credit and dead-letter history: the rules that AMQP uses.

mod annotations;
mod defaults;
mod figures;
mod isolation;
mod late_routing;
mod link_credit;
pub(crate) mod newest;
mod outages;
pub(crate) mod policies;
mod quorum;
mod quotas;
mod rabbitmq;
mod random;
mod rate_limits;
mod replacements;
mod schedules;
mod takeover;
mod timeouts;
mod transactions;
mod version_5;
mod wall_time;

use std::assert_matches;

use quorate_core::access::AccessChange;
use quorate_core::command::{
    Command, ExchangeSettingsPatch, Overflow, Publish, SettingsPatch, Settlement, Target, Verdict,
};
use quorate_core::effect::DeadReason;
use quorate_core::ids::{ConsumerId, ExchangeName, Millis, QueueName, UserName, VhostName};
use quorate_core::outcome::{Rejection, Reply};

use crate::log::{Log, SESSION, binding, declare_exchange, exchange, message, queue, subscribe};

#[test]
fn a_vhost_has_queues_of_its_own_and_takes_them_along() {
    let mut log = Log::new();
    let name = VhostName::new("test").unwrap();
    let jobs = QueueName::in_vhost(&name, "jobs").unwrap();
    let declare = |settings| Command::DeclareQueue {
        name: jobs.clone(),
        settings,
    };
    assert_eq!(
        log.outcome(declare(Box::default())),
        Err(Rejection::VhostNotFound(name.clone()))
    );

    log.run(Command::DeclareVhost { name: name.clone() });
    log.declare("jobs", SettingsPatch::default());
    let leaking = SettingsPatch {
        dead_letter_queue: Some(Some(queue("jobs"))),
        ..SettingsPatch::default()
    };
    assert_matches!(
        log.outcome(declare(Box::new(leaking))),
        Err(Rejection::InvalidArgument { .. })
    );
    log.run(declare(Box::default()));
    log.run(Command::Publish(Publish::to_queue(
        jobs.clone(),
        vec![message("", 0)],
    )));
    assert_eq!(log.counts("jobs").ready, 0);
    assert!(log.broker.queue_names_in(&name, None).eq([&jobs]));
    assert!(
        log.broker
            .queue_names_in(&VhostName::default(), None)
            .eq([&queue("jobs")])
    );

    let delete = |if_empty| Command::DeleteVhost {
        name: name.clone(),
        if_empty,
    };
    assert_matches!(log.outcome(delete(true)), Err(Rejection::QueueNotEmpty { .. }));
    assert_eq!(log.outcome(delete(false)), Ok(Reply::Deleted { count: 1 }));
    assert_eq!(log.broker.totals().queues, 1);
}

#[test]
fn no_name_can_be_typed_that_is_in_another_vhost() {
    let other = QueueName::in_vhost(&VhostName::new("test").unwrap(), "jobs").unwrap();
    assert_eq!((other.vhost(), other.as_str()), ("test", "jobs"));
    assert!(QueueName::new(other.stored()).is_err());
    assert_eq!(QueueName::from_stored(other.stored()), Ok(other));
    for stored in ["\x01", "\x01test", "\x01\x01jobs", "\x01a\x01b\x01c"] {
        assert!(QueueName::from_stored(stored).is_err(), "{stored:?}");
    }
}

#[test]
fn guest_is_there_at_first_and_stays_deleted() {
    let mut log = Log::new();
    let name = UserName::new("guest").unwrap();
    assert!(log.broker.users()[&name].password_hash.is_some());
    log.run(Command::ChangeAccess(Box::new(AccessChange::DeleteUser(
        name.clone(),
    ))));
    let change = Command::ChangeAccess(Box::new(AccessChange::UpdateUser {
        name: name.clone(),
        password_hash: None,
        role: None,
    }));
    assert_eq!(log.outcome(change), Err(Rejection::UserNotFound(name)));
}

#[test]
fn queues_and_exchanges_end_with_their_owner_their_last_consumer_or_their_last_binding() {
    let mut log = Log::new();
    log.declare(
        "owned",
        SettingsPatch {
            owner: Some(Some(SESSION)),
            ..SettingsPatch::default()
        },
    );
    log.declare(
        "auto",
        SettingsPatch {
            auto_delete: Some(true),
            ..SettingsPatch::default()
        },
    );
    log.run(declare_exchange(
        "events",
        ExchangeSettingsPatch {
            auto_delete: Some(true),
            ..ExchangeSettingsPatch::default()
        },
    ));
    log.run(Command::Bind(binding("events", "auto", "")));
    log.run(Command::Tick);
    assert_eq!(
        log.broker.totals().queues,
        2,
        "a queue that never had a consumer stays"
    );

    log.run(subscribe(ConsumerId(1), "auto", 1, false));
    log.run(Command::CancelConsumer {
        session: SESSION,
        consumer: ConsumerId(1),
    });
    log.run(Command::Tick);
    assert_eq!(
        (log.broker.totals().queues, log.broker.totals().exchanges),
        (1, 0)
    );
    log.run(Command::CloseSession {
        session: SESSION,
        epoch: 1,
    });
    assert_eq!(log.broker.totals().queues, 0);
}

#[test]
fn an_idle_queue_expires_and_each_use_puts_that_off() {
    let mut log = Log::new();
    let settings = SettingsPatch {
        idle_ttl: Some(Millis(100)),
        ..SettingsPatch::default()
    };
    log.declare("idle", settings.clone());
    log.now += 99;
    log.declare("idle", settings);
    log.now += 99;
    log.get("idle");
    log.now += 99;
    log.run(subscribe(ConsumerId(1), "idle", 1, false));
    log.now += 1_000;
    log.run(Command::CancelConsumer {
        session: SESSION,
        consumer: ConsumerId(1),
    });
    log.now += 100;
    log.run(Command::Tick);
    assert_eq!(log.broker.totals().queues, 0);
}

#[test]
fn an_exclusive_consumer_is_the_only_one() {
    let mut log = Log::new();
    log.declare("jobs", SettingsPatch::default());
    let in_use = Err(Rejection::ExclusiveConsumer(queue("jobs")));
    log.run(subscribe(ConsumerId(1), "jobs", 1, true));
    assert_eq!(log.outcome(subscribe(ConsumerId(2), "jobs", 1, false)), in_use);
    log.run(Command::CancelConsumer {
        session: SESSION,
        consumer: ConsumerId(1),
    });
    log.run(subscribe(ConsumerId(2), "jobs", 1, false));
    assert_eq!(log.outcome(subscribe(ConsumerId(3), "jobs", 1, true)), in_use);
}

#[test]
fn a_shared_credit_goes_round_the_queues_of_its_group() {
    let mut log = Log::new();
    log.run(Command::SetSharedCredit {
        session: SESSION,
        group: 1,
        credit: Some(1),
    });
    let mut held = Vec::new();
    for (number, name) in (1..).zip(["a", "b", "c"]) {
        log.declare(name, SettingsPatch::default());
        log.publish(name, &[0, 0]);
        held.extend(log.run(subscribe(ConsumerId::in_group(1, number), name, 10, false)));
    }
    let mut order = String::new();
    while let Some(leased) = held.pop() {
        assert_eq!(held, []);
        order += leased.queue.as_str();
        held = log.run(Command::Settle {
            settlements: vec![Settlement {
                token: leased.token,
                verdict: Verdict::Ack,
            }],
        });
    }
    assert_eq!(order, "abcabc");
}

#[test]
fn a_limit_on_ready_messages_leaves_out_leased_ones_and_may_be_zero() {
    let mut log = Log::new();
    let limited = |max, overflow| SettingsPatch {
        ready_max: Some(Some(max)),
        overflow: Some(overflow),
        ..SettingsPatch::default()
    };
    log.declare("none", limited(0, Overflow::DropHead));
    log.run(subscribe(ConsumerId(1), "none", 2, false));
    log.publish("none", &[0, 0, 0]);
    let counts = log.counts("none");
    assert_eq!((counts.leased, counts.ready, counts.dropped), (2, 0, 1));

    log.declare("one", limited(1, Overflow::Reject));
    log.publish("one", &[0]);
    log.get("one");
    log.publish("one", &[0]);
    let third = Command::Publish(Publish::to_queue(queue("one"), vec![message("", 0)]));
    assert_matches!(log.outcome(third), Err(Rejection::QueueFull { .. }));
}

#[test]
fn priorities_above_that_of_the_queue_count_as_its_highest() {
    for (priority_max, expected) in [(0, [0, 1, 2]), (5, [1, 2, 0]), (255, [2, 1, 0])] {
        let mut log = Log::new();
        log.declare(
            "jobs",
            SettingsPatch {
                priority_max: Some(priority_max),
                ..SettingsPatch::default()
            },
        );
        log.publish("jobs", &[1, 5, 200]);
        assert_eq!(
            [(); 3].map(|()| log.get("jobs").unwrap().token.position),
            expected
        );
    }
}

fn dead_lettering_to(key: &str) -> SettingsPatch {
    SettingsPatch {
        dead_letter_exchange: Some(Some(exchange("by-name"))),
        dead_letter_routing_key: Some(Some(key.to_owned())),
        dead_letter_history: Some(true),
        discard_dead_letters: Some(true),
        ..SettingsPatch::default()
    }
}

fn log_with_default_exchange() -> (Log, ExchangeName) {
    let mut log = Log::new();
    log.run(declare_exchange(
        "by-name",
        ExchangeSettingsPatch {
            by_queue_name: Some(true),
            ..ExchangeSettingsPatch::default()
        },
    ));
    (log, exchange("by-name"))
}

#[test]
fn a_probe_of_the_default_exchange_finds_a_queue_without_bindings() {
    let (mut log, by_name) = log_with_default_exchange();
    log.declare("work", SettingsPatch::default());
    assert!(log.broker.probe_route(&by_name, "work").0);
    assert!(!log.broker.probe_route(&by_name, "other").0);
}

#[test]
fn a_rejected_message_cycles_through_a_waiting_queue_and_its_history_stays_small() {
    let (mut log, _) = log_with_default_exchange();
    log.declare("work", dead_lettering_to("wait"));
    log.declare(
        "wait",
        SettingsPatch {
            message_ttl: Some(Millis(10)),
            ..dead_lettering_to("work")
        },
    );
    log.publish("work", &[0]);
    for _ in 0..100 {
        let token = log.get("work").unwrap().token;
        let verdict = Verdict::DeadLetter {
            reason: String::new(),
        };
        log.run(Command::Settle {
            settlements: vec![Settlement { token, verdict }],
        });
        log.now += 10;
    }
    let token = log.get("work").unwrap().token;
    let deaths = log.broker.lease_details(token).unwrap().history.unwrap().deaths;
    let deaths: Vec<_> = deaths
        .iter()
        .map(|death| (death.queue.as_str(), death.reason, death.count))
        .collect();
    assert_eq!(
        deaths,
        [
            ("work", DeadReason::Rejected, 100),
            ("wait", DeadReason::Expired, 100)
        ]
    );
}

#[test]
fn an_expired_message_is_dropped_if_its_queue_is_its_target_and_waits_for_a_missing_one() {
    for (target, left) in [("jobs", (1, 0)), ("missing", (0, 1))] {
        let (mut log, _) = log_with_default_exchange();
        log.declare(
            "jobs",
            SettingsPatch {
                message_ttl: Some(Millis(10)),
                ..dead_lettering_to(target)
            },
        );
        log.publish("jobs", &[0]);
        log.now += 10;
        log.run(Command::Tick);
        let counts = log.counts("jobs");
        assert_eq!((counts.dropped, counts.dead), left, "{target}");
    }
}

#[test]
fn extra_keys_bring_one_copy_to_each_queue() {
    let (mut log, name) = log_with_default_exchange();
    for name in ["a", "b", "c"] {
        log.declare(name, SettingsPatch::default());
    }
    let extra_keys = ["a", "b", "b", "missing"].map(str::to_owned).into();
    let target = Target::ExchangeWithKeys { name, extra_keys };
    log.run(Command::Publish(Publish {
        target,
        messages: vec![message("a", 0)],
    }));
    assert_eq!(["a", "b", "c"].map(|name| log.counts(name).ready), [1, 1, 0]);
}
