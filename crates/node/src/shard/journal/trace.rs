//! Message tracing: searches the journal for the events of messages.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};

use quorate_core::event::{Change, Event};
use quorate_core::ids::{MessageId, Timestamp, VhostName};
use quorate_raft::{Coverage, Journal as Chunks};

use super::codec::{Malformed, Reader, Recorded};
use super::{Journal, View};
use crate::common::content::Content;

/// Maximum events in one trace.
pub(crate) const EVENTS_MAX: usize = 10_000;
/// Maximum messages in one trace.
pub(crate) const MESSAGES_MAX: usize = 1_000;

/// What to look for.
pub enum TraceOf {
    /// One message.
    Message(MessageId),
    /// Every message that was published with this dedup id.
    DedupId(String),
    /// Every message whose content matches, and is in a queue or in the recent log.
    Content(Box<dyn Fn(&Content) -> bool + Send + Sync>),
}

/// The recorded history of the matching messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// By message, then in order.
    pub events: Vec<Traced>,
    /// Ranges of log entries that are missing from the journal.
    pub gaps: Vec<RangeInclusive<u64>>,
    /// Index and time of the journal's start. None if it is empty or disabled.
    pub begins: Option<(u64, Timestamp)>,
    /// The last entry that the journal covers, or 0 if it is disabled.
    pub read_index: u64,
    /// Whether the search hit its size or time limit.
    pub truncated: bool,
}

/// One event of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Traced {
    /// Log index of its entry.
    pub index: u64,
    /// Among the events of that entry, from 0.
    pub ordinal: u32,
    /// Cluster time of the entry.
    pub at: Timestamp,
    /// The event.
    pub event: Event,
    /// For a lease: the consumer's name, or empty if it has none.
    pub consumer_name: String,
}

/// Selects the events of a trace.
pub(crate) struct Search {
    vhost: VhostName,
    messages: BTreeSet<MessageId>,
    /// Messages published with this dedup id match too.
    dedup_id: Option<String>,
    found: Vec<Traced>,
    pub(crate) truncated: bool,
}

impl Journal {
    /// Searches the chunks that may match, one at a time. Blocks on the disk.
    pub(crate) fn trace(&self, mut search: Search) -> Trace {
        let Some(chunks) = self.chunks.get() else {
            return Trace {
                truncated: search.truncated,
                ..Trace::default()
            };
        };
        let View {
            chunks: sealed, tail, ..
        } = self.view(chunks);
        let sealed = sealed
            .iter()
            .try_for_each(|coverage| self.search(chunks, coverage, &mut search));
        if let (ControlFlow::Continue(()), Some((_, body))) = (sealed, tail) {
            // This process has just encoded the tail, so it decodes.
            let read = Reader::new(&body).and_then(|events| search.take(events));
            debug_assert!(read.is_ok(), "{read:?}");
        }
        let now = self.view(chunks);
        search.found.sort_by_key(|traced| traced.event.message);
        Trace {
            events: search.found,
            gaps: now.gaps(),
            begins: now.begins(),
            read_index: now.next - 1,
            truncated: search.truncated,
        }
    }

    /// Searches one chunk. Breaks when the trace is full.
    fn search(&self, chunks: &Chunks, coverage: &Coverage, search: &mut Search) -> ControlFlow<()> {
        if !search.concerns(coverage) {
            return ControlFlow::Continue(());
        }
        // A missing chunk was pruned or found to be damaged.
        let Some(body) = chunks.read(coverage.first) else {
            return ControlFlow::Continue(());
        };
        match Reader::new(&body).and_then(|events| search.take(events)) {
            Ok(flow) => flow,
            Err(Malformed { .. }) => {
                chunks.discard(coverage.first);
                ControlFlow::Continue(())
            }
        }
    }
}

impl Search {
    pub(crate) fn of(vhost: &VhostName, messages: BTreeSet<MessageId>, dedup_id: Option<String>) -> Self {
        Self {
            vhost: vhost.clone(),
            messages,
            dedup_id,
            found: Vec::new(),
            truncated: false,
        }
    }

    /// Whether a chunk can hold anything of interest.
    fn concerns(&self, coverage: &Coverage) -> bool {
        let (first, last) = (self.messages.first(), self.messages.last());
        // The id of a moved message says nothing about this log.
        self.dedup_id.is_some()
            || self.messages.iter().any(|id| id.is_moved())
            || first
                .zip(last)
                .is_some_and(|(first, last)| first.index <= coverage.last && coverage.lowest <= last.index)
    }

    /// Collects the matching events of one chunk.
    fn take(&mut self, mut events: Reader<'_>) -> Result<ControlFlow<()>, Malformed> {
        while let Some(recorded) = events.next_wanted(|message, change| self.wants(message, change))? {
            if recorded.event.queue_name.vhost() != self.vhost.as_str() {
                // A message never leaves its vhost, and this one must not count against the bound.
                self.messages.remove(&recorded.event.message);
                continue;
            }
            if self.found.len() == EVENTS_MAX {
                self.truncated = true;
                return Ok(ControlFlow::Break(()));
            }
            let Recorded {
                index,
                ordinal,
                at,
                event,
                consumer_name,
            } = recorded;
            self.found.push(Traced {
                index,
                ordinal,
                at,
                event,
                consumer_name: consumer_name.to_string(),
            });
        }
        Ok(ControlFlow::Continue(()))
    }

    fn wants(&mut self, message: MessageId, change: &Change) -> bool {
        if self.messages.contains(&message) {
            return true;
        }
        let (Change::Published { dedup_id, .. }
        | Change::Unroutable { dedup_id, .. }
        | Change::Cancel { dedup_id }) = change
        else {
            return false;
        };
        let more = self.dedup_id.as_ref() == Some(dedup_id);
        if more && self.messages.len() == MESSAGES_MAX {
            self.truncated = true;
            return false;
        }
        more && self.messages.insert(message)
    }
}

#[cfg(test)]
impl Journal {
    pub(super) fn trace_of(&self, message: MessageId) -> Trace {
        self.trace(Search::of(&VhostName::default(), BTreeSet::from([message]), None))
    }

    pub(super) fn trace_dedup(&self, dedup_id: &str) -> Trace {
        self.trace(Search::of(
            &VhostName::default(),
            BTreeSet::new(),
            Some(dedup_id.to_owned()),
        ))
    }
}
