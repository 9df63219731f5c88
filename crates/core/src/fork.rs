//! Records how much a cluster has of each log that a recovery has superseded, from machine version 5 on.
//!
//! A recovered group has a new cluster id. A copy with the old id may have later entries, whose messages an operator can salvage.
//! The group records its own [`Fork`]s, and the root those of all groups.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::command::Destination;
use crate::ids::{MessageId, NodeId, Timestamp};
use crate::queue::{Head, State};
use crate::stream::Chunk;
use crate::version::MachineVersion;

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
    /// The key of its content.
    pub key: MessageId,
    /// Of its content.
    pub bytes: u32,
    /// Its queue, or what its internal queue serves.
    pub destination: Destination,
    /// The end of its delay, in wall time.
    pub due_at: Option<Timestamp>,
    /// The end of its TTL, in wall time.
    pub expires_at: Option<Timestamp>,
    /// Set if the content is a block of a stream: its chunk, and the last entry whose messages the cluster has.
    pub block: Option<(Box<Chunk>, u64)>,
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

impl Broker {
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
        if self.version >= MachineVersion::V5 {
            self.forks.record(fork);
        }
    }

    /// Whether this state records a recovery from a log with this cluster id.
    #[must_use]
    pub fn has_superseded(&self, cluster: [u8; 16]) -> bool {
        self.forks.of(cluster).is_some() || self.sites.superseded.iter().any(|old| old.cluster == cluster)
    }

    /// In a superseded copy: the messages that came after its fork, or all without one, oldest first. Left out are those of queues
    /// that end with their connection, and the unfinished copy of a move.
    #[must_use]
    pub fn messages_after(&self, fork: Option<&Fork>) -> Vec<StoredMessage> {
        let last_shared = fork.map_or(0, |fork| {
            let later = self.leaderships().find(|start| start.at > fork.led_since);
            later.map_or(fork.index, |start| fork.index.min(start.index))
        });
        let wall = |at: Timestamp| (at != Timestamp::NEVER).then(|| self.wall_offset.to_wall(at));
        let mut messages = Vec::new();
        for queue in self.queues.values() {
            let settings = &queue.head.settings;
            if settings.owner.is_some() || settings.seal.is_some_and(|seal| seal.is_target) {
                continue;
            }
            messages.extend(queue.records.iter().filter_map(|(_, record)| {
                Some(StoredMessage {
                    key: self
                        .content_key(record.id)
                        .filter(|key| key.index > last_shared)?,
                    bytes: record.content_bytes,
                    destination: destination(&queue.head),
                    due_at: match record.state {
                        State::Delayed { until } => wall(until),
                        _ => None,
                    },
                    expires_at: wall(record.expires_at),
                    block: None,
                })
            }));
            messages.extend(
                queue
                    .chunks()
                    .filter(|_| settings.is_stream())
                    .filter_map(|chunk| {
                        Some(StoredMessage {
                            key: (self.content_key(chunk.content.id))
                                .filter(|key| key.index > last_shared)?,
                            bytes: chunk.content.bytes,
                            destination: destination(&queue.head),
                            due_at: None,
                            expires_at: None,
                            block: chunk.is_block().then(|| (Box::new(chunk.clone()), last_shared)),
                        })
                    }),
            );
        }
        messages.sort_by_key(|message| message.key);
        messages
    }
}

fn destination(head: &Head) -> Destination {
    (head.settings.serves()).unwrap_or_else(|| Destination::Queue(head.name.clone()))
}
