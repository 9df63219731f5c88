//! Refuses a change of the policies that would give a queue or an exchange a target in another placement.

use super::{Compiled, Policy, PolicyId, Steps, Subject};
use crate::command::{Destination, ExchangeSettings, Settings};
use crate::ids::VhostName;
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;

/// A policy is set or cleared.
struct Change<'a> {
    id: &'a PolicyId,
    new: Option<&'a Compiled>,
    steps: Steps,
}

impl StateMachine {
    /// `new` is None if the policy is cleared. That, like a change of its pattern, can put another policy in force.
    pub(super) fn check_links_after(&self, id: &PolicyId, new: Option<&Compiled>) -> Result<(), Rejection> {
        if !self.checks_links_in(&id.vhost, new.map(|new| &*new.policy)) {
            return Ok(());
        }
        let steps = Steps::under(self.rules);
        let change = &mut Change { id, new, steps };
        for name in self.queue_names_in(&id.vhost, None) {
            let settings = &*self.existing_queue(self.names[name]).head.settings;
            let check = |it: &Settings| self.check_dead_letter_link(name, it);
            self.check_under(change, name.as_str(), (settings, &*settings.declared()), check)?;
        }
        for name in self.exchange_names_in(&id.vhost, None) {
            let settings = &self.exchanges.existing(self.exchanges.names[name]).head.settings;
            let check = |it: &ExchangeSettings| self.check_alternate(name, it);
            self.check_under(change, name.as_str(), (settings, &*settings.declared()), check)?;
        }
        Ok(())
    }

    /// Whether a change of a vhost's policies has to check all its queues and exchanges. `new` is the policy that is set.
    pub(crate) fn checks_links_in(&self, vhost: &VhostName, new: Option<&Policy>) -> bool {
        let policies = self
            .policies
            .in_vhost(vhost.as_str())
            .map(|compiled| &*compiled.policy);
        if self.rules.has(OldRule::PlacementIgnoresLinks) {
            return false;
        }
        self.placement_index.has_placed_in(vhost) && policies.chain(new).any(Policy::has_target)
    }

    /// Whether a policy names this as a target, while the policies of its vhost are still being applied.
    pub(crate) fn is_target_of_unapplied_policy(&self, target: &Destination) -> bool {
        let mut policies = self.policies.in_vhost(target.vhost());
        self.policies.sweeps.contains_key(target.vhost())
            && policies.any(|compiled| compiled.policy.names_target(target))
    }

    /// Fails if these settings pass a check now, and would not after the change.
    fn check_under<S: Subject>(
        &self,
        Change { id, new, steps }: &mut Change<'_>,
        name: &str,
        (settings, declared): (&S, &S),
        check: impl Fn(&S) -> Result<(), Rejection>,
    ) -> Result<(), Rejection> {
        let applied = self.policies.applied(id.vhost.as_str(), settings);
        let check_with = |of_kind: &[&Policy]| {
            let of_other_kind = applied.iter().filter(|policy| policy.id.kind != id.kind);
            let policies = Vec::from_iter(of_other_kind.chain(of_kind.iter().copied()));
            check(&declared.under(&policies, self.rules))
        };
        // Another policy can win only if one in force changes, or if a sweep has yet to find it.
        let is_open = applied.find(id).is_some() || self.policies.sweeps.contains_key(&id.vhost);
        let others = self.policies.in_vhost(id.vhost.as_str()).filter(|it| {
            let other = &it.policy.id;
            other.kind == id.kind && other != *id && (is_open || applied.find(other).is_some())
        });
        let candidates = Vec::from_iter(others.chain(*new));
        // Matching is limited in steps, so it comes last.
        let mut with_target = candidates.iter().filter(|it| it.policy.has_target());
        if check_with(&[]).is_ok() && with_target.all(|it| check_with(&[&it.policy]).is_ok())
            || check(settings).is_err()
        {
            return Ok(());
        }
        let matching = candidates
            .into_iter()
            .filter(|it| it.matches(name, settings, steps));
        let matching = Vec::from_iter(matching.map(|it| &*it.policy));
        let linking =
            (matching.iter().filter(|policy| policy.has_target())).min_by_key(|policy| policy.rank());
        match (check_with(&matching), linking.filter(|policy| policy.id != **id)) {
            (Err(Rejection::CrossPlacement(link)), Some(other)) => Err(Rejection::CrossPlacement(format!(
                "{} would take effect, unless you change or clear it first. Under it, {link}",
                other.id
            ))),
            (result, _) => result,
        }
    }
}

impl Policy {
    fn names_target(&self, target: &Destination) -> bool {
        match target {
            Destination::Queue(name) => {
                let key = self.queue.dead_letter_routing_key.iter().flatten();
                self.queue.dead_letter_queue.iter().flatten().eq([name]) || key.eq([name.as_str()])
            }
            Destination::Exchange(name) => {
                let named = self
                    .queue
                    .dead_letter_exchange
                    .iter()
                    .chain(&self.exchange.alternate);
                named.flatten().any(|exchange| exchange == name)
            }
        }
    }

    fn has_target(&self) -> bool {
        self.queue.dead_letter_queue.is_some()
            || self.queue.dead_letter_exchange.is_some()
            || self.queue.dead_letter_routing_key.is_some()
            || self.exchange.alternate.is_some()
    }
}
