//! Store options and their defaults.

use std::time::Duration;

use bytes::Bytes;

use crate::Record;

/// Returns the contents of a log entry, in order and as slices of it, or a description of why the entry is malformed.
pub type Split = fn(&Record) -> Result<Vec<Bytes>, String>;

/// The engine that stores the Raft log, the vote and the metadata. A directory keeps the engine that it was created
/// with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogEngine {
    /// A sled database.
    #[default]
    Sled,
    /// Append-only segment files.
    Segments,
}

impl LogEngine {
    /// Every engine, the default first.
    pub const ALL: [LogEngine; 2] = [LogEngine::Sled, LogEngine::Segments];

    /// The name in settings, in `IDENTITY` and in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            LogEngine::Sled => "sled",
            LogEngine::Segments => "segments",
        }
    }

    /// The engine that has this [name](Self::name).
    #[must_use]
    pub fn from_name(name: &str) -> Option<LogEngine> {
        Self::ALL.into_iter().find(|engine| engine.name() == name)
    }
}

/// Settings of one store. They may differ from start to start.
#[derive(Clone, Debug)]
pub struct Options {
    /// The engine of a new directory; `None` is sled. An existing directory keeps its engine, and a warning is logged
    /// if this names the other. Default `None`.
    pub log_engine: Option<LogEngine>,
    /// Bytes of flushed log entries cached in memory, so that followers and the state machine need no disk reads.
    /// Unflushed entries are kept even beyond this limit. Default 16 MiB.
    pub tail_bytes: u64,
    /// Approximate size in bytes of a log file of the segments engine, or of the bodies of a log in sled. Files are freed or reused whole, so smaller ones
    /// free space sooner. Default 16 MiB.
    pub log_segment_bytes: u64,
    /// A log in sled is rewritten at open if its file is more than this many bytes larger than twice its live entries.
    /// Default 32 MiB.
    pub log_unused_bytes_max: u64,
    /// Memory limit in bytes for open volumes of contents other than the newest. Two stay open regardless. Default 64
    /// MiB.
    pub contents_cache_bytes: u64,
    /// A new volume of contents is started once the newest holds this many bytes. Smaller volumes free space sooner and
    /// take less memory while open. Default 16 MiB.
    pub contents_volume_bytes: u64,
    /// Finds the contents in a log entry. With it, a log in sled stores them in files beside its database, and mostly live files are
    /// hard-linked instead of copied ([`Contents::keep`](crate::Contents::keep)). Default none.
    pub split: Option<Split>,
    /// A group commit with fewer bytes of entries keeps its contents in sled, and so flushes only one file. Default 32 KiB.
    pub bodies_bytes_min: usize,
    /// Page cache of each open snapshot image. Default 4 MiB.
    pub snapshot_cache_bytes: u64,
    /// Write rate limit in bytes per second, applied separately to a snapshot and to
    /// [`Contents::put_all`](crate::Contents::put_all), to protect the log's latency. `None` is unlimited. Default 60
    /// MiB/s.
    pub snapshot_bytes_per_second: Option<u64>,
    /// A group commit takes queued writes until it holds this many bytes. Default 8 MiB, so that the large entries in flight
    /// share a flush.
    pub group_bytes_max: usize,
    /// A group commit takes at most this many commands. Default 1024.
    pub group_commands_max: usize,
    /// Size limit of the journal in bytes; the oldest chunks are deleted first. 0 turns the journal off and deletes its
    /// files. Default 256 MiB.
    pub journal_bytes: u64,
    /// A journal chunk is deleted once its last event is this old in cluster time. Default 7 days.
    pub journal_age: Duration,
    /// Opens the store on this simulated disk instead of a directory, without a journal or a snapshot rate limit.
    /// Default none.
    #[cfg(feature = "simulation")]
    pub disk: Option<crate::simulation::Disk>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            log_engine: None,
            tail_bytes: 16 << 20,
            log_segment_bytes: 16 << 20,
            log_unused_bytes_max: 32 << 20,
            contents_cache_bytes: 64 << 20,
            contents_volume_bytes: 16 << 20,
            split: None,
            bodies_bytes_min: 32 << 10,
            snapshot_cache_bytes: 4 << 20,
            snapshot_bytes_per_second: Some(60 << 20),
            group_bytes_max: 8 << 20,
            group_commands_max: 1024,
            journal_bytes: 256 << 20,
            journal_age: Duration::from_secs(7 * 24 * 60 * 60),
            #[cfg(feature = "simulation")]
            disk: None,
        }
    }
}
