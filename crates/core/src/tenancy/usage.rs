//! The queues and bytes of each vhost and user, kept as an index so that a [quota](crate::quota) check scans no queues.

use std::collections::BTreeMap;

use crate::command::{SOLE_NAME, Settings};
use crate::ids::{QueueId, QueueName, UserName};
use crate::machine::state_machine::StateMachine;
use crate::queue::Head;
use crate::quota::QuotaOwner;

/// Derived from the queues and the quotas.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) queues: Sums,
    /// Of all messages, dead ones included. None while there is no byte quota, so that messages then cost nothing here.
    pub(crate) bytes: Option<Sums>,
}

/// A sum for each vhost and each user. Sums of zero are left out.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Sums {
    vhosts: BTreeMap<String, i64>,
    users: BTreeMap<String, i64>,
}

impl Sums {
    pub(crate) fn of(&self, owner: &QuotaOwner) -> i64 {
        let sum = match owner {
            QuotaOwner::Vhost(vhost) => self.vhosts.get(vhost.as_str()),
            QuotaOwner::User(user) => self.users.get(user.as_str()),
        };
        sum.copied().unwrap_or(0)
    }

    /// Adds to the sums of a queue's vhost and of the user who declared it.
    pub(crate) fn add(&mut self, queue: &Head, change: i64) {
        self.add_to(queue.name.vhost(), queue.settings.declared_by.as_ref(), change);
    }

    pub(crate) fn add_to(&mut self, vhost: &str, user: Option<&UserName>, change: i64) {
        add(&mut self.vhosts, vhost, change);
        if let Some(user) = user {
            add(&mut self.users, user.as_str(), change);
        }
    }
}

impl Head {
    /// A delay queue and a sole name do not count as queues, because no client has declared them.
    fn quota_weight(&self) -> i64 {
        i64::from(!self.settings.is_delay_queue() && !is_sole_name(&self.name, &self.settings))
    }
}

pub(super) fn is_sole_name(name: &QueueName, settings: &Settings) -> bool {
    settings.owner.is_some() && name.as_str().starts_with(SOLE_NAME)
}

fn add(sums: &mut BTreeMap<String, i64>, name: &str, change: i64) {
    match sums.get_mut(name) {
        Some(sum) if *sum == -change => drop(sums.remove(name)),
        Some(sum) => *sum += change,
        None if change != 0 => drop(sums.insert(name.to_owned(), change)),
        None => {}
    }
}

impl StateMachine {
    /// Computes the index from all queues.
    pub(crate) fn recount_usage(&self) -> Usage {
        let mut usage = Usage {
            queues: Sums::default(),
            bytes: self.has_byte_quota().then(Sums::default),
        };
        for queue in self.queues.values() {
            usage.queues.add(&queue.head, queue.head.quota_weight());
            if let Some(bytes) = &mut usage.bytes {
                bytes.add(&queue.head, queue.stored().bytes.cast_signed());
            }
        }
        usage
    }

    /// Starts or stops counting bytes after the quotas have changed. Only the first byte quota scans the queues.
    pub(crate) fn follow_quotas(&mut self) {
        self.follow_copy_limits();
        if !self.has_byte_quota() {
            self.usage.bytes = None;
        } else if self.usage.bytes.is_none() {
            self.usage = self.recount_usage();
        }
    }

    /// Adds a queue and its messages to the usage of its owners if `sign` is 1, or removes them if it is -1.
    pub(crate) fn count_queue(&mut self, id: QueueId, sign: i64) {
        let queue = &self.queues[&id];
        self.usage
            .queues
            .add(&queue.head, sign * queue.head.quota_weight());
        self.count_bytes(id, sign * queue.stored().bytes.cast_signed());
    }

    /// The bytes of a queue's messages have changed.
    #[inline]
    pub(crate) fn count_bytes(&mut self, id: QueueId, change: i64) {
        if let Some(bytes) = &mut self.usage.bytes {
            let head = &self.queues[&id].head;
            bytes.add(head, change);
            if let Some(ignored) = &mut self.ignored_by_quotas {
                ignored.add(head, change);
            }
        }
    }

    fn has_byte_quota(&self) -> bool {
        self.copy_limits.is_alarm
            || !self.copy_limits.bytes.is_empty()
            || self.quotas().values().any(|quota| quota.bytes.is_some())
    }
}
