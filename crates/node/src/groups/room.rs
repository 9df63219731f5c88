//! The memory and disk that a node has left, and that new replicas or messages need.

use quorate_raft::Condition;
use serde::{Deserialize, Serialize};

/// The memory of a message in a replica.
const MESSAGE_MEMORY_BYTES: u64 = 200;

/// The bytes that a node has up to its watermarks, where those are known.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Room {
    pub(crate) memory_bytes: Option<u64>,
    pub(crate) disk_bytes: Option<u64>,
}

impl From<&Condition> for Room {
    fn from(condition: &Condition) -> Self {
        Self {
            memory_bytes: condition.spare_memory_bytes,
            disk_bytes: condition.spare_disk_bytes,
        }
    }
}

impl Room {
    /// A node that is past a watermark has no room, also for an empty replica.
    pub(crate) fn holds(&self, need: Need) -> bool {
        self.memory_bytes.is_none_or(|bytes| bytes > need.memory_bytes)
            && self.disk_bytes.is_none_or(|bytes| bytes > need.disk_bytes)
    }

    pub(crate) fn take(&mut self, need: Need) {
        self.memory_bytes = self
            .memory_bytes
            .map(|bytes| bytes.saturating_sub(need.memory_bytes));
        self.disk_bytes = self.disk_bytes.map(|bytes| bytes.saturating_sub(need.disk_bytes));
    }
}

/// What a node needs for the messages that a step brings it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Need {
    pub(crate) memory_bytes: u64,
    pub(crate) disk_bytes: u64,
}

impl Need {
    /// For a new replica with these messages and their bytes. Its log and its snapshots take a quarter more.
    pub(crate) fn of_replica((messages, bytes): (u64, u64)) -> Self {
        Self {
            memory_bytes: messages * MESSAGE_MEMORY_BYTES,
            disk_bytes: bytes + bytes / 4,
        }
    }
}
