//! This node's subscriptions, and each subscriber's mailbox of pending deliveries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_core::ids::VhostName;
use tokio::sync::Notify;

use super::backlog::Backlogs;
use super::pattern::Matcher;
use super::{Message, SUBSCRIPTIONS_MAX, pace};
use crate::net::memory::{ALLOWANCE_BYTES, Account, Charge, Use};

/// The [steps](pace) of looking at one subscribed name, and of one delivery.
const STEPS_PER_NAME: usize = 32;

const STEPS_PER_DELIVERY: usize = 64;

/// A subscriber is dropped when its backlog exceeds this many bytes.
pub const MAILBOX_BYTES_MAX: usize = 32 << 20;

/// Bytes of deliveries that are taken at a time.
const TAKE_BYTES: usize = 256 * 1024;

/// A mailbox reserves memory in steps of this many bytes, because a reservation costs more than a small delivery.
const CHARGE_STEP_BYTES: usize = 4096;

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

/// The backlog exceeded [`MAILBOX_BYTES_MAX`], or what the [memory budget](crate::memory) allows. The subscriber has missed messages, and its connection must be
/// closed.
#[derive(Debug, thiserror::Error)]
#[error("the subscriber is more than {MAILBOX_BYTES_MAX} bytes behind, or more than the node has memory for")]
pub struct Overflowed;

/// How many pending deliveries a gateway takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Amount {
    /// None, because its client does not read. It still learns of an overflow.
    Nothing,
    /// As many as its output should hold.
    Batch,
    /// All, before a reply that must follow them.
    All,
}

type Subscribers = BTreeMap<Bytes, Vec<Arc<Mailbox>>>;

/// This node's subscriptions. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Subscriptions {
    /// By vhost and [`Kind`].
    vhosts: Arc<RwLock<BTreeMap<VhostName, [Subscribers; Kind::ALL.len()]>>>,
    pub(super) backlogs: Arc<Backlogs>,
    pub(crate) stats: Arc<Stats>,
}

/// Counts for the metrics.
#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) subscribers: AtomicU64,
    pub(crate) subscriptions: AtomicU64,
    pub(crate) delivered: AtomicU64,
    /// Messages that found their vhost's backlog full.
    pub(crate) dropped: AtomicU64,
    /// Subscribers that ended with an [overflow](Overflowed).
    pub(crate) slow_subscribers: AtomicU64,
}

pub(crate) struct Mailbox {
    account: Arc<Account>,
    waiting: Mutex<Waiting>,
    changed: Notify,
}

struct Waiting {
    /// Each with this subscriber's share of the message's memory.
    deliveries: VecDeque<(Delivery, usize)>,
    /// The sum of those shares.
    shares: usize,
    /// At least that sum.
    charge: Charge,
    /// Once above the limit, it stays there.
    bytes: usize,
}

impl Kind {
    pub(crate) const ALL: [Self; 4] = [Self::Channel, Self::Shard, Self::Pattern, Self::Prefix];
}

impl Subscriptions {
    pub(crate) fn is_empty(&self) -> bool {
        self.vhosts.read().is_empty()
    }

    /// Returns false if the vhost has too many patterns or prefixes, which every publish is compared with.
    pub(crate) fn add(&self, vhost: &VhostName, kind: Kind, name: &Bytes, mailbox: &Arc<Mailbox>) -> bool {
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

    pub(crate) fn remove(&self, vhost: &VhostName, kind: Kind, name: &[u8], mailbox: &Arc<Mailbox>) {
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
    pub(crate) async fn deliver(&self, vhost: &VhostName, message: &Arc<Message>) -> usize {
        let (channel, weight, mut count) = (message.channel(), message.weight(), 0);
        let mut put = |mailbox: &Arc<Mailbox>, pattern: Option<&Bytes>, sharers: usize| {
            count += 1;
            mailbox.put(
                Delivery {
                    message: message.clone(),
                    pattern: pattern.cloned(),
                },
                weight / sharers,
            );
            STEPS_PER_DELIVERY
        };
        let (steps, has_patterns, has_prefixes) = {
            let vhosts = self.vhosts.read();
            let Some([channels, shards, patterns, prefixes]) = vhosts.get(vhost) else {
                return 0;
            };
            let by_name = if message.is_sharded { shards } else { channels };
            let mailboxes = by_name.get(channel).map_or(&[][..], Vec::as_slice);
            let steps = mailboxes
                .iter()
                .map(|mailbox| put(mailbox, None, mailboxes.len()))
                .sum();
            (steps, !patterns.is_empty(), !prefixes.is_empty())
        };
        pace::charge(steps).await;
        if message.is_sharded {
            return count;
        }
        if has_patterns && let Some(matcher) = Matcher::new(channel) {
            self.scan(vhost, Kind::Pattern, |pattern, mailboxes| {
                let matched = if matcher.matches(pattern) { mailboxes } else { &[] };
                let delivering: usize = matched
                    .iter()
                    .map(|mailbox| put(mailbox, Some(pattern), matched.len()))
                    .sum();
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
                        put(mailbox, None, matched.len());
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
    pub(crate) fn new(account: Arc<Account>) -> Self {
        let waiting = Waiting {
            deliveries: VecDeque::new(),
            shares: 0,
            charge: account.charge(Use::Output, 0),
            bytes: 0,
        };
        Self {
            account,
            waiting: Mutex::new(waiting),
            changed: Notify::new(),
        }
    }

    fn put(&self, delivery: Delivery, share: usize) {
        let mut waiting = self.waiting.lock();
        let (was_empty, share) = (
            waiting.deliveries.is_empty(),
            share + size_of::<(Delivery, usize)>(),
        );
        waiting.shares += share;
        let missing = waiting.shares.saturating_sub(waiting.charge.bytes());
        let has_space = missing == 0 || was_empty || waiting.charge.try_grow(missing.max(CHARGE_STEP_BYTES));
        waiting.bytes = waiting.bytes.saturating_add(if has_space {
            delivery.message.weight()
        } else {
            usize::MAX
        });
        if waiting.bytes > MAILBOX_BYTES_MAX {
            waiting.deliveries = VecDeque::new();
            waiting.shares = 0;
            waiting.charge.set(0);
        } else {
            waiting.deliveries.push_back((delivery, share));
            let charged = waiting.shares.max(waiting.charge.bytes());
            waiting.charge.set(charged);
        }
        if was_empty || waiting.deliveries.is_empty() {
            drop(waiting);
            self.changed.notify_one();
        }
    }

    pub(crate) fn take(&self, amount: Amount) -> Result<Vec<Delivery>, Overflowed> {
        let waiting = &mut *self.waiting.lock();
        if waiting.bytes > MAILBOX_BYTES_MAX {
            return Err(Overflowed);
        }
        let bytes = match amount {
            Amount::Nothing => 0,
            Amount::Batch if self.account.is_budget_tight() => ALLOWANCE_BYTES / 2,
            Amount::Batch => TAKE_BYTES,
            Amount::All => usize::MAX,
        };
        let rest = waiting.bytes.saturating_sub(bytes);
        let mut taken = Vec::new();
        while waiting.bytes > rest
            && (amount == Amount::All
                || waiting
                    .copy_bytes()
                    .is_none_or(|bytes| self.account.has_space(Use::Output, bytes)))
            && let Some((delivery, share)) = waiting.deliveries.pop_front()
        {
            waiting.bytes -= delivery.message.weight();
            waiting.shares -= share;
            taken.push(delivery);
        }
        waiting.charge.set(waiting.shares);
        Ok(taken)
    }

    pub(crate) async fn wait(&self, for_deliveries: bool) {
        let bytes = if for_deliveries { 0 } else { MAILBOX_BYTES_MAX };
        while self.waiting.lock().bytes <= bytes {
            self.changed.notified().await;
        }
        let copy_bytes = self.waiting.lock().copy_bytes();
        if let Some(bytes) = copy_bytes {
            self.account.wait_for_space(Use::Output, bytes).await;
        }
    }
}

impl Waiting {
    /// The memory that a copy of the next message into the output adds, if that is more than the allowance covers.
    fn copy_bytes(&self) -> Option<usize> {
        let (next, share) = self.deliveries.front()?;
        Some(next.message.weight().saturating_sub(*share)).filter(|bytes| *bytes > ALLOWANCE_BYTES / 2)
    }
}
