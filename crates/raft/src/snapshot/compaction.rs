//! Decides when to write a snapshot and how much log to keep behind it.
//!
//! A snapshot is due when the log since the last one exceeds both the configured size and 32 times the last
//! image, because a byte of image costs more to write than a byte of log. But a restart should not replay
//! much more log than it reads image, so beyond 512 MiB of log it is enough that the log exceeds one image.
//! With sled that threshold is 128 MiB, because its file stays at about twice the log's peak size until the
//! next start.
//!
//! The disk space of message contents is reclaimed only after a snapshot. So a snapshot is also due when
//! the stored contents exceed twice the live ones, whether or not the log grows. A large image is replaced too when
//! most definitions have been deleted.
//!
//! Close to a watermark a node keeps little log, because the log takes disk space and, in sled, memory.
//!
//! A group below the floor of machine versions writes no snapshot. Once it has version 7, this task also raises the
//! data directory's format.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use parking_lot::Mutex;
use quorate_core::MachineVersion;
use quorate_storage::{DiskUse, LogEngine};
use tokio::time::Instant;

use crate::config::Config;
use crate::environment::blocking;
use crate::machine::state_machine::Shared;
use crate::members::membership::Membership;
use crate::types::Raft;

/// Minimum interval between two checks of the log's size.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const LOOK_WHEN_IDLE: Duration = Duration::from_secs(1);
/// Minimum interval between snapshots under a disk alarm.
const WRITE_WHEN_LOW: Duration = Duration::from_secs(2);
/// Under a disk alarm a snapshot is written if the log has grown by this many bytes, or an eighth of the
/// contents is dead. Close to a watermark, the snapshot threshold is capped at this, and the retained log at half of it.
const LOG_BYTES_WHEN_LOW: u64 = 8 << 20;
/// Extra bytes of log kept for a follower that is catching up, or twice the snapshot's contents if that is
/// more.
const CATCH_UP_BYTES: u64 = 1 << 30;
/// The log is kept for a standby, also a silent one, up to this many times the bytes that make a snapshot due.
const STANDBY_SNAPSHOTS: u64 = 4;
/// The log is not kept for another follower that has not answered for this long.
const FOLLOWER_SILENT_AFTER: Duration = Duration::from_secs(3);
/// Retry interval for a requested snapshot, which openraft may have deferred.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// A snapshot is due when the log is this many times as large as the last image.
const IMAGES: u64 = 32;
/// Beyond this many bytes of log, a snapshot is due as soon as the log exceeds the last image.
const REPLAYED_BYTES: u64 = 512 << 20;
/// The same threshold in bytes for a log in sled.
const REPLAYED_BYTES_SLED: u64 = 128 << 20;
/// An [excess](excess_bytes) of this many bytes is worth a snapshot at once.
const EXCESS_BYTES: u64 = 64 << 20;
/// A smaller one is worth a snapshot after [`RECLAIM_EVERY`], if it is above this many bytes and the size of the image.
const EXCESS_BYTES_MIN: u64 = 4 << 20;
const RECLAIM_EVERY: Duration = Duration::from_secs(10);
/// An image of this size is replaced when less than half of its definitions are left.
const LARGE_IMAGE_BYTES: u64 = 32 << 20;
/// The directory is measured this often.
const MEASURE_EVERY: Duration = Duration::from_secs(5);

const NO_SNAPSHOT_BELOW_FLOOR: &str = "this node has the data of an older release, and writes no snapshot until a leader has upgraded it; \
    if there will be no leader, take the backup with that release";

/// Runs until the node stops.
pub(crate) async fn run(cluster: Membership, config: Config) {
    let (raft, shared) = (cluster.raft.clone(), Arc::clone(&cluster.state));
    let reduced = Config {
        snapshot_log_bytes: config.snapshot_log_bytes.min(LOG_BYTES_WHEN_LOW),
        replay_bytes_max: config.replay_bytes_max.min(LOG_BYTES_WHEN_LOW),
        log_keep_bytes: config.log_keep_bytes.min(LOG_BYTES_WHEN_LOW / 2),
        ..config.clone()
    };
    let mut purged_for = (0, false);
    let mut written_at = Instant::now();
    // The excess that the last snapshot could not lower, such as contents that a crash has left in two volumes.
    let mut lasting_excess = 0;
    // The most definitions since the last snapshot.
    let mut definitions_max = 0;
    let mut is_format_raised = false;
    loop {
        // An alarm may begin, or a follower catch up, while nothing is applied.
        let _ = tokio::time::timeout(LOOK_WHEN_IDLE, shared.grown.notified()).await;
        tokio::time::sleep(LOOK_EVERY).await;
        // A snapshot without this node would hide its removal from the next start.
        if *shared.removed().borrow() {
            return;
        }
        if shared.is_below_floor() {
            continue;
        }
        // No release that needs an older format can apply the log any more.
        if !is_format_raised && shared.broker.read().machine_version() >= MachineVersion::V7 {
            is_format_raised = true;
            let store = shared.store.clone();
            if let Ok(Err(error)) = blocking::run(&shared.store.log, move || store.raise_format()).await {
                tracing::warn!(%error, "raise the format of the data directory; the next start tries again");
            }
        }
        let is_under_pressure = shared.is_under_pressure.load(Ordering::Relaxed);
        let config = if is_under_pressure { &reduced } else { &config };
        let is_disk_low = shared.alarm.lock().as_ref().is_some_and(|alarm| alarm.disk);
        let is_urgent = is_disk_low && written_at.elapsed() >= WRITE_WHEN_LOW && frees_something(&shared);
        let (stored, excess) = (shared.store.contents.stored_bytes(), excess_bytes(&shared));
        lasting_excess = lasting_excess.min(excess);
        let gives_space_back = excess - lasting_excess > excess_bytes_max(&shared, config, written_at);
        let definitions: usize = shared.broker.read().definition_counts().into_iter().sum();
        definitions_max = definitions_max.max(definitions);
        let has_shrunk = definitions < definitions_max / 2 && image_bytes(&shared) > LARGE_IMAGE_BYTES;
        if is_urgent || gives_space_back || has_shrunk || is_due(&shared, config) {
            if write(&raft, &shared).await.is_err() {
                return;
            }
            written_at = Instant::now();
            definitions_max = definitions;
            let is_futile = gives_space_back && shared.store.contents.stored_bytes() >= stored;
            lasting_excess = if is_futile { excess } else { 0 };
        }
        // openraft learns of a snapshot a moment after it is written, and until then ignores a purge behind it.
        let index = raft
            .data_metrics()
            .borrow_watched()
            .snapshot
            .map_or(0, |id| id.index);
        if index == 0 || (index, is_under_pressure) <= purged_for {
            continue;
        }
        let wanted = purge_point(&shared, config, index);
        let needed_after = slowest_follower(&cluster, config).filter(|_| !is_disk_low);
        if needed_after.is_some_and(|matched| wanted.is_some_and(|upto| matched < upto)) {
            continue;
        }
        purged_for = (index, is_under_pressure);
        if let Some(upto) = wanted
            && raft.trigger().purge_log(upto).await.is_err()
        {
            return;
        }
    }
}

/// The matched index of the slowest responsive follower or standby for which the log is still kept. Without keeping that
/// log, a follower that receives a snapshot under load would need another one right away.
fn slowest_follower(cluster: &Membership, config: &Config) -> Option<u64> {
    let (shared, standbys) = (&cluster.state, cluster.standbys());
    let contents = shared.snapshot_content_bytes.load(Ordering::Acquire);
    let catch_up_bytes = config
        .log_keep_bytes
        .saturating_add(CATCH_UP_BYTES.max(2 * contents));
    let is_under_pressure = shared.is_under_pressure.load(Ordering::Relaxed);
    let metrics = cluster.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let kept_max = |id: &u64| {
        let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
        let answers = heard.is_some_and(|at| at.elapsed() < FOLLOWER_SILENT_AFTER);
        match (standbys.contains(id), answers) {
            // A slow standby must not take the leader past a watermark.
            (true, _) if is_under_pressure || !answers => {
                Some(config.snapshot_log_bytes.saturating_mul(STANDBY_SNAPSHOTS))
            }
            _ => answers.then_some(catch_up_bytes),
        }
    };
    let followers = metrics
        .replication
        .as_ref()?
        .iter()
        .filter(|(id, _)| **id != shared.node_id);
    followers
        .map(|(id, matched)| (id, matched.map_or(0, |id| id.index)))
        .filter(|(id, matched)| {
            kept_max(id).is_some_and(|max| shared.store.log.log_bytes(matched + 1) <= max)
        })
        .map(|(_, matched)| matched)
        .min()
}

/// Whether a snapshot would let the log or contents shrink by enough to be worth it on a disk that is nearly full.
fn frees_something(shared: &Shared) -> bool {
    let index = shared.snapshot_index.load(Ordering::Acquire);
    let before = shared.snapshot_content_bytes.load(Ordering::Acquire);
    shared.store.log.log_bytes(index + 1) > LOG_BYTES_WHEN_LOW
        || shared.broker.read().content_bytes() < before - before / 8
}

/// Estimated bytes that the next snapshot and its purge write before they free any space.
pub(crate) fn next_snapshot_bytes(shared: &Shared) -> u64 {
    let index = shared.snapshot_index.load(Ordering::Acquire);
    let image = image_bytes(shared);
    // A purge makes sled write the pages that stay once more.
    let rewritten = match shared.store.log_engine() {
        LogEngine::Sled => shared.store.log.log_bytes(0),
        LogEngine::Segments => 0,
    };
    image + shared.store.log.log_bytes(index + 1) + rewritten
}

fn is_due(shared: &Shared, config: &Config) -> bool {
    let index = shared.snapshot_index.load(Ordering::Acquire);
    let image = image_bytes(shared);
    let replayed = match shared.store.log_engine() {
        LogEngine::Sled => REPLAYED_BYTES_SLED,
        LogEngine::Segments => REPLAYED_BYTES,
    };
    let paid = (IMAGES * image).min(image.max(replayed.min(config.replay_bytes_max)));
    shared.store.log.log_bytes(index + 1) > config.snapshot_log_bytes.max(paid)
}

fn image_bytes(shared: &Shared) -> u64 {
    shared.store.snapshots.current().map_or(0, |image| image.bytes)
}

/// The stored contents beyond twice the live ones.
fn excess_bytes(shared: &Shared) -> u64 {
    match shared.store.contents.stored_bytes() {
        // Counting the live ones walks through all queues.
        ..EXCESS_BYTES_MIN => 0,
        stored => stored.saturating_sub(2 * shared.broker.read().content_bytes()),
    }
}

fn excess_bytes_max(shared: &Shared, config: &Config, written_at: Instant) -> u64 {
    let at_once = EXCESS_BYTES.min(config.snapshot_log_bytes);
    let image = image_bytes(shared);
    match written_at.elapsed() >= RECLAIM_EVERY {
        true => at_once.min(image.max(EXCESS_BYTES_MIN)),
        false => at_once,
    }
}

/// Writes a snapshot that includes at least everything applied so far, and returns its index.
pub(crate) async fn write(raft: &Raft, shared: &Shared) -> Result<u64, String> {
    if shared.is_below_floor() {
        return match shared.broker.read().index() {
            // A new replica has nothing to save.
            0 => Ok(0),
            _ => Err(NO_SNAPSHOT_BELOW_FLOOR.to_owned()),
        };
    }
    let wanted = shared.applied().map_or(0, |id| id.index);
    let mut metrics = raft.data_metrics();
    loop {
        let written = metrics.borrow_and_update().snapshot.map_or(0, |id| id.index);
        if written >= wanted {
            return Ok(written);
        }
        raft.trigger()
            .snapshot()
            .await
            .map_err(|error| error.to_string())?;
        // A snapshot that started earlier may finish first, with too low an index.
        let further = async {
            while metrics.borrow_and_update().snapshot.map_or(0, |id| id.index) == written {
                metrics.changed().await.map_err(|error| error.to_string())?;
            }
            Ok::<(), String>(())
        };
        if let Ok(ended) = tokio::time::timeout(ASK_AGAIN_AFTER, further).await {
            ended?;
        }
    }
}

/// The last entry to purge behind a snapshot at `index`, if any.
fn purge_point(shared: &Shared, config: &Config, index: u64) -> Option<u64> {
    let log = &shared.store.log;
    let first = log.first_index()?;
    // Find the first entry of the longest suffix that is small enough to keep.
    let (mut low, mut high) = (first, index + 1);
    while low < high {
        let middle = low + (high - low) / 2;
        if log.log_bytes(middle) <= config.log_keep_bytes {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    let keep_from = low.max((index + 1).saturating_sub(config.log_keep_entries));
    (keep_from > first).then(|| keep_from - 1)
}

/// Periodically measures the size of the data directory, on the blocking pool.
pub(crate) async fn measure(shared: Arc<Shared>, disk: Arc<Mutex<Vec<DiskUse>>>) {
    loop {
        let store = Arc::clone(&shared.store);
        if let Ok(parts) = blocking::run(&shared.store.log, move || store.disk_use()).await {
            *disk.lock() = parts;
        }
        tokio::time::sleep(MEASURE_EVERY).await;
    }
}
