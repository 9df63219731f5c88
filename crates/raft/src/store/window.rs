//! Reads consecutive contents from the log on disk, or from the volumes. Everything here blocks on the disk.

use bytes::Bytes;
use openraft::EntryPayload;
use quorate_core::batch;
use quorate_core::ids::MessageId;
use quorate_storage::{Content, PartialEntry, Record, Store};

use super::codec::RECORD_HEADER;
use super::log_store::{contents_of, entry_of};
use crate::types::Batch;

/// A window of at least this many bytes has whole entries of the log.
const WHOLE_ENTRIES_BYTES: usize = 512 << 10;
/// A content of up to this many bytes is read ahead even into a smaller window.
const SMALL_CONTENT_BYTES: usize = 32 << 10;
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

#[derive(Clone, Copy)]
struct Limits {
    /// The window ends with the content that reaches this size.
    bytes: usize,
    /// It ends before a larger content.
    content_bytes: usize,
}

impl Window {
    /// Reads no entry after `applied`, because those may still be replaced. It ends before a content that cannot be read, and before one
    /// that is larger than both the span and `wanted_bytes`, the size of the content that a reader waits for.
    pub(super) fn read(store: &Store, span: Span, wanted_bytes: usize, applied: u64) -> Self {
        let mut window = Self {
            contents: Vec::new(),
            bytes: 0,
            next: span.from,
        };
        let limits = Limits {
            bytes: span.bytes,
            content_bytes: span.bytes.max(wanted_bytes).max(SMALL_CONTENT_BYTES),
        };
        let is_purged = (store.log.purged()).is_some_and(|(purged, _)| span.from.index <= purged);
        // The reader of that content reads it again, and reports the error.
        let _is_complete = match span.bytes {
            _ if is_purged => window.add_of_volumes(store, limits),
            WHOLE_ENTRIES_BYTES.. => window.add_entries(store, span.bytes, applied),
            _ => window.add_parts(store, limits, applied),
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

    fn add_of_volumes(&mut self, store: &Store, limits: Limits) -> Option<()> {
        let from = (self.next.index, self.next.number);
        for content in store.contents.read_ahead(from, limits.content_bytes) {
            let Content { index, number, bytes } = content.ok()?;
            // A slice keeps its whole run or entry in memory.
            let content = match limits.bytes {
                WHOLE_ENTRIES_BYTES.. => bytes,
                _ => Bytes::copy_from_slice(&bytes),
            };
            self.add(MessageId { index, number }, content);
            if self.bytes >= limits.bytes {
                break;
            }
        }
        Some(())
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

    fn add_parts(&mut self, store: &Store, limits: Limits, applied: u64) -> Option<()> {
        let id = self.next;
        let (mut entry, mut skipped_bytes) = (store.log.read_partly(id.index).ok()?, 0);
        while let Some(mut current) = entry.filter(|_| self.next.index <= applied) {
            let (index, count) = (self.next.index, self.contents.len());
            self.add_part(&mut current, limits)?;
            if self.contents.len() == count {
                skipped_bytes += current.start().entry_len();
            }
            if self.next.index == index || self.bytes + skipped_bytes >= limits.bytes {
                break;
            }
            entry = current.next_entry().ok()?;
        }
        Some(())
    }

    /// Adds contents of one entry. If that has no more, `next` is in the entry after it.
    fn add_part(&mut self, entry: &mut PartialEntry<'_>, limits: Limits) -> Option<()> {
        let id = self.next;
        let mut beside = entry.contents_beside(id.number);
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
        let count_max = (limits.bytes / CONTENT_OVERHEAD_BYTES + 2) as u32;
        let rows = batch::table_rows(&start, id.number..id.number.saturating_add(count_max));
        for place in batch::places(&read(rows.ok()?)?) {
            let is_full = self.bytes >= limits.bytes && !self.contents.is_empty();
            if is_full || place.len() > limits.content_bytes {
                return Some(());
            }
            let content = match &mut beside {
                Some(contents) => {
                    let content = contents.next()?.ok().filter(|it| it.number == self.next.number)?;
                    // A slice keeps its whole run in memory.
                    Bytes::copy_from_slice(&content.bytes)
                }
                None => read(place)?,
            };
            self.add(self.next, content);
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
