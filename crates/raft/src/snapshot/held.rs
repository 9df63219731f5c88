//! The contents that the receiver of a snapshot has already, which the sender leaves out.
//!
//! A content that is live at one index was live at every earlier index since its entry. So the receiver's own snapshot has all
//! contents up to its index that a later snapshot needs. In the same way, an interrupted transfer has brought all that a later
//! snapshot needs below the last id that arrived.

use std::io;
use std::sync::atomic::Ordering;

use quorate_core::StateMachine;
use quorate_proto::internal as wire;
use quorate_storage::{LiveContent, TransferProgress};

use crate::machine::state_machine::Shared;

/// The index of a content's entry, and its number there.
pub(super) type Id = (u64, u32);

/// A transfer records its progress after this many bytes, and when it is interrupted.
const RECORD_EVERY_BYTES: usize = 16 << 20;

/// The first content that this node needs of a snapshot at `index`. It blocks on the disk.
pub(super) fn first_needed(shared: &Shared, cluster: [u8; 16], index: u64) -> Id {
    let base = shared.snapshot_index.load(Ordering::Acquire);
    let progress = shared.store.contents.progress();
    let resumed = progress.filter(|it| it.cluster == cluster && it.base == base && it.index <= index);
    let after_own = if base == 0 { 0 } else { base + 1 };
    resumed.map_or((0, 0), |it| it.next).max((after_own, 0))
}

/// Checks that the contents of a received state that were left out are here, and returns the ids of all its contents in ascending
/// order. Reading them would take as long as sending them, so this compares them with this node's state and its volumes' ranges.
pub(super) fn check(shared: &Shared, received: &StateMachine, from: Id) -> io::Result<Vec<LiveContent>> {
    let live = sorted_contents(&received.snapshot());

    let base = shared.snapshot_index.load(Ordering::Acquire);
    let (own_index, own) = {
        let state = shared.broker.read();
        (state.index(), state.snapshot())
    };
    // Such a snapshot is not installed.
    if own_index >= received.index() {
        return Ok(live);
    }
    let ids = live.iter().map(|(index, number, _)| (*index, *number));
    let left_out = &Vec::from_iter(ids.take_while(|id| *id < from));
    let saved = &left_out[..left_out.partition_point(|id| id.0 <= base)];
    let mut is_found = vec![false; saved.len()];
    for place in ids_of(&own).flat_map(|id| saved.binary_search(&id)) {
        is_found[place] = true;
    }
    let unknown = is_found.iter().position(|found| !found).map(|place| saved[place]);
    match unknown.or_else(|| shared.store.contents.first_outside_volumes(left_out)) {
        None => Ok(live),
        Some((index, number)) => Err(io::Error::new(
            io::ErrorKind::NotFound,
            format!("content {index}-{number} was not sent, and is not here; the next transfer sends all"),
        )),
    }
}

/// The contents that a state refers to, by id.
pub(crate) fn sorted_contents(state: &quorate_core::Snapshot) -> Vec<LiveContent> {
    let mut live = Vec::from_iter(state.contents().map(|(id, len)| (id.index, id.number, len)));
    live.sort_unstable();
    live.dedup();
    live
}

fn ids_of(state: &quorate_core::Snapshot) -> impl Iterator<Item = Id> {
    state.contents().map(|(id, _)| (id.index, id.number))
}

/// Records how far a transfer has come.
pub(super) struct Recorder<'a> {
    shared: &'a Shared,
    progress: TransferProgress,
    unrecorded_bytes: usize,
}

impl<'a> Recorder<'a> {
    pub(super) fn new(shared: &'a Shared, cluster: [u8; 16], index: u64) -> Self {
        let progress = TransferProgress {
            cluster,
            base: shared.snapshot_index.load(Ordering::Acquire),
            index,
            next: (0, 0),
        };
        Self {
            shared,
            progress,
            unrecorded_bytes: 0,
        }
    }

    /// Stores contents whose hash has been checked.
    pub(super) fn store(&mut self, contents: Vec<wire::Content>) -> io::Result<()> {
        let Some(next) = contents.last().map(|it| (it.index, it.number.saturating_add(1))) else {
            return Ok(());
        };
        let bytes: usize = contents.iter().map(|it| it.bytes.len()).sum();
        super::store_contents(&self.shared.store, contents)?;
        self.progress.next = next;
        self.unrecorded_bytes += bytes;
        match self.unrecorded_bytes >= RECORD_EVERY_BYTES {
            true => self.record(),
            false => Ok(()),
        }
    }

    pub(super) fn record(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.unrecorded_bytes) {
            0 => Ok(()),
            _ => (self.shared.store.contents.note_progress(self.progress)).map_err(io::Error::other),
        }
    }
}
