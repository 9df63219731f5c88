//! Reads consecutive contents from the log on disk, or from the volumes. Everything here blocks on the disk.

use bytes::Bytes;
use openraft::EntryPayload;
use quorate_core::batch;
use quorate_core::ids::MessageId;
use quorate_storage::{Content, PartialEntry, Record, StorageError, Store};

use super::codec::RECORD_HEADER;
use super::log_store::{contents_of, entry_of};
use crate::types::Batch;

/// A window of at least this many bytes has whole entries of the log.
const WHOLE_ENTRIES_BYTES: usize = 512 << 10;
/// What a window spends on each content besides its bytes.
pub(super) const CONTENT_OVERHEAD_BYTES: usize = size_of::<(MessageId, Bytes)>();

/// Contents that were read together.
pub(super) struct Window {
    /// In order.
    pub(super) contents: Vec<(MessageId, Bytes)>,
    /// Approximate bytes of memory that they hold.
    pub(super) bytes: usize,
    /// Where the next window begins. There may be no content of that id.
    pub(super) next: MessageId,
}

/// The window to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from: MessageId,
    /// The window ends with the content that reaches this size.
    pub(super) bytes: usize,
}

impl Window {
    /// Reads no entry after `applied`, because those may still be replaced. It ends before a content that cannot be read.
    pub(super) fn read(store: &Store, span: Span, applied: u64) -> Self {
        let mut window = Self {
            contents: Vec::new(),
            bytes: 0,
            next: span.from,
        };
        let is_purged = (store.log.purged()).is_some_and(|(purged, _)| span.from.index <= purged);
        // The reader of that content reads it again, and reports the error.
        let _is_complete = match span.bytes {
            _ if is_purged => window.add_of_volumes(store, span.bytes),
            WHOLE_ENTRIES_BYTES.. => window.add_entries(store, span.bytes, applied),
            _ => window.add_parts(store, span.bytes, applied),
        };
        window
    }

    /// Its place and the content.
    pub(super) fn find(&self, id: MessageId) -> Option<(usize, &Bytes)> {
        let place = self
            .contents
            .binary_search_by_key(&id, |(known, _)| *known)
            .ok()?;
        Some((place, &self.contents[place].1))
    }

    fn add_of_volumes(&mut self, store: &Store, bytes: usize) -> Option<()> {
        let id = self.next;
        self.add_all(store.contents.range((id.index, id.number)), bytes)
            .map(drop)
    }

    /// Returns whether the window is full.
    fn add_all(
        &mut self,
        contents: impl Iterator<Item = Result<Content, StorageError>>,
        bytes: usize,
    ) -> Option<bool> {
        for content in contents {
            let content = content.ok()?;
            let (index, number) = (content.index, content.number);
            // A slice keeps its whole run or entry in memory.
            let content = match bytes {
                WHOLE_ENTRIES_BYTES.. => content.bytes,
                _ => Bytes::copy_from_slice(&content.bytes),
            };
            self.add(MessageId { index, number }, content);
            if self.bytes >= bytes {
                return Some(true);
            }
        }
        Some(false)
    }

    fn add_entries(&mut self, store: &Store, bytes: usize, applied: u64) -> Option<()> {
        let id = self.next;
        let records = store.log.read(id.index, applied + 1, bytes);
        for record @ &Record { index, .. } in &records.ok()? {
            let contents = contents_of(record).ok()?;
            let contents = (0..).map(|number| MessageId { index, number }).zip(contents);
            self.bytes += record.entry_len();
            for content in contents.filter(|(its, _)| *its >= id) {
                self.bytes += CONTENT_OVERHEAD_BYTES;
                self.contents.push(content);
            }
            self.next = first_of(index + 1);
        }
        Some(())
    }

    fn add_parts(&mut self, store: &Store, bytes: usize, applied: u64) -> Option<()> {
        let id = self.next;
        let (mut entry, mut skipped_bytes) = (store.log.read_partly(id.index).ok()?, 0);
        while let Some(mut current) = entry.filter(|_| self.next.index <= applied) {
            let (index, count) = (self.next.index, self.contents.len());
            self.add_part(&mut current, bytes)?;
            if self.contents.len() == count {
                skipped_bytes += current.start().entry_len();
            }
            if self.next.index == index || self.bytes + skipped_bytes >= bytes {
                break;
            }
            entry = current.next_entry().ok()?;
        }
        Some(())
    }

    /// Adds contents of one entry. If that has no more, `next` is in the entry after it.
    fn add_part(&mut self, entry: &mut PartialEntry<'_>, bytes: usize) -> Option<()> {
        let id = self.next;
        if let Some(contents) = entry.contents_beside(id.number) {
            if !self.add_all(contents, bytes)? {
                self.next = first_of(id.index + 1);
            }
            return Some(());
        }
        let start = entry_of(&entry.start()).ok()?;
        let EntryPayload::Normal(Batch(start)) = start.payload else {
            self.next = first_of(id.index + 1);
            return Some(());
        };
        let mut read = |range: std::ops::Range<usize>| {
            let read = entry.read(RECORD_HEADER + range.start..RECORD_HEADER + range.end);
            read.ok().flatten()
        };
        // More than can fit, so that the rows run out only at the end of the entry.
        let count_max = (bytes / CONTENT_OVERHEAD_BYTES + 2) as u32;
        let rows = batch::table_rows(&start, id.number..id.number.saturating_add(count_max));
        for place in batch::places(&read(rows.ok()?)?) {
            if self.bytes >= bytes && !self.contents.is_empty() {
                return Some(());
            }
            self.add(self.next, read(place)?);
        }
        self.next = first_of(id.index + 1);
        Some(())
    }

    fn add(&mut self, id: MessageId, content: Bytes) {
        self.bytes += content.len() + CONTENT_OVERHEAD_BYTES;
        self.contents.push((id, content));
        self.next = MessageId {
            number: id.number + 1,
            ..id
        };
    }
}

pub(super) fn first_of(index: u64) -> MessageId {
    MessageId { index, number: 0 }
}
