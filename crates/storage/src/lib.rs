//! What a node keeps on disk.
//!
//! Quorate confirms a message when a majority of nodes has it on disk. This crate is "on disk". It keeps the
//! Raft log with vote and identity, the contents of messages that outlived their log entry, and images of
//! the state machine. All of these are bytes to it: it knows neither Raft nor the broker, and it is the only
//! crate that knows sled, the embedded database in which it keeps the images and, by default, the log.
//!
//! # Two log engines
//!
//! Entries, vote and metadata are in one database of either [`LogEngine`]; everything above the `Engine` trait is the same
//! for both. A directory records its engine in `IDENTITY` and keeps it.
//!
//! | | sled | segments |
//! |---|---|---|
//! | format of the directory | 6 | 5 |
//! | space of purged entries | reused; given back at the next open | given back file by file |
//! | contents that outlive their entry | copied to a volume | stay in their file, if most of it is live |
//!
//! # What it promises
//!
//! - When a [`Done`] callback is called with `Ok`, the order and all orders before it survive a crash of the
//!   process, of the system, and of the power.
//! - Orders become durable in the order in which they were given, never one without those before it.
//! - After a failed write nothing more is written, and the node learns it ([`Log::on_failure`]). A failed
//!   sync is never tried again.
//! - What is read back has been checked. Damage is reported, never returned as data, never repaired by
//!   guessing. A directory that lost something it had confirmed is refused.
//!
//! The [`Journal`] is the exception: it follows from the log, so its failures stop nothing.
//!
//! # The directory
//!
//! ```text
//! LOCK              locked while a process has the directory open
//! IDENTITY          format, node id, engine; written last at creation  (see door)
//! progress          how far the log was flushed, as a witness          (see progress)
//! progress-contents the same for the contents
//! data/log/         Raft log and meta, in sled or in segments          (see engine, meta, chunk)
//! data/log.new/     only while a log in sled is rewritten; log.old too (see sled_log)
//! data/contents/N/  one segment per volume of message contents         (see contents)
//! data/contents/VOLUMES  which volumes there are
//! data/snap/N/      one database per image                             (see snapshots)
//! journal/          what happened, in chunks; may be deleted           (see journal)
//! ```
//!
//! # When something is flushed
//!
//! | order | durable |
//! |---|---|
//! | append, truncate, vote, purge marker, snapshot pointer, cluster id | before its answer; all that waits shares one flush |
//! | committed point | with the next such flush, behind everything ordered before it |
//! | removal of purged entries | some time after the marker; begun again after a restart |
//! | contents | at [`Contents::flush`] |
//! | dropping a volume of contents | before [`Contents::retain`] returns; its directory goes when the last reader is done |
//! | image | before [`SnapshotWriter::finish`] returns, and before its pointer |
//! | incarnation | before [`Store::open`] returns |
//! | chunk of the journal | at [`Journal::sync`] |
//!
//! # Without a disk
//!
//! With the feature `simulation` a store can be on a disk in memory, which crashes when a test says so, and whose log is
//! written by no thread. The seams are the traits `Engine` and `Medium`, and the two ways to drive the
//! log's writer. See `simulation`.
//!
//! # Limits worth knowing
//!
//! Plan for the peak of the retained log (2.5 times that with sled), what waits in queues, and two images at twice their size.
//! A full disk stops the node, and it cannot start again before there is space. Use a local ext4 or xfs on a disk that honours
//! flushes.
//!
//! A directory that is refused is left as it is, with one exception: sled writes to its database while it opens it, and
//! overwrites whatever follows the first damaged record. See [`Store::open`].

mod chunk;
mod contents;
mod door;
mod engine;
mod error;
mod failure;
mod files;
#[doc(hidden)]
pub mod hook;
mod journal;
mod log;
mod medium;
mod meta;
mod opening;
mod options;
mod panics;
mod progress;
#[cfg(feature = "simulation")]
pub mod simulation;
mod sled_log;
mod snapshots;
mod store;
mod throttle;

pub use contents::{Content, Contents};
pub use error::{OpenError, StorageError};
pub use files::DiskSpace;
pub use journal::{Coverage, Journal, JournalStats};
pub use log::{Done, FLUSH_BUCKETS, Log, LogStats, Record};
pub use options::{LogEngine, Options, Split};
pub use panics::panic_is_caught;
pub use snapshots::{SnapshotInfo, SnapshotReader, SnapshotWriter, Snapshots};
pub use store::{DiskUse, Identity, Store};
