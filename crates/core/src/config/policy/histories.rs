//! Refuses a policy that would remove the history of a queue without saying so, or whose history no queue can get.
//! Also tells a node which streams and histories a change of the policies would shorten.

use super::{ApplyTo, Compiled, Policy, PolicyId, PolicyTable, QueueType, Steps, Subject as _};
use crate::command::Settings;
use crate::ids::{Millis, QueueName, VhostName};
use crate::legacy::OldRule;
use crate::limits::PATTERN_STEPS_MAX;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::invalid;

const KEEP_ACKED: &str = "keep_acked_ms";

impl StateMachine {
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
            steps >= PATTERN_STEPS_MAX || declared.under(&policies, self.rules).keeps_less_than(settings)
        });
        shortened.map(|(name, _)| name)
    }

    /// A policy without `keep_acked` must not replace one that a history depends on.
    pub(super) fn check_histories_stay(&self, new: &Compiled) -> Result<(), Rejection> {
        let id = &new.policy.id;
        let names_history = |it: &Compiled| it.policy.queue.keep_acked.is_some();
        if names_history(new) || !self.policies.in_vhost(id.vhost.as_str()).any(names_history) {
            return Ok(());
        }
        let mut steps = Steps::under(self.rules);
        for name in self.queue_names_in(&id.vhost, None) {
            let settings = &*self.existing_queue(self.names[name]).head.settings;
            let applied = self.policies.applied(id.vhost.as_str(), settings);
            let replaced = match self.rules.has(OldRule::OnePolicyOfEachKind) {
                true => applied.main(id.kind),
                false => applied.find(id),
            };
            let Some(old) = replaced.filter(|_| settings.keeps_history()) else {
                continue;
            };
            if (settings.declared().under(&applied.without(&old.id), self.rules)).keeps_history() {
                continue;
            }
            let wins = new.policy.rank() < old.rank();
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

    /// A policy skips a queue whose type lacks one of its keys. So one more key must not take away a retention that the policy gives.
    pub(super) fn check_keys_keep_retention(&self, new: &Compiled) -> Result<(), Rejection> {
        let (policy, vhost) = (&*new.policy, new.policy.id.vhost.as_str());
        let Some(old) = self.policies.get(vhost, policy.id.kind, &policy.id.name) else {
            return Ok(());
        };
        let lost_types = QueueType::ALL.map(|it| old.policy.fits(it) && !policy.fits(it));
        if !lost_types.contains(&true) || self.rules.has(OldRule::PolicyKeyMayEndRetention) {
            return Ok(());
        }
        let mut steps_left = PATTERN_STEPS_MAX;
        for (name, settings) in self.queues_that_keep(&policy.id.vhost) {
            let applied = self.policies.applied(vhost, settings);
            let is_removal = policy.queue.keep_acked == Some(Millis(0)) && !settings.is_stream();
            if applied.find(&policy.id).is_some()
                && !is_removal
                && !policy.fits(settings.type_of_queue())
                && (settings
                    .declared()
                    .under(&applied.without(&policy.id), self.rules))
                .keeps_less_than(settings)
                && (new.pattern.is_match_within(name.as_str(), &mut steps_left) || steps_left == 0)
            {
                let problem = format!(
                    "queue {name} would lose kept messages, because a {} queue lacks one of these keys, and the policy would \
                     skip it; leave that key out, or first give the queue a policy of its own",
                    settings.type_of_queue().name()
                );
                return Err(invalid("definition", problem));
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
