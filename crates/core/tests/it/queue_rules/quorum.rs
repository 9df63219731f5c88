//! The rules of RabbitMQ's quorum queues: their defaults, returns, strict priorities and deferred messages.

use std::collections::BTreeMap;

use quorate_core::MachineVersion;
use quorate_core::access::AccessChange;
use quorate_core::command::{
    Command, DEFERRAL_TOKEN, NewMessage, Publish, SOLE_NAME, SettingsPatch, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, VhostName};
use quorate_core::limits::SESSION_LEASE;
use quorate_core::outcome::Reply;
use quorate_core::policy::PolicyKind;
use quorate_core::quota::{Quota, QuotaOwner};

use super::policies::policy;
use crate::log::{Log, SESSION, annotate, patch, queue, subscribe};

fn quorum() -> SettingsPatch {
    SettingsPatch {
        two_priorities: Some(true),
        arguments: Some(BTreeMap::new()),
        ..SettingsPatch::amqp_defaults()
    }
}

fn with_jobs(settings: SettingsPatch, priorities: &[u8]) -> Log {
    let mut log = Log::new();
    log.declare("jobs", settings);
    log.publish("jobs", priorities);
    log
}

fn give_back(delay: u64) -> Verdict {
    Verdict::Return {
        delay: Some(Millis(delay)),
        reason: String::new(),
    }
}

fn claim(token: &'static str) -> Command {
    Command::GetDeferred {
        session: SESSION,
        queue: queue("jobs"),
        token: token.into(),
        lease: None,
    }
}

impl Log {
    /// Gets the next message and settles it. Returns its position.
    fn handle(&mut self, verdict: &Verdict) -> u64 {
        let held = [self.get("jobs").unwrap()];
        self.settle(&held, verdict);
        held[0].token.position
    }

    fn defer(&mut self, token: &str) {
        let held = [self.get("jobs").unwrap()];
        self.settle(&held, &annotate(&[(DEFERRAL_TOKEN, token)]));
        self.settle(&held, &give_back(60_000));
    }

    fn claimed(&mut self, token: &'static str) -> Option<u64> {
        let Ok(Reply::Leased(leased)) = self.outcome(claim(token)) else {
            panic!("a claim succeeds");
        };
        leased.first().map(|leased: &Leased| leased.token.position)
    }
}

#[test]
fn only_a_new_queue_has_the_defaults_of_rabbitmq_4_4() {
    let rules = |log: &Log, name| {
        let settings = log.broker.settings(&queue(name)).unwrap();
        (
            settings.deliveries_max,
            settings.count_only_failures,
            settings.strict_priorities,
        )
    };
    let mut log = Log::at(MachineVersion(6));
    log.declare("old", quorum());
    log.run(Command::Upgrade {
        to: MachineVersion::V7,
    });
    for name in ["old", "new", "new"] {
        log.declare(name, quorum());
    }
    log.declare("classic", SettingsPatch::amqp_defaults());
    let arguments = Some(BTreeMap::from([("x-delivery-limit".to_owned(), "-1".to_owned())]));
    log.declare(
        "unlimited",
        SettingsPatch {
            arguments,
            ..quorum()
        },
    );

    assert_eq!(rules(&log, "old"), (0, false, false));
    assert_eq!(rules(&log, "new"), (21, true, true));
    assert_eq!(rules(&log, "classic"), (0, false, false));
    assert_eq!(rules(&log, "unlimited"), (0, true, true));
}

#[test]
fn a_message_that_always_fails_stays_in_the_dead_set() {
    let mut log = with_jobs(quorum(), &[0]);
    let failure = Verdict::Nack {
        delay: None,
        reason: String::new(),
    };
    for _ in 0..21 {
        log.handle(&failure);
    }
    let counts = log.counts("jobs");
    assert_eq!((counts.ready, counts.dead), (0, 1));
}

#[test]
fn a_return_uses_no_attempt_and_lets_others_pass_after_the_limit() {
    let mut log = with_jobs(patch!(deliveries_max: 2), &[0, 0]);
    assert_eq!([(); 3].map(|()| log.handle(&give_back(0))), [0, 0, 1]);
    assert_eq!(log.handle(&Verdict::Ack), 1);
    log.now += 1_000;
    // Nothing else is ready, so it does not wait.
    assert_eq!([(); 3].map(|()| log.handle(&give_back(0))), [0; 3]);
    assert_eq!(log.get("jobs").unwrap().token.attempt, 1);
}

#[test]
fn a_single_active_consumer_keeps_the_order_through_any_returns() {
    let mut log = with_jobs(patch!(deliveries_max: 2, single_active_consumer: true), &[0, 0]);
    let mut held = log.run(subscribe(ConsumerId(1), "jobs", 1, false));
    for _ in 0..5 {
        held = log.settle(&held, &give_back(0));
        assert_eq!(held[0].token.position, 0);
    }
}

#[test]
fn a_message_that_always_times_out_waits_longer_each_time() {
    let mut log = with_jobs(patch!(deliveries_max: 1, count_only_failures: true), &[0, 0]);
    for delay in [1_000, 2_000, 4_000] {
        assert_eq!(log.get("jobs").unwrap().token.position, 0);
        log.now += SESSION_LEASE.0;
        log.run(Command::Tick);
        log.now += delay - 1;
        log.run(Command::Tick);
        assert_eq!(log.counts("jobs").delayed, 1);
        log.now += 1;
    }
}

#[test]
fn a_sole_name_needs_no_room_in_a_quota() {
    let mut log = Log::new();
    let quota = Quota {
        queues: Some(1),
        ..Quota::default()
    };
    let owner = QuotaOwner::Vhost(VhostName::default());
    log.run(Command::ChangeAccess(AccessChange::SetQuota(owner, quota).into()));
    for name in [&format!("{SOLE_NAME}a"), "jobs", &format!("{SOLE_NAME}b")] {
        log.declare(name, patch!(owner: Some(SESSION)));
    }
    assert_eq!(log.broker.queue_count(), 3);
}

#[test]
fn the_timeout_of_a_connection_uses_an_attempt_unless_only_failures_count() {
    for (count_only_failures, attempt) in [(false, 2), (true, 1)] {
        let mut log = with_jobs(patch!(count_only_failures: count_only_failures), &[0]);
        log.get("jobs");
        log.now += SESSION_LEASE.0;
        assert_eq!(log.get("jobs").unwrap().token.attempt, attempt);
    }
}

#[test]
fn strict_priorities_put_a_message_without_one_at_4_and_a_returned_one_first() {
    let mut log = with_jobs(quorum(), &[3, 0, 4, 5, 31, 200]);
    let lowest = NewMessage {
        is_lowest: true,
        ..NewMessage::default()
    };
    log.run(Command::Publish(Publish::to_queue(queue("jobs"), vec![lowest])));
    let leases = [(); 7].map(|()| log.get("jobs").unwrap());
    assert_eq!(
        leases.each_ref().map(|it| it.token.position),
        [4, 5, 3, 1, 2, 0, 6]
    );

    log.publish("jobs", &[31]);
    log.settle(&leases[6..], &give_back(0));
    assert_eq!(log.get("jobs").unwrap().token.position, 6);
}

#[test]
fn a_token_fetches_its_deferred_messages_before_the_backlog() {
    let mut log = with_jobs(quorum(), &[0; 4]);
    for token in ["a", "b", "a"] {
        log.defer(token);
    }
    assert_eq!(log.claimed("c"), None);
    assert_eq!([(); 3].map(|()| log.claimed("a")), [Some(0), Some(2), None]);
    let counts = log.counts("jobs");
    assert_eq!((counts.ready, counts.delayed, counts.leased), (1, 1, 2));

    log.now += 60_000;
    assert_eq!(log.claimed("b"), None, "it is due, and an ordinary message");
}

#[test]
fn a_token_counts_only_for_the_return_that_has_it() {
    let mut log = with_jobs(quorum(), &[0]);
    log.defer("a");
    let Ok(Reply::Leased(held)) = log.outcome(claim("a")) else {
        panic!("a claim succeeds");
    };
    log.settle(&held, &give_back(60_000));
    assert_eq!(log.claimed("a"), None);
}

#[test]
fn a_token_from_before_version_7_claims_nothing() {
    let mut log = Log::at(MachineVersion(6));
    log.declare("jobs", quorum());
    log.publish("jobs", &[0]);
    let held = [log.get("jobs").unwrap()];
    log.settle(&held, &annotate(&[(DEFERRAL_TOKEN, "a")]));
    let failure = Verdict::Nack {
        delay: Some(Millis(60_000)),
        reason: String::new(),
    };
    log.settle(&held, &failure);
    log.run(Command::Upgrade {
        to: MachineVersion::V7,
    });
    assert_eq!(log.claimed("a"), None);
}

#[test]
fn a_claim_passes_no_pause() {
    let mut log = with_jobs(quorum(), &[0]);
    log.defer("a");
    log.run(Command::PauseQueue {
        name: queue("jobs"),
        paused: true,
    });
    assert_eq!(log.claimed("a"), None);
    assert_eq!(log.counts("jobs").ready, 1);
}

#[test]
fn an_operator_policy_raises_the_default_limit_but_not_that_of_a_policy() {
    let mut log = with_jobs(quorum(), &[0]);
    let mut cap = policy("cap", "", patch!(deliveries_max: 50));
    cap.id.kind = PolicyKind::Operator;
    log.set(cap);
    assert_eq!(log.settings("jobs").deliveries_max, 50);

    log.set(policy("as-default", "", patch!(deliveries_max: 21)));
    assert_eq!(log.settings("jobs").deliveries_max, 21);
}
