//! Reference counts for contents that several messages share.
//!
//! A message that an exchange routes to several queues has one content, which is dropped with the last copy. Most
//! contents belong to one message and are not tracked here.

use std::collections::BTreeMap;

use crate::broker::Broker;
use crate::effect::Effect;
use crate::ids::MessageId;
use crate::queue::Record;

/// An index: for each content that is or was shared, the number of records that refer to it, including pending deletes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedContents {
    references: BTreeMap<MessageId, u64>,
}

impl SharedContents {
    /// Counts an existing record.
    pub(crate) fn count(&mut self, record: &Record) {
        if record.shared {
            self.add(record.id, 1);
        }
    }

    /// More records refer to a content that is shared.
    pub(crate) fn add(&mut self, id: MessageId, references: u64) {
        *self.references.entry(id).or_default() += references;
    }

    /// Drops a record's reference to its content. Returns true if it was the last.
    fn release(&mut self, record: &Record) -> bool {
        if !record.shared {
            return true;
        }
        let left = self.references.get_mut(&record.id).expect("it was counted");
        *left -= 1;
        if *left > 0 {
            return false;
        }
        self.references.remove(&record.id);
        true
    }
}

impl Broker {
    /// Releases the content of a removed record, and emits an effect if that was the last reference.
    pub(crate) fn drop_content(&mut self, record: &Record) {
        if self.shared.release(record) {
            self.effects.push(Effect::ContentDropped { id: record.id });
        }
    }
}
