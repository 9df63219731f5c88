//! Applies a changed policy to the queues and exchanges that exist.
//!
//! Each entry does at most [`POLICY_WORK_PER_ENTRY`], and the broker requests further entries until the sweep has passed
//! every name of the vhost. A declare or an update applies the current policies itself.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{PolicyId, PolicyKind, PolicyTable, Steps, Subject};
use crate::ids::{ExchangeName, PolicyName, QueueId, QueueName, VhostName};
use crate::legacy::OldRule;
use crate::limits::POLICY_WORK_PER_ENTRY;
use crate::machine::state_machine::StateMachine;

/// The work of looking at one name, and of replacing its settings, besides the matches.
const VISIT_WORK: usize = 4;
const REPLACE_WORK: usize = 16;
/// The steps of one unit of work. The costly patterns of one entry then take about 10 ms, which other vhosts wait.
const STEPS_PER_WORK: u64 = 64;

/// The progress in one vhost. Persisted in snapshots.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sweep {
    /// The policies that this pass applies.
    changed: BTreeSet<(PolicyKind, PolicyName)>,
    /// The index of the entry that began this pass; zero before the first.
    began: u64,
    last_exchange: Option<ExchangeName>,
    last_queue: Option<QueueName>,
    /// The policies for the next pass. Restarting this one would never reach the last names while policies keep changing.
    waiting: BTreeSet<(PolicyKind, PolicyName)>,
    /// The changes of the entries up to this index are applied everywhere.
    applied: u64,
}

impl StateMachine {
    /// Applies the regular policy of a queue again, in later entries.
    pub(crate) fn apply_policy_again(&mut self, queue: QueueId) {
        let head = &self.existing_queue(queue).head;
        if let Some(policy) = self.policies.applied(head.name.vhost(), &*head.settings).regular {
            self.policies.start_sweep(&policy.id);
        }
    }

    /// Whether the changes of policies up to this log index apply to all queues and exchanges of a vhost.
    #[must_use]
    pub fn has_applied_policies(&self, vhost: &VhostName, index: u64) -> bool {
        self.index >= index
            && self
                .policies
                .sweeps
                .get(vhost)
                .is_none_or(|sweep| sweep.applied >= index)
    }

    /// Runs after the commands of an entry.
    pub(crate) fn sweep_policies(&mut self) {
        let mut work = 0;
        while work < POLICY_WORK_PER_ENTRY
            && let Some((vhost, sweep)) = self.next_sweep()
        {
            let (vhost, mut sweep) = (vhost.clone(), std::mem::take(sweep));
            if sweep.changed.is_empty() || self.continue_pass(&vhost, &mut sweep, &mut work) {
                sweep = Sweep {
                    changed: sweep.waiting,
                    applied: sweep.began,
                    began: self.index,
                    ..Sweep::default()
                };
            }
            if sweep.changed.is_empty() {
                self.policies.sweeps.remove(&vhost);
            } else {
                self.policies.sweeps.insert(vhost, sweep);
            }
        }
    }

    /// The vhosts take turns by entry.
    fn next_sweep(&mut self) -> Option<(&VhostName, &mut Sweep)> {
        let turn = self.index.checked_rem(self.policies.sweeps.len() as u64)?;
        let mut sweeps = self.policies.sweeps.iter_mut();
        if self.rules.has(OldRule::SweepsInOrder) {
            return sweeps.min_by_key(|(_, sweep)| sweep.began);
        }
        sweeps.nth(turn as usize)
    }

    /// Returns true at the end of the pass.
    fn continue_pass(&mut self, vhost: &VhostName, sweep: &mut Sweep, work: &mut usize) -> bool {
        while *work < POLICY_WORK_PER_ENTRY {
            let exchange = self
                .exchange_names_in(vhost, sweep.last_exchange.as_ref())
                .next()
                .cloned();
            if let Some(name) = exchange {
                let id = self.exchanges.names[&name];
                let settings = &self.exchanges.existing(id).head.settings;
                if self.affects(sweep, vhost.as_str(), name.as_str(), settings, work) {
                    self.configure_exchange(id, settings.declared().into_owned());
                }
                sweep.last_exchange = Some(name);
                continue;
            }
            let Some(name) = self
                .queue_names_in(vhost, sweep.last_queue.as_ref())
                .next()
                .cloned()
            else {
                return true;
            };
            let id = self.names[&name];
            let settings = self.existing_queue(id).head.settings.clone();
            if self.affects(sweep, vhost.as_str(), name.as_str(), &*settings, work) {
                self.configure_queue(id, settings.declared().into_owned());
                let queue = self.existing_queue(id);
                // A new order or a lower limit touches every ready message.
                *work += usize::try_from(queue.tallies.ready.count).unwrap_or(POLICY_WORK_PER_ENTRY);
                // A queue that is due to be deleted stays so.
                if queue.head.settings.idle_ttl != settings.idle_ttl
                    && queue.head.expires_at.is_none_or(|at| at > self.now)
                {
                    self.note_use(id);
                }
            }
            sweep.last_queue = Some(name);
        }
        false
    }

    /// Whether a changed policy applied to a name, or may apply now. Adds the work of this check and of the update.
    fn affects(
        &self,
        sweep: &Sweep,
        vhost: &str,
        name: &str,
        settings: &impl Subject,
        work: &mut usize,
    ) -> bool {
        *work += VISIT_WORK;
        let mut steps = Steps::under(self.rules);
        let is_affected = sweep.changed.iter().any(|(kind, changed)| {
            let now = self.policies.get(vhost, *kind, changed);
            *work += now.map_or(1, |it| it.pattern.work());
            settings.policy(*kind) == Some(changed)
                || (settings.further_policies().iter())
                    .any(|further| (further.kind, &further.name) == (*kind, changed))
                || now.is_some_and(|it| it.matches(name, settings, &mut steps))
                || steps.are_used_up()
        });
        if is_affected {
            let patterns = self.policies.in_vhost(vhost).map(|it| it.pattern.work());
            *work += REPLACE_WORK + patterns.sum::<usize>();
        }
        if steps.is_shared {
            let of_update = is_affected.then(|| self.matching_policies(vhost, name, settings).1);
            *work += ((steps.used + of_update.unwrap_or(0)) / STEPS_PER_WORK) as usize;
        }
        is_affected
    }
}

impl PolicyTable {
    pub(super) fn start_sweep(&mut self, id: &PolicyId) {
        self.sweeps
            .entry(id.vhost.clone())
            .or_default()
            .waiting
            .insert((id.kind, id.name.clone()));
    }
}
