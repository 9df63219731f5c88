//! A partition's share of the limits of its queue. A node reads the [`PartitionUse`] of all
//! partitions, and [divides](super::divide) the limits.
//!
//! - Each partition has the whole of a limit on length or bytes, so nothing is dropped below it. A queue that rejects also
//!   counts what the other partitions held at the last read. One that drops is trimmed after the read.
//! - The rate and `max_leased` start in equal parts, which move to the partitions with a backlog. The burst does not move,
//!   because a larger bucket would come with new tokens.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::{Overflow, Settings};
use crate::ids::{Millis, QueueId, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::capacity::Evictions;
use crate::queue::{Queue, State, Tally, invalid};
use crate::rate_limit::Rate;

/// The [`Share::rate`] of a partition that has an equal part.
pub(super) const EQUAL_RATE: u32 = 256;
/// Most messages that one [`Trim`](super::ShardChange::Trim) drops.
pub(super) const TRIMMED_MAX: usize = 4_096;

/// Persisted with the settings of a shard's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Grows with each change, so that a share that was computed from an earlier read is refused.
    pub(super) version: u64,
    /// In units of which an equal part has [`EQUAL_RATE`]. At least 1.
    pub(super) rate: Option<u32>,
    /// Replaces the equal part of `max_leased`. Zero is a limit.
    pub(super) leased: Option<u32>,
    /// Of a queue that rejects: the ready, delayed and leased messages of the other partitions, and their ready ones.
    pub(crate) live_elsewhere: Tally,
    pub(crate) ready_elsewhere: Tally,
}

/// How much of a queue's limits one partition uses. A format between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionUse {
    pub(super) share: Share,
    pub(super) live: Tally,
    /// Its bytes count only bodies.
    pub(super) ready: Tally,
    pub(super) leased: u32,
    /// Its equal part of `max_leased`.
    pub(super) leased_part: u32,
    /// Its bucket is not full.
    pub(super) uses_rate: bool,
}

/// A ready message that a limit may drop. A format between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Droppable {
    pub(super) published_at: Timestamp,
    pub(super) position: u64,
    pub(super) bytes: u32,
}

impl PartitionUse {
    fn of(queue: &Queue) -> Self {
        Self {
            share: queue.head.settings.share.unwrap_or_default(),
            live: Tally::new(queue.tallies.live().count, queue.tallies.live().bytes),
            ready: queue.tallies.ready.bodies(),
            leased: u32::try_from(queue.tallies.leased.count).unwrap_or(u32::MAX),
            leased_part: queue.head.settings.leased_max,
            uses_rate: queue.lacks_tokens(),
        }
    }

    /// What new messages add: their number, and the bytes of their contents and of their bodies.
    #[must_use]
    pub fn of_messages(count: u64, content_bytes: u64, body_bytes: u64) -> Self {
        Self {
            live: Tally::new(count, content_bytes),
            ready: Tally::new(count, body_bytes),
            ..Self::default()
        }
    }
}

impl PartitionUse {
    /// Whether a message of the partition is leased.
    #[must_use]
    pub fn has_leases(&self) -> bool {
        self.leased > 0
    }
}

impl Settings {
    /// Whether it has a limit that several partitions share.
    pub(super) fn has_shared_limit(&self) -> bool {
        self.limits_length() || self.rate_limit.is_some() || self.leased_max != 0
    }

    /// Whether it limits the number or the bytes of messages.
    #[must_use]
    pub fn limits_length(&self) -> bool {
        (
            self.length_max,
            self.bytes_max,
            self.ready_max,
            self.ready_bytes_max,
        ) != (0, 0, None, None)
    }

    /// The rate of the queue, or this partition's current share of it.
    pub(crate) fn rate_in_force(&self) -> Option<Rate> {
        let rate = self.rate_limit?;
        let Some(units) = self.share.and_then(|share| share.rate) else {
            return Some(rate);
        };
        let period = rate.per.0 * u64::from(EQUAL_RATE);
        Some(match rate.count.checked_mul(units) {
            Some(count) => Rate {
                count,
                per: Millis(period),
            },
            None => Rate {
                per: Millis(period.div_ceil(units.into())),
                ..rate
            },
        })
    }

    /// The most leased messages of the queue, or this partition's current share of them.
    pub(crate) fn leased_in_force(&self) -> Option<u32> {
        let share = self.share.and_then(|share| share.leased);
        (self.leased_max != 0).then(|| share.unwrap_or(self.leased_max))
    }

    /// What the other partitions hold, if that counts against the limits here.
    pub(crate) fn use_of_other_partitions(&self) -> Share {
        self.share
            .filter(|_| self.length_overflow() == Overflow::Reject)
            .unwrap_or_default()
    }

    /// The share that stays when a shard's queue gets the definition `next`. A changed limit starts in equal parts.
    pub(super) fn share_under(&self, next: &Self) -> Option<Share> {
        let share = self.share.filter(|_| next.has_shared_limit())?;
        Some(Share {
            version: share.version + 1,
            rate: share.rate.filter(|_| self.rate_limit == next.rate_limit),
            leased: share.leased.filter(|_| self.leased_max == next.leased_max),
            ..share
        })
    }
}

impl StateMachine {
    /// In a shard: the use of every queue that has a shared limit. Walks through all queues.
    #[must_use]
    pub fn partition_uses(&self) -> BTreeMap<QueueId, PartitionUse> {
        let limited = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.head.settings.has_shared_limit());
        limited
            .map(|(id, queue)| (*id, PartitionUse::of(queue)))
            .collect()
    }

    /// In a shard: the use of one queue.
    #[must_use]
    pub fn partition_use(&self, queue: QueueId) -> PartitionUse {
        self.queues
            .get(&queue)
            .map_or_else(PartitionUse::default, PartitionUse::of)
    }

    /// In a shard: whether any queue has a shared limit.
    #[must_use]
    pub fn has_shared_limits(&self) -> bool {
        self.shard_role.is_some_and(|role| role.is_one_of_several)
            && self
                .queues
                .values()
                .any(|queue| queue.head.settings.has_shared_limit())
    }

    /// In a shard: the oldest ready messages of a queue, until they have this many messages and bytes.
    #[must_use]
    pub fn droppable(&self, queue: QueueId, excess: super::Excess) -> Vec<Droppable> {
        let Some((queue, head)) = self
            .queues
            .get(&queue)
            .and_then(|it| Some((it, it.first_droppable()?)))
        else {
            return Vec::new();
        };
        // With groups or priorities, the head is not the oldest. Many dead messages may come before both.
        let mut first = queue.records.iter().take(TRIMMED_MAX);
        let oldest = first.find(|(_, record)| record.state == State::Ready);
        let scanned = queue
            .records
            .iter_from(oldest.map_or(head, |(position, _)| position))
            .take(TRIMMED_MAX);
        let ready = scanned.filter(|(_, record)| record.state == State::Ready);
        let ready = ready.map(|(position, record)| Droppable {
            published_at: record.published_at,
            position,
            bytes: match queue.head.settings.bytes_max {
                0 => record.content_bytes - record.properties_bytes,
                _ => Tally::of(record).bytes as u32,
            },
        });
        let mut is_needed = excess.needs();
        ready.take_while(|it| is_needed(it)).collect()
    }

    pub(super) fn set_shares(&mut self, shares: &BTreeMap<QueueId, Share>) -> Result<(), Rejection> {
        let is_current = |(id, share): (&QueueId, &Share)| {
            let held = self
                .queues
                .get(id)
                .map(|queue| queue.head.settings.share.unwrap_or_default());
            held.is_some_and(|held| held.version == share.version)
        };
        if !shares.iter().all(is_current) {
            return Err(invalid(
                "version",
                "a share has changed since it was read".to_owned(),
            ));
        }
        shares.iter().for_each(|(id, share)| self.set_share(*id, *share));
        Ok(())
    }

    /// While a shard has no leader, the others reserve only an equal part for it. So a new leadership keeps no more.
    pub(crate) fn return_borrowed_shares(&mut self) {
        let returned = self.queues.iter().filter_map(|(id, queue)| {
            let (settings, share) = (&queue.head.settings, queue.head.settings.share?);
            let rate = share.rate.filter(|units| *units < EQUAL_RATE);
            let leased = share.leased.filter(|count| *count < settings.leased_max);
            Some((
                *id,
                Share {
                    rate,
                    leased,
                    ..share
                },
            ))
        });
        for (id, share) in Vec::from_iter(returned) {
            self.set_share(id, share);
        }
    }

    /// The leases that a move has brought are not in equal parts, so a partition grants none before the limit is divided again.
    pub(super) fn give_up_lease_share(&mut self, id: QueueId) {
        let settings = &self.existing_queue(id).head.settings;
        if settings.leased_max != 0 && self.shard_role.is_some_and(|role| role.is_one_of_several) {
            let (share, leased) = (settings.share.unwrap_or_default(), Some(0));
            self.set_share(id, Share { leased, ..share });
        }
    }

    fn set_share(&mut self, id: QueueId, mut share: Share) {
        share.version += 1;
        let mut settings = Settings::clone(&self.existing_queue(id).head.settings);
        settings.share = Some(share);
        self.configure_queue(id, settings);
    }

    pub(super) fn trim(&mut self, id: QueueId, positions: &[u64]) {
        for position in positions {
            let queue = self
                .queues
                .get(&id)
                .filter(|it| it.head.settings.overflow == Overflow::DropHead && !it.is_sealed());
            let record = queue.and_then(|queue| queue.records.get(*position));
            if record.is_some_and(|record| record.state == State::Ready) {
                self.drop_for_limit(id, *position, &mut Evictions::default());
            }
        }
    }
}
