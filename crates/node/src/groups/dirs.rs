//! What a node knows of its replicas' directories. It is a part of the node's report, so that a recovery can choose among
//! running and stopped replicas alike.

use std::collections::BTreeMap;

use quorate_core::ids::ShardId;
use quorate_raft::LogEnd;
use serde::{Deserialize, Serialize};

/// A replica's directory. It is named `<shard>-<since>`, after its assignment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Dir {
    pub(crate) shard: ShardId,
    pub(crate) since: u64,
}

/// The log in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Log {
    /// It has not been opened since the node's start.
    Unread,
    Unreadable,
    EndsAt(LogEnd),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Dirs {
    pub(crate) logs: BTreeMap<Dir, Log>,
    /// Why replicas that should run cannot start yet.
    pub(crate) start_errors: BTreeMap<ShardId, String>,
}

impl Dir {
    pub(crate) fn name(self) -> String {
        format!("{}-{}", self.shard, self.since)
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (shard, since) = name.split_once('-')?;
        Some(Self {
            shard: ShardId(shard.parse().ok()?),
            since: since.parse().ok()?,
        })
    }
}

impl Log {
    pub(crate) fn end(self) -> Option<LogEnd> {
        match self {
            Self::EndsAt(end) => Some(end),
            Self::Unread | Self::Unreadable => None,
        }
    }
}

impl Dirs {
    /// The oldest assignment first.
    pub(crate) fn of(&self, shard: ShardId) -> Vec<(Dir, Log)> {
        let found = self.logs.iter().filter(|(dir, _)| dir.shard == shard);
        found.map(|(dir, log)| (*dir, *log)).collect()
    }

    /// Does nothing if the directory has been deleted.
    pub(crate) fn update(&mut self, dir: Dir, log: Log) {
        self.logs.entry(dir).and_modify(|known| *known = log);
    }

    /// Replaces the start errors, and logs the new ones.
    pub(crate) fn set_start_errors(&mut self, errors: BTreeMap<ShardId, String>) {
        for (shard, error) in &errors {
            if self.start_errors.get(shard) != Some(error) {
                tracing::warn!(%shard, %error, "a replica cannot start yet");
            }
        }
        self.start_errors = errors;
    }
}
