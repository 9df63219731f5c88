//! Checks that use only the keys in message bodies, for protocols without message ids or ack responses.

use std::collections::{BTreeMap, BTreeSet};

use super::{Ends, Finding, Violation};
use crate::history::{History, SettleKind};

/// Every key that was confirmed or delivered was acked in the end, by an ack that was sent.
#[must_use]
pub fn no_key_is_lost(history: &History) -> Vec<Violation> {
    let mut finding = Finding::new("a confirmed message is delivered until it is acked");
    let acks = history
        .settles
        .iter()
        .filter(|settle| settle.wish == SettleKind::Ack && !settle.outcome.is_refused());
    let acks: BTreeSet<&str> = acks.map(|settle| settle.token.as_str()).collect();
    let acked = history
        .deliveries
        .iter()
        .filter(|delivery| acks.contains(delivery.token.as_str()));
    let acked: BTreeSet<u64> = acked.filter_map(|delivery| delivery.key).collect();
    let expected: BTreeSet<u64> = confirmed(history).union(&delivered(history)).copied().collect();
    for key in expected.difference(&acked) {
        finding.add(format!("publish {key} is gone without an ack"));
    }
    finding.0
}

/// After the drain, the queues that were published to have taken as many messages as there are keys that came out.
/// More would be a publish that was enqueued twice, or one that was lost.
#[must_use]
pub fn each_key_is_enqueued_once(history: &History, ends: &Ends) -> Vec<Violation> {
    let mut finding = Finding::new("a repeated request is applied once");
    let queues: BTreeSet<&String> = history.publishes.iter().map(|publish| &publish.queue).collect();
    let taken: u64 = queues
        .iter()
        .filter_map(|queue| ends.counts.get(*queue))
        .map(|counts| counts.published)
        .sum();
    let keys = delivered(history).len() as u64;
    if taken != keys {
        finding.add(format!(
            "{taken} messages were enqueued, and {keys} different ones came out"
        ));
    }
    finding.0
}

/// A consumer gets the first deliveries of one publisher's confirmed messages in the order of their keys.
#[must_use]
pub fn keys_are_in_order(history: &History) -> Vec<Violation> {
    let mut finding = Finding::new("a publisher's messages are delivered in order");
    let confirmed = confirmed(history);
    let mut last = BTreeMap::new();
    for delivery in history
        .deliveries
        .iter()
        .filter(|one| one.stream != 0 && !one.redelivered)
    {
        if let Some(key) = delivery.key.filter(|key| confirmed.contains(key))
            && let Some(before) = last.insert((delivery.stream, key >> 32), key)
            && before >= key
        {
            finding.add(format!(
                "consumer {} got publish {key} after {before}",
                delivery.stream
            ));
        }
    }
    finding.0
}

fn confirmed(history: &History) -> BTreeSet<u64> {
    history
        .publishes
        .iter()
        .filter(|publish| publish.outcome.is_done())
        .map(|publish| publish.key)
        .collect()
}

fn delivered(history: &History) -> BTreeSet<u64> {
    history
        .deliveries
        .iter()
        .filter_map(|delivery| delivery.key)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Delivery, MessageId, Outcome, Publish, Settle};
    use crate::view::Counts;

    /// Keys 1 and 2 are confirmed. Says how many are lost, enqueued otherwise than once, and out of order.
    fn violations(acked: &[u64], enqueued: u64) -> [usize; 3] {
        let publish = |key| Publish {
            key,
            outcome: Outcome::Done(MessageId::UNTOLD),
            ..Publish::default()
        };
        let delivery = |key: &u64| Delivery {
            key: Some(*key),
            token: key.to_string(),
            stream: 1,
            ..Delivery::default()
        };
        let ack = |key: &u64| Settle {
            token: key.to_string(),
            ..Settle::default()
        };
        let history = History {
            publishes: vec![publish(1), publish(2)],
            deliveries: acked.iter().map(delivery).collect(),
            settles: acked.iter().map(ack).collect(),
            ..History::default()
        };
        let counts = Counts {
            published: enqueued,
            ..Counts::default()
        };
        let ends = Ends {
            counts: [(String::new(), counts)].into(),
            deliveries_max: 0,
        };
        [
            no_key_is_lost(&history),
            each_key_is_enqueued_once(&history, &ends),
            keys_are_in_order(&history),
        ]
        .map(|found| found.len())
    }

    #[test]
    fn a_loss_a_duplicate_and_a_swap_are_each_found() {
        assert_eq!(violations(&[1, 2], 2), [0, 0, 0]);
        assert_eq!(violations(&[1], 1), [1, 0, 0]);
        assert_eq!(violations(&[1, 2], 3), [0, 1, 0]);
        assert_eq!(violations(&[2, 1], 2), [0, 0, 1]);
    }
}
