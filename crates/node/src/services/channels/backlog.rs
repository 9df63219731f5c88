//! Messages from the log and from other nodes that wait to be matched.
//!
//! The log and a peer's batches carry the messages of all vhosts, so they cannot wait for the patterns of one. Each vhost has
//! its own backlog, and a task that delivers it in order and ends when it is empty.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use quorate_core::ids::VhostName;

use super::Message;
use super::subscriptions::{MAILBOX_BYTES_MAX, Subscriptions};

/// A vhost has an entry exactly while its task runs.
#[derive(Default)]
pub(super) struct Backlogs(Mutex<BTreeMap<VhostName, Backlog>>);

#[derive(Default)]
struct Backlog {
    messages: VecDeque<Message>,
    bytes: usize,
    has_overflowed: bool,
}

impl Subscriptions {
    /// Queues a message for delivery. A vhost with a backlog of [`MAILBOX_BYTES_MAX`] misses it.
    pub(super) fn deliver_later(&self, vhost: &VhostName, frames: &[impl AsRef<[u8]>], is_sharded: bool) {
        if !self.has_any_in(vhost) {
            return;
        }
        let message = Message::copied(frames, is_sharded);
        let mut backlogs = self.backlogs.0.lock();
        let backlog = backlogs.entry(vhost.clone()).or_insert_with(|| {
            tokio::spawn(self.clone().deliver_backlog(vhost.clone()));
            Backlog::default()
        });
        if backlog.bytes < MAILBOX_BYTES_MAX {
            backlog.bytes += message.weight();
            backlog.messages.push_back(message);
            return;
        }
        self.stats.dropped.fetch_add(1, Ordering::Relaxed);
        if !std::mem::replace(&mut backlog.has_overflowed, true) {
            tracing::warn!(
                vhost = vhost.as_str(),
                "subscribers miss pub/sub messages, which arrive faster than this node matches them"
            );
        }
    }

    async fn deliver_backlog(self, vhost: VhostName) {
        while let Some(message) = self.backlogs.next(&vhost) {
            self.deliver(&vhost, &Arc::new(message)).await;
            tokio::task::coop::consume_budget().await;
        }
    }
}

impl Backlogs {
    /// Takes the oldest message, or removes the empty backlog.
    fn next(&self, vhost: &VhostName) -> Option<Message> {
        let mut backlogs = self.0.lock();
        let backlog = backlogs.get_mut(vhost)?;
        let message = backlog.messages.pop_front();
        match &message {
            Some(message) => backlog.bytes -= message.weight(),
            None => drop(backlogs.remove(vhost)),
        }
        message
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::net::memory::Budget;
    use crate::services::channels::{Amount, Kind, Mailbox, SUBSCRIPTIONS_MAX};

    /// A vhost with one subscriber.
    fn subscribed(
        subscriptions: &Subscriptions,
        vhost: &str,
        kind: Kind,
        names: impl IntoIterator<Item = String>,
    ) -> (VhostName, Arc<Mailbox>) {
        let (vhost, mailbox) = (
            VhostName::new(vhost).unwrap(),
            Arc::new(Mailbox::new(Budget::new(1 << 30).open_account())),
        );
        for name in names {
            assert!(subscriptions.add(&vhost, kind, &name.into(), &mailbox));
        }
        (vhost, mailbox)
    }

    /// The bodies of the next deliveries.
    async fn bodies(mailbox: &Mailbox) -> Vec<Bytes> {
        mailbox.wait(true).await;
        let deliveries = mailbox.take(Amount::All).unwrap();
        deliveries
            .iter()
            .map(|delivery| delivery.message.body())
            .collect()
    }

    #[tokio::test]
    async fn the_patterns_and_prefixes_of_one_vhost_do_not_delay_another() {
        for (kind, last) in [(Kind::Pattern, "z*"), (Kind::Prefix, "z")] {
            let subscriptions = Subscriptions::default();
            // Only the last in their order matches.
            let names = (1..SUBSCRIPTIONS_MAX).map(|number| format!("*[{}]{number}", "A-".repeat(120)));
            let (slow, greedy) = subscribed(&subscriptions, "slow", kind, names.chain([last.to_owned()]));
            let (other, modest) = subscribed(&subscriptions, "other", Kind::Channel, ["z".to_owned()]);
            for body in ["1", "2", "3"] {
                subscriptions.deliver_later(&slow, &["z", body], false);
            }
            subscriptions.deliver_later(&other, &["z", "4"], false);
            assert_eq!(bodies(&modest).await, ["4"]);
            let mut heard = Vec::new();
            while heard.len() < 3 {
                let next = bodies(&greedy).await;
                assert!(next.len() < 3, "{kind:?}: the matching never yielded");
                heard.extend(next);
            }
            assert_eq!(heard, ["1", "2", "3"], "{kind:?}");
        }
    }

    #[tokio::test]
    async fn a_full_backlog_drops_the_messages_of_its_vhost_only() {
        let subscriptions = Subscriptions::default();
        let (full, behind) = subscribed(&subscriptions, "full", Kind::Channel, ["news".to_owned()]);
        let (other, current) = subscribed(&subscriptions, "other", Kind::Channel, ["news".to_owned()]);
        subscriptions.deliver_later(&full, &["news", "first"], false);
        subscriptions.deliver_later(&full, &[b"unheard".to_vec(), vec![0; MAILBOX_BYTES_MAX]], false);
        subscriptions.deliver_later(&full, &["news", "dropped"], false);
        subscriptions.deliver_later(&other, &["news", "other"], false);
        assert_eq!(bodies(&current).await, ["other"]);
        assert_eq!(bodies(&behind).await, ["first"]);
        subscriptions.deliver_later(&full, &["news", "later"], false);
        assert_eq!(bodies(&behind).await, ["later"]);
    }
}
