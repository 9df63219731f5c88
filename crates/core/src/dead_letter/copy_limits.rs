//! Limits on the copies that a dead-letter exchange makes, from machine version 4 on.
//!
//! No publisher waits for such copies, so the refusal of publishes does not stop them. A dead letter that would add
//! bytes past a quota, or messages during an alarm, waits as backlog. One that only changes its queue always goes on.
//! So does one whose targets are all empty, because the backlog may be all that fills the quota or raises the alarm.
//! During an alarm, a target with a consumer counts as empty up to [`ALARM_TARGET_MESSAGES_MAX`].

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::ids::QueueId;
use crate::limits::ALARM_TARGET_MESSAGES_MAX;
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

impl Broker {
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

    /// Whether a message of this size may not go from a queue to these targets.
    pub(super) fn exceeds_copy_limits(&self, from: QueueId, targets: &BTreeSet<QueueId>, bytes: u32) -> bool {
        let count = |target: &QueueId| self.held(*target).tallies.all().count;
        let is_draining = |target: &QueueId| match self.held(*target).consumers.is_empty() {
            true => count(target) == 0,
            false => count(target) < ALARM_TARGET_MESSAGES_MAX,
        };
        if self.copy_limits.is_alarm && targets.len() > 1 && !targets.iter().all(is_draining) {
            return true;
        }
        let Some(held) = &self.usage.bytes else {
            return false;
        };
        if targets.iter().all(|target| count(target) == 0) {
            return false;
        }
        let mut copies = BTreeMap::<QuotaOwner, i64>::new();
        for (queue, change) in targets.iter().map(|target| (*target, 1)).chain([(from, -1)]) {
            let head = &self.held(queue).head;
            for owner in QuotaOwner::of_queue(&head.name, &head.settings) {
                *copies.entry(owner).or_default() += change;
            }
        }
        copies.iter().filter(|(_, more)| **more > 0).any(|(owner, more)| {
            let set = self.copy_limits.bytes.get(owner).copied();
            let max = set.or_else(|| self.quotas().get(owner)?.bytes);
            max.is_some_and(|max| (held.of(owner) + more * i64::from(bytes)).cast_unsigned() > max)
        })
    }
}
