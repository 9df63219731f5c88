//! Store options and their defaults.

use std::time::Duration;

use bytes::Bytes;

use crate::Record;

/// Tells the contents in an entry of the log, in order, as slices of it; or what is wrong with it.
pub type Split = fn(&Record) -> Result<Vec<Bytes>, String>;

/// What keeps the Raft log, the vote and the metadata. A directory keeps the engine that it was created with.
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
    /// The engine of a new directory; `None` is sled. An existing directory keeps its engine, and a warning is logged if
    /// this names the other. Default `None`.
    pub log_engine: Option<LogEngine>,
    /// Entries of the log kept in memory after they are on disk, so that followers and the state machine
    /// read them without touching it. Entries that are not flushed yet come on top. Default 32 MiB.
    pub tail_bytes: u64,
    /// The segments engine keeps the log in files of this size and a little more. They are given back, or used again, one by one: smaller ones
    /// sooner. Default 16 MiB.
    pub log_segment_bytes: u64,
    /// A log in sled is rewritten at open if its file is more than this many bytes larger than twice its live entries.
    /// Default 32 MiB.
    pub log_unused_bytes_max: u64,
    /// Volumes of contents that are not the newest stay open while they take no more memory than this together; two of them do in
    /// any case. Default 64 MiB.
    pub contents_cache_bytes: u64,
    /// A volume of contents that holds this many bytes is followed by a new one. Smaller ones give space back sooner and
    /// take less memory while they are open. Default 16 MiB.
    pub contents_volume_bytes: u64,
    /// How to find contents in the entries of the log. With it, the segments engine keeps files in which most is alive,
    /// instead of copying what is alive in them ([`Contents::keep`](crate::Contents::keep)). Default none.
    pub split: Option<Split>,
    /// Page cache of each open snapshot image. Default 4 MiB.
    pub snapshot_cache_bytes: u64,
    /// Ceiling for bytes written per second by a snapshot and by [`Contents::put_all`](crate::Contents::put_all),
    /// each, so that the log keeps its latency beside them. `None` is no ceiling. Default 60 MiB/s.
    pub snapshot_bytes_per_second: Option<u64>,
    /// A group commit takes what waits, until it holds this many bytes. Default 1 MiB.
    pub group_bytes_max: usize,
    /// A group commit takes at most this many commands. Default 1024.
    pub group_commands_max: usize,
    /// Most bytes of the journal, the oldest chunks go; 0 keeps none, and removes what there is. Default 256 MiB.
    pub journal_bytes: u64,
    /// Chunks of the journal go when this much cluster time has passed since the last thing in them. Default 7 days.
    pub journal_age: Duration,
    /// Opens the store on this disk instead of in a directory, without journal and without a ceiling for snapshots.
    /// Default none.
    #[cfg(feature = "simulation")]
    pub disk: Option<crate::simulation::Disk>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            log_engine: None,
            tail_bytes: 32 << 20,
            log_segment_bytes: 16 << 20,
            log_unused_bytes_max: 32 << 20,
            contents_cache_bytes: 64 << 20,
            contents_volume_bytes: 16 << 20,
            split: None,
            snapshot_cache_bytes: 4 << 20,
            snapshot_bytes_per_second: Some(60 << 20),
            group_bytes_max: 1 << 20,
            group_commands_max: 1024,
            journal_bytes: 256 << 20,
            journal_age: Duration::from_secs(7 * 24 * 60 * 60),
            #[cfg(feature = "simulation")]
            disk: None,
        }
    }
}
