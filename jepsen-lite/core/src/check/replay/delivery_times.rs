//! I15: a delivery time follows the wall offset, and a delay does not.

use std::collections::{BTreeMap, HashMap};

use super::CheckResult;
use crate::audit::Entry;
use crate::history::History;
use crate::ids::MessageId;
use crate::model::{Place, Replay};

/// A message with a delivery time is delayed until that wall time, and at least until the end of its delay. A new offset
/// moves every such message that is still delayed, and no other. A message that an operator has rescheduled is left out.
#[must_use]
pub fn delivery_times_follow_the_offset(replay: &Replay<'_>, _: &History) -> CheckResult {
    let (mut result, mut offset_ms) = (CheckResult::default(), 0);
    let mut waiting: BTreeMap<usize, Waiting> = BTreeMap::new();
    for (entry, steps) in replay.entries() {
        let new_offset = entry.wall_offsets().last();
        offset_ms = new_offset.unwrap_or(offset_ms);
        let asked = asked(entry);
        for step in steps.iter().filter(|step| !step.is_double) {
            let message = step.change.message;
            let until_ms = match step.after.place {
                Place::Delayed { until_ms, .. } => until_ms,
                _ => entry.at_ms,
            };
            let before = waiting.remove(&step.stay);
            let times = match step.change.change.as_str() {
                "published" => asked.get(&message).copied(),
                // Either request may have moved it, and only the time tells which.
                "rescheduled" if new_offset.is_some() && entry.does("operate") => {
                    let times = before.map(|before| before.times);
                    times.filter(|times| times.due_ms(offset_ms).max(entry.at_ms) == until_ms)
                }
                "rescheduled" if new_offset.is_some() => {
                    if before.is_none() {
                        result.add(Some(message), || {
                            format!(
                                "{message} has no delivery time, and entry {} moves it",
                                entry.index
                            )
                        });
                    }
                    before.map(|before| before.times)
                }
                _ => None,
            };
            waiting.extend(times.map(|times| (step.stay, Waiting { times, until_ms })));
        }
        // Only an entry that publishes such a message or sets the offset can make a difference.
        if new_offset.is_none() && asked.is_empty() {
            continue;
        }
        waiting.retain(|&stay, Waiting { times, until_ms }| {
            let stay = &replay.stays[stay];
            let due_ms = times.due_ms(offset_ms).max(entry.at_ms);
            let is_due = *until_ms <= entry.at_ms;
            // One that was ready before the offset of its own entry stays ready.
            let is_decided =
                replay.queues[stay.queue].is_sure_in(entry.index) && !(is_due && new_offset.is_some());
            result.checked += u64::from(is_decided);
            let is_wrong = is_decided && due_ms != (*until_ms).max(entry.at_ms);
            if is_wrong {
                result.add(Some(stay.message), || {
                    format!(
                        "{} is due at {due_ms}, and delayed until {until_ms} after entry {}",
                        stay.message, entry.index
                    )
                });
            }
            !is_due && !is_wrong
        });
    }
    result
}

#[derive(Clone, Copy)]
struct Times {
    wall_ms: u64,
    delayed_until_ms: u64,
}

impl Times {
    fn due_ms(self, offset_ms: i64) -> u64 {
        self.wall_ms
            .saturating_add_signed(-offset_ms)
            .max(self.delayed_until_ms)
    }
}

struct Waiting {
    times: Times,
    until_ms: u64,
}

/// The messages that an entry publishes with a delivery time.
fn asked(entry: &Entry) -> HashMap<MessageId, Times> {
    let requests = entry.requests.iter().filter(|request| request.is_done());
    let mut asked = HashMap::new();
    for publish in requests.flat_map(|request| &request.publishes) {
        let Some(first) = publish.first else { continue };
        for (number, options) in (first.number..).zip(&publish.messages) {
            let times = Times {
                wall_ms: options.deliver_at_ms,
                delayed_until_ms: entry.at_ms + options.delay_ms,
            };
            asked.extend((times.wall_ms > 0).then_some((MessageId { number, ..first }, times)));
        }
    }
    asked
}

#[cfg(test)]
mod tests {
    use super::delivery_times_follow_the_offset;
    use crate::check::replay::testing::refuses;

    const GOOD: &str = r#"
        1000 declare-queue queue=q created=true settings={"lease_ms":100}
        1000 publish queue=q count=2 messages=[{"deliver_at_ms":5000},{"delay_ms":9000}] first=2-0 / 2-0 published until_ms=5000 / 2-1 published until_ms=10000
        1100 set-wall-offset offset_ms=-2000 / 2-0 rescheduled until_ms=7000
        1200 set-wall-offset offset_ms=60000 / 2-0 rescheduled until_ms=1200
        1201 tick / 2-0 due
    "#;

    #[test]
    fn a_delivery_time_that_stays_or_a_delay_that_moves_is_found() {
        refuses(
            delivery_times_follow_the_offset,
            GOOD,
            &[
                ("published until_ms=5000", "published until_ms=4999"),
                (" / 2-0 rescheduled until_ms=7000", ""),
                ("until_ms=7000", "until_ms=3000"),
                ("until_ms=7000", "until_ms=7000 / 2-1 rescheduled until_ms=12000"),
                ("until_ms=1200", "until_ms=1300"),
            ],
        );
    }
}
