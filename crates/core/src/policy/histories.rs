//! Refuses a policy that would remove the history of a queue without saying so, or whose history no queue can get.
//! Also tells a node which streams and histories a change of the policies would shorten.

use std::cmp::Reverse;

use super::{ApplyTo, Compiled, Policies, Policy, PolicyId, PolicyTable, QueueType, Steps, Subject as _};
use crate::broker::Broker;
use crate::command::Settings;
use crate::ids::{QueueName, VhostName};
use crate::limits::PATTERN_STEPS_MAX;
use crate::outcome::Rejection;
use crate::queue::invalid;

const KEEP_ACKED: &str = "keep_acked_ms";

impl Broker {
    /// The streams of a vhost, and its queues with a history.
    pub fn queues_that_keep<'a>(
        &'a self,
        vhost: &'a VhostName,
    ) -> impl Iterator<Item = (&'a QueueName, &'a Settings)> {
        self.queue_names_in(vhost, None)
            .filter_map(|name| Some((name, self.settings(name)?)))
            .filter(|(_, settings)| settings.is_stream_or_keeps_history())
    }

    /// The first protected queue whose stream or history would keep less if a policy were set, or cleared with None. Once the
    /// matches have taken too many steps, every protected queue counts as such.
    pub fn first_shortened_by<'a>(
        &'a self,
        id: &'a PolicyId,
        new: Option<&Policy>,
        is_protected: impl Fn(&QueueName) -> bool,
    ) -> Option<&'a QueueName> {
        let queues = self.queues_that_keep(&id.vhost);
        let mut protected = queues.filter(|(name, _)| is_protected(name)).peekable();
        protected.peek()?;
        let (vhost, mut table, mut steps) = (id.vhost.as_str(), PolicyTable::default(), 0);
        for other in self
            .policies
            .in_vhost(vhost)
            .filter(|other| other.policy.id != *id)
        {
            table.insert_compiled(other.clone());
        }
        if let Some(policy) = new {
            // A pattern that does not compile is rejected, and changes nothing.
            table.insert(policy.clone()).ok()?;
        }
        let shortened = protected.find(|(name, settings)| {
            let declared = settings.declared();
            let (policies, used) = self.matching_in(&table, vhost, name.as_str(), &*declared);
            steps += used;
            steps >= PATTERN_STEPS_MAX || declared.under(policies).keeps_less_than(settings)
        });
        shortened.map(|(name, _)| name)
    }

    /// Only one policy of a kind applies to a queue. So a policy without `keep_acked` must not replace one that a history depends on.
    pub(super) fn check_histories_stay(&self, new: &Compiled) -> Result<(), Rejection> {
        let Policy { id, priority, .. } = &*new.policy;
        let names_history = |it: &Compiled| it.policy.queue.keep_acked.is_some();
        if names_history(new) || !self.policies.in_vhost(id.vhost.as_str()).any(names_history) {
            return Ok(());
        }
        let mut steps = Steps::under(self.version);
        for name in self.queue_names_in(&id.vhost, None) {
            let settings = &*self.held(self.names[name]).head.settings;
            let Policies { regular, operator } = self.policies.applied(id.vhost.as_str(), settings);
            let mut others = [regular.as_deref(), operator.as_deref()];
            let Some(old) = others[id.kind as usize].take() else {
                continue;
            };
            if !settings.keeps_history() || settings.declared().under(others).keeps_history() {
                continue;
            }
            let wins = (Reverse(*priority), &id.name) < (Reverse(old.priority), &old.id.name);
            // A match that has run out of steps here may succeed when the policy is applied.
            if old.id == *id
                || wins && (new.matches(name.as_str(), settings, &mut steps) || steps.are_used_up())
            {
                let problem = format!(
                    "queue {name} would lose its history, which comes from the {}; give keep_acked_ms and keep_bytes too, or \
                     keep_acked_ms=0 to remove the history",
                    old.id
                );
                return Err(invalid(KEEP_ACKED, problem));
            }
        }
        Ok(())
    }
}

impl Policy {
    pub(super) fn check_history_applies(&self) -> Result<(), Rejection> {
        let has_queues = !matches!(self.apply_to, ApplyTo::Streams | ApplyTo::Exchanges)
            && (self.fits(QueueType::Classic) || self.fits(QueueType::Quorum));
        if self.queue.sets_history() && !has_queues {
            let problem = "only classic and quorum queues have a history, and this policy applies to none; give them a policy \
                           without max-age";
            return Err(invalid(KEEP_ACKED, problem.to_owned()));
        }
        Ok(())
    }
}
