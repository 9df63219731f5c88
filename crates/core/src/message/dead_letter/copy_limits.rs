//! Limits on the copies that a dead-letter exchange makes.
//!
//! No publisher waits for such copies, so the refusal of publishes does not stop them. A dead letter that only changes its
//! queue always goes on. One that adds bytes past a limit goes on while its owner's bytes are at most a [`Ceiling`], and
//! otherwise waits as backlog. So a backlog that fills the limit by itself drains as its copies are consumed, and a cycle
//! stops growing. An alarm is a limit of 0 for each vhost.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::QueueId;
use crate::limits::CEILING_SLACK_BYTES;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};
use crate::quota::QuotaOwner;

/// What only the leader knows of those limits. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyLimits {
    /// Publishes are refused at a watermark.
    pub is_alarm: bool,
    /// In place of the byte quotas: those that a shard does not have, and 0 for one that all Raft groups together have reached.
    pub bytes: BTreeMap<QuotaOwner, u64>,
}

/// The most bytes at which an owner still gets copies past its limit. It starts at the limit, or at the owner's bytes if
/// those are higher, and follows them down. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ceiling {
    /// A new limit gets a new ceiling.
    limit: u64,
    bytes: u64,
}

pub(crate) type Ceilings = BTreeMap<QuotaOwner, Ceiling>;

impl StateMachine {
    /// The limits that the leader has set last.
    #[must_use]
    pub fn copy_limits(&self) -> &CopyLimits {
        &self.copy_limits
    }

    pub(crate) fn set_copy_limits(&mut self, limits: &CopyLimits) -> Outcome {
        self.copy_limits = limits.clone();
        self.follow_quotas();
        Ok(Reply::Done)
    }

    /// Removes the ceilings of limits that have changed.
    pub(crate) fn follow_copy_limits(&mut self) {
        let mut ceilings = std::mem::take(&mut self.ceilings);
        ceilings.retain(|owner, ceiling| self.copy_limit(owner) == Some(ceiling.limit));
        self.ceilings = ceilings;
    }

    /// Whether a message of this size may not go from a queue to these targets.
    pub(super) fn exceeds_copy_limits(
        &mut self,
        from: QueueId,
        targets: &BTreeSet<QueueId>,
        bytes: u32,
    ) -> bool {
        let Some(usage) = &self.usage.bytes else {
            return false;
        };
        let mut copies = BTreeMap::<QuotaOwner, i64>::new();
        for (queue, change) in targets.iter().map(|target| (*target, 1)).chain([(from, -1)]) {
            let head = &self.existing_queue(queue).head;
            for owner in QuotaOwner::of_queue(&head.name, &head.settings) {
                *copies.entry(owner).or_default() += change;
            }
        }
        for (owner, more) in copies.into_iter().filter(|(_, more)| *more > 0) {
            let Some(limit) = self.copy_limit(&owner) else {
                continue;
            };
            let held = usage.of(&owner).cast_unsigned();
            if held + more.cast_unsigned() * u64::from(bytes) <= limit {
                self.ceilings.remove(&owner);
                continue;
            }
            let ceiling = self
                .ceilings
                .entry(owner)
                .or_insert(Ceiling { limit, bytes: held });
            ceiling.bytes = ceiling.bytes.min(held + CEILING_SLACK_BYTES).max(limit);
            if held > ceiling.bytes {
                return true;
            }
        }
        false
    }

    /// Whether the owners of a queue stay within those limits with so many more bytes.
    pub(crate) fn is_within_copy_limits(&self, queue: QueueId, bytes: u64) -> bool {
        self.bytes_of_owners(queue)
            .all(|(owner, held)| self.copy_limit(&owner).is_none_or(|limit| held + bytes <= limit))
    }

    /// Whether an owner of this queue holds twice the bytes of its quota.
    pub(crate) fn is_far_past_quota(&self, queue: QueueId) -> bool {
        self.bytes_of_owners(queue)
            .any(|(owner, held)| self.byte_limit(&owner).is_some_and(|limit| held / 2 > limit))
    }

    /// Empty while no limit needs the bytes to be counted.
    fn bytes_of_owners(&self, queue: QueueId) -> impl Iterator<Item = (QuotaOwner, u64)> {
        let head = &self.existing_queue(queue).head;
        self.usage.bytes.iter().flat_map(|usage| {
            QuotaOwner::of_queue(&head.name, &head.settings).map(|owner| {
                let held = usage.of(&owner).cast_unsigned();
                (owner, held)
            })
        })
    }

    fn copy_limit(&self, owner: &QuotaOwner) -> Option<u64> {
        if self.copy_limits.is_alarm && matches!(owner, QuotaOwner::Vhost(_)) {
            return Some(0);
        }
        self.byte_limit(owner)
    }

    fn byte_limit(&self, owner: &QuotaOwner) -> Option<u64> {
        let set = self.copy_limits.bytes.get(owner).copied();
        set.or_else(|| self.quotas().get(owner)?.bytes)
    }
}
