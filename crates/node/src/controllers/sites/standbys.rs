//! Adds a standby, and sums up its lag.
//!
//! The leader of each Raft group measures what a standby lacks of its log, and [reports](crate::groups) that to all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::ids::{NodeId, ShardId, Timestamp};
use quorate_core::sites::SiteChange;
use quorate_raft::{Lag, MembershipError};
use tokio::time::Instant;

use super::{CHECK_EVERY, SiteController, site_command};
use crate::groups::{Lags, Member, RaftGroups};
use crate::shard::COMMIT_WITHIN;

/// A standby that has not answered the leader for this long is down.
const DOWN_AFTER: Duration = Duration::from_secs(3);

/// A standby that is less far behind has caught up.
const CAUGHT_UP: Duration = Duration::from_secs(5);

/// A standby, as the root's leader knows it.
#[derive(Clone, Debug)]
pub struct StandbyView {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// It answers the leader.
    pub is_up: bool,
    /// The age of the oldest entry that it lacks in any group, if that is known for all.
    pub behind: Option<Duration>,
    /// Total replication lag in bytes, if that is known for all groups.
    pub behind_bytes: Option<u64>,
}

impl StandbyView {
    pub(crate) fn has_caught_up(&self) -> bool {
        self.is_up && self.behind.is_some_and(|behind| behind < CAUGHT_UP)
    }
}

/// Keeps the lags of a group current while this node leads it.
pub(crate) async fn measure_lags(group: Member) {
    let shard = group.consensus().shard();
    // The time of the oldest entry that each lacks, for when the log no longer has that entry.
    let mut oldest = BTreeMap::<NodeId, Timestamp>::new();
    loop {
        let mut lags = Lags::new();
        if let Some(now) = group.shard().clock.now() {
            for (node, member) in standby_members(group.groups(), shard) {
                let Some(mut lag) = group.consensus().lag(member, now).await else {
                    continue;
                };
                if let Some(age) = lag.age {
                    oldest.insert(node, Timestamp(now.0.saturating_sub(age.as_millis() as u64)));
                }
                lag.age = oldest
                    .get(&node)
                    .map(|at| Duration::from_millis(now.since(*at).0));
                lags.insert(node, lag);
            }
        }
        oldest.retain(|node, _| lags.contains_key(node));
        group.groups().report_lags(shard, lags);
        tokio::time::sleep(2 * CHECK_EVERY).await;
    }
}

impl SiteController {
    /// On the root's leader: adds a standby, and waits until it has caught up.
    pub(crate) async fn add(&self, peer_address: &str) -> Result<NodeId, MembershipError> {
        let root = self.groups.root();
        let node = root.consensus.add_learner(peer_address).await?;
        if !root
            .propose_own_as_leader(site_command(SiteChange::AddStandby(node)), COMMIT_WITHIN)
            .await
        {
            let problem = format!(
                "node {} is a learner, and may not be a standby yet; add it again",
                node.0
            );
            return Err(MembershipError::Unknown(problem));
        }
        root.consensus.wait_for_learner(node).await?;
        self.wait_for_shards_of(node).await.map(|()| node)
    }

    async fn wait_for_shards_of(&self, node: NodeId) -> Result<(), MembershipError> {
        loop {
            let lags = self.groups.reported_lags(node);
            let lacks = |shard: &ShardId| {
                lags.get(shard)
                    .and_then(|it| it.age)
                    .is_none_or(|age| age >= CAUGHT_UP)
            };
            let mut led = self
                .groups
                .ready_shards()
                .into_iter()
                .filter(|it| self.groups.leadership_of(*it).leader.is_some());
            if !lacks(&ShardId::ROOT) && !led.any(|shard| lacks(&shard)) {
                return Ok(());
            }
            if !self.standbys().iter().any(|it| it.node == node && it.is_up) {
                let problem = format!(
                    "node {} is a standby, and has not caught up; see `quorate cluster status`",
                    node.0
                );
                return Err(MembershipError::Unknown(problem));
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// After a change of a group's leader, the lag of standbys is unknown for a moment.
    pub(crate) async fn wait_for_lags(&self) {
        let until = Instant::now() + self.groups.election_time(ShardId::ROOT);
        while Instant::now() < until
            && self
                .standbys()
                .iter()
                .any(|it| it.is_up && it.behind_bytes.is_none())
        {
            tokio::time::sleep(CHECK_EVERY / 5).await;
        }
    }

    /// Empty unless this node leads.
    pub(crate) fn standbys(&self) -> Vec<StandbyView> {
        if !self.groups.root().is_leading() {
            return Vec::new();
        }
        let members = self.groups.root().consensus.status().members.into_iter();
        let views = members.filter(|it| it.standby && !it.leader).map(|member| {
            let reported = self.groups.reported_lags(member.node_id);
            let groups = self.groups.ready_shards().into_iter().chain([ShardId::ROOT]);
            let lags: Option<Vec<Lag>> = groups.map(|shard| reported.get(&shard).copied()).collect();
            let oldest = |lags: &Vec<Lag>| {
                lags.iter()
                    .try_fold(Duration::ZERO, |max, it| Some(it.age?.max(max)))
            };
            StandbyView {
                node: member.node_id,
                name: member.name,
                is_up: member.ack_age.is_some_and(|age| age < DOWN_AFTER),
                behind: lags.as_ref().and_then(oldest),
                behind_bytes: lags.map(|lags| lags.iter().map(|it| it.bytes).sum()),
            }
        });
        views.collect()
    }
}

/// Each standby's id in the root, and in a group.
fn standby_members(groups: &RaftGroups, shard: ShardId) -> Vec<(NodeId, NodeId)> {
    groups.look_at_root(|state| {
        let record = state.placements().shards.get(&shard);
        let member = |node: NodeId| match shard {
            ShardId::ROOT => Some(node),
            _ => record?.with_standbys().find(|it| it.node == node)?.id,
        };
        let standbys = state.sites().standbys.iter();
        standbys
            .filter_map(|node| Some((*node, member(*node)?)))
            .collect()
    })
}
