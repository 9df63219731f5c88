//! I55, by the logs: a Raft group grants a consumer no leases beyond its link credit.
//!
//! The gateway releases such a lease, so no client sees it. A lease that ends without a settlement gives its credit back. This check
//! therefore counts only the leases that the same log later settles.

use std::collections::{BTreeMap, BTreeSet};

use crate::audit::{Audit, Entry};
use crate::check::Finding;
use crate::check::placed::Checked;
use crate::ids::Token;

/// The kinds of requests that may end a move, which resets link credit. A shard logs the root's definitions as `change-access`.
const MAY_RESET: [&str; 3] = ["switch-move", "import", "change-access"];

/// A consumer that has had a `set-link-credit`.
#[derive(Default)]
struct Link {
    /// The limit before the current entry, and those within it. The log does not say which of them a lease of that entry has met.
    limits: Vec<Limit>,
    /// The fences of its counted leases that are not reported as passed on.
    unreported: BTreeSet<u64>,
}

/// The fields of a `set-link-credit`.
#[derive(Clone, Copy, Debug)]
struct Limit {
    passed: u64,
    credit: u32,
}

/// After a `set-link-credit`, a consumer has at most `credit` leases above `passed`.
#[must_use]
pub fn leases_keep_link_credit(audit: &Audit) -> Checked {
    let (mut finding, mut checked) = (Finding::new("a consumer gets no lease beyond its link credit"), 0);
    for (shard, log) in audit.groups_by_id() {
        let settled = BTreeSet::from_iter(log.entries().flat_map(settled_leases));
        let mut links = BTreeMap::new();
        for entry in log.entries() {
            let reset = apply_requests(entry, &mut links);
            for lease in entry.events.iter().filter(|event| event.change == "leased") {
                let (Some(holder), Some(fence)) = (lease.session.zip(lease.consumer), lease.fence) else {
                    continue;
                };
                let is_counted = !reset.contains(&holder) && settled.contains(&(lease.queue_id, fence));
                let Some(link) = links.get_mut(&holder).filter(|_| is_counted) else {
                    continue;
                };
                checked += 1;
                link.unreported.insert(fence);
                if !link.limits.iter().any(|limit| limit.allows(&link.unreported)) {
                    let (session, consumer) = holder;
                    finding.add(format!(
                        "in entry {} of group {shard}, consumer {consumer} of session {session} gets the last of the leases {:?} of {}, with {:?}",
                        entry.index, link.unreported, lease.queue, link.limits
                    ));
                }
            }
            for (holder, link) in &mut links {
                link.end_entry(reset.contains(holder));
            }
        }
    }
    (checked, finding.0)
}

/// The queue ids and the fences of the leases that an entry ends by a settlement.
fn settled_leases(entry: &Entry) -> impl Iterator<Item = (u64, u64)> {
    let done = entry.requests.iter().filter(|request| request.is_done());
    done.flat_map(|request| &request.settlements)
        .filter(|settlement| settlement.refused.is_none())
        .filter(|settlement| !matches!(settlement.verdict.as_str(), "extend" | "annotate"))
        .filter_map(|settlement| settlement.token.parse::<Token>().ok())
        .map(|token| (token.queue, token.fence))
}

/// Returns the consumers whose unreported leases the broker may forget in this entry.
fn apply_requests(entry: &Entry, links: &mut BTreeMap<(u64, u32), Link>) -> BTreeSet<(u64, u32)> {
    let mut reset = BTreeSet::new();
    for (number, request) in entry
        .requests
        .iter()
        .filter(|request| request.is_done())
        .enumerate()
    {
        let Some(holder) = request.session.zip(request.consumer) else {
            continue;
        };
        match (request.kind.as_str(), request.passed) {
            ("set-link-credit", Some(passed)) => {
                // An earlier request of the entry may have granted a lease while the consumer had no limit yet.
                if number > 0 && !links.contains_key(&holder) {
                    reset.insert(holder);
                }
                let credit = request.credit;
                links
                    .entry(holder)
                    .or_default()
                    .limits
                    .push(Limit { passed, credit });
            }
            ("consume", _) => {
                links.remove(&holder);
                reset.insert(holder);
            }
            _ => {}
        }
    }
    if MAY_RESET.iter().any(|kind| entry.does(kind)) {
        reset.extend(links.keys());
    }
    reset
}

impl Link {
    fn end_entry(&mut self, is_reset: bool) {
        let passed = self.limits.iter().map(|limit| limit.passed).max();
        self.unreported.retain(|fence| !is_reset && Some(*fence) > passed);
        self.limits.drain(..self.limits.len() - 1);
    }
}

impl Limit {
    fn allows(self, unreported: &BTreeSet<u64>) -> bool {
        unreported.range(self.passed + 1..).count() <= self.credit as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::replay::testing::audit;

    /// Lease 3 expires. Lease 4 is in transit when the credit is set again.
    const GOOD: &str = r#"
        1000 consume session="7" consumer=1 queue=q
        1000 set-link-credit session="7" consumer=1 passed="0" credit=1 / 2-0 leased fence=1 session="7" consumer=1
        1100 settle settlements=[{"token":"9.0.1.1","verdict":"ack"}] / 2-0 acked
        1200 set-link-credit session="7" consumer=1 passed="1" credit=2 / 2-1 leased fence=2 session="7" consumer=1 / 2-2 leased fence=3 session="7" consumer=1
        1250 settle settlements=[{"token":"9.2.1.3","verdict":"extend"}] / 2-2 extended
        1300 tick / 2-2 lease-expired / 2-2 leased fence=4 session="7" consumer=1
        1400 set-link-credit session="7" consumer=1 passed="2" credit=2 / 2-3 leased fence=5 session="7" consumer=1
        1500 settle settlements=[{"token":"9.1.1.2","verdict":"ack"},{"token":"9.2.2.4","verdict":"nack"},{"token":"9.3.1.5","verdict":"ack"}]
        1600 switch-move
        1700 set-link-credit session="7" consumer=1 passed="0" credit=1 / 2-4 leased fence=6 session="7" consumer=1
        1800 settle settlements=[{"token":"9.4.1.6","verdict":"ack"}] / 2-4 acked
        1900 settle settlements=[{"token":"9.5.1.7","verdict":"release"}]
    "#;

    #[test]
    fn a_lease_before_the_first_limit_is_not_counted() {
        let log = r#"
            1000 consume session="7" consumer=1 queue=q
            1100 tick / set-link-credit session="7" consumer=1 passed="0" credit=0 / 2-0 leased fence=1 session="7" consumer=1
            1200 settle settlements=[{"token":"9.0.1.1","verdict":"release"}]
        "#;
        assert!(leases_keep_link_credit(&audit(log)).1.is_empty());
        assert_eq!(
            leases_keep_link_credit(&audit(&log.replace("tick / ", "")))
                .1
                .len(),
            1
        );
    }

    #[test]
    fn a_lease_beyond_link_credit_is_found() {
        let (checked, violations) = leases_keep_link_credit(&audit(GOOD));
        assert_eq!((checked, violations.len()), (5, 0));
        for (from, to) in [
            // A settlement gives credit back, and the gateway releases the surplus.
            (
                "2-4 acked",
                r#"2-4 acked / 2-5 leased fence=7 session="7" consumer=1"#,
            ),
            // A delivery in transit is not counted.
            (r#"passed="2" credit=2"#, r#"passed="2" credit=1"#),
            (r#""verdict":"extend""#, r#""verdict":"release""#),
            ("1600 switch-move", "1600 tick"),
        ] {
            let (_, violations) = leases_keep_link_credit(&audit(&GOOD.replacen(from, to, 1)));
            assert!(!violations.is_empty(), "{from} => {to}");
        }
    }
}
