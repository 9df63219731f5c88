//! Refuses a policy that would remove the history of a queue without saying so, or whose history no queue can get.

use std::cmp::Reverse;

use super::{ApplyTo, Compiled, Policies, Policy, QueueType, Steps, Subject as _};
use crate::broker::Broker;
use crate::outcome::Rejection;
use crate::queue::invalid;

const KEEP_ACKED: &str = "keep_acked_ms";

impl Broker {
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
