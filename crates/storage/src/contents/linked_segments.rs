//! Linked segments: log segments that become volumes without a copy. Only the segments engine supports this.
//!
//! When a queue grows, nearly all of the log is live contents. Copying them before the log is purged would write each
//! message twice. So a segment that is at least half live is hard-linked as a volume: its live contents stay where they
//! were written, and the rest is freed when the volume is dropped.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::Id;
use super::volume::VolumeSummary;
use crate::chunk::ChunkKey;
use crate::engine::{Engine, ValueFile, ValuePlace};
use crate::error::StorageError;
use crate::log::chunk_of;
use crate::meta::LOG;

/// A segment is linked only if at least `1 / ALIVE` of its bytes are live.
const ALIVE: u64 = 2;

/// A segment of the log that is to become a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LinkedSegment {
    /// Its number in the log.
    pub(super) file: u64,
    /// The chunks of its entries.
    pub(super) chunks: Vec<ValuePlace>,
    /// Summary of its live contents.
    pub(super) summary: VolumeSummary,
}

/// Splits live contents, given in ascending order, into segments worth linking and the remaining ids. `bytes` has the
/// live bytes of each entry.
pub(super) fn divide<'a>(
    log: &dyn Engine,
    live: &'a [Id],
    bytes: &BTreeMap<u64, u64>,
) -> Result<(Vec<LinkedSegment>, Cow<'a, [Id]>), StorageError> {
    let (mut linked, mut others) = (Vec::new(), Vec::new());
    let mut rest = live;
    if let Some((first, _)) = live.first() {
        let mut files = log
            .files(LOG, &chunk_of(log, *first)?.encode())
            .into_iter()
            .peekable();
        while let Some(file) = files.next() {
            let Some((first, last, chunks)) = whole_entries(&file, files.peek())? else {
                continue;
            };
            let from = rest.partition_point(|id| id.0 < first);
            let to = rest.partition_point(|id| id.0 <= last);
            let alive: u64 = bytes.range(first..=last).map(|(_, bytes)| bytes).sum();
            let (Some(lowest), Some(highest)) = (rest[from..to].first(), rest[from..to].last()) else {
                continue;
            };
            if file.ended.is_none_or(|bytes| alive * ALIVE < bytes) {
                continue;
            }
            others.extend_from_slice(&rest[..from]);
            linked.push(LinkedSegment {
                file: file.number,
                chunks,
                summary: VolumeSummary {
                    count: (to - from) as u64,
                    bytes: alive,
                    ids: Some((*lowest, *highest)),
                    sealed: true,
                },
            });
            rest = &rest[to..];
        }
    }
    if others.is_empty() {
        return Ok((linked, rest.into()));
    }
    others.extend_from_slice(rest);
    Ok((linked, others.into()))
}

/// The first and last index of the entries that lie entirely in a file, and their chunks. `None` without a next file.
fn whole_entries(
    file: &ValueFile,
    next: Option<&ValueFile>,
) -> Result<Option<(u64, u64, Vec<ValuePlace>)>, StorageError> {
    let Some(next) = next.and_then(|next| next.values.first()) else {
        return Ok(None);
    };
    let next = ChunkKey::decode(&next.key)?;
    let mut chunks = Vec::new();
    let mut first = None;
    for place in &file.values {
        let key = ChunkKey::decode(&place.key)?;
        if first.is_none() && key.part > 0 {
            // It begins in the file before.
            continue;
        }
        if next.part > 0 && key.index == next.index {
            // It ends in the next one.
            break;
        }
        first.get_or_insert(key.index);
        chunks.push(place.clone());
    }
    // A run ends where the next chunk begins.
    Ok(first
        .zip(next.index.checked_sub(1))
        .map(|(first, last)| (first, last, chunks)))
}
