//! [`LogStore`]: openraft's log storage on top of [`quorate_storage::Log`].
//!
//! The storage provides every guarantee that openraft requires, so this is a thin adapter that maps entries
//! to records and passes callbacks through. The guarantees are:
//!
//! - an appended entry is readable at once, and the storage's writer thread fires its callback after the
//!   flush, in order;
//! - `save_vote` and `truncate_after` go through the same thread and return after the flush;
//! - `purge` makes the entries up to its marker invisible to every reader at once. It does not wait for the flush,
//!   which would hold up heartbeats: a durable snapshot covers the entries, so a purge that a crash undoes loses nothing;
//! - `save_committed` causes no flush of its own and never overtakes the log, because the same thread writes
//!   it after the entries that it refers to.
//!
//! Nothing here blocks a runtime worker: entries outside the in-memory tail are read on the blocking pool.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use quorate_core::batch;
use quorate_storage::{Log, Record, StorageError};
use tokio::sync::{oneshot, watch};

use crate::config::APPEND_BYTES_MAX;
use crate::election::election_hold::ElectionHold;
use crate::election::epoch::Epoch;
use crate::environment::blocking;
use crate::health::Waits;
use crate::store::codec;
use crate::types::{Batch, Entry, LogId, TypeConfig, Vote};

/// Bytes read at a time when a long range is walked.
const WALK_BYTES: usize = 4 << 20;

/// The log, for openraft. Cheap to clone; also its own reader.
#[derive(Clone)]
pub struct LogStore {
    log: Log,
    appended: watch::Sender<Appended>,
    pub(crate) election_hold: ElectionHold,
    pub(crate) reads: Waits,
}

/// The batches appended to the log in this incarnation, durable or not, whichever node proposed them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Appended {
    /// The leadership under which the last of them was proposed.
    pub epoch: Epoch,
    /// The number of batches.
    pub batches: u64,
}

impl LogStore {
    /// On a log that is open.
    #[must_use]
    pub fn new(log: Log) -> Self {
        Self {
            log,
            appended: watch::Sender::default(),
            election_hold: ElectionHold::default(),
            reads: Waits::default(),
        }
    }

    /// Watches the count of appended batches.
    #[must_use]
    pub fn appended(&self) -> watch::Receiver<Appended> {
        self.appended.subscribe()
    }

    async fn records(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Record>> {
        if from >= to {
            return Ok(Vec::new());
        }
        if let Some(records) = self.log.read_cached(from, to, bytes_max) {
            return Ok(records);
        }
        let log = self.log.clone();
        blocking::read(&self.log, &self.reads, move || log.read(from, to, bytes_max))
            .await?
            .map_err(io::Error::other)
    }

    async fn entries(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let records = self.records(from, to, bytes_max).await?;
        records
            .iter()
            .map(|record| entry_of(record).map_err(io::Error::from))
            .collect()
    }

    /// The id of the entry at `index`, if it is in the log.
    async fn log_id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        let entries = self.entries(index, index + 1, 0).await?;
        Ok(entries.first().map(|entry| entry.log_id))
    }

    fn purged(&self) -> io::Result<Option<LogId>> {
        self.log
            .purged()
            .map(|(_, marker)| Ok(codec::decode_log_id(&marker)?))
            .transpose()
    }
}

/// Decodes the entry of a record, and checks that their indexes match.
pub(crate) fn entry_of(record: &Record) -> Result<Entry, codec::Malformed> {
    let entry = codec::decode_record(record)?;
    if entry.log_id.index != record.index {
        let problem = format!("entry {} in the place of {}", entry.log_id.index, record.index);
        return Err(codec::Malformed::new("log record", problem));
    }
    Ok(entry)
}

/// The contents in the entry of a record, in order.
pub(crate) fn contents_of(record: &Record) -> Result<Vec<Bytes>, String> {
    match entry_of(record).map_err(|error| error.to_string())?.payload {
        EntryPayload::Normal(Batch(bytes)) => batch::contents(&bytes).map_err(|error| error.to_string()),
        EntryPayload::Blank | EntryPayload::Membership(_) => Ok(Vec::new()),
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        self.entries(from, to, usize::MAX).await
    }

    /// Returns entries from `start`, or none if that one is purged: later entries in its place would leave a hole in
    /// the follower's log.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.entries(start, end, APPEND_BYTES_MAX).await?;
        if entries.first().is_some_and(|first| first.log_id.index != start) {
            entries.clear();
        }
        Ok(entries)
    }

    /// Streams in pieces, so that a state machine that is far behind does not load the whole range.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let store = self.clone();
        futures_util::stream::try_unfold(from, move |from| {
            let store = store.clone();
            async move {
                let entries = store.entries(from, to, WALK_BYTES).await?;
                Ok::<_, io::Error>(
                    entries
                        .last()
                        .map(|last| last.log_id.index + 1)
                        .map(|next| (futures_util::stream::iter(entries.into_iter().map(Ok)), next)),
                )
            }
        })
        .try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log
            .vote()
            .map(|bytes| Ok(codec::decode_vote(&bytes)?))
            .transpose()
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.purged()?;
        let last = match self.log.last_index() {
            Some(index) => self.log_id_at(index).await?,
            None => None,
        };
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last.or(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = Bytes::from(codec::encode_vote(vote));
        let write = ordered(&self.log, |log, done| log.put_vote(vote, done));
        self.election_hold.during(write).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log
            .put_committed(committed.as_ref().map_or_default(codec::encode_log_id).into());
        Ok(())
    }

    /// Returns the stored commit id only if the log has that entry. It may have been lost with the unflushed
    /// tail, or replaced since.
    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let Some(bytes) = self.log.committed().filter(|bytes| !bytes.is_empty()) else {
            return Ok(None);
        };
        let committed = codec::decode_log_id(&bytes)?;
        if self.purged()? == Some(committed) {
            return Ok(Some(committed));
        }
        let found = self.log_id_at(committed.index).await?;
        Ok(found.filter(|id| *id == committed))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut batches, mut last) = (0, None);
        let records = entries
            .into_iter()
            .map(|entry| {
                if matches!(entry.payload, EntryPayload::Normal(_)) {
                    batches += 1;
                    last = Some(entry.log_id);
                }
                codec::encode_record(&entry)
            })
            .collect();
        let done = move |result: Result<(), StorageError>| {
            callback.io_completed(result.map_err(io::Error::other));
        };
        self.log.append(records, Box::new(done));
        if let Some(id) = last {
            self.appended.send_modify(|appended| {
                appended.epoch = id.leader_id.into();
                appended.batches += batches;
            });
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        let write = ordered(&self.log, |log, done| log.truncate_from(from, done));
        self.election_hold.during(write).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let marker = Bytes::from(codec::encode_log_id(&log_id));
        // A failed write stops the node through `Log::on_failure`.
        self.log.purge_to(log_id.index, marker, Box::new(drop));
        Ok(())
    }
}

/// Submits a write to the writer thread and waits for its result.
pub(crate) async fn ordered(log: &Log, order: impl FnOnce(&Log, quorate_storage::Done)) -> io::Result<()> {
    let (done, answer) = oneshot::channel();
    order(log, Box::new(move |result| drop(done.send(result))));
    match answer.await {
        Ok(result) => result.map_err(io::Error::other),
        Err(_) => Err(io::Error::other(StorageError::Closed)),
    }
}
