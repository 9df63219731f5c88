//! Estimates the cost of applying a command, for commands whose size does not predict it.
//!
//! A leader uses this to keep entries short. It changes no outcome. The unit is a *step*, about one lookup in a small
//! map.

use crate::broker::Broker;
use crate::command::{Command, ExchangeSettings, Publish, Settings, SettingsPatch};
use crate::exchange::Routed;
use crate::ids::{QueueId, QueueName};
use crate::limits::ROUTES_PER_PUBLISH_MAX;

/// Steps for a message that enters a queue or is leased.
pub(crate) const STEPS_PER_COPY: usize = 32;
/// Steps for each exchange that a message passes, and for each binding that it follows.
pub(crate) const STEPS_PER_BINDING: usize = 4;
/// The steps of a [pattern](crate::pattern) that take as long as one step here.
const PATTERN_STEPS_PER_STEP: u64 = 32;
/// Most steps of a command that cannot be split. They fill an entry, and are too few to get the command refused.
const INDIVISIBLE_STEPS_MAX: u64 = 256 * 1024;

impl Broker {
    /// The steps of a command, as far as they depend on bindings, on policies and on the stored messages that it may
    /// touch. Counting stops above `steps_max`.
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
            _ if command.publishes().is_empty() => {
                let steps =
                    self.indivisible_work(command) + self.policy_steps(command) / PATTERN_STEPS_PER_STEP;
                steps.min(INDIVISIBLE_STEPS_MAX) as usize
            }
            _ => command.publishes().iter().fold(0, |steps, publish| {
                steps + self.publish_work(publish, steps_max.saturating_sub(steps))
            }),
        }
    }

    /// The [pattern steps](crate::pattern) of a declare or an update, whose work cannot be divided among entries: it matches
    /// policies, and may rebuild the order of a queue. `placed` gives the messages that a queue has in its partitions.
    #[must_use]
    pub fn definition_steps(&self, command: &Command, placed: impl FnOnce(QueueId) -> u64) -> u64 {
        let reordered = match command {
            Command::UpdateQueue { name, settings } => (self.settings(name).map(Settings::declared))
                .filter(|before| before.patched(settings).has_other_order_than(before))
                .and(self.queue_named(name))
                .map_or(0, |id| self.indivisible_work(command) + placed(id)),
            _ => 0,
        };
        self.policy_steps(command) + reordered * PATTERN_STEPS_PER_STEP
    }

    fn policy_steps(&self, command: &Command) -> u64 {
        let of_queue = |name: &QueueName, settings: Settings| {
            self.matching_policies(name.vhost(), name.as_str(), &settings).1
        };
        match command {
            Command::DeclareQueue { name, settings } if !self.names.contains_key(name) => {
                of_queue(name, Settings::default().patched(settings))
            }
            Command::UpdateQueue { name, settings } => {
                (self.settings(name)).map_or(0, |before| of_queue(name, before.declared().patched(settings)))
            }
            Command::DeclareExchange { name, .. } if self.exchanges.names.contains_key(name) => 0,
            Command::DeclareExchange { name, .. } | Command::UpdateExchange { name, .. } => {
                self.matching_policies(name.vhost(), name.as_str(), &ExchangeSettings::default())
                    .1
            }
            _ => 0,
        }
    }

    fn indivisible_work(&self, command: &Command) -> u64 {
        let messages = |name: &QueueName| {
            self.names
                .get(name)
                .map_or(0, |id| self.held(*id).tallies.all().count)
        };
        match command {
            Command::UpdateQueue { name, settings } if *settings != SettingsPatch::default() => {
                messages(name)
            }
            Command::PurgeQueue { name, .. } => messages(name),
            // A session that resumes gets its deliveries again.
            Command::AttachSession { session, .. } | Command::AttachConnection { session, .. } => {
                let leases = self
                    .sessions
                    .get(*session)
                    .map_or(0, |session| session.leases.count());
                (leases * STEPS_PER_COPY) as u64
            }
            _ => 0,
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
