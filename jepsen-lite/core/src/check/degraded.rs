//! I43 and I44: a degraded part stops no healthy majority, and readiness follows progress.
//!
//! They apply to the workload `probes`, whose clients publish all the time. The name of a queue tells the node of its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Finding;
use super::placed::{Checked, shards};
use crate::body;
use crate::cluster::{Done, Effect};
use crate::history::{History, NEVER, Publish};
use crate::run::{Run, StatusSample};
use crate::schedule::Fault;

/// The workload.
pub const WORKLOAD: &str = "probes";
/// The queue of the publisher that offers more than the cluster can take.
pub const FLOOD: &str = "flood";

const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
const UNREADY_WITHIN: Duration = Duration::from_secs(10);
/// A node may be ready this long before its clients notice, because they pause between their attempts.
const NOTICED_WITHIN: Duration = Duration::from_secs(1);
/// A node is healthy while its flushes, its packets and its turns on the CPU are at most this late, in milliseconds.
const HEALTHY_DELAY_MS: u64 = 500;
/// And while its links carry this many bytes a second.
const HEALTHY_RATE: u64 = 100_000;
/// A node that starts is healthy if a look-up takes at most this many milliseconds.
const HEALTHY_LOOKUP_MS: u64 = 2_000;

/// A time in which no fault begins or ends.
struct Period<'a> {
    from: Duration,
    until: Duration,
    /// The faults that last, with their places in the schedule.
    faults: Vec<(usize, &'a Effect)>,
    unhealthy: BTreeSet<usize>,
}

/// The queue of the clients that stay on a node. Without a node, that of the native clients, which follow the leader.
#[must_use]
pub fn queue_of(purpose: &str, node: Option<usize>) -> String {
    node.map_or_else(|| purpose.to_owned(), |node| format!("{purpose}-node-{node}"))
}

fn node_of(queue: &str) -> Option<usize> {
    queue.rsplit_once("-node-")?.1.parse().ok()
}

/// I43: while a majority is healthy, each of its clients gets a confirm in time, from each shard. Also returns a line with the
/// longest pause of each period.
#[must_use]
pub fn healthy_majority_confirms(run: &Run) -> (Checked, Vec<String>) {
    let (mut finding, mut checked) = (Finding::new("a healthy majority confirms"), 0);
    let (waits, mut pauses) = (waits(&run.history), Vec::new());
    let has_shards = !shards(&run.history).is_empty();
    let voters = run.schedule.nodes.min(if has_shards { 3 } else { usize::MAX });
    for period in periods(run) {
        let (mut longest, mut late) = (BTreeMap::new(), BTreeMap::new());
        for &(publish, confirmed) in &waits {
            let (from, until) = (publish.invoked.max(period.from), confirmed.min(period.until));
            let Some(pause) = until.checked_sub(from) else {
                continue;
            };
            let is_healthy = 2 * period.unhealthy.len() < voters
                && node_of(&publish.queue).is_none_or(|node| !period.unhealthy.contains(&node));
            let known: &mut Duration = longest.entry(is_healthy).or_default();
            *known = pause.max(*known);
            checked += u64::from(is_healthy);
            if is_healthy
                && pause > CONFIRM_WITHIN
                && pause > CONFIRM_WITHIN + period.transfer_time(&run.history, from, has_shards)
            {
                late.entry(&publish.queue).or_insert((from, pause));
            }
        }
        let name = period.name(run);
        for (queue, (from, pause)) in late {
            finding.add(format!(
                "{name}: a client of {queue} had no confirm for {pause:.1?} from {from:.1?}"
            ));
        }
        let of = |is_healthy| {
            longest
                .get(&is_healthy)
                .map_or("-".to_owned(), |it| format!("{:.1} s", it.as_secs_f64()))
        };
        pauses.push(format!(
            "{name}: longest pause {} on the healthy majority, {} elsewhere",
            of(true),
            of(false)
        ));
    }
    ((checked, finding.0), pauses)
}

/// I44: a node whose publishers get no confirm, or whose consumers get none of the messages that wait, is not ready. While
/// any such clients are stalled, or the native ones, the nodes report a problem. A node may stay ready while it waits for bodies that
/// need seconds on their link.
#[must_use]
pub fn stalled_nodes_are_not_ready(run: &Run) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a stalled node is not ready"), 0);
    let (history, looks, periods) = (&run.history, looks(run), periods(run));
    let has_shards = !shards(history).is_empty();
    let waits_for_bytes = |from: Duration, at: Duration| {
        let mut during = periods.iter().filter(|it| it.from <= at && from < it.until);
        during.any(|it| it.transfer_time(history, from, has_shards) >= CONFIRM_WITHIN)
    };
    for node in (0..run.schedule.nodes).map(Some).chain([None]) {
        let publishes = Vec::from_iter(history.publishes.iter().filter(|it| node_of(&it.queue) == node));
        let confirmed = publishes.iter().filter(|it| it.outcome.is_done());
        let confirms = BTreeSet::from_iter(confirmed.clone().map(|it| it.answered));
        let deliveries = history.deliveries.iter().filter(|it| node_of(&it.queue) == node);
        let receipts = BTreeSet::from_iter(deliveries.clone().map(|it| it.received));
        let delivered = BTreeMap::from_iter(deliveries.rev().map(|it| (it.key, it.received)));
        let mut was_wrong = false;
        for &(asked, answered, samples) in &looks {
            let Some(from) = asked.checked_sub(UNREADY_WITHIN) else {
                continue;
            };
            let is_silent =
                |times: &BTreeSet<_>| times.range(from..=answered + NOTICED_WITHIN).next().is_none();
            // Only small messages have a consumer during the load.
            let is_waiting = |it: &&&Publish| {
                it.answered <= from
                    && !body::is_large(it.key)
                    && delivered.get(&Some(it.key)).is_none_or(|at| *at > answered)
            };
            let lacks = if is_silent(&confirms) && publishes.iter().any(|it| it.invoked <= from) {
                "confirm"
            } else if node.is_some() && is_silent(&receipts) && confirmed.clone().any(|it| is_waiting(&it)) {
                "delivery"
            } else {
                was_wrong = false;
                continue;
            };
            checked += 1;
            let is_ready =
                samples.iter().any(|it| Some(it.node) == node && it.ready) && !waits_for_bytes(from, asked);
            let is_wrong = is_ready || samples.iter().all(|it| it.ready && it.findings.is_empty());
            if is_wrong && !was_wrong {
                finding.add(match node {
                    Some(node) => format!(
                        "node {node} is ready at {answered:.1?}, and its clients have had no {lacks} for 10 s"
                    ),
                    None => format!(
                        "status is healthy at {answered:.1?}, and native clients have had no confirm for 10 s"
                    ),
                });
            }
            was_wrong = is_wrong;
        }
    }
    (checked, finding.0)
}

/// I44: while all nodes are healthy and the flood or a large message has waited for seconds, some node is ready.
#[must_use]
pub fn overload_leaves_a_node_ready(run: &Run) -> Checked {
    let (mut finding, mut checked) = (Finding::new("overload leaves a node ready"), 0);
    let mut flood = waits(&run.history);
    flood.retain(|(publish, _)| publish.queue == FLOOD || body::is_large(publish.key));
    let periods = periods(run);
    for (_, at, samples) in looks(run) {
        let is_late = |(publish, confirmed): &(&Publish, Duration)| {
            (publish.invoked + CONFIRM_WITHIN..*confirmed).contains(&at)
        };
        let is_healthy = |it: &Period<'_>| (it.from..it.until).contains(&at) && it.unhealthy.is_empty();
        if flood.iter().any(is_late) && periods.iter().any(is_healthy) {
            checked += 1;
            if !samples.iter().any(|it| it.ready) {
                finding.add(format!("no node is ready at {at:.1?}, under overload alone"));
            }
        }
    }
    (checked, finding.0)
}

/// Each publish, and when its client had a confirm for it or for a later one of its group.
fn waits(history: &History) -> Vec<(&Publish, Duration)> {
    let mut publishes = Vec::from_iter(&history.publishes);
    publishes.sort_by_key(|it| it.invoked);
    let (mut next, mut waits) = (BTreeMap::new(), Vec::new());
    for publish in publishes.into_iter().rev() {
        let confirmed = next.entry((publish.process, &publish.group)).or_insert(NEVER);
        if publish.outcome.is_done() {
            *confirmed = publish.answered.min(*confirmed);
        }
        waits.push((publish, *confirmed));
    }
    waits.reverse();
    waits
}

/// The polls of all nodes before the final heal, each with the times between which the nodes answered.
fn looks(run: &Run) -> Vec<(Duration, Duration, &[StatusSample])> {
    let at = |look: &[StatusSample]| Duration::from_millis(look[0].at_ms);
    let all = Vec::from_iter(run.sights.chunk_by(|one, next| one.at_ms == next.at_ms));
    let looks = all.windows(2).map(|pair| (at(pair[0]), at(pair[1]), pair[1]));
    let end = end(run);
    looks.take_while(|(_, at, _)| *at < end).collect()
}

fn end(run: &Run) -> Duration {
    let heal = run.history.marks.iter().find(|mark| mark.name == "heal");
    heal.map_or(Duration::ZERO, |mark| mark.at)
}

fn periods(run: &Run) -> Vec<Period<'_>> {
    let effects = run.effects.iter().enumerate();
    let effects = effects.filter(|(_, it)| it.fault.lasts() && !matches!(it.state, Done::Skipped(_)));
    let span = |it: &Effect| [it.from_ms, it.until_ms.unwrap_or(u64::MAX)].map(Duration::from_millis);
    let changes = effects.clone().flat_map(|(_, it)| span(it));
    let changes = BTreeSet::from_iter(changes.chain([NEVER]).map(|at| at.min(end(run))));
    let period = |(&from, &until): (&Duration, &Duration)| {
        let begun = effects.clone().filter(|(_, it)| span(it)[0] <= from);
        let faults = Vec::from_iter(begun.clone().filter(|(_, it)| span(it)[1] > from));
        // A node that has started while its names do not resolve knows no addresses.
        let lacks_names = |killed: &Effect| {
            killed.fault == Fault::Kill
                && faults.iter().any(|(_, names)| {
                    matches!(names.fault, Fault::SlowNames { ms } if ms > HEALTHY_LOOKUP_MS)
                        && names.from_ms <= killed.from_ms
                })
        };
        let unhealthy =
            begun.filter(|(_, it)| span(it)[1] > from && !leaves_healthy(&it.fault) || lacks_names(it));
        Period {
            from,
            until,
            unhealthy: unhealthy.flat_map(|(_, it)| it.nodes.iter().copied()).collect(),
            faults,
        }
    };
    changes.iter().zip(changes.iter().skip(1)).map(period).collect()
}

/// Whether the targets must go on serving, because the resource is only slow, or is optional.
fn leaves_healthy(fault: &Fault) -> bool {
    match *fault {
        Fault::Throttle { bytes_per_second } => bytes_per_second >= HEALTHY_RATE,
        Fault::SlowSync { ms } | Fault::SlowRead { ms } | Fault::Starve { ms } => ms <= HEALTHY_DELAY_MS,
        Fault::Filter { delay_ms, .. } => delay_ms.is_some_and(|ms| 2 * ms <= HEALTHY_DELAY_MS),
        Fault::SlowCpu { .. } | Fault::SlowNames { .. } | Fault::SlowLogReader { .. } => true,
        _ => false,
    }
}

impl Period<'_> {
    /// The time that the slowest healthy link needs for the bodies that are under way in the first seconds of a pause. A body
    /// crosses it twice if a node forwards it.
    fn transfer_time(&self, history: &History, from: Duration, has_shards: bool) -> Duration {
        let rates = self.faults.iter().filter_map(|(_, it)| match it.fault {
            Fault::Throttle { bytes_per_second } if leaves_healthy(&it.fault) => Some(bytes_per_second),
            _ => None,
        });
        let Some(rate) = rates.min() else {
            return Duration::ZERO;
        };
        let times = history.publishes.iter().filter_map(|it| {
            let crossings = 1 + u64::from(has_shards || node_of(&it.queue).is_some());
            let time = Duration::from_micros(crossings * body::len(it.key) * 1_000_000 / rate);
            // A slow follower may still receive a body that is confirmed.
            let is_under_way =
                it.invoked < from + CONFIRM_WITHIN && it.answered.max(it.invoked + time) > from;
            (is_under_way && !it.outcome.is_refused()).then_some(time)
        });
        times.sum()
    }

    fn name(&self, run: &Run) -> String {
        let faults = self.faults.iter().map(|&(place, effect)| {
            let target = run
                .schedule
                .steps
                .get(place)
                .map(|step| format!("{:?} ", step.target));
            format!(
                "{:?} on {}{:?}",
                effect.fault,
                target.unwrap_or_default(),
                effect.nodes
            )
        });
        let faults = Vec::from_iter(faults).join(" and ");
        let faults = if faults.is_empty() { "no fault" } else { &faults };
        format!("{} to {} s, {faults}", self.from.as_secs(), self.until.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::audit::Audit;
    use crate::history::{Delivery, Mark, MessageId, Outcome};
    use crate::run::Facts;

    const STUCK: Fault = Fault::SlowSync { ms: 60_000 };
    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// For 40 s, a client of each of three nodes and a native one publish and receive a message a second, and all nodes are ready. The
    /// fault lasts from 10 to 30 s.
    fn run(fault: Fault, nodes: &[usize]) -> Run {
        let mut history = History::default();
        let mut sights = Vec::new();
        for second in 0..40 {
            for (process, node) in (0..).zip([Some(0), Some(1), Some(2), None]) {
                let (queue, key) = (queue_of("probe", node), 4 * second + u64::from(process));
                history.deliveries.push(Delivery {
                    queue: queue.clone(),
                    key: Some(key),
                    received: at(second),
                    ..Delivery::default()
                });
                history.publishes.push(Publish {
                    process,
                    queue,
                    key,
                    invoked: at(second),
                    answered: at(second),
                    outcome: Outcome::Done(MessageId::of("1-0")),
                    ..Publish::default()
                });
                sights.extend(node.map(|node| StatusSample {
                    at_ms: 1_000 * second,
                    node,
                    ready: true,
                    ..StatusSample::default()
                }));
            }
        }
        history.marks.push(Mark {
            at: at(39),
            name: "heal".to_owned(),
            ..Mark::default()
        });
        Run {
            schedule: serde_json::from_str(include_str!("../../../scenarios/none.json")).expect("a schedule"),
            history,
            audit: Audit::default(),
            effects: vec![Effect::of(fault, nodes, 10_000, 30_000)],
            facts: Facts::default(),
            sights,
        }
    }

    /// Refuses the publishes of a client in these seconds.
    fn refuse(mut run: Run, node: Option<usize>, seconds: Range<u64>) -> Run {
        for publish in &mut run.history.publishes {
            if node_of(&publish.queue) == node && seconds.contains(&publish.invoked.as_secs()) {
                publish.outcome = Outcome::Refused(None);
            }
        }
        run
    }

    fn unready(mut run: Run, nodes: &[usize], seconds: Range<u64>) -> Run {
        for sight in &mut run.sights {
            sight.ready &= !(nodes.contains(&sight.node) && seconds.contains(&(sight.at_ms / 1_000)));
        }
        run
    }

    fn with_publish(mut run: Run, queue: &str, key: u64, seconds: Range<u64>) -> Run {
        run.history.publishes.push(Publish {
            process: 9,
            queue: queue.to_owned(),
            key,
            invoked: at(seconds.start),
            answered: at(seconds.end),
            outcome: Outcome::Done(MessageId::of("1-0")),
            ..Publish::default()
        });
        run
    }

    fn late(run: &Run) -> usize {
        healthy_majority_confirms(run).0.1.len()
    }

    #[test]
    fn a_pause_of_more_than_five_seconds_is_found_on_the_healthy_majority_only() {
        let slow = Fault::SlowSync { ms: 300 };
        for (fault, targets, node, seconds, expected) in [
            (STUCK, &[0][..], Some(1), 10..15, 0),
            (STUCK, &[0], Some(1), 10..16, 1),
            (STUCK, &[0], None, 20..26, 1),
            (STUCK, &[0], Some(0), 10..35, 0),
            (STUCK, &[0], Some(0), 10..36, 1),
            (STUCK, &[0, 1], Some(2), 10..30, 0),
            (slow, &[0, 1, 2], Some(2), 10..16, 1),
            (Fault::SlowNames { ms: 60_000 }, &[0], Some(0), 10..16, 1),
        ] {
            let run = refuse(run(fault, targets), node, seconds.clone());
            assert_eq!(late(&run), expected, "{:?}, {node:?}, {seconds:?}", run.effects);
        }
        let run = refuse(refuse(run(STUCK, &[0]), Some(0), 10..30), None, 10..13);
        let pauses = healthy_majority_confirms(&run).1;
        assert!(
            pauses[0].ends_with("3.0 s on the healthy majority, 20.0 s elsewhere"),
            "{pauses:?}"
        );
    }

    #[test]
    fn one_shard_that_does_not_confirm_is_found() {
        let mut run = run(STUCK, &[0]);
        for publish in &mut run.history.publishes {
            let is_odd = publish.invoked.as_secs() % 2 == 1;
            publish.group = Some(is_odd.to_string());
            if is_odd && publish.process == 1 && (at(10)..at(20)).contains(&publish.invoked) {
                publish.outcome = Outcome::Unknown;
            }
        }
        assert_eq!(late(&run), 1);
    }

    #[test]
    fn bytes_get_their_time_and_no_more() {
        let throttle = Fault::Throttle {
            bytes_per_second: body::len(body::largest(0)) / 6,
        };
        let sent = |seconds| {
            with_publish(
                run(throttle.clone(), &[0, 1, 2]),
                "large",
                body::largest(0),
                seconds,
            )
        };
        assert_eq!(late(&refuse(sent(10..20), Some(1), 10..20)), 0);
        assert_eq!(late(&sent(10..22)), 1);
        assert_eq!(late(&refuse(sent(10..16), Some(1), 20..27)), 1);
    }

    #[test]
    fn a_stalled_node_that_is_ready_is_found() {
        let check = |run: &Run| {
            let (checked, found) = stalled_nodes_are_not_ready(run);
            (checked > 0, found.len())
        };
        let stalled = |node, seconds| refuse(run(STUCK, &[0]), node, seconds);
        assert_eq!(check(&stalled(Some(0), 10..20)), (false, 0));
        assert_eq!(check(&unready(stalled(Some(0), 10..30), &[0], 19..30)), (true, 0));
        assert_eq!(check(&unready(stalled(Some(0), 10..30), &[0], 23..30)), (true, 1));
        assert_eq!(check(&unready(stalled(Some(0), 10..30), &[1], 19..30)), (true, 1));
        assert_eq!(check(&stalled(None, 10..30)), (true, 1));
        assert_eq!(check(&unready(stalled(None, 10..30), &[1], 19..30)), (true, 0));

        let mut undelivered = run(Fault::SlowRead { ms: 60_000 }, &[0]);
        for delivery in &mut undelivered.history.deliveries {
            if node_of(&delivery.queue) == Some(0) && delivery.received >= at(10) {
                delivery.received = delivery.received.max(at(30));
            }
        }
        assert_eq!(check(&undelivered), (true, 1));
        assert_eq!(check(&unready(undelivered, &[0], 19..30)), (true, 0));
    }

    #[test]
    fn overload_that_leaves_no_node_ready_is_found() {
        let check = |fault, nodes: &[usize]| {
            let run = with_publish(run(fault, &[0, 1, 2]), FLOOD, body::large(0), 10..30);
            let (checked, found) = overload_leaves_a_node_ready(&unready(run, nodes, 20..22));
            (checked, found.len())
        };
        assert_eq!(check(Fault::SlowSync { ms: 300 }, &[0, 1]), (15, 0));
        assert_eq!(check(Fault::SlowSync { ms: 300 }, &[0, 1, 2]), (15, 2));
        assert_eq!(check(STUCK, &[0, 1, 2]), (0, 0));
    }
}
