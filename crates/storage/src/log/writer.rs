//! The log writer: the one thread that writes the log database.
//!
//! It takes the queued commands as one *group*, executes them in order, flushes once, and then calls their callbacks in
//! order. Between groups it removes purged chunks and then has the engine reclaim their space, both in small slices so
//! that no append waits long. After the first failure it fails every command with that error.
//!
//! A simulation has no thread: `steps` does the same work, and lets time pass between a group's writes and its flush.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_mutants::mutant;

use super::Shared;
use super::entries::last_index;
use super::state::{Closing, Command, Marker, State};
use crate::chunk::{Chunk, ChunkKey, Packer};
use crate::engine::{Engine, VALUE_LEN_MAX};
use crate::error::StorageError;
use crate::flush_marker::FlushMarker;
use crate::meta::{self, LOG, MetaKey};
use crate::{Record, Split};

/// Chunks removed between two groups by a purge: well under a millisecond.
const PURGE_SLICE: usize = 16;
/// Chunks removed in one go by a truncation.
const TRUNCATE_SLICE: usize = 256;
/// A body with more bytes than this is large.
const LARGE_BODY_BYTES: usize = 4 << 10;
/// A smaller entry is not worth the flush of a second file.
const LARGE_ENTRY_BYTES: usize = 64 << 10;

pub(super) struct Writer {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) flush_marker: Option<Box<dyn FlushMarker>>,
    /// The number of the last group commit.
    pub(super) sequence: u64,
    /// Chunks up to this index are still to be removed.
    pub(super) purging: Option<u64>,
    /// Whether the engine may have space to reclaim.
    pub(super) reclaiming: bool,
    pub(super) packer: Packer,
    pub(super) shared: Arc<Shared>,
}

/// The writer's next piece of work.
pub(super) enum Work {
    Commit(Vec<Command>),
    TidyUp,
    Stop(Closing),
}

/// A group whose writes were handed to the engine.
pub(super) struct Written {
    group: Vec<Command>,
    outcome: Result<(), StorageError>,
}

impl Writer {
    pub(super) fn run(mut self) {
        loop {
            match self.next_work() {
                Work::Commit(group) => {
                    let written = self.write(group);
                    self.flush(written, None);
                }
                Work::TidyUp => {}
                Work::Stop(closing) => return self.end(closing),
            }
            self.tidy_up();
        }
    }

    fn next_work(&self) -> Work {
        let mut state = self.shared.state.lock();
        loop {
            if let Some(work) = self.waiting(&mut state) {
                return work;
            }
            self.shared.wake.wait(&mut state);
        }
    }

    /// The work that is ready, if any.
    pub(super) fn waiting(&self, state: &mut State) -> Option<Work> {
        if state.urgent > 0 || (state.closing.is_some() && !state.queue.is_empty()) {
            let options = &self.shared.options;
            let group = state.take_group(options.group_commands_max, options.group_bytes_max);
            return Some(Work::Commit(group));
        }
        if let Some(closing) = state.closing {
            return Some(Work::Stop(closing));
        }
        (self.purging.is_some() || self.reclaiming).then_some(Work::TidyUp)
    }

    /// Writes a group; only [`Writer::flush`] makes it durable.
    pub(super) fn write(&mut self, group: Vec<Command>) -> Written {
        let outcome = self.guarded("write the log", |writer| writer.put_group(&group));
        Written { group, outcome }
    }

    /// Makes a written group durable, and calls its callbacks. The statistics get `simulated` in place of the real duration.
    pub(super) fn flush(&mut self, written: Written, simulated: Option<Duration>) {
        let Written { mut group, outcome } = written;
        if mutant!("callbacks-out-of-order") && outcome.is_ok() {
            // Acknowledges the newest write before the flush, and before the older writes.
            group
                .pop()
                .into_iter()
                .for_each(|newest| self.answer(newest, &Ok(())));
        }
        let outcome = outcome
            .and_then(|()| self.guarded("write the log", |writer| writer.flush_group(&group, simulated)));
        if outcome.is_ok() {
            let appends = group
                .iter()
                .filter(|command| matches!(command, Command::Append { .. }))
                .count();
            self.shared
                .state
                .lock()
                .flushed(appends, self.shared.tail_bytes.load(Ordering::Relaxed));
        }
        for command in group {
            self.answer(command, &outcome);
        }
    }

    fn answer(&self, command: Command, outcome: &Result<(), StorageError>) {
        let (result, done) = match command {
            Command::Answer { result, done } => (outcome.clone().and(result), done),
            Command::Append { done, .. }
            | Command::Truncate { done, .. }
            | Command::Purge { done, .. }
            | Command::Put { done: Some(done), .. } => (outcome.clone(), done),
            Command::Put { done: None, .. } => return,
        };
        if catch_unwind(AssertUnwindSafe(|| done(result))).is_err() {
            let what = "a callback of the log panicked".to_owned();
            self.shared.failure.set(&StorageError::Engine {
                path: "log".into(),
                what,
            });
        }
    }

    /// Runs a step unless the store has failed; an error or a panic in it is the store's failure.
    fn guarded(
        &mut self,
        action: &'static str,
        step: impl FnOnce(&mut Self) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.shared.failure.check()?;
        let outcome = catch_unwind(AssertUnwindSafe(|| step(self))).unwrap_or_else(|_panic| {
            Err(StorageError::Engine {
                path: "log".into(),
                what: format!("panic while trying to {action}"),
            })
        });
        self.shared.failure.note(outcome)
    }

    /// Writes a group's commands to the engine.
    fn put_group(&mut self, group: &[Command]) -> Result<(), StorageError> {
        let committed = group.iter().rposition(|c| {
            matches!(
                c,
                Command::Put {
                    key: MetaKey::Committed,
                    ..
                }
            )
        });
        for (position, command) in group.iter().enumerate() {
            if let Command::Append { records, .. } = command {
                for record in records {
                    let bodies_at = large_bodies_at(record, self.shared.options.split);
                    let chunk_bytes_max = |offset: usize| match bodies_at {
                        Some(at) if offset >= at => self.engine.chunk_bytes_max(true),
                        Some(at) => self.engine.chunk_bytes_max(false).min(at - offset),
                        None => self.engine.chunk_bytes_max(false),
                    };
                    self.packer
                        .push(record, &chunk_bytes_max, &mut |key, head, rest| {
                            self.engine.put_with_head(LOG, &key.encode(), head, rest)
                        })?;
                }
                continue;
            }
            self.finish_chunk()?;
            match command {
                Command::Append { .. } | Command::Answer { .. } => {}
                Command::Truncate { index, .. } => remove_from(&*self.engine, *index)?,
                Command::Purge { marker, .. } => self.put_marker(marker)?,
                // Of several in a group only the last counts. It stays behind all that came before it.
                Command::Put {
                    key: MetaKey::Committed,
                    ..
                } if committed != Some(position) => {}
                Command::Put { key, payload, .. } => meta::put(&*self.engine, *key, payload)?,
            }
        }
        self.finish_chunk()?;
        self.put_number()
    }

    /// Makes a group durable.
    fn flush_group(&mut self, group: &[Command], simulated: Option<Duration>) -> Result<(), StorageError> {
        let took = self.seal()?;
        let (mut entries, mut bytes) = (0, 0);
        for command in group {
            if let Command::Append {
                records, bytes: more, ..
            } = command
            {
                entries += records.len() as u64;
                bytes += *more as u64;
            }
        }
        self.shared
            .state
            .lock()
            .stats
            .record_flush(simulated.unwrap_or(took), entries, bytes);
        for command in group {
            if let Command::Purge { marker, .. } = command {
                self.purging = self.purging.max(Some(marker.index));
            }
        }
        Ok(())
    }

    fn finish_chunk(&mut self) -> Result<(), StorageError> {
        self.packer
            .finish(&mut |key, head, rest| self.engine.put_with_head(LOG, &key.encode(), head, rest))
    }

    fn put_marker(&self, marker: &Marker) -> Result<(), StorageError> {
        meta::put(&*self.engine, MetaKey::Purged, &marker.encode())
    }

    /// Writes the group's sequence number.
    fn put_number(&mut self) -> Result<(), StorageError> {
        self.sequence += 1;
        meta::put(&*self.engine, MetaKey::Sequence, &self.sequence.to_le_bytes())
    }

    /// Flushes the group, and records its sequence number in the flush marker.
    fn seal(&mut self) -> Result<Duration, StorageError> {
        if mutant!("skip-fsync") {
            return Ok(Duration::ZERO);
        }
        let start = Instant::now();
        match self.engine.flush() {
            Err(_) if mutant!("ignore-sync-errors") => return Ok(Duration::ZERO),
            flushed => flushed?,
        }
        let took = start.elapsed();
        if let Some(flush_marker) = &self.flush_marker
            && !mutant!("flush-without-fsync")
        {
            flush_marker.note(self.sequence)?;
        }
        Ok(took)
    }

    /// Does one slice of background work: preallocation, purging or reclaiming.
    pub(super) fn tidy_up(&mut self) {
        // A failure is kept by `guarded`.
        let _ = self.guarded("preallocate log space", |writer| writer.engine.prepare());
        match self.purging {
            Some(upto) => self.purge_some(upto),
            None if self.reclaiming => self.reclaim_some(),
            None => {}
        }
    }

    fn purge_some(&mut self, upto: u64) {
        let mut removed = 0;
        let outcome = self.guarded("remove purged entries", |writer| {
            removed = remove_to(&*writer.engine, upto, PURGE_SLICE)?;
            Ok(())
        });
        if outcome.is_err() || removed < PURGE_SLICE {
            (self.purging, self.reclaiming) = (None, true);
        }
        self.shared.state.lock().stats.chunks_purged += removed as u64;
    }

    fn reclaim_some(&mut self) {
        let mut more = false;
        let outcome = self.guarded("reclaim log space", |writer| {
            more = writer.engine.reclaim_some()?;
            Ok(())
        });
        self.reclaiming = outcome.is_ok() && more;
    }

    /// The final flush of a clean shutdown.
    pub(super) fn end(mut self, closing: Closing) {
        if closing == Closing::Drop {
            return;
        }
        // A failure is kept by `guarded`.
        let _ = self.guarded("flush the log at shutdown", |writer| {
            writer.put_number()?;
            writer.seal().map(|_took| ())
        });
    }
}

/// The offset of the contents at the end of an entry, if most of their bytes are in large bodies.
fn large_bodies_at(record: &Record, split: Option<Split>) -> Option<usize> {
    let split = split.filter(|_| record.entry_len() >= LARGE_ENTRY_BYTES)?;
    let contents = split(record).ok()?;
    let bytes: usize = contents.iter().map(Bytes::len).sum();
    let at = record.entry_len().checked_sub(bytes).filter(|at| *at > 0);
    let large = contents
        .iter()
        .map(Bytes::len)
        .filter(|len| *len > LARGE_BODY_BYTES);
    at.filter(|_| 2 * large.sum::<usize>() > bytes)
}

/// Removes every entry from `index` on, from the end backwards, so that a crash on the way leaves no hole.
pub(super) fn remove_from(engine: &dyn Engine, index: u64) -> Result<(), StorageError> {
    let mut cut = None;
    let mut finished = false;
    while !finished {
        let mut keys: Vec<Bytes> = Vec::new();
        finished = true;
        for pair in engine.descend(LOG, &[0xff; ChunkKey::LEN]) {
            let (key, value) = pair?;
            if ChunkKey::decode(&key)?.index < index {
                cut = Some((key, value));
                break;
            }
            keys.push(key);
            if keys.len() == TRUNCATE_SLICE {
                finished = false;
                break;
            }
        }
        for key in keys {
            engine.remove(LOG, &key)?;
        }
    }
    match cut {
        Some((key, value)) if last_index(&key, &value)? >= index => shorten(engine, &key, &value, index),
        _ => Ok(()),
    }
}

/// Rewrites a run without its entries from `index` on.
fn shorten(engine: &dyn Engine, key: &Bytes, value: &Bytes, index: u64) -> Result<(), StorageError> {
    let key = ChunkKey::decode(key)?;
    let Chunk::Run(entries) = Chunk::decode(key, value)? else {
        unreachable!("only a run reaches past its own index")
    };
    let mut put =
        |key: ChunkKey, head: &[u8], rest: &[u8]| engine.put_with_head(LOG, &key.encode(), head, rest);
    let mut packer = Packer::new();
    for (index, bytes) in (key.index..index).zip(entries) {
        packer.push(&Record::new(index, bytes), &|_| VALUE_LEN_MAX, &mut put)?;
    }
    packer.finish(&mut put)
}

/// Removes at most `slice` chunks that hold nothing after `upto`, and returns how many it removed.
fn remove_to(engine: &dyn Engine, upto: u64, slice: usize) -> Result<usize, StorageError> {
    let keys = engine.keys(LOG, &[], slice + 1)?;
    let mut removed = 0;
    for (key, next) in keys.iter().zip((1..).map(|next| keys.get(next))).take(slice) {
        // Derive the chunk's last index from the next key, to avoid reading it. The next chunk may be a part of the
        // same entry.
        let last = match next {
            Some(next) => {
                let first = ChunkKey::decode(key)?.index;
                first.max(ChunkKey::decode(next)?.index.saturating_sub(1))
            }
            None => match engine.get(LOG, key)? {
                Some(value) => last_index(key, &value)?,
                None => break,
            },
        };
        if last > upto {
            break;
        }
        engine.remove(LOG, key)?;
        removed += 1;
    }
    Ok(removed)
}
