//! Records how much a cluster has of each log that a recovery has superseded.
//!
//! A recovered group has a new cluster id. A copy with the old id may have later entries, whose messages an operator can salvage.
//! The group records its own [`Fork`]s, and the root those of all groups.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::Destination;
use crate::ids::{MessageId, NodeId, ShardId, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::message::contents::ContentRef;
use crate::queue::{Head, Queue, State};
use crate::stream::{BlockError, Chunk};

/// Of more forks, or more salvaged nodes, the oldest is forgotten.
const FORKS_MAX: usize = 1_024;

/// The last entry of a superseded log whose messages the cluster has. Persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The cluster id of that log.
    pub cluster: [u8; 16],
    /// Of the entry, or 0 if it is unknown.
    pub term: u64,
    /// Of the entry.
    pub index: u64,
    /// When the entry's leadership began. A later leader may have replaced entries below `index`.
    pub led_since: Timestamp,
}

/// Persisted in snapshots. Both lists have the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forks {
    /// One for each cluster id.
    pub all: VecDeque<Fork>,
    /// The former members whose directories have been salvaged.
    pub salvaged_nodes: VecDeque<NodeId>,
}

/// A message in a superseded copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    /// The index of the entry that brought it.
    pub entry: u64,
    /// The key of its content, or of the block that has it.
    pub key: MessageId,
    /// Content length.
    pub bytes: u32,
    /// Its queue, or what its internal queue serves.
    pub destination: Destination,
    /// The end of its delay, in wall time.
    pub due_at: Option<Timestamp>,
    /// The end of its TTL, in wall time.
    pub expires_at: Option<Timestamp>,
    /// When its queue forgets its dedup id, in wall time. None if the queue does not remember one for it.
    pub dedup_until: Option<Timestamp>,
    /// Where its content is in a block of a stream, if it is in one.
    pub part: Option<Range<u32>>,
}

/// A block of a stream in a superseded copy, which may also have messages from before the fork.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBlock {
    /// The block as if it were one message.
    pub whole: StoredMessage,
    chunk: Chunk,
    last_shared: u64,
}

impl StoredMessage {
    /// The length of its own content.
    #[must_use]
    pub fn own_bytes(&self) -> u64 {
        self.part
            .as_ref()
            .map_or(self.bytes, |part| part.end - part.start)
            .into()
    }
}

impl StoredBlock {
    /// Its messages that came after the fork, given its content.
    ///
    /// # Errors
    ///
    /// If that cannot be decoded.
    pub fn messages(&self, content: Bytes) -> Result<Vec<StoredMessage>, BlockError> {
        let (kept, mut end) = (self.chunk.messages(ShardId::ROOT, content)?, self.whole.bytes);
        // The contents end with the block.
        let mut messages = Vec::from_iter(kept.iter().rev().map(|it| {
            let part = end - it.content.len() as u32..end;
            end = part.start;
            StoredMessage {
                entry: it.published_in.unwrap_or(self.whole.entry),
                part: Some(part),
                ..self.whole.clone()
            }
        }));
        messages.retain(|it| it.entry > self.last_shared);
        messages.reverse();
        Ok(messages)
    }
}

impl Fork {
    /// Of two forks of one cluster, the one that includes more.
    #[must_use]
    pub fn later(self, other: Self) -> Self {
        std::cmp::max_by_key(self, other, |it| (it.led_since, it.index, it.term))
    }

    /// Whether it includes all that a log of its cluster can have committed, by the rule of Raft's elections.
    #[must_use]
    pub fn includes_log(&self, last_term: u64, last_index: u64) -> bool {
        (last_term, last_index) <= (self.term, self.index)
    }
}

impl Forks {
    /// None if no recovery has superseded that cluster, or none was recorded.
    #[must_use]
    pub fn of(&self, cluster: [u8; 16]) -> Option<&Fork> {
        self.all.iter().find(|fork| fork.cluster == cluster)
    }

    /// Keeps the later of two forks of a cluster.
    pub(crate) fn record(&mut self, fork: Fork) {
        match self.all.iter_mut().find(|known| known.cluster == fork.cluster) {
            Some(known) => *known = known.later(fork),
            None => push(&mut self.all, fork),
        }
    }

    pub(crate) fn record_salvaged(&mut self, node: NodeId) {
        if !self.salvaged_nodes.contains(&node) {
            push(&mut self.salvaged_nodes, node);
        }
    }
}

fn push<T>(list: &mut VecDeque<T>, item: T) {
    if list.len() == FORKS_MAX {
        list.pop_front();
    }
    list.push_back(item);
}

impl StateMachine {
    /// In the root those of all groups, and in a shard its own.
    #[must_use]
    pub fn forks(&self) -> &Forks {
        &self.forks
    }

    /// The fork at an entry of this state's log, whose cluster id is `cluster`.
    #[must_use]
    pub fn fork_at(&self, cluster: [u8; 16], term: u64, index: u64) -> Fork {
        let start = self.leaderships().rfind(|start| start.index <= index);
        Fork {
            cluster,
            term,
            index,
            led_since: start.map_or(Timestamp(0), |start| start.at),
        }
    }

    /// In a recovery. No entry records this, so the recovered log must begin with a snapshot.
    pub fn begin_with_fork(&mut self, fork: Fork) {
        self.forks.record(fork);
    }

    /// Whether this state records a recovery from a log with this cluster id.
    #[must_use]
    pub fn has_superseded(&self, cluster: [u8; 16]) -> bool {
        self.forks.of(cluster).is_some() || self.sites.superseded.iter().any(|old| old.cluster == cluster)
    }

    /// In a superseded copy: the messages that came after its fork, or all without one, oldest first. Left out are those of queues
    /// that end with their connection, the unfinished copy of a move, leased ones that were replaced, and those in [blocks](Self::blocks_after).
    #[must_use]
    pub fn messages_after(&self, fork: Option<&Fork>) -> Vec<StoredMessage> {
        let last_shared = self.last_shared(fork);
        let wall = |at: Timestamp| (at != Timestamp::NEVER).then(|| self.wall_offset.to_wall(at));
        let mut messages = Vec::new();
        for queue in self.salvaged_queues() {
            let stored = |content| self.stored_after(last_shared, queue, content);
            let (window, mut dedup_ids) = (queue.head.settings.dedup_window, BTreeSet::new());
            messages.extend(queue.records.iter().filter_map(|(position, record)| {
                let stored = stored(record.content()).filter(|_| record.successor().is_none())?;
                // Dead letters and moved messages have passed no deduplication here, and a full window forgets ids early.
                let dedup_id = record.dedup_id().filter(|_| record.arrived().is_none());
                let is_first = dedup_id.is_some_and(|id| dedup_ids.insert(id));
                Some(StoredMessage {
                    dedup_until: match queue.head.settings.replaces() {
                        // It drops no duplicates, and a later publish must find the id.
                        true => Some(Timestamp::NEVER),
                        false => wall(record.published_at.after(window)).filter(|_| is_first),
                    },
                    due_at: match record.state {
                        State::Delayed { until } => wall(until),
                        _ => None,
                    },
                    expires_at: wall(self.expiry_of(queue.head.id, position, record)),
                    ..stored
                })
            }));
            let single = queue
                .chunks()
                .filter(|it| queue.head.settings.is_stream() && !it.is_block());
            messages.extend(single.filter_map(|chunk| stored(chunk.content)));
        }
        messages.sort_by_key(|message| message.key);
        messages
    }

    /// The number of messages after the fork that are left out because their queues end with their connections.
    #[must_use]
    pub fn exclusive_messages_after(&self, fork: Option<&Fork>) -> u64 {
        let last_shared = self.last_shared(fork);
        let exclusive = self
            .queues
            .values()
            .filter(|queue| queue.head.settings.owner.is_some());
        let records =
            exclusive.flat_map(|queue| queue.records.iter().map(move |(_, record)| (queue, record)));
        let after =
            records.filter_map(|(queue, record)| self.stored_after(last_shared, queue, record.content()));
        after.count() as u64
    }

    /// The blocks of streams that may have further such messages.
    #[must_use]
    pub fn blocks_after(&self, fork: Option<&Fork>) -> Vec<StoredBlock> {
        let last_shared = self.last_shared(fork);
        let streams = self.salvaged_queues().filter(|it| it.head.settings.is_stream());
        Vec::from_iter(streams.flat_map(|queue| {
            queue
                .chunks()
                .filter(|it| it.is_block())
                .filter_map(move |chunk| {
                    Some(StoredBlock {
                        whole: self.stored_after(last_shared, queue, chunk.content)?,
                        chunk: chunk.clone(),
                        last_shared,
                    })
                })
        }))
    }

    /// The last entry of this log that the cluster has too.
    fn last_shared(&self, fork: Option<&Fork>) -> u64 {
        fork.map_or(0, |fork| {
            let later = self.leaderships().find(|start| start.at > fork.led_since);
            later.map_or(fork.index, |start| fork.index.min(start.index))
        })
    }

    fn salvaged_queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values().filter(|queue| {
            let settings = &queue.head.settings;
            settings.owner.is_none() && !settings.seal.is_some_and(|seal| seal.is_target)
        })
    }

    fn stored_after(&self, last_shared: u64, queue: &Queue, content: ContentRef) -> Option<StoredMessage> {
        let key = self
            .content_key(content.id)
            .filter(|key| key.index > last_shared)?;
        Some(StoredMessage {
            entry: key.index,
            key,
            bytes: content.bytes,
            destination: destination(&queue.head),
            due_at: None,
            expires_at: None,
            dedup_until: None,
            part: None,
        })
    }
}

fn destination(head: &Head) -> Destination {
    (head.settings.serves()).unwrap_or_else(|| Destination::Queue(head.name.clone()))
}
