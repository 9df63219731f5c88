//! Reads the content of a message from the log's in-memory tail, the log on disk, or a volume.
//!
//! The disk is read in [windows](super::window), whose sizes the [cache](super::window_cache) decides. A miss waits for a read-ahead that
//! is in progress.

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
use crate::store::log_store::entry_of;
use crate::store::window::{Span, Window};
use crate::store::window_cache::{WINDOW_BYTES_MAX, WindowCache};
use crate::types::Batch;

/// Maximum concurrent disk reads, besides one read-ahead.
const READS_MAX: usize = 4;
/// The windows may take as many bytes as the log's cache, and at least this many.
const CACHE_BYTES_MIN: usize = 4 * WINDOW_BYTES_MAX;

/// Reads the contents of one store.
pub(crate) struct Reader {
    store: Arc<Store>,
    /// Returns the applied index. Later entries may still be replaced, and are never read ahead.
    applied: Box<dyn Fn() -> u64 + Send + Sync>,
    cache: Mutex<WindowCache>,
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
        Ok(self.cache.lock().find(id, |span| self.read_ahead(span)))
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
            let (span, is_sequential) = self.cache.lock().plan(id, self.cache_bytes_max());
            let reader = Arc::clone(self);
            let read = move || reader.read(span, is_sequential, bytes);
            let read = blocking::read(&self.store.log, &self.in_flight, read);
            let content = read.await.map_err(|error| damaged(id, &error))??;
            // It counts as the first use of its window.
            self.cache.lock().find(id, |span| self.read_ahead(span));
            Ok(content)
        })
    }

    /// Reads a window, and returns its first content, which has `bytes`. Blocks on the disk.
    fn read(&self, span: Span, is_sequential: bool, bytes: u32) -> Result<Bytes, ContentError> {
        let id = span.from;
        let window = Window::read(&self.store, span, bytes as usize, (self.applied)().max(id.index));
        if let Some((_, content)) = window.find(id) {
            let content = content.clone();
            self.cache
                .lock()
                .keep(window, is_sequential, self.cache_bytes_max());
            return Ok(content);
        }
        // It is gone or damaged, or has just moved from the log to a volume.
        let storage = |source| ContentError::Storage { id, source };
        let records = self.store.log.read(id.index, id.index + 1, 0).map_err(storage)?;
        let Some(record) = records.first() else {
            let content = self.store.contents.get(id.index, id.number, bytes as usize);
            return content.map_err(storage)?.ok_or(ContentError::Gone(id));
        };
        content_of(id, record)
    }

    fn cache_bytes_max(&self) -> usize {
        let of_log = usize::try_from(self.store.log.cached_bytes_max());
        of_log.unwrap_or(usize::MAX).max(CACHE_BYTES_MIN)
    }

    /// Starts a read-ahead in the background. Returns false if one is already in progress.
    fn read_ahead(self: &Arc<Self>, span: Span) -> bool {
        let Ok(turn) = Arc::clone(&self.ahead).try_lock_owned() else {
            return false;
        };
        let reader = Arc::clone(self);
        tokio::spawn(async move {
            let _turn = turn;
            let (log, in_flight) = (reader.store.log.clone(), reader.in_flight.clone());
            // An error means that the runtime stops.
            let _ = blocking::read(&log, &in_flight, move || {
                let window = Window::read(&reader.store, span, 0, (reader.applied)());
                reader.cache.lock().keep(window, true, reader.cache_bytes_max());
            })
            .await;
        });
        true
    }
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
    use crate::store::log_store::contents_of;
    use crate::store::window::first_of;
    use crate::types::{Entry, LeaderId, LogId};

    const BYTES: u32 = 10_000;
    /// With three contents each: several stretches.
    const ENTRIES: u64 = 300;
    /// The entries from this one on have their contents beside the database.
    const ABRIDGED_FROM: usize = 10;

    fn ids(entries: RangeInclusive<u64>) -> impl Iterator<Item = MessageId> {
        entries.flat_map(|index| (0..3).map(move |number| MessageId { index, number }))
    }

    fn body(id: MessageId) -> Bytes {
        format!("{:>1$}", id.to_string(), BYTES as usize).into()
    }

    /// A reader over a log with nothing in memory, applied up to `applied`.
    fn reader(applied: u64) -> (tempfile::TempDir, Arc<Reader>) {
        reader_of(body, applied)
    }

    fn reader_of(body: fn(MessageId) -> Bytes, applied: u64) -> (tempfile::TempDir, Arc<Reader>) {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            tail_bytes: 0,
            split: Some(contents_of),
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
        let mut whole = Vec::from_iter(records);
        let abridged = whole.split_off(ABRIDGED_FROM);
        for records in [whole, abridged] {
            store.log.append(records, Box::new(Result::unwrap));
            store.log.flush().unwrap();
            store.raise_format().unwrap();
        }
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
    async fn who_reads_the_log_in_order_waits_for_the_disk_once() {
        let (_dir, reader) = reader(ENTRIES);
        assert_eq!(consume(&reader, 1..=ENTRIES).await, [1]);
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
        assert_eq!(missed, [1]);
        assert_matches!(
            reader.content(first_of(0), BYTES).await,
            Err(ContentError::Gone(_))
        );
    }

    #[tokio::test]
    async fn a_content_is_read_from_the_middle_of_its_entry_in_any_order() {
        let (_dir, reader) = reader(ENTRIES);
        for id in Vec::from_iter(ids(1..=20)).into_iter().rev() {
            assert_eq!(reader.content(id, BYTES).await.unwrap(), body(id));
        }
        let beyond = MessageId { index: 30, number: 3 };
        assert_matches!(
            reader.content(beyond, BYTES).await,
            Err(ContentError::Damaged { .. })
        );
    }

    #[test]
    fn a_window_has_a_large_content_only_if_its_reader_wants_that() {
        const LARGE: usize = 40_000;
        let body = |id: MessageId| vec![0; if id.number == 1 { LARGE } else { 100 }].into();
        let (_dir, reader) = reader_of(body, ENTRIES);
        for index in [7, 17] {
            let count = |number, wanted_bytes| {
                let (from, bytes) = (MessageId { index, number }, 25_000);
                let window = Window::read(&reader.store, Span { from, bytes }, wanted_bytes, ENTRIES);
                window.contents.len()
            };
            assert_eq!(
                [count(0, 100), count(1, 0), count(1, LARGE), count(2, 100)],
                [1, 0, 1, 2]
            );
        }
    }

    #[test]
    fn a_window_has_only_the_contents_from_its_start_up_to_its_size() {
        let (_dir, reader) = reader(ENTRIES);
        for index in [7, 9, 17] {
            let from = MessageId { index, number: 2 };
            let window = Window::read(&reader.store, Span { from, bytes: 25_000 }, 0, ENTRIES);
            let expected = Vec::from_iter(ids(index..=index + 1).skip(2).take(3).map(|id| (id, body(id))));
            assert_eq!(window.contents, expected);
            assert_eq!(
                window.next,
                MessageId {
                    index: index + 1,
                    number: 2
                }
            );
        }
    }

    #[tokio::test]
    async fn an_entry_that_may_yet_be_replaced_is_not_read_ahead() {
        let (_dir, reader) = reader(5);
        assert_eq!(consume(&reader, 1..=6).await, [1, 6]);
    }
}
