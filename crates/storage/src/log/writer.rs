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
use super::bodies::{Bodies, Unconfirmed};
use super::flusher::Flusher;
use super::removal::{remove_from, remove_to};
use super::state::{Closing, Command, State};
use crate::Record;
use crate::chunk::{Packer, Stored};
use crate::engine::Engine;
use crate::error::StorageError;
use crate::flush_marker::FlushMarker;
use crate::meta::{self, LOG, MetaKey};

/// Chunks removed between two groups by a purge: well under a millisecond.
const PURGE_SLICE: usize = 16;
/// The same for the values of bodies, whose removal reads nothing.
const PURGE_SLICE_BODIES: usize = 512;

pub(super) struct Writer {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) bodies: Option<Arc<Bodies>>,
    /// Without one, the bodies are flushed before the database.
    pub(super) flusher: Option<Flusher>,
    pub(super) has_unflushed_bodies: bool,
    /// The committed point that the database has.
    pub(super) committed: Option<Bytes>,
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
        let is_large =
            group.iter().map(Command::bytes).sum::<usize>() >= self.shared.options.bodies_bytes_min;
        for (position, command) in group.iter().enumerate() {
            if let Command::Append { records, .. } = command {
                records
                    .iter()
                    .try_for_each(|record| self.put_entry(record, is_large))?;
                continue;
            }
            self.finish_chunk()?;
            match command {
                Command::Append { .. } | Command::Answer { .. } => {}
                Command::Truncate { index, .. } => {
                    self.flush_bodies()?;
                    remove_from(&*self.engine, self.bodies.as_deref(), *index)?;
                }
                Command::Purge { marker, .. } => self.put_meta(MetaKey::Purged, &marker.encode())?,
                // Of several in a group only the last counts. It stays behind all that came before it.
                Command::Put {
                    key: MetaKey::Committed,
                    ..
                } if committed != Some(position) => {}
                Command::Put {
                    key: key @ MetaKey::Committed,
                    payload,
                    ..
                } => {
                    meta::put(&*self.engine, *key, payload)?;
                    self.committed = Some(payload.clone());
                }
                Command::Put { key, payload, .. } => self.put_meta(*key, payload)?,
            }
        }
        self.finish_chunk()?;
        self.put_number()
    }

    /// Writes an entry, and [abridges](super::bodies) it if its group is large.
    fn put_entry(&mut self, record: &Record, is_in_large_group: bool) -> Result<(), StorageError> {
        let bodies = (self.bodies.as_ref()).filter(|bodies| is_in_large_group && bodies.is_enabled());
        let abridged = match bodies.zip(self.shared.options.split) {
            Some((bodies, split)) => bodies.abridge(record, split)?,
            None => None,
        };
        let entry = Stored {
            is_abridged: abridged.is_some(),
            record: abridged.unwrap_or_else(|| record.clone()),
        };
        if entry.is_abridged && !std::mem::replace(&mut self.has_unflushed_bodies, true) {
            let group = Unconfirmed {
                sequence: self.sequence + 1,
                first: record.index,
                committed: self.committed.clone(),
            };
            meta::put(&*self.engine, MetaKey::Unconfirmed, &group.encode())?;
        }
        self.packer.push(&entry, &mut |key, head, rest| {
            self.engine.put_with_head(LOG, &key.encode(), head, rest)
        })
    }

    /// Writes a value that must not survive a crash without the entries before it.
    fn put_meta(&mut self, key: MetaKey, payload: &[u8]) -> Result<(), StorageError> {
        self.flush_bodies()?;
        meta::put(&*self.engine, key, payload)
    }

    fn flush_bodies(&mut self) -> Result<(), StorageError> {
        match &self.bodies {
            Some(bodies) if std::mem::take(&mut self.has_unflushed_bodies) => bodies.files().flush(),
            _ => Ok(()),
        }
    }

    /// Flushes the database and the bodies.
    fn flush_all(&mut self) -> Result<(), StorageError> {
        match &self.flusher {
            Some(flusher) if std::mem::take(&mut self.has_unflushed_bodies) => {
                flusher.during(|| self.engine.flush())
            }
            _ => self.flush_bodies().and_then(|()| self.engine.flush()),
        }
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
        match self.flush_all() {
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
        let (mut removed, mut of_bodies) = (0, 0);
        let outcome = self.guarded("remove purged entries", |writer| {
            removed = remove_to(&*writer.engine, upto, PURGE_SLICE)?;
            if let Some(bodies) = &writer.bodies {
                of_bodies = bodies.remove_to(upto, PURGE_SLICE_BODIES)?;
            }
            Ok(())
        });
        if outcome.is_err() || removed < PURGE_SLICE && of_bodies < PURGE_SLICE_BODIES {
            (self.purging, self.reclaiming) = (None, true);
        }
        self.shared.state.lock().stats.chunks_purged += removed as u64;
    }

    fn reclaim_some(&mut self) {
        let mut more = false;
        let outcome = self.guarded("reclaim log space", |writer| {
            more = writer.engine.reclaim_some()?;
            if let Some(bodies) = &writer.bodies {
                more |= bodies.files().reclaim_some()?;
            }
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
