//! Cluster status and membership changes.

use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use quorate_proto::v1;
use tokio::time::Instant;

use crate::client::Client;
use crate::config::{ANSWER_MAX, BUSY_ANSWER_WITHIN, bare};
use crate::error::{CallTarget, Error, Result};
use crate::message::given;
use crate::sites::{Standby, ZoneRisk};
use crate::wire::from_wire;

/// Cluster administration calls; see [`Client::cluster`].
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) client: Client,
    pub(crate) is_forced: bool,
}

/// A node's view of itself and its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct NodeStatus {
    /// The cluster id in hexadecimal. Empty while the node belongs to no cluster.
    pub cluster_id: String,
    /// The node id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `standby`, `waiting` (not yet in a cluster) or `removed`.
    pub role: String,
    /// The highest term that the node has seen.
    pub term: u64,
    /// The current leader, if the node knows it.
    pub leader: Option<NodeAddress>,
    /// The index of the last log entry.
    pub last_log_index: u64,
    /// The highest log index that the node knows to be committed.
    pub committed_index: u64,
    /// The highest log index applied to the state machine.
    pub applied_index: u64,
    /// The last log index in the latest snapshot.
    pub snapshot_index: u64,
    /// The highest log index purged from the log.
    pub purged_index: u64,
    /// The log index at which `state_hash` was computed.
    pub state_index: u64,
    /// A hash of the replicated state. Nodes with the same `state_index` have the same hash unless one has
    /// diverged.
    pub state_hash: String,
    /// The cluster time, in milliseconds since the Unix epoch.
    pub cluster_time_ms: u64,
    /// The size of the log in bytes.
    pub log_bytes: u64,
    /// The node's total disk usage in bytes.
    pub disk_bytes: u64,
    /// The server version.
    pub version: String,
    /// The time since the process started.
    #[cfg_attr(feature = "json", serde(rename = "uptime_ms", serialize_with = "crate::json::millis"), schema(value_type = u64))]
    pub uptime: Duration,
    /// All members, including learners.
    pub members: Vec<Member>,
    /// The time since this leader last heard from a quorum. `None` if the node is not the leader.
    #[cfg_attr(feature = "json", serde(rename = "quorum_ack_age_ms", serialize_with = "crate::json::optional_millis"), schema(value_type = Option<u64>))]
    pub quorum_ack_age: Option<Duration>,
    /// A breakdown of `disk_bytes`, measured every few seconds.
    pub disk: Vec<DiskUse>,
}

/// A `NodeStatus` plus machine versions and health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct NodeDetails {
    /// The basic status, also available through `Deref`.
    #[cfg_attr(feature = "json", serde(flatten))]
    pub status: NodeStatus,
    /// The state machine version that is active on the node.
    pub machine_version: u32,
    /// The newest machine version that the node supports.
    pub machine_version_max: u32,
    /// Set if the node's state has diverged: describes where, and from which node. A diverged node serves no
    /// clients.
    pub diverged: Option<String>,
    /// Set to the reason if the node can neither serve nor redirect requests.
    pub not_ready: Option<String>,
    /// Set to the reason while this node is low on disk space or memory, or no majority of nodes has enough.
    /// A leader refuses publishes while this is set.
    pub alarm: Option<String>,
    /// Set to the reason while the node serves, but has not caught up in all its Raft groups since its start.
    pub catching_up: Option<String>,
    /// What an operator should repair on the node.
    pub findings: Vec<NodeFinding>,
    /// The term of the last log entry. 0 if the node's release does not report it.
    #[cfg_attr(feature = "json", serde(skip))]
    pub last_log_term: u64,
    /// The node's zone, as the cluster has recorded it.
    pub zone: Option<String>,
    /// The zones whose loss would stop a Raft group. Empty if no voter has a zone.
    pub zone_risks: Vec<ZoneRisk>,
    /// Only the leader reports them.
    pub standbys: Vec<Standby>,
    /// The voters that a running switch leads to.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::ids"), schema(value_type = Vec<String>))]
    pub switching_to_node_ids: Vec<u64>,
}

impl NodeDetails {
    /// Why the node's `/readyz` fails, if it does.
    #[must_use]
    pub fn why_not_ready(&self) -> Option<&str> {
        self.not_ready.as_deref().or(self.catching_up.as_deref())
    }
}

/// Something that an operator should repair on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema))]
pub struct NodeFinding {
    /// `stalled`, `stuck-disk`, `broken-link`, `repeated-elections`, `slow-disk`, `clock-offset`, `certificate-expiry`,
    /// `certificate-refused`, `dropped-log-lines`, `superseded-copy`, `issuer-unavailable`, `history-trimmed`, `limit-near`,
    /// `secret-pending`, `foreign-caller`, `connection-panic` or `too-few-voters`. Later releases may add kinds.
    pub kind: String,
    /// What is wrong, as the words that follow the node's name.
    pub problem: String,
    /// What to do about it.
    pub repair: String,
}

/// A Raft group that would have no caught-up majority without a node, or would refuse publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = GroupWithoutMajority))]
pub struct CriticalGroup {
    /// The id of a shard, or 0 for the root.
    pub shard: u32,
    /// How many voters would be left, for people.
    pub problem: String,
}

impl std::ops::Deref for NodeDetails {
    type Target = NodeStatus;

    fn deref(&self) -> &NodeStatus {
        &self.status
    }
}

/// Disk usage of one part of a node's data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = DiskPart))]
pub struct DiskUse {
    /// `log`, `contents`, `snapshots` or `journal`. Later releases may add parts.
    pub part: String,
    /// Bytes on disk.
    pub disk_bytes: u64,
    /// Bytes of live data. `None` if this is not tracked for the part.
    pub live_bytes: Option<u64>,
}

/// Resource usage of a node's process since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// User and system CPU time of all threads, with a resolution of 10 ms.
    pub cpu: Duration,
    /// Bytes written to disk, in whole pages. 0 if the kernel does not count them.
    pub written_bytes: u64,
    /// Current resident memory.
    pub resident_bytes: u64,
    /// Peak resident memory.
    pub resident_peak_bytes: u64,
}

/// A member of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = ClusterMember))]
pub struct Member {
    /// The node id, chosen at random when the node's store was created.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// The configured node name.
    pub name: String,
    /// `host:port` for clients.
    pub client_address: String,
    /// `host:port` for the other nodes.
    pub peer_address: String,
    /// True for a voter, false for a learner.
    pub voter: bool,
    /// The highest log index known to be replicated to this member. Only the leader reports it.
    pub matched_index: Option<u64>,
    /// Whether this member is the leader.
    pub leader: bool,
}

/// A node's id and client address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "json", derive(serde::Serialize, utoipa::ToSchema), schema(as = Leader))]
pub struct NodeAddress {
    /// The node id.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::json::id"), schema(value_type = String))]
    pub node_id: u64,
    /// `host:port`.
    pub client_address: String,
}

impl Client {
    /// Returns a handle for cluster administration.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        Cluster {
            client: self.clone(),
            is_forced: false,
        }
    }
}

impl Cluster {
    /// With `true`, [`remove`](Self::remove), [`switch`](Self::switch) and [`rebalance`](Self::rebalance) skip the check that the
    /// nodes can serve all that is served now.
    #[must_use]
    pub fn force(self, is_forced: bool) -> Self {
        Self { is_forced, ..self }
    }

    /// Returns the leader's status.
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if there is no leader. [`status_all`](Self::status_all)
    /// works without one.
    pub async fn status(&self) -> Result<NodeStatus> {
        Ok(self.client.call(v1::StatusRequest {}).await?.into())
    }

    /// Returns the status of the node at `endpoint` (`host:port`).
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if the node does not respond within the probe timeout, or
    /// within 3 s if none is set.
    pub async fn status_of(&self, endpoint: &str) -> Result<NodeStatus> {
        Ok(self.details_of(endpoint).await?.status)
    }

    /// Like [`status_of`](Self::status_of), but returns [`NodeDetails`].
    ///
    /// # Errors
    ///
    /// [`Unreachable`](crate::Error::Unreachable) if the node does not respond within the probe timeout, or
    /// within 3 s if none is set.
    pub async fn details_of(&self, endpoint: &str) -> Result<NodeDetails> {
        let (caller, limit) = (&self.client.caller, self.client.timeout().min(BUSY_ANSWER_WITHIN));
        let limit = caller.config.fixed.probe.unwrap_or(limit);
        Ok(caller.pool.status_within(bare(endpoint), limit).await?.into())
    }

    /// Returns each node's status, paired with the address that was queried. Queries the configured endpoints
    /// and the members that they report. A node gets 3 s. If none answers in that time and no probe timeout is set,
    /// each gets 15 s more. Neither is longer than the client's timeout.
    pub async fn status_all(&self) -> Vec<(String, Result<NodeStatus>)> {
        let answers = self.details_all().await.into_iter();
        answers
            .map(|(address, answer)| (address, answer.map(|details| details.status)))
            .collect()
    }

    /// Like [`status_all`](Self::status_all), but returns [`NodeDetails`].
    pub async fn details_all(&self) -> Vec<(String, Result<NodeDetails>)> {
        self.ask_all().await
    }

    #[inline(never)]
    fn ask_all(&self) -> BoxFuture<'_, Vec<(String, Result<NodeDetails>)>> {
        Box::pin(async move {
            let mut asked: Vec<String> = self.client.caller.pool.addresses();
            let (mut limit, began) = (self.client.timeout().min(BUSY_ANSWER_WITHIN), Instant::now());
            let mut answers = self.ask(&asked, limit).await;
            if answers.iter().all(|(_, answer)| answer.is_err())
                && began.elapsed() >= limit
                && limit < self.client.timeout()
                && self.client.caller.config.fixed.probe.is_none()
            {
                limit = self.client.timeout().min(ANSWER_MAX);
                answers = self.ask(&asked, limit).await;
            }
            let known = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
            let told: Vec<String> = known
                .clone()
                .flat_map(|status| &status.members)
                // Skip members that have already responded, possibly at another address.
                .filter(|member| known.clone().all(|status| status.node_id != member.node_id))
                .map(|member| bare(&member.client_address).to_owned())
                .collect();
            for address in told {
                if !address.is_empty() && !asked.contains(&address) {
                    asked.push(address);
                }
            }
            let more = self.ask(&asked[answers.len()..], limit).await;
            answers.extend(more);
            let hidden = hidden_members(&answers);
            answers.extend(hidden);
            answers
        })
    }

    async fn ask(&self, addresses: &[String], limit: Duration) -> Vec<(String, Result<NodeDetails>)> {
        let pool = &self.client.caller.pool;
        let asking = addresses.iter().map(|address| async move {
            let answer = pool.status_within(bare(address), limit).await;
            (address.clone(), answer.map(NodeDetails::from))
        });
        join_all(asking).await
    }

    /// Adds a node and returns its id. The node must have been started without peers and listen at
    /// `peer_address` (`host:port`). The call returns when the node has caught up and the shards that lacked a replica
    /// have one again, so use a long [timeout](Client::with_timeout).
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the leader rejects the change.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives. After an unknown outcome, check [`status`](Self::status).
    pub async fn add(&self, peer_address: impl Into<String>) -> Result<u64> {
        let request = v1::AddNodeRequest {
            force: self.is_forced,
            peer_address: peer_address.into(),
        };
        let answer = self.client.call_slow(request).await?;
        Ok(answer.node_id)
    }

    /// Removes a member. Its id is never used again.
    ///
    /// Its replicas of shards move to other nodes first. If that takes more than a few seconds, the outcome is unknown
    /// and the removal goes on; [`placements`](Self::placements) shows the progress.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the leader rejects the change.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives. After an unknown outcome, check [`status`](Self::status).
    pub async fn remove(&self, node_id: u64) -> Result<()> {
        let request = v1::RemoveNodeRequest {
            node_id,
            force: self.is_forced,
        };
        self.client.call_slow(request).await?;
        Ok(())
    }

    /// Cancels the removal of a member that waits for its replicas to move. Those that have moved stay where they are.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the node is no longer a member. [`Unknown`](crate::Error::Unknown) or
    /// [`Unreachable`](crate::Error::Unreachable) if no response arrives.
    pub async fn cancel_removal(&self, node_id: u64) -> Result<()> {
        self.client.call(v1::KeepNodeRequest { node_id }).await.map(drop)
    }

    /// Returns the Raft groups on a member that would have no caught-up majority without it, or would refuse publishes. The
    /// member is safe to stop if there are none. It needs no leader.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the node is not a member, or if no node that responds has a release with
    /// this call. [`Unreachable`](crate::Error::Unreachable) if no node responds.
    pub async fn critical_groups(&self, node_id: u64) -> Result<Vec<CriticalGroup>> {
        let (caller, request) = (&self.client.caller, v1::SafeToStopRequest { node_id });
        // During an upgrade only some nodes serve the call, and a node that waits to be added knows no members.
        let mut nodes = self.details_all().await;
        nodes.sort_by_key(|(_, node)| {
            node.as_ref().map_or((true, true), |node| {
                (node.members.is_empty(), node.not_ready.is_some())
            })
        });
        let mut first_error = None;
        for (address, _) in nodes {
            match caller.call_node(&address, request, self.client.timeout()).await {
                Ok(answer) => return Ok(answer.critical_groups.into_iter().map(Into::into).collect()),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        Err(first_error.expect("a client has an endpoint"))
    }

    /// Transfers leadership to the voter `to`, or to the most up-to-date voter if `None`. Returns the new
    /// leader.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the leader rejects the change.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives. After an unknown outcome, check [`status`](Self::status).
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<NodeAddress> {
        let request = v1::TransferLeaderRequest { to: to.unwrap_or(0) };
        let answer = self.client.call_slow(request).await?;
        match answer.leader {
            Some(leader) => Ok(leader.into()),
            // The node names no leader if it has not learned of another one within two seconds.
            None => Ok(self.status().await?.leader.unwrap_or_default()),
        }
    }

    /// Writes a snapshot on the node at `endpoint` (`host:port`), and returns
    /// the last log index that it contains.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the node rejects the request.
    /// [`Unreachable`](crate::Error::Unreachable) if it does not respond within the client's timeout; a
    /// snapshot that has started still completes.
    pub async fn snapshot(&self, endpoint: &str) -> Result<u64> {
        let caller = &self.client.caller;
        let answer = caller
            .call_node(bare(endpoint), v1::SnapshotRequest {}, self.client.timeout())
            .await?;
        Ok(answer.snapshot_index)
    }

    /// Returns the resource usage of the node at `endpoint` (`host:port`).
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) if the node cannot measure its usage.
    /// [`Unreachable`](crate::Error::Unreachable) if it does not respond within the client's timeout.
    pub async fn usage_of(&self, endpoint: &str) -> Result<Usage> {
        let caller = &self.client.caller;
        let answer = caller
            .call_node(bare(endpoint), v1::UsageRequest {}, self.client.timeout())
            .await?;
        Ok(answer.into())
    }
}

impl From<v1::StatusResponse> for NodeDetails {
    fn from(mut wire: v1::StatusResponse) -> Self {
        Self {
            machine_version: wire.machine_version,
            machine_version_max: wire.machine_version_max,
            last_log_term: wire.last_log_term,
            diverged: wire.diverged.take(),
            not_ready: wire.not_ready.take(),
            alarm: wire.alarm.take(),
            catching_up: wire.catching_up.take(),
            findings: wire.findings.drain(..).map(Into::into).collect(),
            zone: given(std::mem::take(&mut wire.zone)),
            zone_risks: wire.zone_risks.drain(..).map(Into::into).collect(),
            standbys: wire.standbys.drain(..).map(Into::into).collect(),
            switching_to_node_ids: std::mem::take(&mut wire.switching_to_node_ids),
            status: wire.into(),
        }
    }
}

from_wire! {
    StatusResponse => NodeStatus {
        cluster_id, node_id, role, term, leader, last_log_index, committed_index, applied_index, snapshot_index, purged_index,
        state_index, state_hash, cluster_time_ms, log_bytes, disk_bytes, version, uptime = uptime_ms, members,
        quorum_ack_age = quorum_ack_age_ms, disk
    }
    NodeFinding => NodeFinding { kind, problem, repair }
    CriticalGroup => CriticalGroup { shard, problem }
    DiskUse => DiskUse { part, disk_bytes, live_bytes }
    UsageResponse => Usage { cpu = cpu_ms, written_bytes, resident_bytes, resident_peak_bytes }
    Member => Member { node_id, name, client_address, peer_address, voter, matched_index, leader }
    NodeAddress => NodeAddress { node_id, client_address }
}

/// The members at whose advertised address another member answers, as behind a load balancer. Each is listed by its peer address.
fn hidden_members(answers: &[(String, Result<NodeDetails>)]) -> Vec<(String, Result<NodeDetails>)> {
    let answering = answers
        .iter()
        .filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)));
    let latest = answering
        .clone()
        .max_by_key(|(_, node)| (node.last_log_term, node.last_log_index));
    let members = latest.map_or(&[][..], |(_, node)| &node.members);
    let silent = members
        .iter()
        .filter(|member| answering.clone().all(|(_, node)| node.node_id != member.node_id));
    let hidden = silent.filter_map(|member| {
        let (_, node) = answering.clone().find(|(address, _)| bare(address) == bare(&member.client_address))?;
        // A member with the same peer address is its replacement.
        let other = members.iter().find(|other| other.node_id == node.node_id && other.peer_address != member.peer_address)?;
        let cause = format!(
            "node {} cannot be asked, because its advertised address {} leads to node {}; it may be down. Advertise an address of \
             its own, or add one to the endpoints",
            member.name, member.client_address, other.name
        );
        let error = Error::Unreachable {
            who: CallTarget::Any,
            cause,
            request_id: None,
        };
        Some((member.peer_address.clone(), Err(error)))
    });
    hidden.collect()
}
