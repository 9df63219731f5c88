//! Support for simulating a cluster. Requires the feature `simulation`.
//!
//! A simulated node's [`Config`](crate::Config) has an in-memory [`Transport`](crate::Transport), a
//! [virtual](crate::Clock::starting_at) clock, and a [`Disk`] in its storage options. On a current-thread
//! runtime with paused time everything then runs on one thread, and the process's random number source is the
//! only nondeterminism.
//!
//! [`run_disk`] must run to drive each disk. To simulate a machine failure, do these steps in order:
//!
//! 1. Call [`Disk::crash`]: the node's further writes fail with an error and do not reach the disk.
//! 2. End its connections and refuse new ones, so that nothing it sends reaches another node.
//! 3. Call [`Consensus::abandon`](crate::Consensus::abandon) to end its tasks.
//!
//! [`DurableLog`] reads the durable log from a disk, even that of a crashed node, to check what a majority
//! holds.

use std::io;
use std::sync::Arc;
use std::time::Duration;

pub use quorate_storage::simulation::{Disk, DiskStats, Region, Step, Unflushed};

/// Waits for the disk's [delay of apply](Disk::set_apply_delay), which may end meanwhile.
pub(crate) async fn delay_apply(disk: &Disk) {
    let began = tokio::time::Instant::now();
    while began.elapsed() < disk.apply_delay() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}
use tokio::sync::Notify;

use crate::store::codec;
use crate::store::log_store::entry_of;
use crate::types::LogId;

/// Drives a simulated disk. Each flush takes the time that `latency` returns when it starts. Runs forever,
/// across all incarnations of the node; a crash during a flush is a crash of the disk.
pub async fn run_disk(disk: Disk, mut latency: impl FnMut() -> Duration) {
    let work = Arc::new(Notify::new());
    let waker = Arc::clone(&work);
    disk.on_work(move || waker.notify_one());
    let mut waited = Duration::ZERO;
    loop {
        match disk.step_after(waited) {
            Step::Idle => work.notified().await,
            Step::Written => {
                waited = latency();
                tokio::time::sleep(waited).await;
            }
            // Yield, so that other tasks' writes can share the next flush.
            Step::Flushed | Step::Purged => tokio::task::yield_now().await,
        }
    }
}

/// Identifies an entry uniquely, by its index and its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// Its place in the log.
    pub index: u64,
    /// The term of the leader that made it.
    pub term: u64,
    /// The node id of that leader.
    pub node: u64,
}

/// For whom a node has voted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableVote {
    /// The term.
    pub term: u64,
    /// The candidate, or leader.
    pub node: u64,
    /// Whether a quorum is known to have voted so.
    pub committed: bool,
}

/// What a node would find on its disk if all that is not flushed were lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableLog {
    /// Its last vote.
    pub vote: Option<DurableVote>,
    /// Up to where it knows that the log is committed. It may know more than its disk has.
    pub committed: Option<EntryId>,
    /// The last entry that is purged, behind a snapshot.
    pub purged: Option<EntryId>,
    /// The entries after that, in order.
    pub entries: Vec<EntryId>,
}

impl DurableLog {
    /// Reads the durable log, whether or not a node runs on the disk. Scans the whole log.
    pub fn of(disk: &Disk) -> io::Result<Self> {
        let found = disk.durable_log().map_err(io::Error::other)?;
        let vote = found.vote.as_ref().map(|vote| codec::decode_vote(vote));
        let committed = found.committed.as_ref().filter(|bytes| !bytes.is_empty());
        Ok(Self {
            vote: vote.transpose()?.map(|vote| DurableVote {
                term: vote.leader_id.term,
                node: vote.leader_id.node_id,
                committed: vote.committed,
            }),
            committed: committed
                .map(|id| codec::decode_log_id(id))
                .transpose()?
                .map(EntryId::from),
            purged: found
                .purged
                .map(|(_, id)| codec::decode_log_id(&id))
                .transpose()?
                .map(EntryId::from),
            entries: found
                .entries
                .iter()
                .map(|record| Ok(entry_of(record)?.log_id.into()))
                .collect::<io::Result<_>>()?,
        })
    }
}

impl From<LogId> for EntryId {
    fn from(id: LogId) -> Self {
        Self {
            index: id.index,
            term: id.leader_id.term,
            node: id.leader_id.node_id,
        }
    }
}
