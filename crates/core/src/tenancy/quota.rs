//! Resource quotas of vhosts and users.
//!
//! Queue and byte quotas are checked here, so they are exact. A queue counts toward its vhost and toward the user who
//! declared it, and a schedule toward its vhost and its owner. Connections and channels are not replicated: each node checks its own.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::Settings;
use crate::ids::{QueueId, QueueName, UserName, VhostName};
use crate::legacy::OldRule;
use crate::limits::ALL_SCHEDULES_BYTES_MAX;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::Tally;
use crate::queue::capacity::Reservations;
use crate::schedule::Schedule;

/// None = no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// On each node.
    pub connections: Option<u64>,
    /// Of all those connections.
    pub channels: Option<u64>,
    /// In the cluster.
    pub queues: Option<u64>,
    /// Of the messages in those queues, dead ones included, and of schedules.
    pub bytes: Option<u64>,
}

/// Whose a quota is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum QuotaOwner {
    /// A vhost's.
    Vhost(VhostName),
    /// A user's, over all vhosts.
    User(UserName),
}

impl QuotaOwner {
    /// The vhost of a queue, and the user who declared it.
    pub fn of_queue(name: &QueueName, settings: &Settings) -> impl Iterator<Item = Self> + use<> {
        let vhost = VhostName::new(name.vhost()).expect("it was checked with its name");
        [
            Some(Self::Vhost(vhost)),
            settings.declared_by.clone().map(Self::User),
        ]
        .into_iter()
        .flatten()
    }

    fn owns(&self, name: &QueueName, settings: &Settings) -> bool {
        match self {
            Self::Vhost(vhost) => name.vhost() == vhost.as_str(),
            Self::User(user) => settings.declared_by.as_ref() == Some(user),
        }
    }

    /// The refusal of one more of something.
    #[must_use]
    pub fn exceeded(&self, max: u64, what: &str) -> Rejection {
        Rejection::LimitExceeded(format!("{max} {what}, the quota of {self}"))
    }
}

impl fmt::Display for QuotaOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vhost(vhost) => write!(f, "vhost {vhost}"),
            Self::User(user) => write!(f, "user {user}"),
        }
    }
}

impl StateMachine {
    /// All quotas that have a limit.
    #[must_use]
    pub fn quotas(&self) -> &BTreeMap<QuotaOwner, Quota> {
        &self.access.quotas
    }

    /// Whether the messages of a queue count toward a byte quota.
    #[must_use]
    pub fn counts_toward_byte_quota(&self, name: &QueueName, settings: &Settings) -> bool {
        let limits_bytes = |owner| {
            self.quotas()
                .get(&owner)
                .is_some_and(|quota| quota.bytes.is_some())
        };
        self.usage.bytes.is_some() && QuotaOwner::of_queue(name, settings).any(limits_bytes)
    }

    /// The bytes of the messages and schedules of an owner. Walks through the queues, unless this broker has a byte quota.
    #[must_use]
    pub fn bytes_held_by(&self, owner: &QuotaOwner) -> u64 {
        if let Some(bytes) = &self.usage.bytes {
            return bytes.of(owner).cast_unsigned() + self.schedule_bytes(owner);
        }
        let owned = self
            .queues
            .values()
            .filter(|queue| owner.owns(&queue.head.name, &queue.head.settings));
        owned.map(|queue| queue.stored().bytes).sum::<u64>() + self.schedule_bytes(owner)
    }

    fn schedule_bytes(&self, owner: &QuotaOwner) -> u64 {
        if self.rules.has(OldRule::SchedulesOutsideQuotas) {
            return 0;
        }
        self.schedules.quota_bytes.of(owner).cast_unsigned()
    }

    /// The byte quotas allow this schedule in place of any of its name. However large a quota is, its owner's schedules
    /// may not take more of the space of all schedules than they leave free.
    pub(crate) fn check_schedule_quotas(&self, schedule: &Schedule) -> Result<(), Rejection> {
        if self.rules.has(OldRule::SchedulesOutsideQuotas) {
            return Ok(());
        }
        let before = self.schedules.by_name.get(&schedule.name);
        let all = self.schedules.all_quota_bytes() + schedule.quota_bytes()
            - before.map_or(0, |it| it.quota_bytes());
        for owner in schedule.quota_owners() {
            let replaced = before.filter(|it| it.quota_owners().any(|of| of == owner));
            let more = schedule
                .quota_bytes()
                .saturating_sub(replaced.map_or(0, |it| it.quota_bytes()));
            let Some(max) = self
                .quotas()
                .get(&owner)
                .and_then(|quota| quota.bytes)
                .filter(|_| more > 0)
            else {
                continue;
            };
            if self.bytes_held_by(&owner) + more > max {
                return Err(owner.exceeded(max, "bytes of messages and schedules"));
            }
            let free = (ALL_SCHEDULES_BYTES_MAX as u64).saturating_sub(all);
            if self.schedule_bytes(&owner) + more > free {
                return Err(Rejection::LimitExceeded(format!(
                    "{free} bytes of schedules for {owner}, which has a quota and must leave as much to others"
                )));
            }
        }
        Ok(())
    }

    /// One more queue is allowed.
    pub(crate) fn check_queue_quotas(&self, name: &QueueName, settings: &Settings) -> Result<(), Rejection> {
        for owner in
            QuotaOwner::of_queue(name, settings).filter(|_| !super::usage::is_sole_name(name, settings))
        {
            if let Some(max) = self.quotas().get(&owner).and_then(|quota| quota.queues)
                && self.usage.queues.of(&owner).cast_unsigned() >= max
            {
                return Err(owner.exceeded(max, "queues"));
            }
        }
        Ok(())
    }

    /// Fixes the bytes that quotas see, once per entry. From here on only publishes add to them: messages removed later in
    /// that entry still count.
    pub(crate) fn measure_quotas(&mut self) {
        if self.usage.bytes.is_some() {
            self.ignored_by_quotas.get_or_insert_default();
        }
    }

    /// Checks that the byte quotas allow `needs` in addition to the reservations in `reservations`.
    pub(crate) fn check_byte_quotas(
        &self,
        needs: impl Iterator<Item = (QueueId, Tally)>,
        reservations: &Reservations,
    ) -> Result<(), Rejection> {
        let Some(held) = &self.usage.bytes else {
            return Ok(());
        };
        let mut totals = BTreeMap::new();
        for (queue, more) in needs.filter(|(_, more)| more.count > 0 || more.bytes > 0) {
            let head = &self.existing_queue(queue).head;
            // A stream counts only up to its own limit, because its retention removes the rest.
            let room = (self.existing_queue(queue).stream_room())
                .filter(|_| !self.rules.has(OldRule::StreamCountsBeyondLimit));
            if room == Some(0) {
                continue;
            }
            for owner in QuotaOwner::of_queue(&head.name, &head.settings) {
                let Some(max) = self.quotas().get(&owner).and_then(|quota| quota.bytes) else {
                    continue;
                };
                let total = totals.entry(owner.clone()).or_insert_with(|| {
                    let ignored = self.ignored_by_quotas.as_ref().map_or(0, |sums| sums.of(&owner));
                    let used = held.of(&owner) - ignored + reservations.quota_bytes.of(&owner);
                    used.max(0).cast_unsigned() + self.schedule_bytes(&owner)
                });
                *total += more.bytes.min(room.unwrap_or(u64::MAX));
                if *total > max {
                    let limit = format!("the quota of {owner} is {max} bytes");
                    return Err(Rejection::QueueFull {
                        queue: head.name.clone(),
                        limit,
                    });
                }
            }
        }
        Ok(())
    }

    /// A publish puts bytes into a queue.
    pub(crate) fn count_for_quotas(&mut self, queue: QueueId, bytes: u64) {
        if let Some(ignored) = &mut self.ignored_by_quotas {
            ignored.add(&self.queues[&queue].head, -bytes.cast_signed());
        }
    }

    /// A transaction will put bytes into a queue, or take them out if negative.
    pub(crate) fn reserve_for_quotas(&self, reservations: &mut Reservations, queue: QueueId, bytes: i64) {
        if self.usage.bytes.is_some() {
            reservations
                .quota_bytes
                .add(&self.existing_queue(queue).head, bytes);
        }
    }
}
