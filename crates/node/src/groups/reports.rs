//! Every node tells all others the state of its replicas: once a second, and when one of them gains or loses a
//! leadership. From these reports a node knows each shard's leader, health, alarm and bytes, without the root.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use quorate_core::ids::{NodeId, ShardId};
use quorate_core::placement::Replica;
use quorate_core::quota::QuotaOwner;
use quorate_mutants::mutant;
use quorate_raft::{Lag, LeaderInfo, Leadership, Status};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::RaftGroups;
use super::dirs::{Dir, Dirs, Log};
use super::member::Member;
use super::room::Room;
use super::wire::Encoding;
use crate::common::error::BrokerError;
use crate::common::wait;

const REPORT_EVERY: Duration = Duration::from_secs(1);

/// A node whose last report is older counts as down. The root's recent delay is added.
const VALID_FOR: Duration = Duration::from_millis(3_500);

/// A report may wait behind forwarded commands. The next ones are sent meanwhile.
const SEND_WITHIN: Duration = Duration::from_secs(10);

/// The least time between two reports.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(crate) struct Reports {
    /// With their times of arrival. This node's own is among them.
    by_node: Mutex<BTreeMap<NodeId, (Instant, NodeReport)>>,
    /// The byte quotas that the root and the shards together have reached, with their limits.
    pub(super) full_quotas: RwLock<Vec<(QuotaOwner, u64)>>,
    /// The shards that have no leader.
    leaderless_since: Mutex<BTreeMap<ShardId, Instant>>,
    /// Of this node's replicas.
    own: Mutex<BTreeMap<ShardId, ReplicaReport>>,
    /// Of the groups that this node leads, the root included.
    lags: Mutex<BTreeMap<ShardId, Lags>>,
    pub(crate) dirs: Mutex<Dirs>,
    /// The members that this node reports to, and since when.
    first_called_at: Mutex<BTreeMap<NodeId, Instant>>,
    /// This node's report has changed.
    changed: Notify,
    /// What is added to [`VALID_FOR`].
    recent_delay: Mutex<Duration>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The node's incarnation and a counter, which order its reports.
    number: (u64, u64),
    /// The node is shutting down, has diverged, is below the floor, is past a watermark or is slow or half broken, so it
    /// should get no leadership.
    pub(crate) is_unfit: bool,
    pub(crate) replicas: BTreeMap<ShardId, ReplicaReport>,
    lags: BTreeMap<ShardId, Lags>,
    pub(crate) dirs: Dirs,
    pub(crate) room: Room,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaReport {
    /// Its Raft id.
    pub(crate) id: NodeId,
    term: u64,
    pub(super) is_leading: bool,
    pub(crate) is_voter: bool,
    pub(crate) applied_index: u64,
    /// Of its definitions.
    pub(crate) revision: u64,
    pub(crate) disk_bytes: u64,
    pub(crate) diverged: Option<String>,
    pub(crate) messages: u64,
    /// Those of them that are not in streams. Only in this node's own reports.
    #[serde(skip)]
    queued: u64,
    /// Of those messages, and of the histories.
    pub(crate) bytes: u64,
    /// The rest is set only by a leader.
    pub(crate) alarm: Option<String>,
    /// The bytes of the owners that have a byte quota.
    pub(super) quota_bytes: Vec<(QuotaOwner, u64)>,
    /// It is a voter that keeps up. Known only on its own node.
    #[serde(skip)]
    is_caught_up: bool,
}

/// Sends this node's reports.
pub(crate) async fn send_reports(groups: RaftGroups) {
    groups.wait_for_a_placement().await;
    let (own, mut calls) = (groups.node_id(), JoinSet::new());
    for count in 0..=u64::MAX {
        *groups.shards().reports.recent_delay.lock() = groups.root().consensus.recent_delay();
        let report = groups.own_report(count);
        let encoding = groups.encoding();
        let payload = encoding.encode(&report);
        groups.take_report(own, report);
        groups.suspect_links_if_late();
        while calls.try_join_next().is_some() {}
        let members = Vec::from_iter(groups.status().members.iter().map(|member| member.node_id));
        groups.shards().reports.note_members(&members);
        for node in members.into_iter().filter(|node| *node != own) {
            let (groups, payload) = (groups.clone(), payload.clone());
            calls.spawn(tokio::time::timeout(SEND_WITHIN, async move {
                let (mut client, message) = groups.call_node(node, ShardId::ROOT, encoding, payload).ok()?;
                // Discarded: the next report follows within a second.
                groups
                    .receive_report(
                        node,
                        encoding,
                        &client.report(message).await.ok()?.get_ref().payload,
                    )
                    .ok()
            }));
        }
        tokio::time::sleep(PAUSE).await;
        wait::at_most(REPORT_EVERY, groups.shards().reports.changed.notified()).await;
    }
}

/// Keeps the report of a replica current. It runs on the replica's thread.
pub(crate) async fn describe_replica(replica: Member, dir: Dir) {
    let (reports, mut leadership) = (
        &replica.groups().shards().reports,
        replica.consensus().leadership(),
    );
    loop {
        leadership.mark_unchanged();
        let status = replica.consensus().status();
        reports.dirs.lock().update(dir, Log::EndsAt(status.log_end()));
        let report = replica.replica_report(&status);
        let role = |report: &ReplicaReport| (report.term, report.is_leading, report.is_voter);
        let before = reports
            .own
            .lock()
            .insert(replica.consensus().shard(), report.clone());
        if before.as_ref().map(role) != Some(role(&report)) {
            reports.changed.notify_one();
        }
        if let Ok(Err(_)) = tokio::time::timeout(REPORT_EVERY / 2, leadership.changed()).await {
            return;
        }
    }
}

impl Reports {
    /// Whether this node's replica of a shard is a voter that keeps up.
    pub(crate) fn is_caught_up_in(&self, shard: ShardId) -> bool {
        self.own
            .lock()
            .get(&shard)
            .is_some_and(|report| report.is_caught_up)
    }

    /// Whether this node has called another for long enough to have its report, if it runs.
    fn has_waited_for(&self, node: NodeId) -> bool {
        let first_called_at = self.first_called_at.lock();
        first_called_at
            .get(&node)
            .is_some_and(|since| since.elapsed() >= self.valid_for())
    }

    fn valid_for(&self) -> Duration {
        VALID_FOR + *self.recent_delay.lock()
    }

    fn note_members(&self, members: &[NodeId]) {
        let mut first_called_at = self.first_called_at.lock();
        first_called_at.retain(|node, _| members.contains(node));
        for node in members {
            first_called_at.entry(*node).or_insert_with(Instant::now);
        }
    }

    fn unexpired(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Instant, NodeReport)>> {
        let (valid_for, mut reports) = (self.valid_for(), self.by_node.lock());
        reports.retain(|_, (at, _)| at.elapsed() < valid_for);
        reports
    }

    /// This node has stopped its replica of a shard.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.own.lock().remove(&shard);
        self.lags.lock().remove(&shard);
        self.changed.notify_one();
    }
}

impl Member {
    fn replica_report(&self, status: &Status) -> ReplicaReport {
        let is_leading = self.shard().is_leading();
        let mut report = ReplicaReport {
            id: status.node_id,
            term: status.term,
            is_leading,
            is_voter: status
                .members
                .iter()
                .any(|member| member.node_id == status.node_id && member.voter),
            applied_index: status.applied_index,
            revision: 0,
            disk_bytes: status.disk_bytes,
            diverged: status.diverged.map(|found| found.to_string()),
            messages: 0,
            queued: 0,
            bytes: 0,
            alarm: None,
            quota_bytes: Vec::new(),
            is_caught_up: self.serves_as_voter().is_ok(),
        };
        let mut owners = Vec::new();
        if is_leading {
            report.alarm = self.consensus().alarm();
            owners = self.groups.byte_quotas();
        }
        self.consensus().with_state(|state| {
            let totals = state.totals();
            (report.messages, report.queued) = (totals.queued() + totals.streamed, totals.queued());
            (report.bytes, report.revision) = (state.content_bytes(), state.defined_revision());
            let held = |(owner, _)| {
                let bytes = state.bytes_held_by(&owner);
                (owner, bytes)
            };
            report.quota_bytes = owners.into_iter().map(held).collect();
        });
        report
    }
}

impl RaftGroups {
    /// The messages in this node's replicas, outside streams.
    pub(crate) fn messages_in_replicas(&self) -> u64 {
        let own = self.shards().reports.own.lock();
        own.values().map(|report| report.queued).sum()
    }

    /// The disk space of this node's replicas.
    pub(super) fn disk_bytes_of_replicas(&self) -> u64 {
        let own = self.shards().reports.own.lock();
        own.values().map(|report| report.disk_bytes).sum()
    }

    /// Whether a running replica has this revision of the definitions, which is then committed in its shard.
    pub(crate) fn has_reported_revision(&self, shard: ShardId, revision: u64) -> bool {
        let reports = self.shards().reports.by_node.lock();
        let mut replicas = reports
            .values()
            .filter_map(|(_, report)| report.replicas.get(&shard));
        replicas.any(|replica| replica.revision >= revision)
    }

    fn own_report(&self, count: u64) -> NodeReport {
        let mut replicas = self.shards().reports.own.lock().clone();
        replicas.retain(|shard, _| self.replica(*shard).is_some());

        NodeReport {
            number: (self.root().consensus.incarnation().0, count),
            is_unfit: self.is_draining()
                || self.root().check_not_diverged().is_err()
                || self.root().awaits_upgrade()
                || self.root().consensus.is_reluctant()
                || self.0.is_past_watermark.load(Ordering::Relaxed),
            replicas,
            lags: self.shards().reports.lags.lock().clone(),
            dirs: self.shards().reports.dirs.lock().clone(),
            room: Room::from(&self.root().consensus.condition()),
        }
    }

    /// Sets what the standbys lack of a group, for this node's next report.
    pub(crate) fn report_lags(&self, shard: ShardId, lags: Lags) {
        let mut all = self.shards().reports.lags.lock();
        if all.get(&shard).map_or(0, Lags::len) != lags.len() {
            self.shards().reports.changed.notify_one();
        }
        match lags.is_empty() {
            true => all.remove(&shard),
            false => all.insert(shard, lags),
        };
    }

    /// On the root's leader: what a standby lacks of each group, as far as the leaders know it.
    pub(crate) fn reported_lags(&self, standby: NodeId) -> BTreeMap<ShardId, Lag> {
        let own = self.shards().reports.lags.lock().clone();
        let groups = self.ready_shards().into_iter().chain([ShardId::ROOT]);
        let lags = groups.filter_map(|shard| {
            let lag = match own.get(&shard) {
                Some(lags) => *lags.get(&standby)?,
                None => *self
                    .report_of(self.leader_of(shard)?.0)?
                    .lags
                    .get(&shard)?
                    .get(&standby)?,
            };
            Some((shard, lag))
        });
        lags.collect()
    }

    /// Takes another node's report, and returns this node's last one.
    pub(crate) fn receive_report(
        &self,
        node: NodeId,
        encoding: Encoding,
        payload: &[u8],
    ) -> Result<Bytes, BrokerError> {
        let report: NodeReport = encoding.decode(payload)?;
        let logs = report
            .dirs
            .logs
            .iter()
            .filter_map(|(dir, log)| Some((dir.shard, log.end()?)));
        self.note_logs_of(node, logs);
        self.take_report(node, report);
        Ok(encoding.encode(&self.report_of(self.node_id()).unwrap_or_default()))
    }

    fn take_report(&self, node: NodeId, report: NodeReport) {
        let mut reports = self.shards().reports.unexpired();
        if reports
            .get(&node)
            .is_none_or(|(_, known)| known.number < report.number)
        {
            reports.insert(node, (Instant::now(), report));
        }
        drop(reports);

        let mut shards = self.look_at_placements(|all| Vec::from_iter(all.shards.keys().copied()));
        let mut links = self.shards().links.write();
        links.retain(|shard, connected| {
            !(self.is_deleted(*shard) && (connected.link.is_idle() || mutant!("deleted-shard-drops-acks")))
        });
        for (shard, connected) in links.iter() {
            let now = self.leadership_of(*shard);
            connected
                .link
                .leadership
                .send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
        }
        drop(links);
        shards.retain(|shard| self.leader_of(*shard).is_none());
        let leaderless = BTreeMap::from_iter(
            shards
                .into_iter()
                .map(|shard| (shard, self.leaderless_since(shard))),
        );
        *self.shards().reports.leaderless_since.lock() = leaderless;

        if node == self.node_id() {
            self.sum_quotas();
        }
    }

    /// Now, if the shard had a leader at the last report.
    pub(crate) fn leaderless_since(&self, shard: ShardId) -> Instant {
        let since = self.shards().reports.leaderless_since.lock().get(&shard).copied();
        since.unwrap_or_else(Instant::now)
    }

    /// Whether a node reports, or may not have had the time to.
    pub(crate) fn is_presumed_up(&self, node: NodeId) -> bool {
        self.report_of(node).is_some() || !self.shards().reports.has_waited_for(node)
    }

    /// None if the node is down.
    pub(crate) fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        let reports = self.shards().reports.by_node.lock();
        reports.get(&node).map(|(_, report)| report.clone())
    }

    /// The node that leads a shard in the highest term, and its report. A replica that a recovery has dropped does not count.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<(NodeId, ReplicaReport)> {
        let listed: Vec<NodeId> = self.look_at_placements(|all| {
            let record = all.shards.get(&shard).filter(|record| record.is_recovering);
            record
                .iter()
                .flat_map(|record| &record.replicas)
                .map(|replica| replica.node)
                .collect()
        });
        let reports = self.shards().reports.by_node.lock();
        let replicas = reports
            .iter()
            .filter_map(|(node, (_, report))| Some((*node, report.replicas.get(&shard)?)));
        let leaders = replicas
            .filter(|(node, replica)| replica.is_leading && (listed.is_empty() || listed.contains(node)));
        leaders
            .max_by_key(|(_, replica)| replica.term)
            .map(|(node, replica)| (node, replica.clone()))
    }

    pub(crate) fn leadership_of(&self, shard: ShardId) -> Leadership {
        self.leader_of(shard)
            .map_or_else(Leadership::default, |(node_id, replica)| Leadership {
                term: replica.term,
                leader: Some(LeaderInfo {
                    node_id,
                    client_address: String::new(),
                    peer_address: String::new(),
                }),
                ..Leadership::default()
            })
    }

    /// The messages of a shard and their bytes, as its most advanced running replica has them.
    pub(crate) fn held_by(&self, shard: ShardId) -> (u64, u64) {
        let reports = self.shards().reports.unexpired();
        let replicas = reports
            .values()
            .filter_map(|(_, report)| report.replicas.get(&shard));
        let latest = replicas.max_by_key(|replica| replica.applied_index);
        latest.map_or((0, 0), |replica| (replica.messages, replica.bytes))
    }

    /// The cluster ids in the directories of a shard's listed replicas, as far as their nodes report them.
    pub(crate) fn clusters_of(&self, shard: ShardId) -> BTreeSet<[u8; 16]> {
        let listed = self.look_at_placements(|all| Some(all.shards.get(&shard)?.replicas.clone()));
        let clusters = listed
            .into_iter()
            .flatten()
            .filter_map(|Replica { node, since, .. }| {
                self.report_of(node)?
                    .dirs
                    .logs
                    .get(&Dir { shard, since })?
                    .end()?
                    .cluster
            });
        clusters.collect()
    }

    /// The alarm that stops publishes to a shard.
    pub(crate) fn alarm_of(&self, shard: ShardId) -> Option<String> {
        self.leader_of(shard)?.1.alarm
    }
}

/// What each standby lacks of one group, by its id in the root.
pub(crate) type Lags = BTreeMap<NodeId, Lag>;
