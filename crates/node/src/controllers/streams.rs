//! The upkeep of streams and histories, in the root and in each shard.
//!
//! The leader packs loose messages into blocks, and earlier while its memory is short. A member whose disk gets close to its watermark
//! trims the largest histories if that gives it the space that it lacks, so that no history raises the alarm that refuses publishes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::StateMachine;
use quorate_core::command::Command;
use quorate_core::ids::QueueId;
use quorate_core::stream::{Chunk, Run, encode_block};

use crate::controllers::watermarks::SNAPSHOT_FREED_BYTES;
use crate::groups::Member;

/// The blocks that are in flight at a time. They hold more messages than the entries of one round.
const BLOCKS_AT_ONCE: usize = 16;

/// The histories that are trimmed at a time.
const TRIMS_AT_ONCE: usize = 256;

const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two trims, in which the disk is measured again.
const TRIM_EVERY: Duration = Duration::from_millis(500);

/// After a trim, no history is packed for this long, because the member that is short of space may not be the leader.
const PACK_PAUSE: Duration = Duration::from_secs(5);

/// The pause after all streams were searched for runs that do not fill a block.
const PARTIAL_RUNS_EVERY: Duration = Duration::from_millis(500);

/// Runs until the member stops.
pub(crate) async fn keep_streams(member: Member) {
    tokio::select! {
        biased;
        () = pack(&member) => {}
        () = pack_partial_runs(&member) => {}
        () = shed_histories(&member) => {}
    }
}

async fn pack(member: &Member) {
    let (shard, consensus, mut after) = (member.shard(), member.consensus(), None);
    let (mut leadership, mut has_runs) = (consensus.leadership(), shard.observers.has_runs.subscribe());
    while has_runs.wait_for(|has| *has).await.is_ok() && leadership.wait_for(|now| now.leading).await.is_ok()
    {
        // A block takes disk space before its messages give theirs back, and a history must not raise the alarm.
        let is_disk_short = *shard.is_disk_short.borrow();
        let is_disk_full = is_disk_short && consensus.alarm().is_some();
        let with_histories = !is_disk_short && !shard.observers.last_trim.is_within(PACK_PAUSE);
        let count_max = if is_disk_full { 0 } else { BLOCKS_AT_ONCE };
        let runs = consensus.with_state(|state| state.runs(after, count_max, with_histories));
        after = runs.last().map(|run| run.pack.queue);
        if !propose_blocks(member, &runs).await {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// Many streams that are each smaller than a block would otherwise take memory for every message.
async fn pack_partial_runs(member: &Member) {
    let (shard, mut after) = (member.shard(), None);
    let mut is_memory_short = shard.is_memory_short.subscribe();
    while is_memory_short.wait_for(|is| *is).await.is_ok() {
        let may_pack = shard.is_leading() && !*shard.is_disk_short.borrow();
        let count_max = if may_pack { BLOCKS_AT_ONCE } else { 0 };
        let runs = (member.consensus()).with_state(|state| state.partial_runs(after, count_max));
        after = runs.last().map(|run| run.pack.queue);
        if !propose_blocks(member, &runs).await {
            tokio::time::sleep(PARTIAL_RUNS_EVERY).await;
        }
    }
}

/// Returns whether one was applied.
async fn propose_blocks(member: &Member, runs: &[Run]) -> bool {
    let mut proposals = Vec::with_capacity(runs.len());
    for run in runs {
        let Some(block) = read_block(member, run).await else {
            break;
        };
        proposals.push((member.shard()).propose_own_with(
            Command::Pack(run.pack),
            vec![block],
            PROPOSE_WITHIN,
        ));
        tokio::task::yield_now().await;
    }
    // They are submitted in this order.
    join_all(proposals).await.contains(&true)
}

/// None if retention has removed a message meanwhile, or the node is failing.
async fn read_block(member: &Member, run: &Run) -> Option<bytes::Bytes> {
    let mut contents = Vec::with_capacity(run.chunks.len());
    for (id, bytes) in run.chunks.iter().map(Chunk::content) {
        // Discarded: the message is gone, and the next round finds another run.
        contents.push(member.consensus().content(id, bytes).await.ok()?);
    }
    Some(encode_block(run, member.consensus().shard(), &contents))
}

async fn shed_histories(member: &Member) {
    let mut is_disk_short = member.shard().is_disk_short.subscribe();
    while is_disk_short.wait_for(|is| *is).await.is_ok() {
        shed_while_short(member).await;
    }
}

async fn shed_while_short(member: &Member) {
    let (shard, consensus) = (member.shard(), member.consensus());
    let last_trim = &shard.observers.last_trim;
    // The most bytes of contents since this loop's last snapshot. What an earlier trim has freed is unknown.
    let mut stored = if last_trim.is_within(TRIM_EVERY) {
        u64::MAX
    } else {
        0
    };
    let mut has_warned = false;
    while *shard.is_disk_short.borrow() {
        let (is_trimmed, trims) = consensus.with_state(|state| {
            stored = stored.max(state.content_bytes());
            // The trim of another member may be enough.
            let is_trimmed = last_trim.is_within(TRIM_EVERY);
            let excess = if is_trimmed {
                0
            } else {
                shard.history_excess_bytes.load(Ordering::Relaxed)
            };
            let cuts = largest_first(state.history_sizes().collect(), excess).into_iter();
            let trims = cuts.filter_map(|(id, bytes)| {
                shard.trimmed_history_bytes.fetch_add(bytes, Ordering::Relaxed);
                Some((
                    state.name_of_queue(id)?.clone(),
                    state.offset_after_bytes(id, bytes)?,
                ))
            });
            (is_trimmed, Vec::from_iter(trims))
        });
        if !trims.is_empty() && !std::mem::replace(&mut has_warned, true) {
            let (shard, queues) = (consensus.shard(), trims.len());
            tracing::warn!(%shard, queues, "disk space is close to disk-free-min; removing the oldest acked messages");
        }
        for part in trims.chunks(TRIMS_AT_ONCE) {
            let commands = (part.iter().cloned()).map(|(name, before)| Command::TrimStream { name, before });
            let indexes = join_all(commands.map(|it| shard.propose_own(it, PROPOSE_WITHIN))).await;
            let last = indexes.into_iter().flatten().max().unwrap_or(0);
            shard.dispatch().wait_applied(last).await;
        }
        let bytes = consensus.with_state(StateMachine::content_bytes);
        if (is_trimmed || !trims.is_empty()) && bytes + SNAPSHOT_FREED_BYTES <= stored {
            stored = bytes;
            #[expect(clippy::let_underscore_must_use, reason = "a failed snapshot stops the node")]
            let _ = consensus.snapshot().await;
        }
        tokio::time::sleep(TRIM_EVERY).await;
    }
}

/// Takes `excess` bytes from the largest histories, which end equally large. Returns the bytes to take from each.
fn largest_first(mut sizes: Vec<(QueueId, u64)>, excess: u64) -> Vec<(QueueId, u64)> {
    sizes.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let (mut sum, mut level) = (0, 0);
    for (count, (_, bytes)) in (1..).zip(&sizes) {
        sum += bytes;
        level = sum.saturating_sub(excess) / count;
        if sizes.get(count as usize).is_none_or(|(_, next)| *next <= level) {
            break;
        }
    }
    let larger = sizes.into_iter().take_while(|(_, bytes)| *bytes > level);
    larger.map(|(id, bytes)| (id, bytes - level)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_histories_are_cut_first_and_only_as_far_as_needed() {
        let cuts = |excess| {
            let sizes = vec![(QueueId(1), 10), (QueueId(2), 100), (QueueId(3), 60)];
            Vec::from_iter(
                largest_first(sizes, excess)
                    .into_iter()
                    .map(|(id, bytes)| (id.0, bytes)),
            )
        };
        assert_eq!(cuts(0), []);
        assert_eq!(cuts(30), [(2, 30)]);
        assert_eq!(cuts(60), [(2, 50), (3, 10)]);
        assert_eq!(cuts(999), [(2, 100), (3, 60), (1, 10)]);
    }
}
