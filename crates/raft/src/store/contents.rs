//! Reads the content of a message from the log's in-memory tail, the log on disk, or a volume.
//!
//! A consumer has a limited number of messages in flight, so every wait for the disk, or just for the reader
//! thread, lowers its rate. Queues are mostly consumed in log order, so this module reads ahead as a kernel
//! does (Wu, Xi and Xu, *On the design of a new Linux readahead framework*, 2008): two nearby misses start
//! read-ahead, and the first hit in a read-ahead window triggers the read of the next one. An isolated read
//! triggers no read-ahead, but waits for one that is in progress.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::EntryPayload;
use parking_lot::Mutex;
use quorate_core::batch;
use quorate_core::ids::MessageId;
use quorate_storage::{Record, Store};
use tokio::sync::Semaphore;

use crate::environment::blocking;
use crate::error::ContentError;
use crate::health::Waits;
use crate::store::log_store::{contents_of, entry_of};
use crate::types::Batch;

/// Maximum concurrent disk reads, besides one read-ahead.
const READS_MAX: usize = 4;
/// Bytes in one read-ahead window.
const AHEAD_BYTES: usize = 2 << 20;
/// A miss is sequential if it is at most this many entries after an earlier one.
const NEAR: u64 = 16;
/// Number of remembered misses. Several queues may be consumed concurrently.
const MISSES_MAX: usize = 8;
/// Maximum number of cached windows. The least recently used is evicted first.
const STRETCHES_MAX: usize = 64;
/// The windows may take as many bytes as the log's cache, and at least this many.
const CACHE_BYTES_MIN: usize = 4 * AHEAD_BYTES;

/// Reads the contents of one store.
pub(crate) struct Reader {
    store: Arc<Store>,
    /// Returns the applied index. Later entries may still be replaced, and are never read ahead.
    applied: Box<dyn Fn() -> u64 + Send + Sync>,
    cache: Mutex<Cache>,
    /// Limits concurrent reads, because each reader thread retains memory.
    reads: Semaphore,
    in_flight: Waits,
    /// Held while something is read ahead.
    ahead: Arc<tokio::sync::Mutex<()>>,
}

impl Reader {
    pub(crate) fn new(
        store: Arc<Store>,
        in_flight: Waits,
        applied: impl Fn() -> u64 + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            store,
            applied: Box::new(applied),
            cache: Mutex::default(),
            reads: Semaphore::new(READS_MAX),
            in_flight,
            ahead: Arc::default(),
        })
    }

    /// The content of a message in an applied entry. `bytes` is its expected length.
    pub(crate) async fn content(self: &Arc<Self>, id: MessageId, bytes: u32) -> Result<Bytes, ContentError> {
        let content = match self.find_cached(id)? {
            Some(content) => content,
            None => self.fetch(id, bytes).await?,
        };
        if content.len() != bytes as usize {
            return Err(damaged(
                id,
                &format!("{} bytes instead of {bytes}", content.len()),
            ));
        }
        Ok(content)
    }

    /// Decodes an applied entry. None if it has been purged, cannot be read, or has no requests.
    pub(crate) async fn batch(self: &Arc<Self>, index: u64) -> Option<batch::Batch> {
        let (_permit, store) = (self.reads.acquire().await, Arc::clone(&self.store));
        let read = blocking::read(&self.store.log, &self.in_flight, move || {
            match entry_of(store.log.read(index, index + 1, 0).ok()?.first()?)
                .ok()?
                .payload
            {
                EntryPayload::Normal(Batch(bytes)) => batch::Batch::decode(bytes).ok(),
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
            }
        });
        read.await.ok()?
    }

    /// Waits for the read-ahead in progress.
    pub(crate) async fn rest(&self) {
        drop(self.ahead.lock().await);
    }

    /// Looks for a content in memory only.
    fn find_cached(self: &Arc<Self>, id: MessageId) -> Result<Option<Bytes>, ContentError> {
        if let Some([record]) = self.store.log.read_cached(id.index, id.index + 1, 0).as_deref() {
            return content_of(id, record).map(Some);
        }
        if let Some((content, read_ahead)) = self.cache.lock().find(id) {
            read_ahead.next.take_if(|next| self.read_ahead(*next));
            return Ok(Some(content));
        }
        Ok(self.store.contents.get_cached(id.index, id.number))
    }

    #[inline(never)]
    fn fetch<'a>(
        self: &'a Arc<Self>,
        id: MessageId,
        bytes: u32,
    ) -> BoxFuture<'a, Result<Bytes, ContentError>> {
        Box::pin(async move {
            let _room = self.reads.acquire().await;
            self.rest().await;
            // A read that finished meanwhile may have cached it.
            if let Some(content) = self.find_cached(id)? {
                return Ok(content);
            }
            if self.cache.lock().miss(id.index) {
                self.read_ahead(first_of(id.index + 1));
            }
            let reader = Arc::clone(self);
            let read = blocking::read(&self.store.log, &self.in_flight, move || reader.read(id, bytes));
            read.await.map_err(|error| damaged(id, &error))?
        })
    }

    /// Blocks on the disk.
    fn read(&self, id: MessageId, bytes: u32) -> Result<Bytes, ContentError> {
        let storage = |source| ContentError::Storage { id, source };
        let records = self.store.log.read(id.index, id.index + 1, 0).map_err(storage)?;
        let Some(record) = records.first() else {
            let content = self.store.contents.get(id.index, id.number, bytes as usize);
            return content.map_err(storage)?.ok_or(ContentError::Gone(id));
        };
        let read_ahead = ReadAhead::of_entries(&records);
        let mut cache = self.cache.lock();
        // A concurrent read may have cached it already.
        if cache.find(id).is_none() {
            cache.keep(read_ahead, self.cache_bytes_max());
        }
        content_of(id, record)
    }

    fn cache_bytes_max(&self) -> usize {
        let of_log = usize::try_from(self.store.log.cached_bytes_max());
        of_log.unwrap_or(usize::MAX).max(CACHE_BYTES_MIN)
    }

    /// Starts a read-ahead in the background. Returns false if one is already in progress.
    fn read_ahead(self: &Arc<Self>, from: MessageId) -> bool {
        let Ok(turn) = Arc::clone(&self.ahead).try_lock_owned() else {
            return false;
        };
        let reader = Arc::clone(self);
        tokio::spawn(async move {
            let _turn = turn;
            let (log, in_flight) = (reader.store.log.clone(), reader.in_flight.clone());
            // An error means that the runtime stops.
            let _ = blocking::read(&log, &in_flight, move || {
                let read_ahead = reader.fill_read_ahead(from);
                reader.cache.lock().keep(read_ahead, reader.cache_bytes_max());
            })
            .await;
        });
        true
    }

    /// Reads one window. Blocks on the disk. Unreadable contents are skipped; a later direct read reports the
    /// error.
    fn fill_read_ahead(&self, from: MessageId) -> ReadAhead {
        let Store { log, contents, .. } = &*self.store;
        if log.purged().is_none_or(|(purged, _)| purged < from.index) {
            let records = log
                .read(from.index, (self.applied)() + 1, AHEAD_BYTES)
                .unwrap_or_default();
            return ReadAhead {
                next: records.last().map(|last| first_of(last.index + 1)),
                ..ReadAhead::of_entries(&records)
            };
        }
        let mut read_ahead = ReadAhead::default();
        for content in contents.range((from.index, from.number)).map_while(Result::ok) {
            let (index, number) = (content.index, content.number);
            read_ahead.bytes += content.bytes.len() + size_of_val(&content);
            read_ahead
                .contents
                .push((MessageId { index, number }, content.bytes));
            if read_ahead.bytes >= AHEAD_BYTES {
                read_ahead.next = Some(MessageId {
                    index,
                    number: number + 1,
                });
                break;
            }
        }
        read_ahead
    }
}

/// A read-ahead window: contents that were read together.
#[derive(Default)]
struct ReadAhead {
    /// In order.
    contents: Vec<(MessageId, Bytes)>,
    /// Approximate bytes of memory that they hold.
    bytes: usize,
    /// Where the next read-ahead starts, on the first hit in this window.
    next: Option<MessageId>,
}

impl ReadAhead {
    fn of_entries(records: &[Record]) -> Self {
        let mut read_ahead = Self::default();
        for record @ &Record { index, .. } in records {
            let ids = (0..).map(|number| MessageId { index, number });
            read_ahead
                .contents
                .extend(ids.zip(contents_of(record).unwrap_or_default()));
            read_ahead.bytes += record.entry_len();
        }
        read_ahead.bytes += size_of_val(&read_ahead.contents[..]);
        read_ahead
    }

    fn find(&self, id: MessageId) -> Option<Bytes> {
        let at = self
            .contents
            .binary_search_by_key(&id, |(known, _)| *known)
            .ok()?;
        Some(self.contents[at].1.clone())
    }
}

/// Recently read windows, most recent first.
#[derive(Default)]
struct Cache {
    read_aheads: VecDeque<ReadAhead>,
    /// Indexes of entries.
    misses: VecDeque<u64>,
}

impl Cache {
    fn find(&mut self, id: MessageId) -> Option<(Bytes, &mut ReadAhead)> {
        let mut read_aheads = self.read_aheads.iter().enumerate();
        let (at, content) = read_aheads.find_map(|(at, read_ahead)| Some((at, read_ahead.find(id)?)))?;
        let read_ahead = self.read_aheads.remove(at)?;
        self.read_aheads.push_front(read_ahead);
        Some((content, &mut self.read_aheads[0]))
    }

    fn keep(&mut self, read_ahead: ReadAhead, bytes_max: usize) {
        let mut bytes = read_ahead.bytes;
        self.read_aheads.truncate(STRETCHES_MAX - 1);
        self.read_aheads.retain(|older| {
            bytes += older.bytes;
            bytes <= bytes_max
        });
        self.read_aheads.push_front(read_ahead);
    }

    /// Records a miss. Returns true if it is sequential and the first in its entry.
    fn miss(&mut self, index: u64) -> bool {
        if self.misses.contains(&index) {
            return false;
        }
        let near = index.saturating_sub(NEAR)..index;
        let follows = self.misses.iter().any(|earlier| near.contains(earlier));
        self.misses.truncate(MISSES_MAX - 1);
        self.misses.push_front(index);
        follows
    }
}

fn first_of(index: u64) -> MessageId {
    MessageId { index, number: 0 }
}

fn content_of(id: MessageId, record: &Record) -> Result<Bytes, ContentError> {
    match entry_of(record).map_err(|error| damaged(id, &error))?.payload {
        EntryPayload::Normal(Batch(bytes)) => {
            batch::content(&bytes, id.number).map_err(|error| damaged(id, &error))
        }
        EntryPayload::Blank | EntryPayload::Membership(_) => Err(damaged(id, &"its entry holds no messages")),
    }
}

fn damaged(id: MessageId, problem: &impl ToString) -> ContentError {
    let problem = problem.to_string();
    ContentError::Damaged { id, problem }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::ops::RangeInclusive;

    use quorate_core::ids::Timestamp;
    use quorate_storage::Options;

    use super::*;
    use crate::store::codec::encode_record;
    use crate::types::{Entry, LeaderId, LogId};

    const BYTES: u32 = 10_000;
    /// With three contents each: several stretches.
    const ENTRIES: u64 = 300;

    fn ids(entries: RangeInclusive<u64>) -> impl Iterator<Item = MessageId> {
        entries.flat_map(|index| (0..3).map(move |number| MessageId { index, number }))
    }

    fn body(id: MessageId) -> Bytes {
        format!("{:>1$}", id.to_string(), BYTES as usize).into()
    }

    /// A reader over a log with nothing in memory, applied up to `applied`.
    fn reader(applied: u64) -> (tempfile::TempDir, Arc<Reader>) {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            tail_bytes: 0,
            ..Options::default()
        };
        let store = Store::open(dir.path(), options).unwrap();
        let records = (0..=ENTRIES).map(|index| {
            let contents: Vec<_> = ids(index..=index).map(body).collect();
            encode_record(&Entry {
                log_id: LogId::new(LeaderId { term: 1, node_id: 1 }, index),
                payload: EntryPayload::Normal(Batch(batch::encode(
                    quorate_core::MachineVersion::FLOOR,
                    Timestamp(1),
                    &[],
                    &contents,
                ))),
            })
        });
        store.log.append(records.collect(), Box::new(Result::unwrap));
        store.log.flush().unwrap();
        (
            dir,
            Reader::new(Arc::new(store), Waits::default(), move || applied),
        )
    }

    /// Reads the contents of entries in order, and returns the entries that missed the cache.
    async fn consume(reader: &Arc<Reader>, entries: RangeInclusive<u64>) -> Vec<u64> {
        let mut missed = Vec::new();
        for id in ids(entries) {
            missed.extend(reader.find_cached(id).unwrap().is_none().then_some(id.index));
            assert_eq!(reader.content(id, BYTES).await.unwrap(), body(id));
            reader.rest().await;
        }
        missed
    }

    #[tokio::test]
    async fn who_reads_the_log_in_order_waits_for_the_disk_twice() {
        let (_dir, reader) = reader(ENTRIES);
        assert_eq!(consume(&reader, 1..=ENTRIES).await, [1, 2]);
    }

    #[tokio::test]
    async fn volumes_are_read_ahead_as_well() {
        let (_dir, reader) = reader(ENTRIES);
        let Store { log, contents, .. } = &*reader.store;
        contents
            .put_all(&mut ids(1..=ENTRIES).map(|id| (id.index, id.number, body(id))))
            .unwrap();
        log.purge_to(ENTRIES, Bytes::new(), Box::new(Result::unwrap));
        log.flush().unwrap();
        let missed = consume(&reader, 1..=ENTRIES).await;
        assert!(matches!(missed.last(), Some(..10)), "{missed:?}");
        assert_matches!(
            reader.content(first_of(0), BYTES).await,
            Err(ContentError::Gone(_))
        );
    }

    #[tokio::test]
    async fn reads_far_from_each_other_bring_nothing_else() {
        let (_dir, reader) = reader(ENTRIES);
        for index in [1, 100, 200, 101] {
            assert_eq!(consume(&reader, index..=index).await, [index]);
        }
    }

    #[tokio::test]
    async fn an_entry_that_may_yet_be_replaced_is_not_read_ahead() {
        let (_dir, reader) = reader(5);
        assert_eq!(consume(&reader, 1..=6).await, [1, 2, 6]);
    }

    #[test]
    fn an_entry_that_two_have_read_is_kept_once() {
        let (_dir, reader) = reader(ENTRIES);
        for _ in 0..2 {
            reader.read(first_of(1), BYTES).unwrap();
        }
        assert_eq!(reader.cache.lock().read_aheads.len(), 1);
    }

    #[test]
    fn the_cache_is_bounded_by_count_and_by_bytes() {
        for (bytes, kept) in [(1, STRETCHES_MAX), (333, 3), (2_000, 1)] {
            let mut cache = Cache::default();
            for _ in 0..2 * STRETCHES_MAX {
                cache.keep(
                    ReadAhead {
                        bytes,
                        ..ReadAhead::default()
                    },
                    1_000,
                );
            }
            assert_eq!(cache.read_aheads.len(), kept);
        }
    }
}
