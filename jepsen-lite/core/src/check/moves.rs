//! I40: moves of queues between placements lose, double and reorder nothing, and end.
//!
//! Log positions and cluster times belong to one Raft group, so these checks use only keys, message ids, fences and the
//! harness's clock. The history shows the moves in [`Mark::MOVE`] markers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Finding, Violation};
use crate::audit::Audit;
use crate::history::{Delivery, History, Mark, Outcome, Publish, STALE_LEASE};
use crate::view::Counts;

/// By how much a delay or a lease may end early, because two groups' offsets to wall time differ.
const TIME_TOLERANCE: Duration = Duration::from_millis(300);

/// Whether the run's queues may have moved.
#[must_use]
pub fn has_moves(history: &History) -> bool {
    history.marks.iter().any(|mark| mark.name == Mark::MOVE)
}

/// Counts the steps of moves in the root's log, including those of the moves that binds began.
#[must_use]
pub fn evidence(audit: &Audit) -> [(&'static str, u64); 4] {
    let (mut done, mut undone, mut restarted, mut leases, mut is_copying) = (0, 0, 0, 0, false);
    for request in audit
        .entries()
        .flat_map(|it| &it.requests)
        .filter(|it| it.is_done())
    {
        match request.kind.as_str() {
            "copy-move" => restarted += u64::from(std::mem::replace(&mut is_copying, true)),
            "switch-move" => (done, leases, is_copying) = (done + 1, leases + request.leases, false),
            "cancel-move" => (undone, is_copying) = (undone + 1, false),
            _ => {}
        }
    }
    [
        ("moves_done", done),
        ("moves_undone", undone),
        ("copies_restarted", restarted),
        ("leases_moved", leases),
    ]
}

/// A key has one message id, and the drained queues have taken and acked as many messages as there are keys. A doubled
/// message keeps its id, so only the counts show it if one of its copies is never received.
#[must_use]
pub fn nothing_is_doubled(history: &History, drained: &BTreeMap<String, Counts>) -> Vec<Violation> {
    let mut finding = Finding::new("a publish is enqueued once");
    let keys = BTreeSet::from_iter(history.deliveries.iter().filter_map(|it| it.key)).len() as u64;
    let sum = |of: fn(&Counts) -> u64| drained.values().map(of).sum::<u64>();
    let taken = sum(|it| it.published).saturating_sub(sum(|it| it.dead_lettered));
    let acked = sum(|it| it.acked);
    if !drained.is_empty() && (taken, acked) != (keys, keys) {
        finding.add(format!(
            "{taken} messages were enqueued and {acked} acked, and {keys} different ones came out"
        ));
    }
    [super::nothing_is_published_twice(history), finding.0].concat()
}

/// A group's messages are first delivered in the order in which one publisher sent them, and after those that were confirmed
/// before they were sent. For queues with a group concurrency of one.
#[must_use]
pub fn groups_stay_in_order(history: &History) -> Vec<Violation> {
    let mut finding = Finding::new("a group's first deliveries are in order");
    let confirmed = history.publishes.iter().filter(|it| it.outcome.is_done());
    let confirmed = BTreeMap::from_iter(confirmed.map(|it| (it.key, it)));
    let mut groups = BTreeMap::<_, BTreeMap<u64, &Publish>>::new();
    for leases in history.leases_by_place().values() {
        let first = leases[0];
        if let (Some(group), Some(publish)) = (&first.group, first.key.and_then(|key| confirmed.get(&key))) {
            (groups.entry((&first.queue, group)).or_default()).insert(first.fence, publish);
        }
    }
    for ((queue, group), by_fence) in groups {
        for (fence, late) in &by_fence {
            let has_overtaken =
                |it: &&Publish| late.answered < it.invoked || late.process == it.process && late.key < it.key;
            if let Some(early) = by_fence.range(..fence).map(|(_, it)| *it).find(has_overtaken) {
                finding.add(format!(
                    "{group} of {queue} got publish {} before {}",
                    early.key, late.key
                ));
            }
        }
    }
    finding.0
}

/// The order of a message's fences is that of its leases: only the lowest is a first delivery, attempts do not decrease,
/// and no lease is settled after one with a higher fence was received.
#[must_use]
pub fn fences_grow(history: &History) -> Vec<Violation> {
    let mut finding = Finding::new("a message's fences grow");
    for leases in history.leases_by_place().values() {
        for pair in leases.windows(2) {
            let [lease, next] = pair else { continue };
            if !next.redelivered || next.attempt < lease.attempt {
                finding.add(format!(
                    "{} has the lease {}, which cannot follow {}",
                    next.message, next.token, lease.token
                ));
            }
        }
    }
    [super::a_stale_token_is_refused(history), finding.0].concat()
}

/// A pulled lease is not stale before its time unless it may have been settled, and no message comes before its delay ends.
///
/// A node releases the leases of a call whose client has gone, and a retry of that call still returns them. Only the logs show
/// such retries.
#[must_use]
pub fn leases_and_delays_last(history: &History, audit: &Audit) -> Vec<Violation> {
    let mut finding = Finding::new("leases and delays outlast a move");
    let settles = history.settles_by_token();
    let pulled_at = |lease: &Delivery| {
        let pulls = history.receives.iter();
        let pulls = pulls.filter(|it| it.process == lease.process && it.answered <= lease.received);
        pulls.map(|it| it.invoked).max()
    };
    let requests = audit
        .groups()
        .flat_map(Audit::entries)
        .flat_map(|it| &it.requests);
    let repeated = BTreeSet::from_iter(
        requests
            .filter(|it| it.repeats.is_some())
            .flat_map(|it| &it.leased),
    );
    for lease in history
        .leases()
        .filter(|it| it.ends_by_time && !repeated.contains(&it.token))
    {
        if let Some([settle]) = settles.get(lease.token.as_str()).map(Vec::as_slice)
            && matches!(&settle.outcome, Outcome::Refused(Some(reason)) if reason == STALE_LEASE)
            && let Some(since) = pulled_at(lease)
            && settle.answered + TIME_TOLERANCE < since + Duration::from_millis(lease.lease_ms)
        {
            finding.add(format!(
                "{} was pulled at {since:?} for {} ms, and stale at {:?}",
                lease.token, lease.lease_ms, settle.answered
            ));
        }
    }
    let due_at = |it: &Publish| Some((it.key, it.invoked + Duration::from_millis(it.delay_ms?)));
    let due_at = BTreeMap::from_iter(history.publishes.iter().filter_map(due_at));
    for lease in history.leases() {
        if let Some(due_at) = lease.key.and_then(|key| due_at.get(&key))
            && lease.received + TIME_TOLERANCE < *due_at
        {
            finding.add(format!(
                "{} was due at {due_at:?}, and came at {:?}",
                lease.message, lease.received
            ));
        }
    }
    finding.0
}

/// No move is running when the operator looks for the last time. It looks until none is, or its time is up.
#[must_use]
pub fn every_move_ends(history: &History) -> Vec<Violation> {
    let mut finding = Finding::new("a move finishes or is undone");
    if let Some(mark) = history.marks.iter().rfind(|it| it.name == Mark::MOVE)
        && let Some(id) = mark.index
    {
        finding.add(format!("move {id} has been running since {:?}", mark.at));
    }
    finding.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{MessageId, Receive, Settle};
    use crate::judge::judge;
    use crate::run::{Facts, Run};

    type Change = fn(&mut Run);

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn mark(name: &str, index: Option<u64>) -> Mark {
        Mark {
            name: name.to_owned(),
            index,
            ..Mark::default()
        }
    }

    fn id(key: u64) -> MessageId {
        MessageId::of(["9-0", "s1:2-0"][usize::from(key == 2)])
    }

    fn lease(key: u64, fence: u64, seconds: u64) -> Delivery {
        Delivery {
            message: id(key),
            key: Some(key),
            group: Some("g".to_owned()),
            token: fence.to_string(),
            fence,
            attempt: 1,
            redelivered: fence == 256,
            received: at(seconds),
            lease_ms: 9_000,
            ends_by_time: true,
            ..Delivery::default()
        }
    }

    fn ack(fence: u64, seconds: u64) -> Settle {
        Settle {
            token: fence.to_string(),
            invoked: at(seconds),
            answered: at(seconds),
            outcome: Outcome::Done(()),
            ..Settle::default()
        }
    }

    /// Two messages of a group are published before and after a move. The first is leased in both Raft groups.
    fn run() -> Run {
        let publish = |key| Publish {
            key,
            outcome: Outcome::Done(id(key)),
            ..Publish::default()
        };
        let moves = [Some(5), None].map(|id| mark(Mark::MOVE, id));
        let counts = Counts {
            published: 2,
            acked: 2,
            ..Counts::default()
        };
        let schedule = r#"{"name":"","seed":1,"nodes":3,"load_ms":1,"heal_ms":1,"workload":{"name":"moves"},"steps":[]}"#;
        Run {
            schedule: serde_json::from_str(schedule).expect("it is a schedule"),
            history: History {
                publishes: vec![publish(1), publish(2)],
                receives: vec![Receive::default()],
                deliveries: vec![lease(1, 7, 1), lease(1, 256, 2), lease(2, 512, 4)],
                settles: vec![ack(256, 3), ack(512, 5)],
                marks: [&moves[..], &[mark(Mark::DRAINED, None)]].concat(),
                ..History::default()
            },
            facts: Facts {
                counts: [(String::new(), counts)].into(),
                ..Facts::default()
            },
            audit: Audit::default(),
            effects: Vec::new(),
            sights: Vec::new(),
        }
    }

    /// The names of the checks of I40 that fail.
    fn failed(change: Change) -> Vec<String> {
        let mut run = run();
        change(&mut run);
        let findings = judge(&run).findings.into_iter();
        let failed = findings.filter(|it| it.invariant == "I40" && it.violations > 0);
        failed.map(|it| it.name).collect()
    }

    #[test]
    fn each_fault_of_a_move_fails_its_check() {
        assert_eq!(failed(|_| {}), [""; 0]);
        let faults: [(&str, Change); 11] = [
            ("moves lose nothing", |run| drop(run.history.deliveries.pop())),
            ("moves double nothing", |run| {
                run.history.deliveries[0].message = MessageId::of("s1:1-0");
            }),
            ("moves double nothing", |run| {
                run.facts.counts.values_mut().for_each(|it| it.published += 1);
            }),
            ("acks are final across moves", |run| {
                run.history.deliveries.push(lease(1, 768, 6));
            }),
            ("groups stay in order", |run| run.history.deliveries[2].fence = 6),
            ("groups stay in order", |run| {
                (run.history.publishes[0].process, run.history.publishes[0].invoked) = (1, at(1));
            }),
            ("fences grow across moves", |run| {
                run.history.deliveries[0].fence = 300;
            }),
            ("fences grow across moves", |run| {
                run.history.deliveries[0].attempt = 2;
            }),
            ("leases and delays last", |run| {
                run.history.settles[1].outcome = Outcome::Refused(Some(STALE_LEASE.to_owned()));
            }),
            ("leases and delays last", |run| {
                run.history.publishes[1].delay_ms = Some(5_000);
            }),
            ("moves end", |run| {
                run.history.marks.push(mark(Mark::MOVE, Some(8)));
            }),
        ];
        for (number, (check, fault)) in faults.into_iter().enumerate() {
            let failed = failed(fault);
            assert!(failed.iter().any(|it| it == check), "fault {number}: {failed:?}");
        }
    }
}
