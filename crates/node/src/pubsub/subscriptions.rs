//! This node's subscriptions, and each subscriber's mailbox of pending deliveries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_core::ids::VhostName;
use tokio::sync::Notify;

use super::backlog::Backlogs;
use super::pattern::Matcher;
use super::{Message, SUBSCRIPTIONS_MAX, pace};

/// The [steps](pace) of looking at one subscribed name, and of one delivery.
const STEPS_PER_NAME: usize = 32;
const STEPS_PER_DELIVERY: usize = 64;

/// A subscriber is dropped when its backlog exceeds this many bytes.
pub const MAILBOX_BYTES_MAX: usize = 32 << 20;

/// What a subscription names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One channel.
    Channel,
    /// One channel of sharded messages, which Redis keeps apart from the others.
    Shard,
    /// The channels that a glob pattern of Redis matches.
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

/// This node's subscriptions. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Subscriptions {
    /// By vhost and [`Kind`].
    vhosts: Arc<RwLock<BTreeMap<VhostName, [Subscribers; Kind::ALL.len()]>>>,
    pub(super) backlogs: Arc<Backlogs>,
}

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
        self.vhosts.read().is_empty()
    }

    /// Returns false if the vhost has too many patterns or prefixes, which every publish is compared with.
    pub(super) fn add(&self, vhost: &VhostName, kind: Kind, name: &Bytes, mailbox: &Arc<Mailbox>) -> bool {
        let mut vhosts = self.vhosts.write();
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
        let mut vhosts = self.vhosts.write();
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

    pub(super) fn has_any_in(&self, vhost: &VhostName) -> bool {
        self.vhosts.read().contains_key(vhost)
    }

    pub(super) fn count(&self, vhost: &VhostName, kind: Kind, name: &[u8]) -> usize {
        let vhosts = self.vhosts.read();
        let mailboxes = vhosts.get(vhost).and_then(|kinds| kinds[kind as usize].get(name));
        mailboxes.map_or(0, Vec::len)
    }

    /// Returns the number of deliveries. It yields while it matches, so a caller keeps its messages in order by awaiting each.
    pub(super) async fn deliver(&self, vhost: &VhostName, message: &Arc<Message>) -> usize {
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
            STEPS_PER_DELIVERY
        };
        let (steps, has_patterns, has_prefixes) = {
            let vhosts = self.vhosts.read();
            let Some([channels, shards, patterns, prefixes]) = vhosts.get(vhost) else {
                return 0;
            };
            let by_name = if message.is_sharded { shards } else { channels };
            let mailboxes = by_name.get(channel).into_iter().flatten();
            let steps = mailboxes.map(|mailbox| put(mailbox, None)).sum();
            (steps, !patterns.is_empty(), !prefixes.is_empty())
        };
        pace::charge(steps).await;
        if message.is_sharded {
            return count;
        }
        if has_patterns && let Some(matcher) = Matcher::new(channel) {
            self.scan(vhost, Kind::Pattern, |pattern, mailboxes| {
                let matched = if matcher.matches(pattern) { mailboxes } else { &[] };
                let delivering: usize = matched.iter().map(|mailbox| put(mailbox, Some(pattern))).sum();
                matcher.steps(pattern) + delivering
            })
            .await;
        }
        if has_prefixes && let Some(first) = message.frames.first() {
            let mut served = BTreeSet::new();
            self.scan(vhost, Kind::Prefix, |prefix, mailboxes| {
                let matched = if first.starts_with(prefix) { mailboxes } else { &[] };
                for mailbox in matched {
                    if served.insert(Arc::as_ptr(mailbox).addr()) {
                        put(mailbox, None);
                    }
                }
                prefix.len() / 16 + matched.len() * STEPS_PER_DELIVERY
            })
            .await;
        }
        count
    }

    /// Visits the names of one kind in order, with their subscribers. `visit` returns the [steps](pace) that it took. The scan
    /// yields in between, so it may or may not visit a name that is added or removed meanwhile.
    pub(super) async fn scan(
        &self,
        vhost: &VhostName,
        kind: Kind,
        mut visit: impl FnMut(&Bytes, &[Arc<Mailbox>]) -> usize,
    ) {
        let mut start = Bound::Unbounded;
        loop {
            let mut steps = 0;
            let paused_after = self.vhosts.read().get(vhost).and_then(|kinds| {
                let mut names = kinds[kind as usize].range((start, Bound::Unbounded));
                names.find_map(|(name, mailboxes)| {
                    steps += STEPS_PER_NAME + visit(name, mailboxes);
                    (steps >= pace::STEPS_PER_LOCK).then(|| name.clone())
                })
            });
            pace::charge(steps).await;
            let Some(name) = paused_after else { return };
            start = Bound::Excluded(name);
        }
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
