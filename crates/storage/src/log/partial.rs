//! Reading a part of an entry, at the cost of the chunks that hold that part.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::{Log, Record};
use crate::Content;
use crate::chunk::{Chunk, ChunkKey, Stored};
use crate::error::StorageError;
use crate::meta::LOG;

/// An entry on disk, of which only the first chunk has been read. It must be one that no truncation can remove.
pub struct PartialEntry<'a> {
    log: &'a Log,
    index: u64,
    start: Bytes,
    /// The chunk that was read last.
    piece: Piece,
}

/// The bytes of an entry in one chunk.
struct Piece {
    offset: usize,
    bytes: Bytes,
    is_abridged: bool,
    /// The later entries of its run.
    following: VecDeque<Stored>,
}

impl Log {
    /// Begins to read an entry. `None` if it is purged, or [cached](Self::read_cached). Blocks on the disk.
    pub fn read_partly(&self, index: u64) -> Result<Option<PartialEntry<'_>>, StorageError> {
        Ok(self.read_piece(index, 0)?.map(|piece| PartialEntry {
            log: self,
            index,
            start: piece.bytes.clone(),
            piece,
        }))
    }

    fn read_piece(&self, index: u64, offset: usize) -> Result<Option<Piece>, StorageError> {
        loop {
            let state = self.inner.shared.state.lock();
            // The disk may have an earlier form of the entries in the tail.
            let (epoch, on_disk) = (state.epoch, state.live().start..state.tail.first());
            drop(state);
            if !on_disk.contains(&index) {
                return Ok(None);
            }
            let piece = self.piece_on_disk(index, offset, on_disk.end);
            if self.inner.shared.state.lock().epoch == epoch {
                return piece.map(Some);
            }
        }
    }

    /// Leaves out the entries from `end` on.
    fn piece_on_disk(&self, index: u64, offset: usize, end: u64) -> Result<Piece, StorageError> {
        let missing = || StorageError::corrupt(format!("entry {index} has no byte {offset}"));
        let wanted = ChunkKey::at(index, offset).encode();
        let below = self.engine().descend(LOG, &wanted).next().transpose()?;
        let (key, value) = below.ok_or_else(missing)?;
        let key = ChunkKey::decode(&key)?;
        let piece = match Chunk::decode(key, &value)? {
            Chunk::Run(entries) => {
                let mut following = VecDeque::from(entries);
                following.retain(|entry| (index..end).contains(&entry.record.index));
                following.pop_front().map(|entry| Piece::of_run(entry, following))
            }
            Chunk::Part {
                bytes, is_abridged, ..
            } => (key.index == index).then(|| Piece {
                offset: key.offset(),
                bytes,
                is_abridged,
                following: VecDeque::new(),
            }),
        };
        piece
            .filter(|piece| offset == 0 || piece.range().contains(&offset))
            .ok_or_else(missing)
    }
}

impl<'a> PartialEntry<'a> {
    /// Its contents from this number on, if they are beside the log's database and so cannot be [read](Self::read) as its bytes. Some are
    /// left out if it is purged meanwhile. Each step may block on the disk.
    #[must_use]
    pub fn contents_beside(
        &self,
        from: u32,
    ) -> Option<impl Iterator<Item = Result<Content, StorageError>> + use<'a>> {
        let bodies = self.log.bodies().filter(|_| self.piece.is_abridged)?;
        Some(bodies.contents(self.index, from))
    }

    /// The entry up to the end of its first chunk: all that the database has of it, or about 16 KiB at least.
    #[must_use]
    pub fn start(&self) -> Record {
        Record::new(self.index, self.start.clone())
    }

    /// A copy of these bytes of the entry. `None` if it was purged meanwhile. Blocks on the disk.
    pub fn read(&mut self, range: Range<usize>) -> Result<Option<Bytes>, StorageError> {
        let mut bytes = BytesMut::with_capacity(range.len());
        while bytes.len() < range.len() {
            let at = range.start + bytes.len();
            if !self.piece.range().contains(&at) {
                let Some(piece) = self.log.read_piece(self.index, at)? else {
                    return Ok(None);
                };
                self.piece = piece;
            }
            let rest = &self.piece.bytes[at - self.piece.offset..];
            bytes.extend_from_slice(&rest[..rest.len().min(range.end - at)]);
        }
        Ok(Some(bytes.freeze()))
    }

    /// The next entry, as [`Log::read_partly`] returns it. One in the same chunk needs no read.
    pub fn next_entry(mut self) -> Result<Option<Self>, StorageError> {
        let Some(entry) = self.piece.following.pop_front() else {
            return self.log.read_partly(self.index + 1);
        };
        self.index += 1;
        self.piece = Piece::of_run(entry, self.piece.following);
        self.start = self.piece.bytes.clone();
        Ok(Some(self))
    }
}

impl Piece {
    fn of_run(entry: Stored, following: VecDeque<Stored>) -> Self {
        Self {
            offset: 0,
            bytes: entry.record.bytes,
            is_abridged: entry.is_abridged,
            following,
        }
    }

    fn range(&self) -> Range<usize> {
        self.offset..self.offset + self.bytes.len()
    }
}
