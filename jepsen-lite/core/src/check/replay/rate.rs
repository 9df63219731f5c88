//! I28: lease grants stay within a queue's rate limits and its `max_leased`.
//!
//! The check has no token bucket. It tests the promised inequality on every interval between two grants.

use std::collections::HashMap;

use super::CheckResult;
use crate::audit::Rate;
use crate::history::History;
use crate::model::{Place, Replay, State, Step};

/// The grants of a queue or a group since the queue's settings last changed.
///
/// The *excess* of grant `n` at time `t` is `n − rate × t`. The grants from `i` to `j` exceed the rate by the
/// difference of their excesses plus one. So of all intervals that end at a grant, the worst begins at the grant with
/// the least excess.
struct Grants {
    first_index: u64,
    last: Grant,
    least_excess: Grant,
}

#[derive(Clone, Copy)]
struct Grant {
    number: u64,
    at_ms: u64,
}

/// In no interval of cluster time does a queue, or a group in it, get more grants than burst + rate × length. No grant
/// brings a queue's leased messages above `max_leased`. Intervals that span a change of the queue's settings are not
/// checked, and grants in an entry that updates a queue are undecided.
#[must_use]
pub fn rates_are_limited(replay: &Replay<'_>, _: &History) -> CheckResult {
    let mut result = CheckResult::default();
    let mut leased: HashMap<usize, u64> = HashMap::new();
    // By queue and group; None = the whole queue.
    let mut scopes: HashMap<(usize, Option<&str>), Grants> = HashMap::new();
    for (entry, steps) in replay.entries() {
        let updates = entry.does("update-queue");
        for step in steps {
            let leased = leased.entry(step.queue).or_default();
            *leased = (*leased + is_leased(step.after)).saturating_sub(is_leased(step.before));
            let queue = &replay.queues[step.queue];
            let limits = replay.settings(step).filter(|settings| {
                settings.rate_limit.is_some()
                    || settings.group_rate_limit.is_some()
                    || settings.max_leased > 0
            });
            let Some(limits) = limits.filter(|_| step.change.change == "leased") else {
                continue;
            };
            if updates || !replay.is_sure(step) {
                result.undecided += 1;
                continue;
            }
            result.checked += 1;
            let mut report = |why: String| {
                let (message, index) = (step.change.message, step.index);
                result.add(Some(message), || {
                    format!("{message} of {} was leased in entry {index}: {why}", queue.name)
                });
            };
            if limits.max_leased > 0 && *leased > limits.max_leased {
                report(format!("{leased} are leased, of at most {}", limits.max_leased));
            }
            let group = replay.stay(step).asked.map(|asked| asked.group.as_str());
            let group = group.filter(|group| !group.is_empty());
            for (group, rate, burst) in [
                (None, limits.rate_limit, limits.rate_burst),
                (group, group.and(limits.group_rate_limit), limits.group_rate_burst),
            ] {
                let Some(rate) = rate else { continue };
                let grants = scopes
                    .entry((step.queue, group))
                    .or_insert_with(|| Grants::before(step));
                if !queue.is_steady(grants.first_index, step.index) {
                    *grants = Grants::before(step);
                }
                if let Some(why) = grants.add(step.at_ms, rate, burst) {
                    let scope = group.map_or("the queue".to_owned(), |group| format!("group {group:?}"));
                    report(format!("{scope} had {why}"));
                }
            }
        }
    }
    result
}

impl Grants {
    /// Prepares for a first grant in this step.
    fn before(step: &Step<'_>) -> Self {
        let grant = |number| Grant {
            number,
            at_ms: step.at_ms,
        };
        Self {
            first_index: step.index,
            last: grant(0),
            least_excess: grant(1),
        }
    }

    /// Adds a grant. Describes the worst interval that ends with it, if that exceeds the limit.
    fn add(&mut self, at_ms: u64, rate: Rate, burst: u64) -> Option<String> {
        let Rate { count, per_ms } = rate;
        // Multiplied by `per_ms`, to stay in integers.
        let excess = |grant: Grant| {
            i128::from(grant.number) * i128::from(per_ms) - i128::from(count) * i128::from(grant.at_ms)
        };
        let number = self.last.number + 1;
        self.last = Grant { number, at_ms };
        if excess(self.last) < excess(self.least_excess) {
            self.least_excess = self.last;
        }
        let burst = match burst {
            0 => count.saturating_mul(100).div_ceil(per_ms.max(1)).max(1),
            burst => burst,
        };
        let grants = number - self.least_excess.number + 1;
        let length_ms = at_ms.saturating_sub(self.least_excess.at_ms);
        let beyond_burst = u128::from(grants.saturating_sub(burst));
        (beyond_burst * u128::from(per_ms) > u128::from(count) * u128::from(length_ms)).then(|| {
            format!("{grants} grants in {length_ms} ms, with a limit of {count} per {per_ms} ms and a burst of {burst}")
        })
    }
}

fn is_leased(state: State) -> u64 {
    matches!(state.place, Place::Leased(_)).into()
}

#[cfg(test)]
mod tests {
    use super::rates_are_limited;
    use crate::check::replay::testing::{leaves_open, refuses};

    /// Every grant from the second on is as early as the limit allows.
    const QUEUE: &str = r#"
        1000 declare-queue queue=q created=true settings={"lease_ms":9000,"rate_limit":{"count":10,"per_ms":1000},"rate_burst":2,"max_leased":4}
        1000 publish queue=q count=6 first=2-0 / 2-0 published / 2-1 published / 2-2 published / 2-3 published / 2-4 published / 2-5 published
        5000 lease queue=q / 2-0 leased fence=1 attempt=1 until_ms=14000 / 2-1 leased fence=2 attempt=1 until_ms=14000
        5100 lease queue=q / 2-2 leased fence=3 attempt=1 until_ms=14100
        5150 settle settlements=[{"token":"9.0.1.1","verdict":"nack"}] / 2-0 nacked
        5200 lease queue=q / 2-0 leased fence=4 attempt=2 until_ms=14200
        5300 lease queue=q / 2-3 leased fence=5 attempt=1 until_ms=14300
    "#;

    const GROUPS: &str = r#"
        1000 declare-queue queue=q created=true settings={"lease_ms":9000,"group_rate_limit":{"count":1,"per_ms":1000}}
        1000 publish queue=q count=5 messages=[{"group":"a"},{"group":"b"},{},{},{"group":"a"}] first=2-0 / 2-0 published / 2-1 published / 2-2 published / 2-3 published / 2-4 published
        2000 lease queue=q / 2-0 leased fence=1 attempt=1 until_ms=11000 / 2-1 leased fence=2 attempt=1 until_ms=11000 / 2-2 leased fence=3 attempt=1 until_ms=11000 / 2-3 leased fence=4 attempt=1 until_ms=11000
        3000 lease queue=q / 2-4 leased fence=5 attempt=1 until_ms=12000
    "#;

    #[test]
    fn a_queue_above_its_limits_is_found() {
        refuses(
            rates_are_limited,
            QUEUE,
            &[
                // An idle time earns no more than the burst, and the default burst is the rate of 100 ms.
                ("5100 lease", "5000 lease"),
                ("\"rate_burst\":2", "\"rate_burst\":0"),
                // A retry counts, and so does an interval that is longer than the last gap.
                ("5200 lease", "5199 lease"),
                ("5300 lease", "5299 lease"),
                // A new leader earns nothing.
                ("5300 lease", "5250 begin-leadership / lease"),
                ("\"max_leased\":4", "\"max_leased\":3"),
            ],
        );
    }

    #[test]
    fn an_excess_after_an_idle_time_is_found() {
        let idle = QUEUE.replace("\"max_leased\":4", "\"max_leased\":0")
            + "9000 lease queue=q / 2-4 leased fence=6 attempt=1 until_ms=18000 / 2-5 leased fence=7 attempt=1 until_ms=18000";
        let third = "9000 lease queue=q / 2-0 nacked / 2-0 leased fence=9 attempt=3 until_ms=18000";
        refuses(rates_are_limited, &idle, &[("9000 lease queue=q", third)]);
    }

    #[test]
    fn a_group_above_its_limit_is_found() {
        refuses(
            rates_are_limited,
            GROUPS,
            &[
                ("3000 lease", "2999 lease"),
                ("{\"group\":\"b\"}", "{\"group\":\"a\"}"),
            ],
        );
    }

    #[test]
    fn an_interval_across_a_change_of_the_limit_is_not_checked() {
        let raised = "5200 update-queue queue=q settings={\"rate_limit\":{\"count\":10,\"per_ms\":1000},\"rate_burst\":3}\n5200 lease queue=q / 2-3";
        leaves_open(rates_are_limited, QUEUE, &[("5300 lease queue=q / 2-3", raised)]);
    }
}
