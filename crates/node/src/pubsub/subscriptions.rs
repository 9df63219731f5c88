//! This node's subscriptions, and each subscriber's mailbox of pending deliveries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_core::ids::VhostName;
use tokio::sync::Notify;

use super::{CHANNEL_BYTES_MAX, Message, SUBSCRIPTIONS_MAX, pattern};

/// A subscriber is dropped when its backlog exceeds this many bytes.
pub const MAILBOX_BYTES_MAX: usize = 32 << 20;

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One channel.
    Channel,
    /// One channel of sharded messages, which Redis keeps apart from the others.
    Shard,
    /// The channels that a [glob pattern](super::matches) matches.
    Pattern,
    /// The messages whose first frame has this prefix. A subscriber gets a message once, however many of its
    /// prefixes match.
    Prefix,
}

/// A message for one subscription.
#[derive(Debug)]
pub struct Delivery {
    /// Shared by all its subscribers.
    pub message: Arc<Message>,
    /// The matching pattern, for [`Kind::Pattern`].
    pub pattern: Option<Bytes>,
}

/// The backlog exceeded [`MAILBOX_BYTES_MAX`]. The subscriber has missed messages, and its connection must be
/// closed.
#[derive(Debug, thiserror::Error)]
#[error("the subscriber is more than {MAILBOX_BYTES_MAX} bytes behind")]
pub struct Overflowed;

type Subscribers = BTreeMap<Bytes, Vec<Arc<Mailbox>>>;

/// This node's subscriptions, by vhost and [`Kind`].
#[derive(Default)]
pub(crate) struct Subscriptions(RwLock<BTreeMap<VhostName, [Subscribers; Kind::ALL.len()]>>);

#[derive(Default)]
pub(super) struct Mailbox {
    waiting: Mutex<Waiting>,
    changed: Notify,
}

#[derive(Default)]
struct Waiting {
    deliveries: VecDeque<Delivery>,
    /// Once above the limit, it stays there.
    bytes: usize,
}

impl Kind {
    pub(super) const ALL: [Self; 4] = [Self::Channel, Self::Shard, Self::Pattern, Self::Prefix];
}

impl Subscriptions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Returns false if the vhost has too many patterns or prefixes, which every publish is compared with.
    pub(super) fn add(&self, vhost: &VhostName, kind: Kind, name: &Bytes, mailbox: &Arc<Mailbox>) -> bool {
        let mut vhosts = self.0.write();
        let names = &mut vhosts.entry(vhost.clone()).or_default()[kind as usize];
        if matches!(kind, Kind::Pattern | Kind::Prefix)
            && names.len() >= SUBSCRIPTIONS_MAX
            && !names.contains_key(name)
        {
            return false;
        }
        names.entry(name.clone()).or_default().push(mailbox.clone());
        true
    }

    pub(super) fn remove(&self, vhost: &VhostName, kind: Kind, name: &[u8], mailbox: &Arc<Mailbox>) {
        let mut vhosts = self.0.write();
        let Some(kinds) = vhosts.get_mut(vhost) else {
            return;
        };
        if let Some(mailboxes) = kinds[kind as usize].get_mut(name) {
            mailboxes.retain(|other| !Arc::ptr_eq(other, mailbox));
            if mailboxes.is_empty() {
                kinds[kind as usize].remove(name);
            }
        }
        if kinds.iter().all(BTreeMap::is_empty) {
            vhosts.remove(vhost);
        }
    }

    pub(super) fn counts(&self, vhost: &VhostName, kind: Kind) -> BTreeMap<Bytes, usize> {
        let vhosts = self.0.read();
        let names = vhosts
            .get(vhost)
            .into_iter()
            .flat_map(|kinds| &kinds[kind as usize]);
        names
            .map(|(name, mailboxes)| (name.clone(), mailboxes.len()))
            .collect()
    }

    /// Returns the number of deliveries.
    pub(crate) fn deliver(&self, vhost: &VhostName, message: &Arc<Message>) -> usize {
        let vhosts = self.0.read();
        let Some([channels, shards, patterns, prefixes]) = vhosts.get(vhost) else {
            return 0;
        };
        let (channel, weight, mut count) = (message.channel(), message.weight(), 0);
        let mut put = |mailbox: &Arc<Mailbox>, pattern: Option<&Bytes>| {
            count += 1;
            mailbox.put(
                Delivery {
                    message: message.clone(),
                    pattern: pattern.cloned(),
                },
                weight,
            );
        };
        let by_name = if message.is_sharded { shards } else { channels };
        by_name
            .get(channel)
            .into_iter()
            .flatten()
            .for_each(|mailbox| put(mailbox, None));
        if message.is_sharded {
            return count;
        }
        for (pattern, mailboxes) in patterns {
            if channel.len() <= CHANNEL_BYTES_MAX && pattern::matches(pattern, channel) {
                mailboxes.iter().for_each(|mailbox| put(mailbox, Some(pattern)));
            }
        }
        let fits = |prefix: &Bytes| {
            message
                .frames
                .first()
                .is_some_and(|first| first.starts_with(prefix))
        };
        let mut by_prefix: Vec<_> = prefixes
            .iter()
            .filter(|(prefix, _)| fits(prefix))
            .flat_map(|(_, mailboxes)| mailboxes)
            .collect();
        by_prefix.sort_unstable_by_key(|mailbox| Arc::as_ptr(mailbox));
        by_prefix.dedup_by_key(|mailbox| Arc::as_ptr(mailbox));
        by_prefix.into_iter().for_each(|mailbox| put(mailbox, None));
        count
    }
}

impl Mailbox {
    fn put(&self, delivery: Delivery, weight: usize) {
        let mut waiting = self.waiting.lock();
        let was_empty = waiting.deliveries.is_empty();
        waiting.bytes = waiting.bytes.saturating_add(weight);
        if waiting.bytes > MAILBOX_BYTES_MAX {
            waiting.deliveries = VecDeque::new();
        } else {
            waiting.deliveries.push_back(delivery);
        }
        if was_empty || waiting.deliveries.is_empty() {
            drop(waiting);
            self.changed.notify_one();
        }
    }

    pub(super) fn take(&self, bytes: usize) -> Result<Vec<Delivery>, Overflowed> {
        let mut waiting = self.waiting.lock();
        if waiting.bytes > MAILBOX_BYTES_MAX {
            return Err(Overflowed);
        }
        let (rest, mut taken) = (waiting.bytes.saturating_sub(bytes), Vec::new());
        while waiting.bytes > rest
            && let Some(delivery) = waiting.deliveries.pop_front()
        {
            waiting.bytes -= delivery.message.weight();
            taken.push(delivery);
        }
        Ok(taken)
    }

    pub(super) async fn wait(&self, for_deliveries: bool) {
        let bytes = if for_deliveries { 0 } else { MAILBOX_BYTES_MAX };
        while self.waiting.lock().bytes <= bytes {
            self.changed.notified().await;
        }
    }
}
