//! A node's on-disk storage.
//!
//! Quorate confirms a message when a majority of nodes has stored it durably, and this crate provides that durability.
//! It stores the Raft log with the vote and the node's identity, the contents of messages that outlive their log entry,
//! and snapshot images of the state machine. It treats all of these as opaque bytes and knows nothing of Raft or the
//! broker. It is the only crate that uses sled, the embedded database that holds the images and, by default, the log.
//!
//! # Two log engines
//!
//! Entries, vote and metadata are in one database of either [`LogEngine`]; everything above the `Engine` trait is the
//! same for both. A directory records its engine in `IDENTITY` and keeps it.
//!
//! | | sled | segments |
//! |---|---|---|
//! | format of the directory | 8, or 6 or 7 until [`Store::raise_format`] | 5 |
//! | contents of a large group commit | in segment files beside the database | in their entries |
//! | space of purged entries | reused, and freed at the next open; that of the files is freed file by file | freed file by file |
//!
//! # Guarantees
//!
//! - When a [`Done`] callback receives `Ok`, that write and all earlier writes survive a process crash, a system crash
//!   and a power cut.
//! - Writes become durable in the order in which they were submitted, without gaps.
//! - After a failed write nothing more is written, and the node is notified ([`Log::on_failure`]). A failed sync is
//!   never retried.
//! - Every read is verified. Corruption is reported; it is never returned as data or repaired by guessing. A directory
//!   that has lost acknowledged data is refused.
//!
//! The [`Journal`] is the exception: it is derived from the log, so its failures are not fatal.
//!
//! # The directory
//!
//! ```text
//! LOCK              locked while a process has the directory open
//! IDENTITY          format, node id, engine; written last at creation  (see data_dir)
//! progress          flush marker: the last flush of the log            (see progress)
//! progress-contents flush marker of the contents
//! data/log/         Raft log and meta, in sled or in segments          (see engine, meta, chunk)
//! data/log.new/     only while a log in sled is rewritten; log.old too (see sled_log)
//! data/bodies/      contents of the entries of a log in sled           (see log::bodies)
//! data/contents/N/  one segment per volume of message contents         (see contents)
//! data/contents/VOLUMES  the list of volumes
//! data/snap/N/      one database per image                             (see snapshots)
//! journal/          event history, in chunks; may be deleted           (see journal)
//! ```
//!
//! # When writes become durable
//!
//! | write | durable |
//! |---|---|
//! | append, truncate, vote, purge marker, snapshot pointer, cluster id | before its ack; queued writes share one flush |
//! | committed point | with the next such flush, after all earlier writes |
//! | removal of purged entries | some time after the marker; resumed after a restart |
//! | contents | at [`Contents::flush`] |
//! | dropping a volume of contents | before [`Contents::retain`] returns; its files go after the last reader |
//! | image | before [`SnapshotWriter::finish`] returns, and before its pointer |
//! | incarnation | before [`Store::open`] returns |
//! | chunk of the journal | at [`Journal::sync`] |
//!
//! # Simulation
//!
//! With the feature `simulation`, a store can run on an in-memory disk that crashes on demand, and its log needs no
//! writer thread. The seams are the traits `Engine` and `Backend`, and the two ways to drive the log's writer. See
//! `simulation`.
//!
//! # Limits
//!
//! Plan disk space for the peak size of the retained log (up to 2.5 times that with sled), the queued messages, and two
//! images at twice their size. A full disk stops the node, and it cannot restart until space is free. Use a local ext4
//! or xfs on a disk that honours flushes.
//!
//! A directory that is refused is left unchanged, with one exception: sled writes to a database while opening it, and
//! overwrites everything after the first corrupt record. See [`Store::open`].

mod backend;
mod chunk;
mod contents;
mod data_dir;
mod engine;
mod error;
mod failure;
mod files;
mod flush_marker;
#[doc(hidden)]
pub mod hook;
mod journal;
mod log;
mod meta;
mod opening;
mod options;
mod panics;
pub mod private;
pub mod restore;
mod shard_dirs;
#[cfg(feature = "simulation")]
pub mod simulation;
mod sled_log;
mod snapshots;
mod store;
mod throttle;
mod working_copy;

pub use contents::{Content, Contents, LiveContent, TransferProgress};
pub use data_dir::RESTORE_FILE;
pub use error::{OpenError, StorageError, disk_failure_in};
pub use files::DiskSpace;
pub use journal::{Coverage, Journal, JournalStats};
pub use log::{Done, FLUSH_BUCKETS, Log, LogStats, PartialEntry, Record};
pub use options::{LogEngine, Options, Split};
pub use panics::panic_is_caught;
pub use shard_dirs::ShardDirs;
pub use snapshots::{SnapshotInfo, SnapshotReader, SnapshotWriter, Snapshots};
pub use store::{DiskUse, Identity, Store};
pub use working_copy::WorkingCopy;

/// This file, as the location of a panic names it. A panic hook recognises this crate by its directory.
pub const SOURCE_FILE: &str = file!();
