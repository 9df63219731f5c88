//! Rate limits under load, over many groups, under policies and with extreme values. `tests/scripts/rate_limits` has
//! the basic rules.

use std::ops::Range;

use quorate_core::browse::Obstacle;
use quorate_core::command::{
    Command, NewMessage, Publish, RoutingFields, SettingsPatch, Settlement, Verdict,
};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis};
use quorate_core::limits::{DUE_PER_ENTRY_MAX, IDLE_GROUPS_MAX, RATE_COUNT_MAX, RATE_PERIOD_MAX};
use quorate_core::outcome::Rejection;
use quorate_core::policy::PolicyKind;
use quorate_core::rate_limit::Rate;

use super::policies::policy;
use crate::log::{Log, attach, patch, queue, subscribe};
use crate::support;

fn rate(text: &str) -> Option<Rate> {
    Rate::parse(text).unwrap()
}

/// One message for each group.
fn publish(groups: impl IntoIterator<Item = impl ToString>) -> Command {
    let messages = groups.into_iter().map(|group| NewMessage {
        routing_fields: Some(Box::new(RoutingFields {
            group: group.to_string(),
            ..RoutingFields::default()
        })),
        ..NewMessage::default()
    });
    Command::Publish(Publish::to_queue(queue("jobs"), messages.collect()))
}

fn ack(leases: &[Leased]) -> Command {
    let ack = |leased: &Leased| Settlement {
        token: leased.token,
        verdict: Verdict::Ack,
    };
    Command::Settle {
        settlements: leases.iter().map(ack).collect(),
    }
}

fn consume() -> Command {
    subscribe(ConsumerId(1), "jobs", 1_000, false)
}

fn update(settings: SettingsPatch) -> Command {
    Command::UpdateQueue {
        name: queue("jobs"),
        settings: Box::new(settings),
    }
}

impl Log {
    /// As [`Log::run`], without a snapshot.
    fn run_quickly(&mut self, command: Command) -> Vec<Leased> {
        let applied = support::apply(&mut self.broker, self.now, command);
        assert!(applied.outcomes[0].is_ok(), "{:?}", applied.outcomes);
        support::deliveries(applied)
    }

    /// Each of these groups gets one message, which the consumer acks.
    fn use_groups(&mut self, groups: Range<u64>) {
        for groups in Vec::from_iter(groups).chunks(1_000) {
            let leases = self.run_quickly(publish(groups));
            assert_eq!(leases.len(), groups.len());
            self.run_quickly(ack(&leases));
        }
    }
}

#[test]
fn the_default_burst_reaches_the_rate_when_entries_are_late() {
    for text in ["1/min", "1/s", "10/s", "20/s", "333/s", "5000/s"] {
        for lateness_ms in [0, 2, 5] {
            let of_queue = patch!(rate_limit: rate(text), group_concurrency: 1_000);
            let of_group = patch!(group_rate_limit: rate(text), group_concurrency: 1_000);
            for settings in [of_queue, of_group] {
                let per_second = rate(text).unwrap().per_second();
                let share = deliveries_per_second(settings, lateness_ms) / per_second;
                assert!(
                    (0.95..=1.001).contains(&share),
                    "{text}, {lateness_ms} ms late: {share}"
                );
            }
        }
    }
}

/// The rate at which a backlog is delivered after the first burst, if each entry is this late for its deadline.
fn deliveries_per_second(settings: SettingsPatch, lateness_ms: u64) -> f64 {
    let mut log = Log::new();
    log.declare("jobs", settings);
    log.run_quickly(publish(["one"; 1_000]));
    let mut leases = log.run_quickly(consume());
    let (start, mut delivered) = (log.now, 0);
    for _ in 0..200 {
        log.run_quickly(publish(vec!["one"; leases.len()]));
        log.run_quickly(ack(&leases));
        log.now = log.broker.next_deadline().unwrap().0 + lateness_ms;
        leases = log.run_quickly(Command::Tick);
        delivered += leases.len();
    }
    delivered as f64 * 1_000.0 / (log.now - start) as f64
}

#[test]
fn a_throttled_group_with_a_backlog_blocks_no_other() {
    let mut log = Log::new();
    log.declare("jobs", patch!(group_rate_limit: rate("1/min")));
    log.run(publish(["noisy"; 1_000]));
    let first = log.run(consume());
    assert_eq!(log.settle(&first, &Verdict::Ack), []);
    log.use_groups(0..2_000);
    assert_eq!(log.run(publish(["", "", "noisy"])).len(), 2);
    assert_eq!(log.counts("jobs").ready, 1_000);
}

#[test]
fn a_throttled_suspect_waits_for_its_token_and_others_pass_it() {
    let mut log = Log::new();
    log.declare(
        "jobs",
        patch!(group_rate_limit: rate("1/min"), deliveries_max: 2, backoff_initial: Millis(0)),
    );
    log.run(publish(["crashes"]));
    let suspect = log.run(consume())[0].message;
    log.end_session(|session, epoch| Command::AbortSession { session, epoch });
    log.run(attach());
    assert_eq!(log.run(consume()), []);
    let obstacles = log.broker.explain(&queue("jobs")).unwrap();
    assert!(
        matches!(obstacles[..], [Obstacle::GroupRateLimit { messages: 1, .. }]),
        "{obstacles:?}"
    );

    let other = log.run(publish(["other"]));
    assert_eq!(other.len(), 1);
    assert_eq!(log.settle(&other, &Verdict::Ack), []);
    log.now += 60_000;
    assert_eq!(log.run(Command::Tick)[0].message, suspect);
}

#[test]
fn idle_groups_leave_no_state() {
    /// The counters of the queue and the broker take more digits.
    const COUNTER_BYTES: usize = 32;
    let groups = 3 * DUE_PER_ENTRY_MAX;
    let mut log = Log::new();
    log.declare(
        "jobs",
        patch!(group_rate_limit: rate("1/min"), group_rate_burst: 2),
    );
    log.run(consume());
    let size = |log: &Log| support::image(&log.broker).len();
    let before = size(&log);
    for end in [Command::Tick, update(patch!(group_rate_limit: None))] {
        log.use_groups(0..groups as u64);
        assert_eq!(log.counts("jobs").groups, 0);
        assert!(size(&log) > before + groups);
        if end == Command::Tick {
            log.now += 60_000;
        }
        for _ in 0..3 {
            log.run(end.clone());
        }
        assert_eq!(log.broker.next_deadline(), None);
        assert!(
            size(&log) <= before + COUNTER_BYTES,
            "{before}, then {}",
            size(&log)
        );
    }
}

#[test]
#[ignore = "long"]
fn too_many_idle_groups_refuse_publishes_until_their_buckets_are_full() {
    let mut log = Log::new();
    log.declare("jobs", patch!(group_rate_limit: rate("1/min")));
    log.run(consume());
    log.use_groups(0..IDLE_GROUPS_MAX);
    let refused = support::apply(&mut log.broker, log.now, publish(["new"])).outcomes;
    assert!(
        matches!(refused[0], Err(Rejection::QueueFull { .. })),
        "{refused:?}"
    );
    log.now += 60_000;
    assert_eq!(log.run_quickly(publish(["new"])).len(), 1);
}

#[test]
fn the_stricter_of_a_declared_limit_and_a_policy_applies() {
    let all = |text, count| patch!(rate_limit: rate(text), rate_burst: count, group_rate_limit: rate(text), group_rate_burst: count, leased_max: count);
    for kind in [PolicyKind::Regular, PolicyKind::Operator] {
        for (declared, of_policy, expected) in [
            (all("2/s", 3), all("100/min", 2), all("100/min", 2)),
            (all("100/min", 2), all("2/s", 3), all("100/min", 2)),
            (all("2/s", 2), all("100/min", 3), all("100/min", 2)),
            (
                all("1/min", 0),
                all("100/s", 50),
                patch!(rate_burst: 0, group_rate_burst: 0),
            ),
            (all("1000/s", 0), all("2000/s", 50), all("1000/s", 50)),
            (all("2/s", 2), all("none", 0), all("2/s", 2)),
            (all("none", 0), all("2/s", 2), all("2/s", 2)),
        ] {
            let mut log = Log::new();
            log.declare("jobs", declared.clone());
            let mut policy = policy("p", "", of_policy);
            policy.id.kind = kind;
            let id = log.set(policy);
            assert_eq!(log.settings("jobs").patched(&expected), *log.settings("jobs"));
            log.run(Command::ClearPolicy(id));
            assert_eq!(log.settings("jobs").patched(&declared), *log.settings("jobs"));
        }
    }
}

#[test]
fn a_policy_throttles_a_running_queue_and_its_clear_releases_the_backlog() {
    let mut log = Log::new();
    log.declare("jobs", patch!());
    log.run(consume());
    let id = log.set(policy("p", "", patch!(rate_limit: rate("1/min"))));
    assert_eq!(log.run(publish([""; 5])).len(), 1);
    log.set(policy("p", "", patch!(rate_limit: rate("2/min"))));
    assert_eq!(log.counts("jobs").leased, 1);
    assert_eq!(log.run(Command::ClearPolicy(id)).len(), 4);
}

#[test]
fn any_limit_can_follow_any_other_at_any_time() {
    let mut extremes = Vec::new();
    for count in [1, RATE_COUNT_MAX] {
        for per in [Millis(1), RATE_PERIOD_MAX] {
            let rate = Some(Rate { count, per });
            extremes.extend([0, 1, RATE_COUNT_MAX].map(|burst| {
                patch!(rate_limit: rate, rate_burst: burst, group_rate_limit: rate, group_rate_burst: burst, leased_max: u32::MAX, group_concurrency: 9)
            }));
        }
    }
    for first in &extremes {
        for second in &extremes {
            let mut log = Log::new();
            log.declare("jobs", first.clone());
            log.run(consume());
            for now in [1_000, 1_001, u64::MAX / 4, u64::MAX] {
                let has_waited = now - log.now > RATE_PERIOD_MAX.0;
                log.now = now;
                let mut leases = log.run(publish(["one"; 3]));
                assert!(!has_waited || !leases.is_empty(), "{first:?}");
                for settings in [second, first] {
                    leases.extend(log.run(update(settings.clone())));
                }
                log.settle(&leases, &Verdict::Ack);
                assert!(log.broker.next_deadline().is_none_or(|at| at > log.broker.now()));
            }
        }
    }
}

#[test]
fn limits_out_of_bounds_are_refused_wherever_they_are_set() {
    let mut log = Log::new();
    log.declare(
        "jobs",
        patch!(rate_limit: rate("1/s"), group_rate_limit: rate("1/s")),
    );
    let mut wrong = vec![
        ("rate_burst", patch!(rate_burst: RATE_COUNT_MAX + 1)),
        ("group_rate_burst", patch!(group_rate_burst: u32::MAX)),
    ];
    for (count, per) in [
        (0, 1),
        (1, 0),
        (u32::MAX, 1),
        (1, RATE_PERIOD_MAX.0 + 1),
        (1, u64::MAX),
    ] {
        let rate = Some(Rate {
            count,
            per: Millis(per),
        });
        wrong.push(("rate_limit", patch!(rate_limit: rate)));
        wrong.push(("group_rate_limit", patch!(group_rate_limit: rate)));
    }
    for (name, settings) in wrong {
        for command in [
            Command::DeclareQueue {
                name: queue("new"),
                settings: Box::new(settings.clone()),
            },
            Command::SetPolicy(Box::new(policy("p", "", settings.clone()))),
            update(settings),
        ] {
            let outcome = log.outcome(command);
            assert!(
                matches!(&outcome, Err(Rejection::InvalidArgument { field, .. }) if field == name),
                "{name}: {outcome:?}"
            );
        }
    }
}
