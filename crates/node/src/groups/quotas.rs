//! The byte quotas, which count the messages of all Raft groups. The state machine can check only its own group.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::command::Command;
use quorate_core::ids::Millis;
use quorate_core::outcome::Rejection;
use quorate_core::quota::QuotaOwner;

use super::RaftGroups;
use super::admission::is_refused_by_alarm;
use super::member::Member;
use crate::common::error::BrokerError;

/// For this long after a move, reports may count its messages in both the source and the target.
const COUNTED_TWICE_FOR: Millis = Millis(10_000);

impl RaftGroups {
    pub(super) fn byte_quotas(&self) -> Vec<(QuotaOwner, u64)> {
        self.look_at_root(|state| {
            let quotas = state.quotas().iter();
            quotas
                .filter_map(|(owner, quota)| Some((owner.clone(), quota.bytes?)))
                .collect()
        })
    }

    pub(super) fn sum_quotas(&self) {
        let mut quotas = self.byte_quotas();
        if !quotas.is_empty() {
            // The copy of a move fills no quota. Meanwhile each group still checks its own bytes.
            let (running, last) =
                self.look_at_root(|state| (state.moves().current.clone(), state.moves().last.clone()));
            let last = last.filter(|it| self.wall_time().since(it.ended_at) < COUNTED_TWICE_FOR);
            for request in running
                .and_then(|it| it.request)
                .into_iter()
                .chain(last.map(|it| it.request))
            {
                let full = self.shards().reports.full_quotas.read();
                quotas.retain(|(owner, _)| {
                    matches!(owner, QuotaOwner::Vhost(vhost) if *vhost != request.vhost)
                        || full.iter().any(|(of, _)| of == owner)
                });
            }
            let shards = self.look_at_placements(|all| Vec::from_iter(all.shards.keys().copied()));
            let leaders = shards.into_iter().filter_map(|shard| self.leader_of(shard));
            let placed = Vec::from_iter(leaders.flat_map(|(_, report)| report.quota_bytes));
            quotas.retain(|(owner, max)| {
                let placed: u64 = placed
                    .iter()
                    .filter(|(of, _)| of == owner)
                    .map(|(_, bytes)| bytes)
                    .sum();
                placed + self.look_at_root(|state| state.bytes_held_by(owner)) >= *max
            });
        }
        *self.shards().reports.full_quotas.write() = quotas;
    }
}

impl Member {
    /// See [`CopyLimits::bytes`](quorate_core::command::CopyLimits::bytes).
    pub(crate) fn quotas_for_copies(&self) -> BTreeMap<QuotaOwner, u64> {
        let mut quotas = BTreeMap::new();
        if self.is_replica() {
            quotas.extend(self.groups.byte_quotas());
        }
        if self.groups.has_placements() {
            let full = self.groups.shards().reports.full_quotas.read();
            quotas.extend(full.iter().map(|(owner, _)| (owner.clone(), 0)));
        }
        quotas
    }

    /// On a leader: refuses a publish that adds bytes to a queue whose byte quota all Raft groups together have reached. The state
    /// machine can check only its own group.
    pub(super) fn check_byte_quotas(
        &self,
        command: &Command,
        mut contents: &[Bytes],
    ) -> Result<(), BrokerError> {
        if !self.groups.has_placements() {
            return Ok(());
        }
        let full = self.groups.shards().reports.full_quotas.read();
        if full.is_empty() || !is_refused_by_alarm(command) {
            return Ok(());
        }
        let grown = self.consensus().with_state(|state| {
            let grown = command.publishes().iter().flat_map(|publish| {
                let own = contents.split_off(..publish.messages.len()).unwrap_or_default();
                let lengths = own
                    .iter()
                    .map(|content| content.len().try_into().unwrap_or(u32::MAX));
                state.queues_grown_by(publish, &Vec::from_iter(lengths))
            });
            BTreeSet::from_iter(grown.cloned())
        });
        let refusal = self.groups.look_at_root(|state| {
            grown.into_iter().find_map(|queue| {
                let mut owners = QuotaOwner::of_queue(&queue, state.settings(&queue)?);
                let (owner, max) = owners.find_map(|owner| full.iter().find(|(of, _)| *of == owner))?;
                let limit = format!("the quota of {owner} is {max} bytes");
                Some(Rejection::QueueFull { queue, limit })
            })
        });
        refusal.map_or(Ok(()), |refusal| Err(refusal.into()))
    }
}
