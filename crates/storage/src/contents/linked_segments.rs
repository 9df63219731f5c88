//! Linked segments: segment files of the log that become volumes without a copy.
//!
//! When a queue grows, nearly all of the log is live contents. Copying them before the log is purged would write each
//! message twice. So a segment that is at least half live is hard-linked as a volume: its live contents stay where they
//! were written, and the rest is freed when the volume is dropped.
//!
//! The files of a log in sled have its [bodies](crate::log::bodies). Those of the segments engine have whole entries.

use std::collections::BTreeSet;

use super::live_bytes::id_of;
use super::run::{self, PARTS};
use super::volume::VolumeSummary;
use super::{Id, LiveContent, THIN};
use crate::Log;
use crate::chunk::ChunkKey;
use crate::engine::{Engine, ValueFile, ValuePlace};
use crate::error::StorageError;
use crate::log::chunk_of;
use crate::meta::LOG;

/// A segment of the log that is to become a volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LinkedSegment {
    /// Its number in the log.
    pub(super) file: u64,
    /// Its chunks, or its runs and parts.
    pub(super) values: Vec<ValuePlace>,
    /// The number and the range of its live contents, and the bytes of the whole file.
    pub(super) summary: VolumeSummary,
}

/// The segment files of a log.
#[derive(Clone, Copy)]
pub(super) enum LogFiles<'a> {
    Entries(&'a dyn Engine),
    Bodies(&'a dyn Engine),
}

/// The contents that lie entirely in one file.
struct Whole {
    ids: std::ops::Range<Id>,
    /// Of the entries in that range, only these. None is all.
    indexes: Option<BTreeSet<u64>>,
    values: Vec<ValuePlace>,
}

impl<'a> LogFiles<'a> {
    pub(super) fn of(log: &'a Log) -> Self {
        (log.bodies()).map_or(Self::Entries(log.engine()), |bodies| Self::Bodies(bodies.files()))
    }

    pub(super) fn engine(self) -> &'a dyn Engine {
        let (Self::Entries(engine) | Self::Bodies(engine)) = self;
        engine
    }

    /// Splits live contents, given in ascending order, into segments worth linking and the remaining contents.
    pub(super) fn divide(
        self,
        live: &[LiveContent],
    ) -> Result<(Vec<LinkedSegment>, Vec<LiveContent>), StorageError> {
        let (mut linked, mut others) = (Vec::new(), Vec::new());
        let files = live
            .first()
            .map_or(Ok(Vec::new()), |(first, ..)| self.files_from(*first))?;
        let mut rest = live;
        for (file, next) in files.iter().zip(files.iter().skip(1)) {
            let Some(Whole { ids, indexes, values }) = self.whole(file, next)? else {
                continue;
            };
            let from = rest.partition_point(|content| id_of(content) < ids.start);
            let to = rest.partition_point(|content| id_of(content) < ids.end);
            let is_inside =
                |(index, ..): &LiveContent| indexes.as_ref().is_none_or(|all| all.contains(index));
            let (inside, outside): (Vec<_>, Vec<_>) = rest[from..to].iter().copied().partition(is_inside);
            let alive: u64 = inside.iter().map(|(.., len)| u64::from(*len)).sum();
            let Some(bytes) = file.ended.filter(|bytes| alive * THIN >= *bytes) else {
                continue;
            };
            others.extend_from_slice(&rest[..from]);
            others.extend(outside);
            linked.push(LinkedSegment {
                file: file.number,
                values,
                summary: VolumeSummary {
                    count: inside.len() as u64,
                    bytes,
                    ids: inside.first().map(id_of).zip(inside.last().map(id_of)),
                    sealed: true,
                },
            });
            rest = &rest[to..];
        }
        others.extend_from_slice(rest);
        Ok((linked, others))
    }

    fn files_from(self, index: u64) -> Result<Vec<ValueFile>, StorageError> {
        Ok(match self {
            Self::Entries(log) => log.files(LOG, &chunk_of(log, index)?.encode()),
            Self::Bodies(files) => files.files(PARTS, &run::encode_key((index, 0), 0)),
        })
    }

    /// `None` if the file has only parts of what begins or ends in another.
    fn whole(self, file: &ValueFile, next: &ValueFile) -> Result<Option<Whole>, StorageError> {
        // A run ends where the next value begins.
        let (end, _) = self.decode_key(&next.values[0].key)?;
        let (mut first, mut indexes, mut values) = (None, BTreeSet::new(), Vec::new());
        for place in &file.values {
            let (id, part) = self.decode_key(&place.key)?;
            if (first.is_some() || part == 0) && id < end {
                first.get_or_insert(id);
                indexes.insert(id.0);
                values.push(place.clone());
            }
        }
        Ok(first.map(|first| Whole {
            ids: first..end,
            indexes: matches!(self, Self::Bodies(_)).then_some(indexes),
            values,
        }))
    }

    /// The first content of a value, and the number of its part.
    fn decode_key(self, key: &[u8]) -> Result<(Id, u16), StorageError> {
        match self {
            Self::Entries(_) => ChunkKey::decode(key).map(|key| ((key.index, 0), key.part)),
            Self::Bodies(_) => run::decode_key(key).map(|(index, number, part)| ((index, number), part)),
        }
    }
}
