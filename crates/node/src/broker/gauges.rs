//! What monitoring agents read of a queue besides its counts: sizes, the load of its consumers, the timestamp of its first
//! message, and the nodes of its replicas.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use quorate_core::QueueView;
use quorate_core::ids::{MessageId, NodeId, QueueId, ShardId};

use super::Broker;
use crate::requests::Head;

/// One listing reads at most this many first messages that are not cached, with at most this many bytes.
const HEAD_READS_MAX: usize = 2_000;

const HEAD_BYTES_MAX: u64 = 32 << 20;

/// The time that [`Broker::consumer_capacity`] covers, in milliseconds. RabbitMQ's average forgets as fast.
const CAPACITY_SPAN_MS: f64 = 1_000.0;

/// The sums over the partitions of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueGauges {
    /// Of the bodies and properties of its ready messages.
    pub ready_bytes: u64,
    /// The same for its leased messages.
    pub leased_bytes: u64,
    /// See [`quorate_core::QueueProbe::memory_bytes`].
    pub memory_bytes: u64,
    /// The earliest timestamp property of its [heads](quorate_core::QueueProbe::heads). None if they have none, or one was not read.
    pub head_timestamp: Option<u64>,
}

/// How one listing reads the timestamps of first messages, and what it may still read.
pub struct HeadReads {
    timestamp_of: fn(&[u8]) -> Option<u64>,
    reads_left: usize,
    bytes_left: u64,
}

/// The timestamps that were read last, so that an idle queue is not read from the disk again.
#[derive(Default)]
pub(super) struct HeadTimestamps(Mutex<HashMap<QueueId, Timestamps>>);

type Timestamps = Vec<((ShardId, MessageId), Option<u64>)>;

impl HeadReads {
    /// `timestamp_of` takes a content's AMQP properties.
    #[must_use]
    pub fn new(timestamp_of: fn(&[u8]) -> Option<u64>) -> Self {
        Self {
            timestamp_of,
            reads_left: HEAD_READS_MAX,
            bytes_left: HEAD_BYTES_MAX,
        }
    }

    fn take(&mut self, bytes: u32) -> bool {
        let left = self
            .reads_left
            .checked_sub(1)
            .zip(self.bytes_left.checked_sub(bytes.into()));
        if let Some(left) = left {
            (self.reads_left, self.bytes_left) = left;
        }
        left.is_some()
    }
}

impl Broker {
    /// The gauges of queues that the caller has read. A queue is missing unless all its partitions answer.
    #[inline(never)]
    pub fn gauges<'a>(
        &'a self,
        queues: &'a [QueueView],
        reads: Option<&'a mut HeadReads>,
    ) -> BoxFuture<'a, BTreeMap<QueueId, QueueGauges>> {
        Box::pin(async move {
            let (mut by_shard, mut unanswered) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
            for queue in queues.iter().filter(|queue| queue.partial.is_none()) {
                let shards = self.groups().known_groups_of(&queue.name);
                unanswered.insert(queue.id, shards.len());
                for shard in shards {
                    by_shard.entry(shard).or_default().push(queue.name.clone());
                }
            }
            let ask = async |(shard, names)| {
                (
                    shard,
                    // Discarded: its queues stay in `unanswered`, and get no gauges.
                    self.requester
                        .query_gauges(shard, names)
                        .await
                        .unwrap_or_default(),
                )
            };
            let (mut sums, mut heads) = (BTreeMap::<_, QueueGauges>::new(), BTreeMap::<_, Vec<_>>::new());
            for (shard, parts) in join_all(by_shard.into_iter().map(ask)).await {
                for part in parts {
                    let sum = sums.entry(part.queue).or_default();
                    sum.ready_bytes += part.ready_bytes;
                    sum.leased_bytes += part.leased_bytes;
                    sum.memory_bytes += part.memory_bytes;
                    let own = part.heads.into_iter().map(|head| (shard, head));
                    heads.entry(part.queue).or_default().extend(own);
                    unanswered.entry(part.queue).and_modify(|count| *count -= 1);
                }
            }
            sums.retain(|queue, _| unanswered.get(queue) == Some(&0));
            if let Some(reads) = reads {
                for (queue, timestamp) in self.head_timestamps(heads, reads).await {
                    sums.entry(queue)
                        .and_modify(|sum| sum.head_timestamp = Some(timestamp));
                }
            }
            sums
        })
    }

    /// How well a queue's consumers keep up: 0 without one, and otherwise the share of the last second before its oldest message
    /// began to wait. None while a partition does not answer.
    #[must_use]
    pub fn consumer_capacity(&self, queue: &QueueView) -> Option<f64> {
        let waited = |due| {
            self.groups()
                .look_at_root(|state| self.root().running_time(state))
                .since(due)
                .0 as f64
        };
        match queue.oldest.ready_due {
            _ if queue.counts.consumers == 0 => Some(0.0),
            _ if queue.partial.is_some() => None,
            None => Some(1.0),
            Some(due) => Some((CAPACITY_SPAN_MS - waited(due)).max(0.0) / CAPACITY_SPAN_MS),
        }
    }

    /// The nodes that have a replica of one of a queue's partitions. None if it is in the root, which every member has.
    #[must_use]
    pub fn nodes_of_queue(&self, queue: &QueueView) -> Option<BTreeSet<NodeId>> {
        let placement = queue.settings.placement.as_ref()?;
        self.groups().look_at_placements(|all| {
            let shards = all.by_name.get(placement)?.shards.iter();
            let replicas = shards
                .filter_map(|shard| all.shards.get(shard))
                .flat_map(|it| &it.replicas);
            Some(replicas.map(|replica| replica.node).collect())
        })
    }

    /// The earliest timestamp of each queue whose heads are all known.
    async fn head_timestamps(
        &self,
        heads: BTreeMap<QueueId, Vec<(ShardId, Head)>>,
        reads: &mut HeadReads,
    ) -> Vec<(QueueId, u64)> {
        let cache = &self.services.head_timestamps.0;
        let (mut known, mut wanted) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for (queue, heads) in &heads {
            known.extend(cache.lock().get(queue).into_iter().flatten().copied());
            for &(shard, head) in heads {
                if !known.contains_key(&(shard, head.0)) && reads.take(head.1) {
                    wanted.entry(shard).or_default().push(head);
                }
            }
        }
        for (shard, heads) in wanted {
            // Discarded: a queue with an unknown head gets no timestamp.
            let read = self
                .requester
                .query_properties(shard, heads.clone())
                .await
                .unwrap_or_default();
            for ((message, _), properties) in heads.into_iter().zip(read) {
                known.extend(properties.map(|it| ((shard, message), (reads.timestamp_of)(&it))));
            }
        }
        let earliest = |(queue, heads): (QueueId, Vec<(ShardId, Head)>)| {
            let keys = heads.iter().map(|(shard, (message, _))| (*shard, *message));
            let timestamps = Timestamps::from_iter(keys.filter_map(|key| Some((key, *known.get(&key)?))));
            let earliest = timestamps.iter().filter_map(|(_, timestamp)| *timestamp).min();
            let is_complete = timestamps.len() == heads.len();
            match timestamps.is_empty() {
                true => cache.lock().remove(&queue),
                false => cache.lock().insert(queue, timestamps),
            };
            Some((queue, earliest.filter(|_| is_complete)?))
        };
        heads.into_iter().filter_map(earliest).collect()
    }
}

impl HeadTimestamps {
    pub(super) fn queues(&self) -> Vec<QueueId> {
        self.0.lock().keys().copied().collect()
    }

    pub(super) fn forget(&self, queues: &[QueueId]) {
        let mut cache = self.0.lock();
        for queue in queues {
            cache.remove(queue);
        }
    }
}
