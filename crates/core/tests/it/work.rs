//! The work of one entry is bounded, whatever numbers a client chooses. Work is counted, never timed.

use std::assert_matches;

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use quorate_core::command::{Command, NewMessage, Overflow, Publish, SettingsPatch, Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, NodeId, VhostName};
use quorate_core::limits::{
    ASSIGNED_PER_ENTRY_MAX, ASSIGNED_PER_QUEUE_MIN, CREDIT_MAX, DUE_PER_ENTRY_MAX, EXCESS_DROPPED_MAX,
    LEASE_COUNT_MAX, PATTERN_STEPS_MAX, POLICY_STATES_MAX, PUBLISH_MESSAGES_MAX, RETURNED_PER_ENTRY_MAX,
    SETTLEMENTS_MAX, SPAN_MAX, UNLIMITED_CREDIT,
};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::pattern::Pattern;
use quorate_core::policy::PolicyKind;
use quorate_core::{Applied, MachineVersion, StateMachine, invariants};

use crate::log::{Log, SESSION, attach, patch, queue, subscribe};
use crate::queue_rules::policies::policy;
use crate::support;

/// Of one entry that neither purges nor deletes, in which no session ends, and whose dead letters have one target.
const EVENTS_MAX: usize = ASSIGNED_PER_ENTRY_MAX
    + ASSIGNED_PER_QUEUE_MIN
    + 2 * DUE_PER_ENTRY_MAX
    + 2 * PUBLISH_MESSAGES_MAX
    + EXCESS_DROPPED_MAX as usize;

fn apply(log: &mut Log, command: Command) -> Applied {
    support::apply(&mut log.broker, log.now, command)
}

fn pause(paused: bool) -> Command {
    Command::PauseQueue {
        name: queue("jobs"),
        paused,
    }
}

fn update(settings: SettingsPatch) -> Command {
    Command::UpdateQueue {
        name: queue("jobs"),
        settings: Box::new(settings),
    }
}

fn publish(name: &str, message: NewMessage, count: usize) -> Command {
    Command::Publish(Publish::to_queue(queue(name), vec![message; count]))
}

/// The queue `jobs` is paused, and has more messages and more credit than one entry may use.
fn deep_queue() -> Log {
    deep_queue_at(MachineVersion::NEWEST)
}

fn deep_queue_at(version: MachineVersion) -> Log {
    let mut log = Log::at(version);
    log.declare("jobs", patch!(overflow: Overflow::DropHead));
    log.declare("other", patch!());
    log.run(subscribe(ConsumerId(9), "other", 1, false));
    log.run(pause(true));
    for id in 1..=2 {
        log.run(subscribe(ConsumerId(id), "jobs", CREDIT_MAX, false));
    }
    for _ in 0..=EVENTS_MAX / PUBLISH_MESSAGES_MAX {
        apply(
            &mut log,
            publish("jobs", NewMessage::default(), PUBLISH_MESSAGES_MAX),
        );
    }
    log
}

#[test]
fn a_subscriber_may_hold_more_than_the_largest_prefetch() {
    let mut log = deep_queue();
    let (session, consumer) = (SESSION, ConsumerId(2));
    apply(&mut log, Command::CancelConsumer { session, consumer });
    let (consumer, credit) = (ConsumerId(1), CREDIT_MAX + 1);
    apply(
        &mut log,
        Command::SetCredit {
            session,
            consumer,
            credit,
        },
    );
    apply(&mut log, pause(false));
    assert_eq!(log.counts("jobs").leased, u64::from(credit));
}

#[test]
fn a_queue_that_continues_in_the_next_entry_is_not_reported_as_empty() {
    let mut log = deep_queue();
    for id in 1..=2 {
        apply(&mut log, crate::log::link_credit(ConsumerId(id), 0, 0));
    }
    apply(&mut log, pause(false));
    let credit = crate::log::link_credit(ConsumerId(1), 0, UNLIMITED_CREDIT);
    let reply = Reply::LinkCredit {
        unreported: ASSIGNED_PER_ENTRY_MAX as u32,
        is_empty: false,
    };
    assert_eq!(apply(&mut log, credit).outcomes, [Ok(reply)]);
}

#[test]
fn a_deep_queue_is_delivered_or_trimmed_over_several_entries_also_after_a_restore() {
    for command in [pause(false), update(patch!(ready_max: Some(0)))] {
        let mut at_once = deep_queue_at(MachineVersion(3));
        apply(&mut at_once, command.clone());
        assert_eq!(at_once.counts("jobs").ready, 0);

        let mut log = deep_queue();
        assert_eq!(apply(&mut log, command).events.len(), ASSIGNED_PER_ENTRY_MAX);
        assert_eq!(log.broker.next_deadline(), Some(log.broker.now()));
        let image = support::image(&log.broker);
        let mut restored = StateMachine::restore([Ok::<_, std::io::Error>(image)].into_iter()).unwrap();
        let next = publish("other", NewMessage::default(), 1);
        apply(&mut log, next.clone());
        support::apply(&mut restored, log.now, next);
        assert_eq!(restored.state_hash(), log.broker.state_hash());
        assert_eq!(log.counts("jobs"), at_once.counts("jobs"));
        assert_eq!(log.counts("other").leased, 1);
    }
}

#[test]
fn the_leases_of_an_ended_session_return_over_several_entries_and_it_cannot_be_resumed() {
    let mut log = deep_queue();
    apply(&mut log, pause(false));
    apply(&mut log, Command::Tick);
    let leased = log.counts("jobs").leased;
    log.end_session(|session, epoch| Command::CloseSession { session, epoch });
    assert_eq!(leased - log.counts("jobs").leased, RETURNED_PER_ENTRY_MAX as u64);
    assert_eq!(log.outcome(attach()), Err(Rejection::SessionNotFound));
    log.now = log.broker.next_deadline().unwrap().0;
    assert_matches!(log.outcome(attach()), Ok(Reply::Attached { resumed: false, .. }));
    assert_eq!(log.counts("jobs").leased, 0);
}

#[test]
fn only_an_update_that_changes_the_order_is_charged_for_the_messages() {
    let log = deep_queue();
    assert_eq!(
        log.broker
            .definition_steps(&update(patch!(deliveries_max: 3)), |_| 9),
        0
    );
    let reorder = update(patch!(priority_ageing: Millis(1_000)));
    let steps = |placed| log.broker.definition_steps(&reorder, |_| placed);
    assert!(steps(0) > log.counts("jobs").ready);
    assert!(steps(1_000) > steps(0) + 1_000);
}

#[test]
fn the_patterns_of_one_vhost_have_a_total_size() {
    let large = |number: u64| Command::SetPolicy(policy(&number.to_string(), "a{1000}", patch!()).into());
    let (mut log, count) = (Log::new(), POLICY_STATES_MAX / 1_000);
    for number in 0..count {
        apply(&mut log, large(number));
    }
    assert_eq!(log.broker.policies().count() as u64, count);
    assert_matches!(log.outcome(large(count)), Err(Rejection::LimitExceeded(_)));
}

#[test]
fn a_refused_pattern_is_told_what_to_change() {
    for (pattern, advice) in [("(abc){9999}", "lower the counts"), ("(?<=a+)b", "fixed length")] {
        let problem = Pattern::new(pattern).unwrap_err();
        assert!(problem.contains(advice), "{problem}");
    }
}

#[test]
fn extreme_commands_cause_a_bounded_number_of_events() {
    for seed in 0..4 {
        eprintln!("seed {seed}; rerun with: cargo test work::extreme_commands");
        let (mut log, mut random, mut held) = (deep_queue(), Random::new(seed), Vec::new());
        for _ in 0..60 {
            log.now += random.pick(&[0, 0, 0, 1, 100, 60_000]);
            let applied = apply(&mut log, random.command(&mut held));
            assert!(applied.events.len() <= EVENTS_MAX, "{}", applied.events.len());
            assert!(applied.effects.len() <= EVENTS_MAX, "{}", applied.effects.len());
            held.extend(support::deliveries(applied));
        }
        assert_eq!(invariants::check(&log.broker), []);
    }
}

/// It ends only if every loop of the library is counted.
#[test]
fn extreme_patterns_end_with_the_same_result_and_steps_each_time() {
    const STEPS: u64 = PATTERN_STEPS_MAX / 100;
    let mut cut_short = 0;
    for seed in 0..=u8::MAX {
        let mut random = Random::new(seed);
        let text = format!("(a){}", random.pattern(3));
        eprintln!("seed {seed}: {text}; rerun with: cargo test work::extreme_patterns");
        let Ok(pattern) = Pattern::stored(&text) else {
            continue;
        };
        let name = "a".repeat(random.pick(&[1, 255]));
        let [first, second] = [STEPS; 2].map(|mut left| (pattern.is_match_within(&name, &mut left), left));
        assert_eq!(first, second);
        cut_short += u32::from(first == (false, 0));
    }
    assert!(cut_short > 5, "only {cut_short} matches reached the limit");
}

#[test]
fn a_pattern_that_loops_without_backtracking_is_replayed_and_does_not_match() {
    let name = "a".repeat(255);
    for (pattern, is_refused) in [
        ("^((?=a)){99999999999}", true),
        (r"^((\K){60000}){60000}", true),
        (r"^((?=))(\g<1>\g<1>\g<1>)\g<2>{60000}", true),
        ("^((((?=a)){999}){999}){999}", false),
        ("^(?:(?=(?:(?=(?:(?=(?:(?=(?:(?=.).)*).)*).)*).)*).)*", false),
    ] {
        assert_eq!(Pattern::new(pattern).is_err(), is_refused, "{pattern}");
        let mut log = Log::new();
        log.set(policy("cap", pattern, patch!(length_max: 5)));
        log.declare(&name, patch!());
        assert_eq!(log.settings(&name).length_max, 0, "{pattern}");
    }
}

#[test]
fn a_stored_pattern_that_ended_quickly_still_matches() {
    let name = format!("{}.jobs", "a".repeat(250));
    for pattern in [
        "^((?=a)){100000}",
        "^((?=a)){99999999999,}",
        r"^(\K){100000}a",
        r"^(?:(?!x).){1,99999999999}$",
        r"^a{0,99999999999}(?!a)\.",
        r"^(a+)\g<1>\.jobs",
        r"(?!.*\.dlq$)(?<=\.).*o.*s(?<!x)",
    ] {
        assert!(Pattern::stored(pattern).unwrap().is_match(&name), "{pattern}");
    }
}

/// A version of the library that fails this test changes a rule of apply.
#[test]
fn the_count_of_steps_does_not_move() {
    let steps = [r"^jobs\.", "(a?){100}b", r"^(?!amq\.).*s$", r"(\w)\1|(?<=\.)x"].map(|pattern| {
        let mut left = PATTERN_STEPS_MAX;
        Pattern::new(pattern)
            .unwrap()
            .is_match_within("eu.jobs", &mut left);
        PATTERN_STEPS_MAX - left
    });
    assert_eq!(steps, [7, 2_409, 3_779, 6_078]);
}

#[test]
fn a_pattern_on_which_the_library_panics_does_not_match() {
    let pattern = Pattern::new(r"^(a(?=\g<1>\g<1>)|b)\1").unwrap();
    assert!(!pattern.is_match("abb"));
    assert!(pattern.is_match("bb") && !Pattern::catches_panic());
}

#[test]
fn the_policies_of_a_kind_share_their_steps_and_a_sweep_counts_them() {
    let names = ["a", "b"].map(|end| "a".repeat(254) + end);

    let mut log = Log::new();
    names.iter().for_each(|name| log.declare(name, patch!()));
    // Each of its reads is charged with the automaton, which never runs.
    let costly = policy("costly", "^((?=a)){9999}x(?:a?){500}", patch!(length_max: 1));
    log.set(costly);
    assert!(log.broker.next_deadline().is_some());
    log.set(policy("plain", "^a", patch!(length_max: 5)));
    let mut operator = policy("plain", "^a", patch!(bytes_max: 7));
    operator.id.kind = PolicyKind::Operator;
    log.set(operator);

    let name = "a".repeat(250);
    let declare = Command::DeclareQueue {
        name: queue(&name),
        settings: Box::new(patch!()),
    };
    assert!(log.broker.work(&declare, usize::MAX).steps > 100_000);
    log.run(declare);
    let settings = log.settings(&name);
    assert_eq!((settings.length_max, settings.bytes_max), (0, 7));
}

#[test]
fn a_costly_sweep_does_not_hold_up_the_policies_of_another_vhost() {
    let (mut log, other) = (Log::new(), VhostName::new("other").unwrap());
    for number in 0..8 {
        log.declare(&format!("{}{number}", "a".repeat(250)), patch!());
    }
    log.run(Command::DeclareVhost { name: other.clone() });
    log.set(policy(
        "costly",
        "^((?=a)){9999}x(?:a?){500}",
        patch!(length_max: 1),
    ));
    let mut plain = policy("plain", "", patch!(length_max: 1));
    plain.id.vhost = other.clone();
    log.set(plain);
    let index = log.broker.index();
    log.run(Command::Tick);
    assert!(log.broker.has_applied_policies(&other, index));
    assert!(!log.broker.has_applied_policies(&VhostName::default(), index));
}

struct Random(TestRng);

impl Random {
    fn new(seed: u8) -> Self {
        Self(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]))
    }

    fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.0.random_range(0..of.len())].clone()
    }

    fn pattern(&mut self, depth: u32) -> String {
        if depth == 0 {
            let atoms = [
                "a", "a", ".", "a?", "a*?", r"\1", r"\g<1>", r"\K", r"\G", r"\b", "(?=)", "(?(1))", "(?~b)",
            ];
            return self.pick(&atoms).to_owned();
        }
        let open = self.pick(&["(", "(?:", "(?=", "(?=", "(?!b", "(?>", "(?(1)"]);
        let mut body = self.pattern(depth - 1);
        if self.0.random() {
            body = body + self.pick(&["", "|"]) + &self.pattern(depth - 1);
        }
        let repeats = [
            "",
            "*",
            "+?",
            "{999}",
            "{0,999}",
            "{99999999999}",
            "{99999999999,}",
            "{1,99999999999}",
        ];
        format!("({open}{body})){}", self.pick(&repeats))
    }

    fn command(&mut self, held: &mut Vec<Leased>) -> Command {
        let span = Millis(self.pick(&[0, 1, 100, SPAN_MAX.0, u64::MAX]));
        let size = self.pick(&[0, 1, u64::MAX]);
        let count = self.pick(&[0, 1, LEASE_COUNT_MAX, CREDIT_MAX, u32::MAX]);
        let consumer = ConsumerId(self.pick(&[1, 2, 3]));
        match self.0.random_range(0..9) {
            0 | 1 => pause(self.pick(&[false, false, true])),
            2 => update(self.pick(&[
                patch!(ready_max: Some(size)),
                patch!(ready_bytes_max: Some(size)),
                patch!(length_max: size),
                patch!(leased_max: count),
                patch!(deliveries_max: count),
                patch!(message_ttl: span),
                patch!(priority_ageing: span),
            ])),
            3 => subscribe(consumer, "jobs", count, false),
            4 => Command::SetSharedCredit {
                session: SESSION,
                group: 0,
                credit: self.pick(&[None, Some(count)]),
            },
            5 => Command::Lease {
                queue: queue("jobs"),
                count_max: count,
                lease: Some(span),
                wait: Millis(0),
                node: NodeId(1),
            },
            6 => {
                let message = NewMessage {
                    delay: self.pick(&[Millis(0), span]),
                    ttl: span,
                    ..NewMessage::default()
                };
                publish("jobs", message, self.pick(&[1, PUBLISH_MESSAGES_MAX]))
            }
            7 => {
                let nack = Verdict::Nack {
                    delay: Some(span),
                    reason: String::new(),
                };
                let verdict = self.pick(&[
                    Verdict::Ack,
                    Verdict::Release,
                    nack,
                    Verdict::Extend { lease: Some(span) },
                ]);
                let leases = held.drain(held.len().saturating_sub(SETTLEMENTS_MAX)..);
                let settlements = leases.map(|it| Settlement {
                    token: it.token,
                    verdict: verdict.clone(),
                });
                Command::Settle {
                    settlements: settlements.collect(),
                }
            }
            _ => Command::Tick,
        }
    }
}
