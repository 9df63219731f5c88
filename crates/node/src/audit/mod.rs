//! The audit log: a record of every entry that this node applied. Checkers use it to verify that all nodes
//! applied the same entries, and that responses to clients match what happened.
//!
//! Each entry is recorded when it is applied, before its proposer gets the response: its index, term and
//! cluster time, the resulting state hash, each request with its id and outcome, and the message events.
//! Entries that are replayed after a restart are recorded again, so that a checker can compare both records.
//! `docs/audit-log.md` has the format.
//!
//! The audit log is meant for fault-injection tests. It is off by default
//! ([`Config::audit`](crate::Config::audit)), and nothing is encoded while it is off. After a write error the
//! node logs a warning and continues without it; the earlier records remain valid.

mod convert;
mod file;
pub mod record;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use quorate_core::Broker as State;
use quorate_core::ids::{NodeId, ShardId};
use quorate_raft::BeforeReply;

pub use file::AuditFile;
pub use record::Record;

/// Receives the records of a node's audit log, in order.
pub trait AuditSink: Send + Sync + 'static {
    /// Stores one record. The apply task calls this synchronously, before the entry's proposer gets its
    /// response.
    fn record(&self, record: &Record);

    /// Where the audit log of this node's replica of a shard goes; nowhere by default.
    fn of_shard(&self, _shard: u16) -> Audit {
        Audit::default()
    }
}

/// Where a node's audit log goes; nowhere by default.
#[derive(Clone, Default)]
pub struct Audit(Option<Arc<dyn AuditSink>>);

impl Audit {
    /// Sends the audit log to a sink.
    #[must_use]
    pub fn to(sink: Arc<dyn AuditSink>) -> Self {
        Self(Some(sink))
    }

    pub(crate) fn of_shard(&self, shard: ShardId) -> Self {
        self.0
            .as_ref()
            .map(|sink| sink.of_shard(shard.0))
            .unwrap_or_default()
    }

    pub(crate) fn opened(&self, node: NodeId) {
        self.record(|| {
            Record::Opened(record::Opened {
                format: record::FORMAT,
                node: node.0.to_string(),
            })
        });
    }

    pub(crate) fn before_reply(&self, entry: BeforeReply<'_>, state: &State) {
        self.record(|| Record::Entry(convert::entry(entry, state)));
    }

    pub(crate) fn restored(&self, index: u64, term: u64, state: &State) {
        self.record(|| {
            Record::Restored(record::Restored {
                index,
                term,
                at_ms: state.now().0,
                hash: convert::hash(state),
            })
        });
    }

    fn record(&self, record: impl FnOnce() -> Record) {
        if let Some(sink) = &self.0 {
            sink.record(&record());
        }
    }
}

impl fmt::Debug for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() {
            "Audit(on)"
        } else {
            "Audit(off)"
        })
    }
}
