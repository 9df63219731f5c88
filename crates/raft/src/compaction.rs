//! Decides when to write a snapshot and how much log to keep behind it.
//!
//! A snapshot is due when the log since the last one exceeds both the configured size and 32 times the last
//! image, because a byte of image costs more to write than a byte of log. But a restart should not replay
//! much more log than it reads image, so beyond 512 MiB of log it is enough that the log exceeds one image.
//! With sled that threshold is 128 MiB, because its file stays at about twice the log's peak size until the
//! next start.
//!
//! The disk space of message contents is reclaimed only after a snapshot. So a snapshot is due earlier when
//! most stored contents are dead, for example when a deep queue was emptied and the log may not grow for a
//! while.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use parking_lot::Mutex;
use quorate_storage::{DiskUse, LogEngine};
use tokio::time::Instant;

use crate::blocking;
use crate::config::Config;
use crate::state_machine::Shared;
use crate::types::Raft;

/// The log is measured no more often.
const LOOK_EVERY: Duration = Duration::from_millis(50);
const LOOK_WHEN_IDLE: Duration = Duration::from_secs(1);
/// Under a disk alarm a snapshot is written at most this often,
const WRITE_WHEN_LOW: Duration = Duration::from_secs(2);
/// if an eighth of the contents is gone or the log has grown by this.
const LOG_BYTES_WHEN_LOW: u64 = 8 << 20;
/// For a follower that catches up, the log may grow by this, or by twice the contents of a snapshot if that is more.
const CATCH_UP_BYTES: u64 = 1 << 30;
/// The log is not kept for a follower that has not answered for this long.
const FOLLOWER_SILENT_AFTER: Duration = Duration::from_secs(3);
/// A snapshot that was asked for may have been put off.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The log pays for an image that is no larger than one part in so many of it,
const IMAGES: u64 = 32;
/// unless it is longer than this.
const REPLAYED_BYTES: u64 = 512 << 20;
/// The same for a log in sled.
const REPLAYED_BYTES_SLED: u64 = 128 << 20;
/// A snapshot for the sake of the disk is due after the log has grown by one part in so many of what makes one due
/// otherwise, or when more than half of what was alive at the last one is gone: how much is alive of what is kept is known about, and
/// it must not be written over and over for nothing.
const EARLIER: u64 = 64;
/// So many bytes that are kept for nothing do not matter.
const DEAD_BYTES: u64 = 64 << 20;
/// The directory is measured this often.
const MEASURE_EVERY: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(crate) async fn run(raft: Raft, shared: Arc<Shared>, config: Config) {
    let mut purged_for = 0;
    let mut written_at = Instant::now();
    loop {
        // An alarm may begin, or a follower catch up, while nothing is applied.
        let _ = tokio::time::timeout(LOOK_WHEN_IDLE, shared.grown.notified()).await;
        tokio::time::sleep(LOOK_EVERY).await;
        // A snapshot without this node would hide its removal from the next start.
        if *shared.removed().borrow() {
            return;
        }
        let is_disk_low = shared.alarm.lock().as_ref().is_some_and(|alarm| alarm.disk);
        let is_urgent = is_disk_low && written_at.elapsed() >= WRITE_WHEN_LOW && frees_something(&shared);
        if is_urgent || is_due(&shared, &config) {
            if write(&raft, &shared).await.is_err() {
                return;
            }
            written_at = Instant::now();
        }
        let index = shared.snapshot_index.load(Ordering::Acquire);
        if index <= purged_for {
            continue;
        }
        let wanted = purge_point(&shared, &config, index);
        let needed_after = slowest_follower(&raft, &shared, &config).filter(|_| !is_disk_low);
        if needed_after.is_some_and(|matched| wanted.is_some_and(|upto| matched < upto)) {
            continue;
        }
        purged_for = index;
        if let Some(upto) = wanted
            && raft.trigger().purge_log(upto).await.is_err()
        {
            return;
        }
    }
}

/// The last entry that the slowest follower has, of those that answer and for which the log is still kept. Without
/// this, a follower that receives a snapshot under load would need the next one when it has this one.
fn slowest_follower(raft: &Raft, shared: &Shared, config: &Config) -> Option<u64> {
    let contents = shared.snapshot_content_bytes.load(Ordering::Acquire);
    let kept_max = config
        .log_keep_bytes
        .saturating_add(CATCH_UP_BYTES.max(2 * contents));
    let metrics = raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let answers = |id: &u64| {
        let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(id)?);
        *id != shared.node_id && heard.is_some_and(|at| at.elapsed() < FOLLOWER_SILENT_AFTER)
    };
    let followers = metrics.replication.as_ref()?.iter().filter(|(id, _)| answers(id));
    followers
        .map(|(_, matched)| matched.map_or(0, |id| id.index))
        .filter(|matched| shared.store.log.log_bytes(matched + 1) <= kept_max)
        .min()
}

/// Whether a snapshot would let the log or contents shrink by enough to be worth it on a disk that is nearly full.
fn frees_something(shared: &Shared) -> bool {
    let index = shared.snapshot_index.load(Ordering::Acquire);
    let before = shared.snapshot_content_bytes.load(Ordering::Acquire);
    shared.store.log.log_bytes(index + 1) > LOG_BYTES_WHEN_LOW
        || shared.broker.read().content_bytes() < before - before / 8
}

/// About how many bytes the next snapshot and the purge behind it write before they give any back.
pub(crate) fn next_snapshot_bytes(shared: &Shared) -> u64 {
    let index = shared.snapshot_index.load(Ordering::Acquire);
    let image = shared.store.snapshots.current().map_or(0, |image| image.bytes);
    // A purge makes sled write the pages that stay once more.
    let rewritten = match shared.store.log_engine() {
        LogEngine::Sled => shared.store.log.log_bytes(0),
        LogEngine::Segments => 0,
    };
    image + shared.store.log.log_bytes(index + 1) + rewritten
}

fn is_due(shared: &Shared, config: &Config) -> bool {
    let index = shared.snapshot_index.load(Ordering::Acquire);
    let image = shared
        .store
        .snapshots
        .current()
        .map_or(0, |current| current.bytes);
    let replayed = match shared.store.log_engine() {
        LogEngine::Sled => REPLAYED_BYTES_SLED,
        LogEngine::Segments => REPLAYED_BYTES,
    };
    let paid = (IMAGES * image).min(image.max(replayed));
    let (log, enough) = (
        shared.store.log.log_bytes(index + 1),
        config.snapshot_log_bytes.max(paid),
    );
    log > enough || gives_space_back(shared, config, log > enough / EARLIER)
}

/// Whether more contents are kept for nothing than are alive, so many that it matters, and the last snapshot may not have known it.
fn gives_space_back(shared: &Shared, config: &Config, log_has_grown: bool) -> bool {
    let kept = shared.store.contents.live_bytes();
    let matters = DEAD_BYTES.min(config.snapshot_log_bytes);
    if kept <= matters {
        return false;
    }
    let alive = shared.broker.read().content_bytes();
    let has_halved = 2 * alive < shared.snapshot_content_bytes.load(Ordering::Acquire);
    (log_has_grown || has_halved) && kept - alive.min(kept) > matters.max(alive)
}

/// Writes a snapshot of at least what is applied now. Answers its index.
pub(crate) async fn write(raft: &Raft, shared: &Shared) -> Result<u64, String> {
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
        // One that was begun before may end first, and not reach far enough.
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
    // The first entry from which on the log is small enough to keep.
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

/// Keeps the size of the directory known, off the runtime.
pub(crate) async fn measure(shared: Arc<Shared>, disk: Arc<Mutex<Vec<DiskUse>>>) {
    loop {
        let store = Arc::clone(&shared.store);
        if let Ok(parts) = blocking::run(&shared.store.log, move || store.disk_use()).await {
            *disk.lock() = parts;
        }
        tokio::time::sleep(MEASURE_EVERY).await;
    }
}
