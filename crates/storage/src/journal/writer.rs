//! The background thread that writes journal chunks, so that appends never wait for the disk.

use std::fs;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::{Place, Shared, WAITING_MAX, chunk};
use crate::error::StorageError;
use crate::files;

/// An operation for the writer thread.
pub(super) enum WriteOp {
    /// Write the chunk with this first index.
    Write(u64),
    /// Make all written chunks durable, and report the result.
    Sync(SyncSender<bool>),
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    ops: Receiver<WriteOp>,
}

impl Writer {
    pub(super) fn start(shared: Arc<Shared>) -> Result<(SyncSender<WriteOp>, JoinHandle<()>), StorageError> {
        let (sender, ops) = sync_channel(WAITING_MAX);
        let writer = Writer { shared, ops };
        let thread = std::thread::Builder::new()
            .name("journal".to_owned())
            .spawn(move || writer.run())
            .map_err(StorageError::io("start the journal's thread"))?;
        Ok((sender, thread))
    }

    fn run(self) {
        for op in self.ops {
            match op {
                WriteOp::Write(first) => write(&self.shared, first),
                WriteOp::Sync(done) => {
                    let named = sync(&self.shared);
                    let mut state = self.shared.state.lock();
                    let lost = state.lost > state.lost_before;
                    state.lost_before = state.lost;
                    drop(state);
                    // The caller may be gone.
                    let _ = done.send(named && !lost);
                }
            }
        }
    }
}

fn write(shared: &Shared, first: u64) {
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
