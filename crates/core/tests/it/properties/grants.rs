//! A checker of rate limits and the cap on leased messages. It knows no buckets: it counts the grants that events report.

use std::collections::BTreeMap;

use quorate_core::command::Settings;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{MessageId, QueueId, Timestamp};
use quorate_core::rate_limit::RateLimit;

use super::random_log::Entry;

/// The grants so far.
#[derive(Default)]
pub(crate) struct Grants {
    now: Timestamp,
    groups: BTreeMap<MessageId, String>,
    /// The times of the grants of a queue, or of one of its groups, since their limit was set.
    times: BTreeMap<(QueueId, Option<String>), (RateLimit, Vec<u64>)>,
    /// The leased messages of each queue. An event does not identify one of several copies, so some may be missing.
    leased: BTreeMap<QueueId, Vec<MessageId>>,
}

impl Grants {
    /// Checks the events of an entry with at most one command, against the settings after that entry.
    pub(crate) fn see(
        &mut self,
        entry: &Entry,
        events: &[Event],
        settings: &BTreeMap<QueueId, Settings>,
    ) -> Result<(), String> {
        self.now = self.now.max(entry.meta.at);
        self.groups.extend(
            entry
                .messages()
                .map(|(id, _, message)| (id, message.group().to_owned())),
        );
        self.times.retain(|(queue, group), (before, _)| {
            settings
                .get(queue)
                .and_then(|settings| limit(settings, group.as_ref()))
                == Some(*before)
        });
        for event in events {
            let leased = self.leased.entry(event.queue).or_default();
            match event.change {
                Change::Leased { .. } => {
                    leased.push(event.message);
                    self.check_grant(event, &settings[&event.queue])?;
                }
                Change::Returned { .. }
                | Change::Died { .. }
                | Change::Left { .. }
                | Change::Replaced { .. } => {
                    leased.retain(|message| *message != event.message);
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_grant(&mut self, event: &Event, settings: &Settings) -> Result<(), String> {
        let (leased, max) = (self.leased[&event.queue].len(), settings.leased_max as usize);
        if max > 0 && leased > max {
            return Err(format!(
                "I28: max_leased is {max}, and {leased} are leased: {event:?}"
            ));
        }
        let group = Some(self.groups[&event.message].clone()).filter(|group| !group.is_empty());
        for group in std::iter::once(None).chain(group.map(Some)) {
            let Some(limit) = limit(settings, group.as_ref()) else {
                continue;
            };
            let whose = if group.is_some() { "group" } else { "queue" };
            let (_, times) = self
                .times
                .entry((event.queue, group))
                .or_insert((limit, Vec::new()));
            times.push(self.now.0);
            for (grants, since) in (1..).zip(times.iter().rev()) {
                let length = self.now.0 - since;
                if grants > limit.burst + u64::from(limit.rate.count) * length / limit.rate.per.0 {
                    return Err(format!(
                        "I28: {whose} with {limit:?} has {grants} grants in {length} ms: {event:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn limit(settings: &Settings, group: Option<&String>) -> Option<RateLimit> {
    group.map_or(settings.queue_limit(), |_| settings.group_limit())
}
