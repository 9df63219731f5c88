//! The upkeep of streams and histories, in the root and in each shard.
//!
//! The leader packs loose messages into blocks. Any member whose disk gets close to its watermark halves the histories until it
//! has space again, so that no history raises the alarm that refuses publishes.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::Broker as State;
use quorate_core::command::Command;
use quorate_core::stream::{Chunk, Run, encode_block};

use crate::groups::Member;

/// The blocks that are in flight at a time. They hold more messages than the entries of one round.
const BLOCKS_AT_ONCE: usize = 16;

/// The histories that are trimmed at a time.
const TRIMS_AT_ONCE: usize = 256;

/// A trim that frees this many bytes is worth the snapshot that gives them back.
const SNAPSHOT_FREED_BYTES: u64 = 8 << 20;

const PROPOSE_WITHIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two trims, in which the disk is measured again.
const TRIM_EVERY: Duration = Duration::from_millis(500);

/// After a trim, no history is packed for this long, because the member that is short of space may not be the leader.
const PACK_PAUSE: Duration = Duration::from_secs(5);

/// Runs until the member stops.
pub(crate) async fn keep_streams(member: Member) {
    tokio::select! {
        biased;
        () = pack(&member) => {}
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
        let mut proposals = Vec::with_capacity(runs.len());
        for run in &runs {
            let Some(block) = read_block(member, run).await else {
                break;
            };
            proposals.push(shard.propose_own_with(Command::Pack(run.pack), vec![block], PROPOSE_WITHIN));
            tokio::task::yield_now().await;
        }
        // They are submitted in this order.
        if !join_all(proposals).await.contains(&true) {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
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
            // The trim of another member may be enough. The alarm of a standby refuses no publish.
            let is_trimmed = last_trim.is_within(TRIM_EVERY);
            let middles =
                (state.history_middles()).take_while(|_| !is_trimmed && !member.groups().is_standby());
            let trims = middles.map(|(name, before)| (name.clone(), before));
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
        let bytes = consensus.with_state(State::content_bytes);
        if (is_trimmed || !trims.is_empty()) && bytes + SNAPSHOT_FREED_BYTES <= stored {
            stored = bytes;
            #[expect(clippy::let_underscore_must_use, reason = "a failed snapshot stops the node")]
            let _ = consensus.snapshot().await;
        }
        tokio::time::sleep(TRIM_EVERY).await;
    }
}
