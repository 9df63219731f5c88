//! Reference counts for contents that several messages share, and the keys of the contents of moved messages.
//!
//! A message that an exchange routes to several queues has one content, which is dropped with the last copy. Most
//! contents belong to one message and are not tracked here.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::effect::Effect;
use crate::ids::MessageId;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Page, Pages, Queue};

/// The content of a record or of a [chunk](crate::stream::Chunk). Persisted with a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContentRef {
    pub(crate) id: MessageId,
    pub(crate) bytes: u32,
    /// Others refer to it too, or did.
    pub(crate) is_shared: bool,
}

/// The contents of the messages that a move has brought. They keep their ids, and their contents are in the entries that
/// imported them.
#[derive(Debug, Default)]
pub(crate) struct MovedContents {
    pub(crate) entries: Pages<MovedContent>,
    /// Index: the number of each message's entry.
    by_id: BTreeMap<MessageId, u64>,
}

/// Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MovedContent {
    id: MessageId,
    pub(crate) key: MessageId,
    pub(crate) bytes: u32,
}

impl MovedContents {
    /// Adds a page from a snapshot. Returns false if it is malformed or out of order.
    pub(crate) fn restore(&mut self, number: u64, page: Page<MovedContent>) -> bool {
        let next = self.next_number();
        let is_new = self.entries.restore(number, page);
        let added = self.entries.iter_from(next);
        self.by_id.extend(added.map(|(number, it)| (it.id, number)));
        is_new
    }

    fn next_number(&self) -> u64 {
        self.entries.last_position().map_or(0, |last| last + 1)
    }
}

/// An index: for each content that is or was shared, the number of records and chunks that refer to it, including pending deletes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedContents {
    references: BTreeMap<MessageId, u64>,
}

impl SharedContents {
    /// Counts an existing reference.
    pub(crate) fn count(&mut self, content: ContentRef) {
        if content.is_shared {
            self.add(content.id, 1);
        }
    }

    /// More records refer to a content that is shared.
    pub(crate) fn add(&mut self, id: MessageId, references: u64) {
        *self.references.entry(id).or_default() += references;
    }

    /// Drops a reference. Returns true if it was the last.
    fn release(&mut self, content: ContentRef) -> bool {
        if !content.is_shared {
            return true;
        }
        let left = self.references.get_mut(&content.id).expect("it was counted");
        *left -= 1;
        if *left > 0 {
            return false;
        }
        self.references.remove(&content.id);
        true
    }
}

impl StateMachine {
    /// The key of a message's content in storage. None if the message was moved here, and has left.
    #[must_use]
    pub fn content_key(&self, id: MessageId) -> Option<MessageId> {
        match id.is_moved() {
            true => Some(
                self.moved_contents
                    .entries
                    .get(*self.moved_contents.by_id.get(&id)?)?
                    .key,
            ),
            false => Some(id),
        }
    }

    /// Computes the index of shared contents from all records and chunks.
    pub(crate) fn recount_shared(&self) -> SharedContents {
        let pending = &self.pending_deletes;
        let records =
            (self.queues.values().map(|it| &it.records)).chain(pending.queue.iter().map(|it| &it.records));
        let pending_chunks = pending
            .chunks
            .iter()
            .flat_map(Pages::iter)
            .map(|(_, chunk)| chunk);
        let chunks = self.queues.values().flat_map(Queue::chunks).chain(pending_chunks);
        let mut shared = SharedContents::default();
        (records.flat_map(Pages::iter).map(|(_, record)| record.content()))
            .chain(chunks.map(|chunk| chunk.content))
            .for_each(|content| shared.count(content));
        shared
    }

    /// Finds an imported content at `key`, unless another copy of its message has brought one. Returns the new reference.
    pub(crate) fn add_moved_content(&mut self, content: ContentRef, key: MessageId) -> ContentRef {
        let (moved, ContentRef { id, bytes, .. }) = (&mut self.moved_contents, content);
        if !moved.by_id.contains_key(&id) {
            let number = moved.next_number();
            moved.entries.insert(number, MovedContent { id, key, bytes });
            moved.by_id.insert(id, number);
        }
        self.shared.add(id, 1);
        ContentRef {
            is_shared: true,
            ..content
        }
    }

    /// Releases the content of a removed record or chunk, and emits an effect if that was the last reference.
    pub(crate) fn drop_content(&mut self, content: ContentRef) {
        if self.shared.release(content) {
            let moved = &mut self.moved_contents;
            let number = content.id.is_moved().then(|| moved.by_id.remove(&content.id));
            let entry = number.flatten().and_then(|number| moved.entries.remove(number));
            let id = entry.map_or(content.id, |it| it.key);
            self.effects.push(Effect::ContentDropped { id });
        }
    }
}
