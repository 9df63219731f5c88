//! The checkers of placed queues that look across shards, and the split of a run into one run per shard for the others.
//!
//! The history names the shards and their nodes in [`Mark::SHARD`] markers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::{Finding, Violation};
use crate::audit::Audit;
use crate::cluster::{Done, Effect};
use crate::history::{Act, Delivery, History, Mark, MessageId, Outcome, Place, Publish};
use crate::run::{Facts, Run};
use crate::schedule::Fault;

/// An outage is checked if it lasts this long, which allows for several elections.
const OUTAGE_MIN: Duration = Duration::from_secs(4);
/// No other fault and no move may be this close to it.
const OUTAGE_MARGIN: Duration = Duration::from_millis(1_500);
/// The refusals of a publish that did not find a binding.
const NO_ROUTE: [&str; 3] = ["UNROUTABLE", "EXCHANGE_NOT_FOUND", "CROSS_PLACEMENT"];

/// The number of cases that a checker looked at, and its violations.
pub type Checked = (u64, Vec<Violation>);

/// The shards of the run's placement, by partition. Empty if it has none.
#[must_use]
pub fn shards(history: &History) -> Vec<u16> {
    let shards: BTreeSet<u16> = assignments(history).map(|(_, shard, _)| shard).collect();
    shards.into_iter().collect()
}

/// A message group that belongs in this partition.
#[must_use]
pub fn group_of_partition(partition: u32, partitions: u32) -> String {
    let mut groups = (0..u32::MAX).map(|number| number.to_string());
    let is_there = |group: &String| xxh3_64(group.as_bytes()) % u64::from(partitions) == u64::from(partition);
    groups.find(is_there).unwrap_or_default()
}

/// How often the nodes of a shard were seen to change.
#[must_use]
pub fn replica_changes(history: &History) -> u64 {
    (assignments(history).count() - shards(history).len()) as u64
}

/// The run as one shard saw it: its log, and the requests for its messages in the workload's queues. A publish that names
/// no message belongs to every shard. Reads are left out, because they are sums.
#[must_use]
pub fn run_of_shard(run: &Run, shard: u16) -> Run {
    let mut audit = run.audit.shard(shard).cloned().unwrap_or_default();
    // A shard's log has no declares, and the replay needs their settings.
    let declares = run.audit.entries().flat_map(|entry| &entry.requests);
    let declares = declares
        .filter(|it| it.kind == "declare-queue" && it.created && run.facts.queues.contains_key(&it.queue));
    let mut declares = Vec::from_iter(declares.cloned());
    audit.edit(|entry| entry.requests.append(&mut declares));

    let mut history = run.history.clone();
    let is_here = |queue: &String, message: &mut MessageId| {
        let of;
        (of, *message) = message.split();
        of == shard && run.facts.queues.contains_key(queue)
    };
    history
        .deliveries
        .retain_mut(|it| is_here(&it.queue, &mut it.message));
    history.publishes.retain_mut(|it| match &mut it.outcome {
        Outcome::Done(message) => is_here(&it.queue, message),
        Outcome::Refused(_) | Outcome::Unknown => !it.exchange,
    });
    let tokens: BTreeSet<&String> = history.deliveries.iter().map(|it| &it.token).collect();
    history.settles.retain(|it| tokens.contains(&it.token));
    locate_settlements(&mut history, &audit);
    // A refused lease call may have polled some partitions.
    history.receives.iter_mut().for_each(|it| it.request = None);
    history.reads.clear();
    history.operations.retain(|it| it.act == Act::Redrive);
    Run {
        history,
        audit,
        facts: Facts {
            queues: run.facts.queues.clone(),
            ..Facts::default()
        },
        schedule: run.schedule.clone(),
        effects: run.effects.clone(),
        sights: Vec::new(),
    }
}

/// The settlements of one request can go to several shards, and its response names the entry of only one.
fn locate_settlements(history: &mut History, audit: &Audit) {
    let mut places = BTreeMap::new();
    for entry in audit.entries() {
        for request in entry.requests.iter().filter(|request| request.is_done()) {
            let place = Place {
                index: entry.index,
                term: entry.term,
                time_ms: entry.at_ms,
                node: None,
            };
            let accepted = request.settlements.iter().filter(|it| it.refused.is_none());
            places.extend(accepted.map(|it| ((&it.token, it.verdict != "extend"), place)));
        }
    }
    for settle in history.settles.iter_mut().filter(|it| it.place.is_some()) {
        let logged = places.get(&(&settle.token, settle.wish.is_final()));
        settle.place = logged
            .filter(|_| settle.outcome.is_done())
            .copied()
            .or(settle.place);
    }
}

/// I29: a message with a group or a dedup id is in the shard that this key names.
#[must_use]
pub fn keys_name_their_shards(history: &History) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a message is in the shard of its key"), 0);
    let shards = shards(history);
    let confirmed = history
        .publishes
        .iter()
        .filter_map(|it| Some((*it.outcome.done()?, &it.group, &it.dedup_id)));
    let delivered = history
        .deliveries
        .iter()
        .map(|it| (it.message, &it.group, &it.dedup_id));
    for (message, group, dedup_id) in confirmed.chain(delivered) {
        let allowed = match group.as_ref().or(dedup_id.as_ref()) {
            Some(key) => &shards[(xxh3_64(key.as_bytes()) % shards.len() as u64) as usize..][..1],
            None => &shards,
        };
        checked += 1;
        if !allowed.contains(&message.split().0) {
            finding.add(format!(
                "{message}, with group {group:?} and dedup id {dedup_id:?}, belongs in {allowed:?}"
            ));
        }
    }
    (checked, finding.0)
}

/// I30: a publish that begins after a bind has returned finds a route, until the next delete. For one process that
/// changes the definitions of its exchange.
#[must_use]
pub fn bindings_are_followed(history: &History) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a publish follows a binding that has returned"), 0);
    for publish in history.publishes.iter().filter(|it| it.exchange) {
        let before = history
            .operations
            .iter()
            .filter(|it| it.process == publish.process && it.invoked < publish.answered);
        let is_bound = before.max_by_key(|it| it.invoked).is_some_and(|last| {
            last.act == Act::Bind(publish.queue.clone())
                && last.outcome.is_done()
                && last.answered <= publish.invoked
        });
        checked += u64::from(is_bound);
        if let Outcome::Refused(Some(reason)) = &publish.outcome
            && is_bound
            && NO_ROUTE.contains(&reason.as_str())
        {
            finding.add(format!(
                "publish {} to {} at {:?} was refused with {reason}",
                publish.key, publish.queue, publish.invoked
            ));
        }
    }
    (checked, finding.0)
}

/// I30: once a declare has created a queue, it delivers no message that was confirmed before that declare.
#[must_use]
pub fn predecessors_stay_deleted(history: &History) -> Checked {
    let (mut finding, mut checked) = (
        Finding::new("a redeclared queue has none of its predecessor's messages"),
        0,
    );
    let confirmed = history.publishes.iter().filter(|it| it.outcome.is_done());
    let confirmed: BTreeMap<u64, Duration> = confirmed.map(|it| (it.key, it.answered)).collect();
    let created = history
        .operations
        .iter()
        .filter(|it| matches!(it.act, Act::Declare(_)) && it.outcome == Outcome::Done(1));
    for declare in created {
        checked += 1;
        for delivery in history
            .deliveries
            .iter()
            .filter(|it| it.queue == declare.queue && it.received > declare.answered)
        {
            if delivery
                .key
                .and_then(|key| confirmed.get(&key))
                .is_some_and(|at| *at <= declare.invoked)
            {
                finding.add(format!(
                    "{} came from {} after that was created at {:?}",
                    delivery.message, declare.queue, declare.answered
                ));
            }
        }
    }
    (checked, finding.0)
}

/// I32: a consumer never holds more than its prefetch. A lease is certainly held from its receipt until a settlement is
/// sent that succeeds.
///
/// A node that resumes a session cannot know what it holds in a partition that is unavailable. So the leases from before a
/// consumer was last added to a shard are not counted.
#[must_use]
pub fn prefetch_is_kept(history: &History, audit: &Audit) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a consumer holds no more than its prefetch"), 0);
    let settles = history.settles.iter().filter(|it| it.outcome.is_done());
    let settled: BTreeMap<&String, Duration> = settles.map(|it| (&it.token, it.invoked)).collect();
    let mut held: BTreeMap<u64, BTreeMap<&String, Duration>> = BTreeMap::new();
    let inherited = inherited_fences(history, audit);
    for delivery in history
        .deliveries
        .iter()
        .filter(|it| !inherited.contains(&it.fence))
    {
        let (Some((consumer, prefetch)), Some(until)) = (delivery.consumer, settled.get(&delivery.token))
        else {
            continue;
        };
        let held = held.entry(consumer).or_default();
        held.insert(&delivery.token, *until);
        held.retain(|_, until| *until > delivery.received);
        checked += 1;
        if held.len() > prefetch as usize {
            finding.add(format!(
                "at {:?}, process {} with prefetch {prefetch} holds {:?}",
                delivery.received,
                delivery.process,
                held.keys()
            ));
        }
    }
    (checked, finding.0)
}

fn inherited_fences(history: &History, audit: &Audit) -> BTreeSet<u64> {
    let mut inherited = BTreeSet::new();
    for log in shards(history).into_iter().filter_map(|shard| audit.shard(shard)) {
        let mut granted: BTreeMap<Option<u64>, Vec<u64>> = BTreeMap::new();
        for entry in log.entries() {
            for event in &entry.events {
                granted.entry(event.session).or_default().extend(event.fence);
            }
            for request in entry.requests.iter().filter(|it| it.kind == "consume") {
                inherited.extend(granted.remove(&request.session).unwrap_or_default());
            }
        }
    }
    inherited
}

/// I32: a consumer with prefetch 1 has left no confirmed message of its queue to the final drain.
#[must_use]
pub fn one_credit_drains_all(history: &History) -> Checked {
    let mut finding = Finding::new("a consumer with prefetch 1 drains every partition");
    let is_single = |delivery: &&Delivery| matches!(delivery.consumer, Some((_, 1)));
    let queues: BTreeSet<&String> = history
        .deliveries
        .iter()
        .filter(is_single)
        .map(|it| &it.queue)
        .collect();
    let received: BTreeSet<MessageId> = history
        .deliveries
        .iter()
        .filter(is_single)
        .map(|it| it.message)
        .collect();
    let publishes = history.publishes.iter().filter(|it| queues.contains(&it.queue));
    let confirmed: BTreeSet<MessageId> = publishes.filter_map(|it| it.outcome.done().copied()).collect();
    for message in confirmed.difference(&received) {
        finding.add(format!("{message} never reached the consumer"));
    }
    (confirmed.len() as u64, finding.0)
}

/// I33: in all partitions together, a fence stands for one lease, and a token settles only that lease.
#[must_use]
pub fn fences_are_unique(history: &History, audit: &Audit) -> Checked {
    let mut finding = Finding::new("a fence and a token belong to one shard");
    let mut fences = BTreeMap::new();
    for delivery in &history.deliveries {
        let first: &Delivery = fences.entry(delivery.fence).or_insert(delivery);
        if (&first.token, first.message) != (&delivery.token, delivery.message) {
            finding.add(format!(
                "{} and {} both have fence {}",
                first.message, delivery.message, delivery.fence
            ));
        }
    }
    let granted: BTreeMap<&String, u16> = fences
        .values()
        .map(|it| (&it.token, it.message.split().0))
        .collect();
    for shard in shards(history) {
        let requests = audit
            .shard(shard)
            .into_iter()
            .flat_map(Audit::entries)
            .flat_map(|it| &it.requests);
        for settlement in requests.filter(|it| it.is_done()).flat_map(|it| &it.settlements) {
            if settlement.refused.is_none() && granted.get(&settlement.token).is_some_and(|by| *by != shard) {
                finding.add(format!(
                    "shard {shard} accepted {}, which another granted",
                    settlement.token
                ));
            }
        }
    }
    (history.deliveries.len() as u64, finding.0)
}

/// I34: while the root or a shard has lost its majority, and nothing else is wrong, each shard that has one confirms a
/// publish that was sent in the second half of the outage.
#[must_use]
pub fn other_shards_confirm(history: &History, effects: &[Effect], nodes: usize) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a shard with a majority confirms"), 0);
    let span =
        |effect: &Effect| [effect.from_ms, effect.until_ms.unwrap_or(u64::MAX)].map(Duration::from_millis);
    for outage in effects {
        let [from, until] = span(outage);
        let is_near =
            |[begins, ends]: [Duration; 2]| begins < until + OUTAGE_MARGIN && ends + OUTAGE_MARGIN > from;
        let others = effects
            .iter()
            .filter(|other| *other != outage && !matches!(other.state, Done::Skipped(_)));
        let before: BTreeMap<_, _> = assignments(history)
            .filter(|(at, ..)| *at < from)
            .map(|(_, shard, on)| (shard, on))
            .collect();
        let is_clear = matches!(outage.fault, Fault::Kill | Fault::PowerLoss | Fault::Pause)
            && outage.state == Done::Yes
            && until >= from + OUTAGE_MIN
            && !others.map(span).any(is_near)
            && !assignments(history)
                .skip(before.len())
                .any(|(at, ..)| is_near([at, at]));
        let is_lost =
            |on: &[usize]| 2 * on.iter().filter(|node| outage.nodes.contains(node)).count() >= on.len();
        if !is_clear || !(2 * outage.nodes.len() >= nodes || before.values().any(|on| is_lost(on))) {
            continue;
        }
        let is_within = |it: &&Publish| it.invoked >= from + (until - from) / 2 && it.answered <= until;
        let confirmed = history
            .publishes
            .iter()
            .filter(is_within)
            .filter_map(|it| it.outcome.done());
        let confirming: BTreeSet<u16> = confirmed.map(|message| message.split().0).collect();
        for (shard, on) in before.iter().filter(|(_, on)| !is_lost(on)) {
            checked += 1;
            if !confirming.contains(shard) {
                finding.add(format!(
                    "shard {shard} on {on:?} confirmed nothing while {:?} were down, until {until:?}",
                    outage.nodes
                ));
            }
        }
    }
    (checked, finding.0)
}

/// When a shard was seen on which nodes.
fn assignments(history: &History) -> impl Iterator<Item = (Duration, u16, Vec<usize>)> {
    let marks = history.marks.iter().filter(|mark| mark.name == Mark::SHARD);
    marks.filter_map(|mark| {
        let mut numbers = mark
            .detail
            .split_whitespace()
            .filter_map(|word| word.parse().ok());
        Some((mark.at, u16::try_from(numbers.next()?).ok()?, numbers.collect()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Operation, Settle};
    use crate::view::Settings;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Shard 1 is on the nodes 0 to 2, and shard 2 on 2 to 4.
    fn history() -> History {
        let mark = |detail: &str| Mark {
            name: Mark::SHARD.to_owned(),
            detail: detail.to_owned(),
            ..Mark::default()
        };
        History {
            marks: vec![mark("1 on nodes 0 1 2"), mark("2 on nodes 2 3 4")],
            ..History::default()
        }
    }

    fn publish(message: &str, seconds: u64) -> Publish {
        Publish {
            invoked: at(seconds),
            answered: at(seconds),
            outcome: Outcome::Done(MessageId::of(message)),
            ..Publish::default()
        }
    }

    fn delivery(message: &str, fence: u64, seconds: u64) -> Delivery {
        Delivery {
            message: MessageId::of(message),
            key: Some(0),
            token: fence.to_string(),
            fence,
            received: at(seconds),
            consumer: Some((1, 1)),
            ..Delivery::default()
        }
    }

    fn operation(act: Act, seconds: u64) -> Operation {
        Operation {
            act,
            invoked: at(seconds),
            answered: at(seconds),
            outcome: Outcome::Done(1),
            ..Operation::default()
        }
    }

    #[test]
    fn a_group_in_two_shards_and_a_message_in_the_root_are_violations() {
        let grouped = |message| Publish {
            group: Some("g".to_owned()),
            ..publish(message, 1)
        };
        let publishes = vec![
            grouped("s1:5-0"),
            grouped("s2:5-0"),
            publish("s2:6-0", 1),
            publish("6-0", 1),
        ];
        assert_eq!(
            keys_name_their_shards(&History {
                publishes,
                ..history()
            })
            .1
            .len(),
            2
        );
    }

    #[test]
    fn an_unroutable_publish_is_a_violation_only_while_its_binding_stands() {
        let operations = vec![operation(Act::Bind(String::new()), 2), operation(Act::Delete, 4)];
        for (seconds, expected) in [(1, 0), (3, 1), (5, 0)] {
            let outcome = Outcome::Refused(Some("UNROUTABLE".to_owned()));
            let publishes = vec![Publish {
                exchange: true,
                outcome,
                ..publish("1-0", seconds)
            }];
            let history = History {
                publishes,
                operations: operations.clone(),
                ..history()
            };
            assert_eq!(bindings_are_followed(&history).1.len(), expected);
        }
    }

    #[test]
    fn a_message_from_before_a_declare_is_a_violation_only_after_it() {
        for (published, received, expected) in [(1, 2, 0), (1, 5, 1), (4, 5, 0)] {
            let history = History {
                operations: vec![operation(Act::Declare(Settings::default()), 3)],
                publishes: vec![publish("s1:1-0", published)],
                deliveries: vec![delivery("s1:1-0", 1, received)],
                ..history()
            };
            assert_eq!(predecessors_stay_deleted(&history).1.len(), expected);
        }
    }

    #[test]
    fn a_consumer_with_prefetch_1_gets_all_messages_one_at_a_time_under_different_fences() {
        let settle = |fence: u64, seconds| Settle {
            token: fence.to_string(),
            invoked: at(seconds),
            outcome: Outcome::Done(()),
            ..Settle::default()
        };
        let found = |second: Delivery| {
            let history = History {
                publishes: vec![publish("s1:1-0", 0), publish("s2:1-0", 0)],
                deliveries: vec![delivery("s1:1-0", 1, 1), second],
                settles: vec![settle(1, 3), settle(2, 6)],
                ..history()
            };
            [
                prefetch_is_kept(&history, &Audit::default()),
                one_credit_drains_all(&history),
                fences_are_unique(&history, &Audit::default()),
            ]
            .map(|(_, found)| found.len())
        };
        assert_eq!(found(delivery("s2:1-0", 2, 4)), [0, 0, 0]);
        assert_eq!(found(delivery("s2:1-0", 2, 2)), [1, 0, 0]);
        assert_eq!(found(delivery("s1:1-0", 2, 4)), [0, 1, 0]);
        assert_eq!(found(delivery("s2:1-0", 1, 4)), [0, 0, 1]);
    }

    #[test]
    fn a_shard_with_a_majority_must_confirm_late_in_an_outage() {
        let outage = Effect {
            from_ms: 4_000,
            until_ms: Some(10_000),
            fault: Fault::Kill,
            nodes: vec![0, 1],
            state: Done::Yes,
            counters: BTreeMap::new(),
        };
        for (message, seconds, expected) in [("s2:1-0", 8, 0), ("s2:1-0", 5, 1), ("s1:1-0", 8, 1)] {
            let history = History {
                publishes: vec![publish(message, seconds)],
                ..history()
            };
            let (checked, found) = other_shards_confirm(&history, std::slice::from_ref(&outage), 5);
            assert_eq!((checked, found.len()), (1, expected));
        }
        let other = Effect {
            fault: Fault::Isolate,
            ..outage.clone()
        };
        assert_eq!(other_shards_confirm(&history(), &[outage, other], 5).0, 0);
    }
}
