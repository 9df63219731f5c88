//! The background thread that opens the journal and writes its chunks, so that no other thread hangs on the disk.

use std::fs;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use super::{Place, Shared, WAITING_MAX, chunk, timed_out};
use crate::error::StorageError;
use crate::files;

/// The journal stays off if opening it makes no progress for this long.
const OPEN_SILENCE_MAX: Duration = Duration::from_secs(5);

/// The thread's queue, and a channel that disconnects when the thread has ended.
type Started = (SyncSender<WriteOp>, Receiver<()>);

/// An operation for the writer thread.
pub(super) enum WriteOp {
    /// Write the chunk with this first index.
    Write(u64),
    /// Make all written chunks durable, and report the result.
    Sync(SyncSender<bool>),
}

/// Starts the thread, and waits until it has opened the journal. `None` if the journal is off, and its files are removed.
pub(super) fn start(shared: &Arc<Shared>) -> Result<Option<Started>, StorageError> {
    // Half of it is for syncs, so that they need not wait for space.
    let (sender, ops) = sync_channel(2 * WAITING_MAX);
    let ((report, opened), (running, ended)) = (sync_channel(1), sync_channel(0));
    let (own, is_on) = (Arc::clone(shared), shared.bytes_max > 0);
    let work = move || {
        let result = if is_on {
            own.load()
        } else {
            files::remove_dir(&own.dir)
        };
        // Whoever sees this thread fail or end may open the directory again, so its lock is released first.
        let own = (is_on && result.is_ok()).then_some(own);
        let _ = report.send(result);
        if let Some(own) = own {
            run(&own, ops);
        }
        drop(running);
    };
    let thread = std::thread::Builder::new().name("journal".to_owned());
    thread
        .spawn(work)
        .map_err(StorageError::io("start the journal's thread"))?;
    let mut visited = 0;
    loop {
        if let Ok(result) = opened.recv_timeout(OPEN_SILENCE_MAX) {
            return result.map(|()| is_on.then_some((sender, ended)));
        }
        let mut state = shared.state.lock();
        if std::mem::replace(&mut visited, state.files_visited) == state.files_visited {
            state.is_abandoned = true;
            return Err(timed_out(&format!("read {}", shared.dir.display())));
        }
    }
}

fn run(shared: &Shared, ops: Receiver<WriteOp>) {
    for op in ops {
        match op {
            WriteOp::Write(first) => write(shared, first),
            WriteOp::Sync(done) => {
                let named = sync(shared);
                let mut state = shared.state.lock();
                let lost = state.lost > state.lost_before;
                state.lost_before = state.lost;
                state.is_overdue = false;
                // The caller may be gone.
                let _ = done.send(named && !lost);
            }
        }
    }
}

fn write(shared: &Shared, first: u64) {
    if !shared.visit_file() {
        return;
    }
    let Some(chunk) = shared.state.lock().chunks.get(&first).cloned() else {
        return;
    };
    let Place::Memory(body) = &chunk.place else { return };
    match chunk::write(&shared.path(&chunk), shared.node, &chunk.coverage, body) {
        Ok(()) => {
            if let Some(chunk) = shared.state.lock().chunks.get_mut(&first) {
                chunk.place = Place::Written;
            }
            shared.succeeded();
            shared.prune();
        }
        Err(error) => shared.lose(first, &error),
    }
}

/// Syncs and renames the written chunks, and returns whether the directory sync succeeded. Chunks are synced in order,
/// so that a crash leaves no gap that the log could not fill.
fn sync(shared: &Shared) -> bool {
    let written: Vec<_> = {
        let state = shared.state.lock();
        let written = state
            .chunks
            .values()
            .filter(|chunk| matches!(chunk.place, Place::Written));
        written.cloned().collect()
    };
    for chunk in written {
        if !shared.visit_file() {
            return false;
        }
        let first = chunk.coverage.first;
        let mut durable = chunk.clone();
        durable.place = Place::Durable;
        let (from, to) = (shared.path(&chunk), shared.path(&durable));
        let named = files::sync(&from).and_then(|()| {
            fs::rename(&from, &to).map_err(StorageError::io(format!("rename {}", from.display())))
        });
        match named {
            Ok(()) => {
                if let Some(chunk) = shared.state.lock().chunks.get_mut(&first) {
                    chunk.place = Place::Durable;
                }
            }
            // Pruned or discarded meanwhile, if it is not listed any more.
            Err(_) if !shared.state.lock().chunks.contains_key(&first) => {}
            Err(error) => shared.lose(first, &error),
        }
    }
    let named = files::sync(&shared.dir);
    if let Err(error) = &named {
        shared.failed("make the journal durable", error);
    }
    named.is_ok()
}
