//! Resource quotas of vhosts and users.
//!
//! Queue and byte quotas are checked here, so they are exact. A queue counts toward its vhost and toward the user who
//! declared it. Connections and channels are not replicated: each node checks its own.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::capacity::Reservations;
use crate::command::Settings;
use crate::ids::{QueueId, QueueName, UserName, VhostName};
use crate::outcome::Rejection;
use crate::queue::Tally;

/// None = no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// On each node.
    pub connections: Option<u64>,
    /// Of all those connections.
    pub channels: Option<u64>,
    /// In the cluster.
    pub queues: Option<u64>,
    /// Of the messages in those queues, dead ones included.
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

impl Broker {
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

    /// The bytes of the messages of an owner. Walks through the queues, unless this broker has a byte quota.
    #[must_use]
    pub fn bytes_held_by(&self, owner: &QuotaOwner) -> u64 {
        if let Some(bytes) = &self.usage.bytes {
            return bytes.of(owner).cast_unsigned();
        }
        let owned = self
            .queues
            .values()
            .filter(|queue| owner.owns(&queue.head.name, &queue.head.settings));
        owned.map(|queue| queue.tallies.all().bytes).sum()
    }

    /// One more queue is allowed.
    pub(crate) fn check_queue_quotas(&self, name: &QueueName, settings: &Settings) -> Result<(), Rejection> {
        for owner in QuotaOwner::of_queue(name, settings) {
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
        let (Some(held), Some(ignored)) = (&self.usage.bytes, &self.ignored_by_quotas) else {
            return Ok(());
        };
        let mut totals = BTreeMap::new();
        for (queue, more) in needs.filter(|(_, more)| more.count > 0) {
            let head = &self.held(queue).head;
            for owner in QuotaOwner::of_queue(&head.name, &head.settings) {
                let Some(max) = self.quotas().get(&owner).and_then(|quota| quota.bytes) else {
                    continue;
                };
                let total = totals.entry(owner.clone()).or_insert_with(|| {
                    let used = (held.of(&owner) - ignored.of(&owner)).cast_unsigned();
                    (used + self.bytes_of(&owner, &reservations.more))
                        .saturating_sub(self.bytes_of(&owner, &reservations.freed))
                });
                *total += more.bytes;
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

    fn bytes_of(&self, owner: &QuotaOwner, tallies: &BTreeMap<QueueId, Tally>) -> u64 {
        let owned = tallies.iter().filter(|(queue, _)| {
            let head = &self.held(**queue).head;
            owner.owns(&head.name, &head.settings)
        });
        owned.map(|(_, tally)| tally.bytes).sum()
    }
}
