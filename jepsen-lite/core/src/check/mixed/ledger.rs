//! Counts how each message has entered and left each queue, over the logs of all Raft groups.
//!
//! The logs have no common order, so the ledger only counts. It leaves out the events with which a move copies a message and
//! discards its source. A move that loses or doubles a message therefore leaves that message's account unbalanced.

use std::collections::BTreeMap;
use std::fmt;

use crate::audit::{Audit, Change};
use crate::body;
use crate::history::{History, MessageId};

/// The events with which a message leaves a queue.
const EXITS: [&str; 6] = ["acked", "expired", "dropped", "deleted", "dead-lettered", "moved"];

/// The accounts of all messages, by queue.
pub(super) struct Ledger<'a>(BTreeMap<Subject, BTreeMap<&'a str, Account<'a>>>);

/// What an account is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// All messages with the body of this key, which a client has published.
    Key(u64),
    /// A message that no client has published, such as that of a schedule.
    Message(MessageId),
}

/// The entries and exits of one subject in one queue.
#[derive(Debug, Default)]
pub(super) struct Account<'a> {
    /// The ids with which it was published there.
    pub(super) published: Vec<MessageId>,
    /// The queues from which it has arrived.
    pub(super) arrived_from: Vec<&'a str>,
    pub(super) exits: Vec<&'a Change>,
    /// It has reached the queue as a cancel, which does not enter it.
    pub(super) has_cancelled: bool,
}

impl<'a> Ledger<'a> {
    pub(super) fn of(history: &History, audit: &'a Audit) -> Self {
        let keys = BTreeMap::from_iter(
            history
                .publishes
                .iter()
                .map(|publish| (body::digest(publish.key), publish.key)),
        );
        let logs = BTreeMap::from_iter(audit.groups_by_id());
        let key_of = |id: MessageId| {
            let (shard, local) = id.split();
            let bodies = &logs.get(&shard)?.entry(local.index)?.bodies.0;
            keys.get(bodies.get(local.number as usize)?).copied()
        };
        let mut accounts = BTreeMap::<Subject, BTreeMap<&str, Account<'_>>>::new();
        for (shard, log) in audit.groups_by_id() {
            for event in log.entries().flat_map(|entry| &entry.events) {
                let change = event.change.as_str();
                let is_of_move = change == "arrived" && event.from == event.queue
                    || change == "moved" && event.to.is_empty();
                if is_of_move
                    || !(["published", "arrived", "cancel"].contains(&change) || EXITS.contains(&change))
                {
                    continue;
                }
                let id = event.client_id.0.unwrap_or(event.message.in_shard(shard));
                let subject = key_of(id).map_or(Subject::Message(id), Subject::Key);
                let account = accounts
                    .entry(subject)
                    .or_default()
                    .entry(&event.queue)
                    .or_default();
                match change {
                    "published" => account.published.push(id),
                    "arrived" => account.arrived_from.push(&event.from),
                    "cancel" => account.has_cancelled = true,
                    _ => account.exits.push(event),
                }
            }
        }
        Self(accounts)
    }

    pub(super) fn accounts(&self) -> impl Iterator<Item = (Subject, &'a str, &Account<'a>)> {
        self.0
            .iter()
            .flat_map(|(subject, queues)| queues.iter().map(|(queue, account)| (*subject, *queue, account)))
    }

    /// The accounts of a key, by queue.
    pub(super) fn of_key(&self, key: u64) -> impl Iterator<Item = (&'a str, &Account<'a>)> {
        let queues = self.0.get(&Subject::Key(key)).into_iter().flatten();
        queues.map(|(queue, account)| (*queue, account))
    }

    pub(super) fn account(&self, subject: Subject, queue: &str) -> Option<&Account<'a>> {
        self.0.get(&subject)?.get(queue)
    }
}

impl Account<'_> {
    pub(super) fn entry_count(&self) -> usize {
        self.published.len() + self.arrived_from.len()
    }

    pub(super) fn exit_count(&self, change: &str) -> usize {
        self.exits.iter().filter(|exit| exit.change == change).count()
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => write!(f, "publish {key}"),
            Self::Message(id) => write!(f, "message {id}"),
        }
    }
}
