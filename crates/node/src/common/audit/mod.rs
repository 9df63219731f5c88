//! The audit log: a record of every entry that this node applied. Checkers use it to verify that all nodes
//! applied the same entries, and that responses to clients match what happened.
//!
//! Each entry is recorded when it is applied, before its proposer gets the response: its index, term and
//! cluster time, the resulting state hash, each request with its id and outcome, and the message events.
//! Entries that are replayed after a restart are recorded again, so that a checker can compare both records.
//! `docs/internals/audit-log.md` has the format.
//!
//! The audit log is meant for fault-injection tests. It is off by default
//! ([`Config::audit`](crate::Config::audit)), and nothing is encoded while it is off. After a write error the
//! node logs a warning and continues without it; the earlier records remain valid.

mod events;
mod file;
mod json;
mod requests;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quorate_core::StateMachine;
use quorate_core::ids::{NodeId, ShardId};
use quorate_raft::{BeforeReply, Payload};
use xxhash_rust::xxh3::xxh3_64;

pub use self::file::AuditFile;
use self::json::{Object, encode, list, object, text, unless_empty};
use crate::common::content::Content;

/// It changes only when a reader of the previous format would misread a record. New fields and kinds do not change it.
const FORMAT: u32 = 1;

/// Receives the records of a node's audit log, in order.
pub trait AuditSink: Send + Sync + 'static {
    /// Stores one record, a line of JSON without its line break. The apply task calls this synchronously, before the entry's proposer gets its
    /// response.
    fn record(&self, line: &str);

    /// Where the audit log of this node's replica of a shard goes; nowhere by default.
    fn of_shard(&self, _shard: u16) -> Audit {
        Audit::default()
    }
}

/// Where a node's audit log goes; nowhere by default.
#[derive(Clone, Default)]
pub struct Audit {
    sink: Option<Arc<dyn AuditSink>>,
    /// The Raft group whose entries it gets.
    shard: u16,
}

impl Audit {
    /// Sends the audit log to a sink.
    #[must_use]
    pub fn to(sink: Arc<dyn AuditSink>) -> Self {
        Self {
            sink: Some(sink),
            shard: 0,
        }
    }

    pub(crate) fn of_shard(&self, shard: ShardId) -> Self {
        let sink = self.sink.as_ref().and_then(|sink| sink.of_shard(shard.0).sink);
        Self { sink, shard: shard.0 }
    }

    pub(crate) fn opened(&self, node: NodeId) {
        self.record(|| object! { opened: object! { format: FORMAT, node: text(node.0) } });
    }

    pub(crate) fn before_reply(&self, entry: BeforeReply<'_>, state: &StateMachine) {
        self.record(|| {
            let payload = payload(entry.payload, state, ShardId(self.shard));
            object! { entry: position(entry.index, entry.term, state).and(payload) }
        });
    }

    pub(crate) fn restored(&self, index: u64, term: u64, state: &StateMachine) {
        self.record(|| object! { restored: position(index, term, state) });
    }

    fn record(&self, record: impl FnOnce() -> Object) {
        if let Some(sink) = &self.sink {
            sink.record(encode(record()).get());
        }
    }
}

fn position(index: u64, term: u64, state: &StateMachine) -> Object {
    let hash = text(format_args!("{:032x}", state.state_hash()));
    object! { index: index, term: term, at_ms: state.now().0, hash: hash }
}

fn payload(payload: Payload<'_>, state: &StateMachine, shard: ShardId) -> Object {
    match payload {
        Payload::Blank => object! {},
        Payload::Members { voters, learners } => {
            let voters = list(voters.iter().map(|set| list(set.iter().map(text))));
            let learners = unless_empty(list(learners.iter().map(text)));
            object! { members: object! { voters: voters, learners: learners } }
        }
        Payload::Batch {
            requests,
            contents,
            applied,
        } => {
            let requests = (0..).zip(requests).zip(&applied.outcomes);
            let requests = requests.map(|((ordinal, request), outcome)| {
                let repeated = applied.repeated.iter().find(|it| it.ordinal == ordinal);
                requests::request(request, outcome, repeated.map(|it| it.index), state)
            });
            let events = applied.events.iter().map(|event| events::event(event, shard));
            object! {
                requests: unless_empty(list(requests)),
                events: unless_empty(list(events)),
                bodies: unless_empty(list(contents.iter().map(body_digest))),
            }
        }
    }
}

/// Lets a checker find the id of a message whose protocol returns none. Empty for a content that is no message.
fn body_digest(content: &Bytes) -> String {
    match Content::decode(content) {
        Ok(content) => text(format_args!("{:016x}", xxh3_64(&content.body))),
        Err(_) => text(""),
    }
}

impl fmt::Debug for Audit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.sink.is_some() {
            "Audit(on)"
        } else {
            "Audit(off)"
        })
    }
}
