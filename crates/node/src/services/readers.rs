//! The readers of streams on this node, for listings and metrics. No other node and no log entry knows how far
//! they have read. It also keeps the lags of all stored offsets, as this node has last measured them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::ids::{NodeId, QueueId, QueueName};
use quorate_core::limits::CONSUMERS_PER_QUEUE_MAX;
use quorate_core::outcome::Rejection;
use serde::{Deserialize, Serialize};

use crate::groups::RaftGroups;
use crate::requests::{NamedReaderInfo, Requester};
use crate::shard::stats::QueueFinding;

/// The pause between two measurements of all lags.
const MEASURE_LAGS_EVERY: Duration = Duration::from_secs(2);

/// Most readers on one node. Each has a task, and may hold a page.
const READERS_MAX: usize = 100_000;

/// A reader of a stream. A format between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReaderInfo {
    /// As its client calls it; may be empty.
    pub name: String,
    /// The node that serves it.
    pub node: NodeId,
    /// The next offset that it gets.
    pub offset: u64,
    /// The messages from that offset on, whether or not they pass its filter.
    pub lag: u64,
}

/// The offset that listings show for a reader.
#[derive(Clone, Debug)]
pub struct ReaderProgress(Arc<AtomicU64>);

#[derive(Default)]
pub(crate) struct Readers(Mutex<Table>);

#[derive(Default)]
struct Table {
    by_queue: BTreeMap<QueueId, BTreeMap<u64, (String, ReaderProgress)>>,
    count: usize,
    last_number: u64,
    /// For each stream with readers: the largest lag, as last measured.
    lags: BTreeMap<QueueId, u64>,
    /// For each stream with stored offsets, as last measured.
    named: BTreeMap<QueueId, (QueueName, Vec<NamedReaderInfo>)>,
}

/// Lists a reader until it is dropped.
pub(crate) struct ListedReader {
    readers: Arc<Readers>,
    queue: QueueId,
    number: u64,
    pub(crate) progress: ReaderProgress,
}

impl ReaderProgress {
    /// Records that the client has got all messages before this offset.
    pub fn reach(&self, offset: u64) {
        self.0.store(offset, Ordering::Relaxed);
    }
}

impl Readers {
    pub(crate) fn add(
        self: &Arc<Self>,
        queue: QueueId,
        name: String,
        offset: u64,
    ) -> Result<ListedReader, Rejection> {
        let mut table = self.0.lock();
        if table.count >= READERS_MAX
            || table.by_queue.get(&queue).map_or(0, BTreeMap::len) >= CONSUMERS_PER_QUEUE_MAX
        {
            return Err(Rejection::LimitExceeded(format!(
                "{CONSUMERS_PER_QUEUE_MAX} readers of one stream, or {READERS_MAX} of all streams, on one node"
            )));
        }
        (table.count, table.last_number) = (table.count + 1, table.last_number + 1);
        let (number, progress) = (table.last_number, ReaderProgress(Arc::new(offset.into())));
        (table.by_queue.entry(queue).or_default()).insert(number, (name, progress.clone()));
        Ok(ListedReader {
            readers: self.clone(),
            queue,
            number,
            progress,
        })
    }

    /// The name, the count and the limit of all readers, and of the readers of the stream that has the most.
    pub(crate) fn limited_counts(&self) -> [(&'static str, usize, usize); 2] {
        let table = self.0.lock();
        let most = table.by_queue.values().map(BTreeMap::len).max().unwrap_or(0);
        [
            ("readers", table.count, READERS_MAX),
            ("readers of one stream", most, CONSUMERS_PER_QUEUE_MAX),
        ]
    }

    /// The number of a stream's readers, and their largest lag if that is known.
    pub(crate) fn count_and_lag(&self, queue: QueueId) -> (usize, Option<u64>) {
        let table = self.0.lock();
        let readers = table.by_queue.get(&queue);
        (
            readers.map_or(0, BTreeMap::len),
            readers.and(table.lags.get(&queue).copied()),
        )
    }

    /// The stored offsets of a stream, if they could be measured.
    pub(crate) fn named(&self, queue: QueueId) -> Vec<NamedReaderInfo> {
        let table = self.0.lock();
        (table.named.get(&queue)).map_or_else(Vec::new, |(_, readers)| readers.clone())
    }

    /// The streams whose retention is about to overtake a stored offset, or has.
    pub(crate) fn findings(&self) -> Vec<QueueFinding> {
        let table = self.0.lock();
        let findings = table.named.values().filter_map(|(queue, readers)| {
            let backlogs = readers
                .iter()
                .map(|reader| (reader.name.as_str(), reader.backlog));
            QueueFinding::of_readers(queue, backlogs)
        });
        findings.collect()
    }

    /// Measures the lags of the streams that have readers or stored offsets, one at a time and forever.
    pub(crate) async fn measure_lags(&self, groups: &RaftGroups) {
        let node = Requester::of_node(groups);
        loop {
            tokio::time::sleep(MEASURE_LAGS_EVERY).await;
            let mut streams =
                groups.look_at_root(|state| BTreeSet::from_iter(state.streams_with_named_readers()));
            streams.extend(self.0.lock().by_queue.keys());
            let (mut lags, mut named, mut silent) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
            for id in streams {
                let Some(name) = groups.look_at_root(|state| state.name_of_queue(id).cloned()) else {
                    continue;
                };
                let shards = groups.known_groups_of(&name);
                if silent.contains(&shards) {
                    continue;
                }
                let measure = async {
                    if let Some(offset) = self.lowest_offset(id) {
                        let measured = node.stream_lags((&name, id), 0, vec![offset]).await?;
                        lags.extend(measured.into_iter().map(|lag| (id, lag)));
                    }
                    node.named_readers(&name, id).await
                };
                match measure.await {
                    Ok(readers) => drop(named.insert(id, (name, readers))),
                    // The lags in that Raft group are unknown, and have no series.
                    Err(_) => drop(silent.insert(shards)),
                }
            }
            let mut table = self.0.lock();
            (table.lags, table.named) = (lags, named);
        }
    }

    fn lowest_offset(&self, queue: QueueId) -> Option<u64> {
        let table = self.0.lock();
        let readers = table.by_queue.get(&queue)?.values();
        readers
            .map(|(_, progress)| progress.0.load(Ordering::Relaxed))
            .min()
    }

    /// Oldest first, and without their lags. `node` is this one.
    pub(crate) fn of(&self, queue: QueueId, node: NodeId) -> Vec<ReaderInfo> {
        let table = self.0.lock();
        let readers = table.by_queue.get(&queue).into_iter().flat_map(BTreeMap::values);
        Vec::from_iter(readers.map(|(name, progress)| ReaderInfo {
            name: name.clone(),
            node,
            offset: progress.0.load(Ordering::Relaxed),
            lag: 0,
        }))
    }
}

impl Drop for ListedReader {
    fn drop(&mut self) {
        let mut table = self.readers.0.lock();
        table.count -= 1;
        let readers = table.by_queue.entry(self.queue).or_default();
        readers.remove(&self.number);
        if readers.is_empty() {
            table.by_queue.remove(&self.queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::wire;

    /// Nodes of two releases exchange these bytes during an upgrade.
    #[test]
    fn a_reader_has_the_bytes_of_the_last_release() {
        let reader = ReaderInfo {
            name: "reader".to_owned(),
            node: NodeId(1),
            offset: 2,
            lag: 3,
        };
        assert_eq!(wire::encode(&reader), &b"\x06reader\x01\x02\x03"[..]);
    }
}
