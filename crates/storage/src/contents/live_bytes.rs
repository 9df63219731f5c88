//! Estimates how much of a volume is live, from the ids of all live contents.
//!
//! A volume's range of ids gives an upper bound without a read. That bound is too high for a compacted volume, whose range
//! includes the contents of other volumes. Such a volume is read once, to find the ranges that are its own.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::volume::{Cursor, Volume, VolumeSummary};
use super::{Id, LiveContent, THIN};
use crate::error::StorageError;

/// The most volumes that one call reads, because the next snapshot waits for it.
const READ_VOLUMES_MAX: usize = 16;

/// An upper bound on the live part of a volume.
pub(super) struct LiveBytes {
    pub(super) summary: VolumeSummary,
    /// The live contents in the volume's ranges. Some may be stored elsewhere, but 0 means that nothing in it is live.
    pub(super) count: u64,
    /// Their bytes, up to the size of the volume.
    pub(super) bytes: u64,
}

/// For each sealed volume that was read, by its number: ranges of ids that include all its live contents and no others. A dead
/// content never becomes live, so the ranges stay right.
#[derive(Default)]
pub(super) struct OwnRanges(BTreeMap<u64, Vec<(Id, Id)>>);

impl LiveBytes {
    pub(super) fn is_thin(&self) -> bool {
        self.bytes * THIN < self.summary.bytes
    }
}

impl OwnRanges {
    /// `None` if the volume is empty or has contents of entries after `index_max`.
    pub(super) fn live_bytes(
        &self,
        volume: &Volume,
        live: &[LiveContent],
        index_max: u64,
    ) -> Option<LiveBytes> {
        let summary = volume.summary();
        let whole = [summary.ids.filter(|(_, highest)| highest.0 <= index_max)?];
        let ranges = self.0.get(&volume.number).map_or(&whole[..], Vec::as_slice);
        let (mut count, mut bytes) = (0, 0);
        for (lowest, highest) in ranges {
            let from = live.partition_point(|content| id_of(content) < *lowest);
            let to = live.partition_point(|content| id_of(content) <= *highest);
            count += (to - from) as u64;
            for (_, _, len) in &live[from..to] {
                if bytes == summary.bytes {
                    break;
                }
                bytes = summary.bytes.min(bytes + u64::from(*len));
            }
        }
        Some(LiveBytes {
            summary,
            count,
            bytes,
        })
    }

    /// Reads volumes whose ranges overlap with that of another, the widest first. Skips those that are known to be thin.
    pub(super) fn read_overlapping(
        &mut self,
        volumes: &[Arc<Volume>],
        live: &[LiveContent],
        index_max: u64,
    ) -> Result<(), StorageError> {
        (self.0).retain(|number, _| volumes.iter().any(|volume| volume.number == *number));
        let mut ranges = Vec::from_iter(
            volumes
                .iter()
                .filter_map(|volume| Some((volume.summary().ids?, volume))),
        );
        ranges.sort_by_key(|(ids, _)| *ids);
        let (mut overlapping, mut reached) = (Vec::new(), None);
        for (place, ((lowest, highest), volume)) in ranges.iter().enumerate() {
            let next = ranges.get(place + 1).map(|((lowest, _), _)| lowest);
            if (reached >= Some(lowest) || next.is_some_and(|next| next <= highest))
                && !self.0.contains_key(&volume.number)
                && (self.live_bytes(volume, live, index_max))
                    .is_some_and(|live| live.summary.sealed && !live.is_thin())
            {
                overlapping.push(*volume);
            }
            reached = reached.max(Some(highest));
        }
        overlapping.sort_by_key(|volume| Reverse(volume.width()));
        for volume in overlapping.into_iter().take(READ_VOLUMES_MAX) {
            self.0.insert(volume.number, own_ranges(volume, live)?);
        }
        Ok(())
    }
}

fn own_ranges(volume: &Arc<Volume>, live: &[LiveContent]) -> Result<Vec<(Id, Id)>, StorageError> {
    let mut cursor = Cursor::new(volume.clone(), (0, 0), usize::MAX);
    let (mut ranges, mut next_place) = (Vec::<(Id, Id)>::new(), 0);
    while let Some(id) = cursor.peek()? {
        cursor.take();
        if let Ok(place) = live.binary_search_by_key(&id, id_of) {
            match ranges.last_mut().filter(|_| place == next_place) {
                Some((_, highest)) => *highest = id,
                None => ranges.push((id, id)),
            }
            next_place = place + 1;
        }
    }
    Ok(ranges)
}

pub(super) fn id_of(&(index, number, _): &LiveContent) -> Id {
    (index, number)
}
