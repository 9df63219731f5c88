//! Guarantees that hold for every log and can be checked from its results.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use quorate_core::browse::Obstacle;
use quorate_core::command::{Command, Settings};
use quorate_core::effect::Effect;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{MessageId, QueueId, QueueName, Timestamp};
use quorate_core::outcome::{Outcome, Published, Rejection, RemovalReason, Reply};
use quorate_core::{Applied, StateMachine, invariants};

use super::grants::Grants;
use super::journal::Journal;
use super::observer::{Observer, occurrence};
use super::occurrences::Occurrences;
use super::random_log::{Entry, any_plan, log_of, one_by_one, plan};

proptest! {
    #![proptest_config(crate::support::few_cases())]

    /// The invariants hold after every entry and after every command.
    #[test]
    fn the_invariants_hold(plan in any_plan()) {
        for plan in [one_by_one(&plan), plan] {
            let mut broker = StateMachine::new();
            for entry in log_of(&plan) {
                entry.apply(&mut broker);
                let violations = invariants::check(&broker);
                prop_assert!(violations.is_empty(), "I13: after entry {}: {:?}", entry.meta.index, violations);
            }
        }
    }

    /// The outcomes, effects and events violate no guarantee, even if the broker is restored from a snapshot at each
    /// entry.
    #[test]
    fn what_is_seen_is_what_was_promised(plan in plan(), restores in any::<bool>()) {
        let log = log_of(&one_by_one(&plan));
        let mut broker = StateMachine::new();
        let mut observer = Observer::default();
        for entry in &log {
            let applied = entry.apply(&mut broker);
            observer.see(entry, &applied, &broker).map_err(|found| told(entry, &found))?;
            if restores {
                broker = super::snapshots::restore(&super::snapshots::bytes_of(&broker));
            }
        }
    }

    /// No interval has more grants than a limit allows, and no grant exceeds the cap on leased messages.
    #[test]
    fn grants_stay_within_the_limits(plan in any_plan()) {
        prop_assert_eq!(check_grants(&log_of(&one_by_one(&plan)), |_| ()), Ok(()));
    }

    /// However often an advance is proposed, its planned time is published at most once, and not early.
    #[test]
    fn no_planned_time_is_published_twice(plan in plan()) {
        let (mut broker, mut occurrences) = (StateMachine::new(), Occurrences::default());
        for entry in log_of(&plan) {
            let events = entry.apply(&mut broker).events;
            occurrences.see(&entry, &events).map_err(|found| told(&entry, &found))?;
        }
    }

    /// Events report every change, and nothing that did not happen.
    #[test]
    fn events_alone_say_where_every_message_is(plan in any_plan()) {
        let mut broker = StateMachine::new();
        let mut journal = Journal::default();
        for entry in log_of(&plan) {
            for event in entry.apply(&mut broker).events {
                journal.read(&event).map_err(|found| told(&entry, &format!("I13: {found}")))?;
            }
            journal.agrees_with(&broker).map_err(|found| told(&entry, &format!("I13: {found}")))?;
        }
    }

    /// Contents are dropped once, after their last message.
    #[test]
    fn every_content_is_live_or_was_dropped(plan in plan()) {
        let mut broker = StateMachine::new();
        let mut live = BTreeSet::new();
        for entry in log_of(&plan) {
            let applied = entry.apply(&mut broker);
            for (request, outcome) in entry.requests.iter().zip(&applied.outcomes) {
                let published = match (&request.command, outcome) {
                    (Command::Publish(_), Ok(Reply::Published(published))) => std::slice::from_ref(published),
                    (Command::Transact { .. }, Ok(Reply::Transacted { published, .. })) => published,
                    _ => &[],
                };
                // A repeated request says again what was published earlier.
                let new = published.iter().filter(|published| published.first.index == entry.meta.index);
                live.extend(new.flat_map(taken));
                live.extend(occurrence(outcome).filter(|id| id.index == entry.meta.index));
            }
            for effect in &applied.effects {
                if let Effect::ContentDropped { id } = effect {
                    prop_assert!(live.remove(id), "I1: {} was dropped twice, or never there", id);
                }
            }
            let mut contents: Vec<_> = broker.snapshot().contents().map(|(id, _)| id).collect();
            contents.sort();
            prop_assert_eq!(contents, live.iter().copied().collect::<Vec<_>>(), "I1: contents");
        }
    }
}

fn told(entry: &Entry, found: &str) -> TestCaseError {
    TestCaseError::fail(format!("{found} (entry {})", entry.meta.index))
}

/// Checks the grants of a log against the broker's settings, after `change` has changed them.
fn check_grants(log: &[Entry], change: fn(&mut Settings)) -> Result<(), String> {
    let (mut broker, mut grants) = (StateMachine::new(), Grants::default());
    log.iter().try_for_each(|entry| {
        let events = entry.apply(&mut broker).events;
        let queues = broker.queues(None, usize::MAX).into_iter();
        let mut settings = BTreeMap::from_iter(queues.map(|queue| (queue.id, queue.settings)));
        settings.values_mut().for_each(change);
        grants.see(entry, &events, &settings)
    })
}

/// The same logs in every run, with one command in each entry.
fn fixed_logs(count: usize) -> Vec<Vec<Entry>> {
    let mut runner = TestRunner::deterministic();
    let log = |_| log_of(&one_by_one(&plan().new_tree(&mut runner).unwrap().current()));
    (0..count).map(log).collect()
}

/// Checks coverage: each limit holds messages back, and each change of a schedule has each of its results.
#[test]
fn random_logs_reach_every_limit_and_every_result_of_a_schedule() {
    let mut logs_with: BTreeMap<String, usize> = BTreeMap::new();
    for log in fixed_logs(300) {
        let (mut broker, mut seen) = (StateMachine::new(), BTreeSet::new());
        for entry in log {
            let applied = entry.apply(&mut broker);
            for queue in broker.queues(None, usize::MAX) {
                let obstacles = broker.explain(&queue.name).unwrap();
                let has_taker = !obstacles
                    .iter()
                    .any(|it| matches!(it, Obstacle::NoConsumer { .. } | Obstacle::NoCredit { .. }));
                seen.extend(obstacles.iter().filter(|_| has_taker).map(first_word));
            }
            for (request, outcome) in entry.requests.iter().zip(&applied.outcomes) {
                if let Command::ChangeSchedule { change, .. } = &request.command
                    && applied.repeated.is_empty()
                {
                    let result = match outcome {
                        Ok(Reply::Occurred(occurrence)) => occurrence.result.name().to_owned(),
                        Ok(reply) => format!("{reply:?}"),
                        Err(Rejection::InvalidArgument { field, .. }) => format!("wrong {field}"),
                        Err(rejection) => first_word(rejection),
                    };
                    seen.insert(format!("{} {result}", first_word(change)));
                }
            }
        }
        for name in seen {
            *logs_with.entry(name).or_default() += 1;
        }
    }
    let expected = "RateLimit, GroupRateLimit, MaxLeased, Set Created(true), Set Created(false), Set ScheduleConflict, \
        Delete Done, Pause Done, Run published, Run pending, Advance Done, Advance published, \
        Advance pending, Advance duplicate, Advance unroutable, Advance refused, Advance wrong revision, \
        Advance wrong planned";
    for name in expected.split(", ") {
        assert!(logs_with.get(name) >= Some(&3), "{name}: {logs_with:#?}");
    }
}

/// Checks coverage: each kind of command succeeds in many logs.
#[test]
fn random_logs_do_every_command() {
    let mut runner = TestRunner::deterministic();
    let mut done: BTreeMap<String, usize> = BTreeMap::new();
    for _ in 0..200 {
        let log = log_of(&plan().new_tree(&mut runner).unwrap().current());
        let mut broker = StateMachine::new();
        for entry in log {
            let applied = entry.apply(&mut broker);
            let all = entry.requests.iter().zip(&applied.outcomes);
            let done_ones = all.filter(|(_, outcome)| changed_something(outcome));
            for (request, _) in done_ones {
                *done.entry(kind(&request.command)).or_default() += 1;
            }
        }
    }
    let rare: Vec<_> = done.iter().filter(|(_, times)| **times < 10).collect();
    assert!(rare.is_empty(), "{rare:?}");
    assert_eq!(done.len(), COMMANDS, "{done:?}");
}

/// Kinds of commands, and of operations for themselves.
const COMMANDS: usize = 29 + 5;

fn changed_something(outcome: &Outcome) -> bool {
    match outcome {
        Ok(Reply::Operated { results, .. }) => results.iter().any(Result::is_ok),
        Ok(Reply::Settled(settled)) => settled.iter().any(Result::is_ok),
        outcome => outcome.is_ok(),
    }
}

/// The name of a variant.
fn first_word(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}

fn kind(command: &Command) -> String {
    match command {
        Command::Operate { operation, .. } => format!("Operate {}", first_word(operation)),
        other => first_word(other),
    }
}

/// The messages of a publish that entered a queue.
fn taken(published: &Published) -> impl Iterator<Item = MessageId> {
    let Published { first, count, .. } = *published;
    let gone = |place| {
        let mut duplicates = published.duplicates.iter();
        published.unroutable.contains(&place) || duplicates.any(|duplicate| duplicate.place == place)
    };
    (0..count)
        .filter(move |place| !gone(*place))
        .map(move |place| MessageId {
            number: first.number + place,
            ..first
        })
}

// ----------------------------------------------- the observer finds what is wrong

/// One corruption of a correct broker's output, and the invariant that the checker must then report. The injection
/// returns false if there was nothing to change.
struct Anomaly {
    name: &'static str,
    found_as: &'static str,
    inject: fn(&mut Applied) -> bool,
}

const ANOMALIES: &[Anomaly] = &[
    Anomaly {
        name: "an attempt is left out",
        found_as: "I5",
        inject: |applied| {
            change(applied, |change| match change {
                Change::Leased { attempt, .. } => {
                    *attempt += 1;
                    true
                }
                _ => false,
            })
        },
    },
    Anomaly {
        name: "a grant has the number of an earlier one",
        found_as: "I9",
        inject: |applied| {
            change(applied, |change| match change {
                Change::Leased { grant, .. } if *grant > 1 => {
                    *grant -= 1;
                    true
                }
                _ => false,
            })
        },
    },
    Anomaly {
        name: "a message is given to two",
        found_as: "I3",
        inject: |applied| {
            let leased = applied
                .events
                .iter()
                .find(|event| matches!(event.change, Change::Leased { .. }));
            let Some(mut again) = leased.cloned() else {
                return false;
            };
            if let Change::Leased { grant, .. } = &mut again.change {
                *grant += 1_000_000;
            }
            applied.events.push(again);
            true
        },
    },
    Anomaly {
        name: "a delayed message comes at once",
        found_as: "I15",
        inject: |applied| {
            change(applied, |change| match change {
                Change::Published { delayed_until, .. } => delayed_until.take().is_some(),
                _ => false,
            })
        },
    },
    Anomaly {
        name: "a lease is cut short",
        found_as: "I9",
        inject: |applied| {
            change(applied, |change| match change {
                Change::Leased { until, .. } => {
                    *until = Timestamp(until.0 + 1);
                    true
                }
                _ => false,
            })
        },
    },
    Anomaly {
        name: "an acked message comes again",
        found_as: "I4",
        inject: |applied| {
            let is_ack = |change: &Change| {
                matches!(
                    change,
                    Change::Left {
                        removal: RemovalReason::Acked,
                        ..
                    }
                )
            };
            let Some(mut again) = applied.events.iter().find(|event| is_ack(&event.change)).cloned() else {
                return false;
            };
            again.change = Change::Due;
            applied.events.push(again);
            true
        },
    },
    Anomaly {
        name: "a stale settlement is answered as done",
        found_as: "I9",
        inject: |applied| {
            let settled = applied.outcomes.iter_mut().find_map(|outcome| match outcome {
                Ok(Reply::Settled(settled)) => {
                    settled.iter_mut().find(|one| **one == Err(Rejection::StaleLease))
                }
                _ => None,
            });
            let is_there = settled.is_some();
            if let Some(settled) = settled {
                *settled = Ok(quorate_core::outcome::Settled { leased_until: None });
            }
            is_there
        },
    },
    Anomaly {
        name: "one of an answer's messages did not enter",
        found_as: "I16",
        inject: |applied| {
            let [Ok(Reply::Published(published))] = &mut applied.outcomes[..] else {
                return false;
            };
            let fits = applied.repeated.is_empty() && published.count > 0;
            published.count += u32::from(fits);
            fits
        },
    },
    Anomaly {
        name: "a transaction is answered as refused and was done",
        found_as: "I18",
        inject: |applied| {
            let is_done = matches!(applied.outcomes[..], [Ok(Reply::Transacted { .. })]);
            let enters = |change: &Change| matches!(change, Change::Published { .. });
            if !is_done || !applied.events.iter().any(|event| enters(&event.change)) {
                return false;
            }
            applied.outcomes[0] = Err(Rejection::StaleLease);
            applied.repeated.is_empty()
        },
    },
];

const NOTHING: &str = "nothing";

fn change(applied: &mut Applied, change: impl FnMut(&mut Change) -> bool) -> bool {
    applied
        .events
        .iter_mut()
        .map(|event| &mut event.change)
        .any(change)
}

/// Tests the checker: each anomaly, injected into a correct log, is reported as the right violation.
#[test]
fn the_witness_refuses_each_anomaly() {
    let logs = fixed_logs(40);
    for Anomaly {
        name,
        found_as,
        inject,
    } in ANOMALIES
    {
        let found: Vec<String> = logs
            .iter()
            .filter_map(|log| find_injected(log, *inject))
            .collect();
        let right = |found: &&String| found.starts_with(&format!("{found_as}:"));
        // An exchange may bring messages to any number of queues, so not all is seen.
        let wrong = |found: &&String| !right(found) && *found != NOTHING;
        assert!(found.iter().any(|found| right(&found)), "{name}: {found:#?}");
        assert_eq!(
            found.iter().find(wrong),
            None,
            "{name} is taken for something else"
        );
    }
}

/// Tests the checker of grants: correct logs violate limits that are one lower than the broker's.
#[test]
fn grants_beyond_a_limit_are_found() {
    fn lower(count: &mut u32) {
        *count -= u32::from(*count > 1);
    }
    let logs = fixed_logs(100);
    let is_found = |name: &str, change| {
        let mut found = logs.iter().filter_map(|log| check_grants(log, change).err());
        found.any(|found| found.starts_with(name))
    };
    assert!(is_found("I28: queue", |settings| lower(&mut settings.rate_burst)));
    assert!(is_found("I28: group", |settings| lower(
        &mut settings.group_rate_burst
    )));
    assert!(is_found("I28: max_leased", |settings| lower(
        &mut settings.leased_max
    )));
}

/// Tests the checker of occurrences: it refuses a broker that publishes every advance.
#[test]
fn repeated_and_early_occurrences_are_found() {
    let published = |message| Event {
        message,
        queue: QueueId(1),
        queue_name: QueueName::new("a").unwrap(),
        change: Change::Published {
            exchange: None,
            delayed_until: None,
            dedup_id: String::new(),
        },
    };
    let find = |log: &Vec<Entry>| {
        let mut occurrences = Occurrences::default();
        log.iter().find_map(|entry| {
            let events = Vec::from_iter(entry.messages().map(|(id, ..)| published(id)));
            occurrences.see(entry, &events).err()
        })
    };
    let found = Vec::from_iter(fixed_logs(40).iter().filter_map(find));
    for name in ["I27: twice", "I27: early"] {
        assert!(
            found.iter().any(|found| found.starts_with(name)),
            "{name}: {found:#?}"
        );
    }
}

/// Injects an anomaly at the first place in a log where it fits, and returns the checker's finding.
fn find_injected(log: &[Entry], inject: fn(&mut Applied) -> bool) -> Option<String> {
    let (mut broker, mut observer) = (StateMachine::new(), Observer::default());
    let mut injected = false;
    for entry in log {
        let mut applied = entry.apply(&mut broker);
        if !injected {
            injected = inject(&mut applied);
        }
        if let Err(found) = observer.see(entry, &applied, &broker) {
            return Some(found);
        }
    }
    injected.then(|| NOTHING.to_owned())
}
