//! I36: the cluster confirms publishes while all disks are slow, all clocks are stepped, or peer addresses are swapped.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Finding;
use super::placed::{Checked, shards};
use crate::cluster::{Done, Effect};
use crate::history::{History, MessageId, Outcome, Publish, QUEUE_FULL};
use crate::schedule::Fault;

/// The time for an election, for clients to find the leader, and for a commit, on fast disks.
const CONFIRM_MS: u64 = 6_000;
/// Slow flushes add to it: 15 for an election, and the rest for the first entries and the retries that wait.
const CONFIRM_FLUSHES: u64 = 25;

/// Whenever a fault begins or ends, each shard, or the root of a run without a placement, confirms a new publish within a
/// limit. This is checked where one of the three faults lasts or has just ended, at most one node is down, a majority can
/// reach each other, and nothing changes within the limit.
#[must_use]
pub fn publishes_are_confirmed(history: &History, effects: &[Effect], nodes: usize) -> Checked {
    let (mut finding, mut checked) = (Finding::new("the cluster confirms while a fault lasts"), 0);
    let mut groups = shards(history);
    groups.extend(groups.is_empty().then_some(0));
    let heal = history.marks.iter().find(|mark| mark.name == "heal");
    let effects = Vec::from_iter(effects.iter().filter(|it| !matches!(it.state, Done::Skipped(_))));
    let changes = effects
        .iter()
        .flat_map(|it| [Some(it.from_ms), it.until_ms])
        .flatten();
    let changes = Vec::from_iter(changes.collect::<BTreeSet<u64>>());
    for (place, &from_ms) in changes.iter().enumerate() {
        let Some(limit_ms) = limit_ms(&effects, from_ms, nodes, groups != [0]) else {
            continue;
        };
        let [from, half, until] = [0, limit_ms / 2, limit_ms].map(|ms| Duration::from_millis(from_ms + ms));
        let is_waiting = |it: &Publish| it.invoked <= half && (it.invoked >= from || it.answered > half);
        if changes
            .get(place + 1)
            .is_some_and(|next| *next < from_ms + limit_ms)
            || heal.is_some_and(|heal| heal.at < until)
            || !history.publishes.iter().any(is_waiting)
        {
            continue;
        }
        let within = history
            .publishes
            .iter()
            .filter(|it| it.invoked >= from && it.answered <= until);
        let served = BTreeSet::from_iter(within.filter_map(|it| match &it.outcome {
            Outcome::Done(MessageId::UNTOLD) => Some(0),
            Outcome::Done(message) => Some(message.split().0),
            Outcome::Refused(Some(reason)) if reason == QUEUE_FULL => Some(0),
            _ => None,
        }));
        checked += groups.len() as u64;
        for group in groups.iter().filter(|group| !served.contains(group)) {
            finding.add(format!(
                "Raft group {group} confirmed no new publish from {from:?} to {until:?}"
            ));
        }
    }
    (checked, finding.0)
}

/// The time within which a publish must be confirmed from this moment on. None if nothing is promised.
fn limit_ms(effects: &[&Effect], at_ms: u64, nodes: usize, has_shards: bool) -> Option<u64> {
    let (mut is_due, mut flush_ms, mut down, mut swapped) = (false, 0, 0, 0);
    for effect in effects.iter().filter(|it| it.from_ms <= at_ms) {
        let until_ms = effect.until_ms.unwrap_or(u64::MAX);
        let (lasts, is_on_all) = (until_ms > at_ms, effect.nodes.len() == nodes);
        match effect.fault {
            Fault::SlowSync { ms } if lasts => {
                flush_ms = flush_ms.max(ms);
                is_due |= is_on_all;
            }
            Fault::ClockJump { .. } => is_due |= is_on_all && until_ms >= at_ms,
            Fault::SwapAddresses => {
                is_due |= until_ms >= at_ms;
                swapped += if lasts { effect.nodes.len() } else { 0 };
            }
            Fault::Kill if lasts => down += effect.nodes.len(),
            Fault::Kill | Fault::SlowSync { .. } | Fault::Reset | Fault::Transfer | Fault::Snapshot => {}
            // Another fault may have left the cluster without a majority.
            _ => return None,
        }
    }
    // A shard has three replicas, and a swap concerns two nodes or more.
    let has_majority = down <= 1 && 2 * (down + swapped) < nodes && !(has_shards && swapped > 0);
    (is_due && has_majority).then_some(CONFIRM_MS + CONFIRM_FLUSHES * flush_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks publishes that are sent at these seconds and confirmed at once, beside one that is never answered.
    fn check(effects: &[Effect], seconds: &[u64]) -> (u64, usize) {
        let confirmed = seconds.iter().map(|&second| Publish {
            invoked: Duration::from_secs(second),
            answered: Duration::from_secs(second),
            outcome: Outcome::Done(MessageId::of("1-0")),
            ..Publish::default()
        });
        let waiting = Publish {
            answered: Duration::MAX,
            ..Publish::default()
        };
        let history = History {
            publishes: confirmed.chain([waiting]).collect(),
            ..History::default()
        };
        let (checked, violations) = publishes_are_confirmed(&history, effects, 5);
        (checked, violations.len())
    }

    #[test]
    fn slow_disks_that_elect_no_leader_are_found() {
        let effects = |killed: &[usize]| {
            [
                Effect::of(Fault::SlowSync { ms: 400 }, &[0, 1, 2, 3, 4], 1_000, 40_000),
                Effect::of(Fault::Kill, killed, 4_000, 40_000),
            ]
        };
        assert_eq!(check(&effects(&[0]), &[2, 20]), (1, 0));
        assert_eq!(check(&effects(&[0]), &[2, 21]), (1, 1));
        assert_eq!(check(&effects(&[0, 1, 2]), &[2]), (0, 0));
    }

    #[test]
    fn a_stall_during_or_after_a_swap_is_found() {
        let swap = |nodes: &[usize]| [Effect::of(Fault::SwapAddresses, nodes, 1_000, 10_000)];
        assert_eq!(check(&swap(&[0, 1]), &[5, 15]), (2, 0));
        assert_eq!(check(&swap(&[0, 1]), &[15]), (2, 1));
        assert_eq!(check(&swap(&[0, 1, 2]), &[15]), (1, 0));
        assert_eq!(check(&swap(&[0, 1, 2]), &[17]), (1, 1));
    }
}
