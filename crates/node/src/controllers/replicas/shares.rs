//! Keeps the limits of a queue with several partitions: reads their use, moves their shares, and trims an excess.
//!
//! The leader of the first partition that has a leader does this for its placement. For a moment two may, which the
//! versions of the shares make safe.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::StateMachine;
use quorate_core::command::{Command, Request};
use quorate_core::ids::{QueueId, ShardId};
use quorate_core::limits::DEFINITIONS_PER_ENTRY_MAX;
use quorate_core::placement::{Division, Excess, ShardChange, Share};
use tokio::time::Instant;

use crate::groups::Member;
use crate::requests::Requester;
use crate::shard::COMMIT_WITHIN;
use crate::shard::forward::Submission;

/// The least pause between two rounds. After a longer round the pause is as long as that.
const PAUSE: Duration = Duration::from_millis(100);

const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Runs on a replica's thread.
pub(super) async fn run(replica: Member) {
    let (node, shard, mut leadership) = (
        Requester::of_node(replica.groups()),
        replica.consensus().shard(),
        replica.consensus().leadership(),
    );
    let shards = node
        .groups()
        .look_at_placements(|all| Some(all.of_shard(shard)?.shards.clone()));
    if shards.is_some_and(|shards| shards.len() == 1) {
        return;
    }
    let mut has_limits = (None, false);
    while leadership.wait_for(|now| now.leading).await.is_ok() {
        let began = Instant::now();
        replica.consensus().with_state(|state| {
            let defined = Some(state.defined_revision());
            if defined != has_limits.0 {
                has_limits = (defined, state.has_shared_limits());
            }
        });
        if has_limits.1 {
            let mut led = node
                .groups()
                .look_at_placements(|all| all.of_shard(shard).map_or_default(|it| it.shards.clone()));
            led.retain(|shard| node.groups().leader_of(*shard).is_some());
            if led.first() == Some(&shard) {
                // The links that it opens must outlive this replica's thread.
                let round = |node: Requester| async move {
                    Round { node }.divide_limits(&led).await;
                    Ok(())
                };
                // Discarded: the next round does it again.
                drop(node.on_own_thread(round).await);
            }
        }
        tokio::time::sleep(began.elapsed().clamp(PAUSE, PAUSE_MAX)).await;
    }
}

/// One round of reads and changes.
struct Round {
    node: Requester,
}

impl Round {
    /// Whatever fails is done again in the next.
    async fn divide_limits(&self, shards: &[ShardId]) {
        let reads = join_all(shards.iter().map(|shard| self.node.query_uses(*shard))).await;
        // Discarded: the limits are divided among the partitions that answer.
        let reads = shards
            .iter()
            .zip(reads)
            .filter_map(|(shard, read)| Some((*shard, read.ok()?)));
        let (shards, reads): (Vec<_>, Vec<_>) = reads.unzip();
        let queues = Vec::from_iter(reads.first().into_iter().flat_map(BTreeMap::keys).copied());
        for queues in queues.chunks(DEFINITIONS_PER_ENTRY_MAX) {
            let divide = |state: &StateMachine, queue: QueueId| {
                let uses: Option<Vec<_>> = reads.iter().map(|read| read.get(&queue).copied()).collect();
                Some((queue, state.divide(queue, &uses?)))
            };
            let divisions = self
                .node
                .groups()
                .look_at_root(|state| Vec::from_iter(queues.iter().filter_map(|it| divide(state, *it))));
            let excesses = divisions
                .iter()
                .filter_map(|(queue, it)| Some((*queue, it.excess?)));
            join_all(excesses.map(|(queue, excess)| self.trim(&shards, queue, excess))).await;
            if self.set_shares(&shards, &divisions, |it| &it.first).await {
                self.set_shares(&shards, &divisions, |it| &it.raised).await;
            }
        }
    }

    /// Returns whether all were set.
    async fn set_shares(
        &self,
        shards: &[ShardId],
        divisions: &[(QueueId, Division)],
        step: fn(&Division) -> &[Option<Share>],
    ) -> bool {
        let changes = shards.iter().enumerate().filter_map(|(place, shard)| {
            let shares = divisions
                .iter()
                .filter_map(|(queue, it)| Some((*queue, (*step(it).get(place)?)?)));
            let shares = BTreeMap::from_iter(shares);
            (!shares.is_empty()).then(|| self.propose_own_change(*shard, ShardChange::SetShares(shares)))
        });
        join_all(changes).await.into_iter().all(|is_set| is_set)
    }

    pub(crate) async fn trim(&self, shards: &[ShardId], queue: QueueId, excess: Excess) {
        let heads = join_all(
            shards
                .iter()
                .map(|shard| self.node.query_droppable(*shard, queue, excess)),
        )
        .await;
        let Ok(heads) = heads.into_iter().collect::<Result<Vec<_>, _>>() else {
            return;
        };
        let chosen = shards
            .iter()
            .zip(excess.choose(&heads))
            .filter(|(_, positions)| !positions.is_empty());
        join_all(
            chosen.map(|(shard, positions)| {
                self.propose_own_change(*shard, ShardChange::Trim(queue, positions))
            }),
        )
        .await;
    }

    /// Returns whether it was applied in time. It is sent once, because it holds only for the reads that it follows from.
    async fn propose_own_change(&self, shard: ShardId, change: ShardChange) -> bool {
        let command = Command::ChangeShard(change);
        let (link, own) = (
            self.node.groups().link(shard),
            Submission::of(Request { id: None, command }, Vec::new(), None),
        );
        let decided = tokio::time::timeout(
            COMMIT_WITHIN + self.node.consensus().recent_delay(),
            link.attempt(self.node.groups(), &own, self.node.groups().root().deadline()),
        )
        .await;
        matches!(decided, Ok(Ok(it)) if it.committed.outcomes.iter().all(Result::is_ok))
    }
}
