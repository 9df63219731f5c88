//! The fields of an audit log that are checked during a run, on every node and for every entry.

use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Record {
    Opened {},
    Restored(Entry),
    Entry(Entry),
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Entry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) at_ms: u64,
    pub(crate) hash: String,
    pub(crate) members: Option<Members>,
    pub(crate) requests: Vec<Request>,
    pub(crate) events: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
pub(crate) struct Members {
    pub(crate) voters: Vec<Vec<String>>,
    #[serde(default)]
    pub(crate) learners: Vec<String>,
}

#[derive(Deserialize)]
pub(crate) struct Request {
    pub(crate) kind: String,
    /// All shards after a change of placements.
    pub(crate) shards: Option<Vec<u16>>,
}
