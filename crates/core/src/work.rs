//! Estimates the cost of applying a command, for commands whose size does not predict it.
//!
//! A leader uses this to keep entries short. It changes no outcome. The unit is a *step*, about one lookup in a small
//! map.

use crate::broker::Broker;
use crate::command::{Command, Publish};
use crate::exchange::Routed;
use crate::limits::ROUTES_PER_PUBLISH_MAX;

/// Steps for a message that enters a queue or is leased.
pub(crate) const STEPS_PER_COPY: usize = 32;
/// Steps for each exchange that a message passes, and for each binding that it follows.
pub(crate) const STEPS_PER_BINDING: usize = 4;

impl Broker {
    /// The steps of a command, as far as they depend on bindings and on how many messages it may lease. Counting stops
    /// above `steps_max`.
    #[must_use]
    pub fn work(&self, command: &Command, steps_max: usize) -> usize {
        let leases = |count: u32, ready: u64| u64::from(count).min(ready) as usize * STEPS_PER_COPY;
        let ready = |queue| self.held(queue).tallies.ready.count;
        match command {
            Command::Lease {
                queue,
                count_max: count,
                ..
            }
            | Command::Consume {
                queue, credit: count, ..
            }
            | Command::Subscribe {
                queue, credit: count, ..
            } => leases(*count, self.names.get(queue).copied().map_or(0, ready)),
            _ => command.publishes().iter().fold(0, |steps, publish| {
                steps + self.publish_work(publish, steps_max.saturating_sub(steps))
            }),
        }
    }

    fn publish_work(&self, publish: &Publish, steps_max: usize) -> usize {
        let Some(name) = publish.target.exchange() else {
            return 0;
        };
        let Some(exchange) = self.exchanges.names.get(name) else {
            return 0;
        };
        let (mut routed, mut copies) = (Routed::default(), 0);
        for message in &publish.messages {
            if routed.steps + copies * STEPS_PER_COPY >= steps_max {
                return routed.steps + copies * STEPS_PER_COPY + 1;
            }
            self.route_new(
                *exchange,
                message,
                publish.target.extra_keys().unwrap_or_default(),
                &mut routed,
            );
            copies += routed.queues.len();
            if copies > ROUTES_PER_PUBLISH_MAX {
                // It is refused before any copy is made.
                return routed.steps;
            }
        }
        routed.steps + copies * STEPS_PER_COPY
    }
}
