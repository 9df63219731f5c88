//! Cluster formation: how a node becomes a member.
//!
//! A node that has a log simply starts. A node without one polls the addresses in its peer list with `Hello`:
//!
//! - If all respond, none has a log, and all have seen the same set of node ids, the node with the lowest id
//!   generates the cluster id and initializes the whole set as voters. The others take the cluster id from
//!   the first Raft message of a node that they have seen.
//! - If one of them belongs to a cluster, this node waits. If it is not a member of that cluster, it logs
//!   what the operator has to do, or with `auto_join` asks the leader to add it. It does not vote meanwhile, because no node
//!   requests its vote.
//! - If the list is empty, the node waits to be added.
//! - The list may name only a part of a cluster, such as one site, whose nodes have all lost their data. The other members
//!   call those addresses once a second, so a node listens for them first, and then waits to be added. If they start later,
//!   `second_cluster` detects the mistake. A recovered cluster calls its lost nodes too. Only a standalone node ignores that.
//!
//! The nodes must agree on the set, because otherwise two nodes with different lists could each have the
//! lowest id and form two clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use quorate_proto::internal as wire;
use tonic::Code;

use crate::config::Config;
use crate::machine::state_machine::Shared;
use crate::members::identity::{ClusterId, Identity};
use crate::network::pool::{ChannelKind, Pool};
use crate::types::{Member, Raft};

/// The peers that this node has seen, as reported in its `Hello` responses.
#[derive(Clone, Default)]
pub(crate) struct SeenPeers {
    /// Ids that answered, this node's included.
    pub(crate) ids: BTreeSet<u64>,
    /// Nodes in the list, this one included.
    pub(crate) peers: u32,
    /// The address of the last caller that is a member of a cluster, and not of this node's.
    pub(crate) caller: Option<String>,
    /// The address of a recovered cluster that calls this one because a lost node had it.
    pub(crate) successor: Option<String>,
}

const ASK_EVERY: Duration = Duration::from_millis(100);
pub(crate) const ANSWER_WITHIN: Duration = Duration::from_millis(1_000);
/// The pause after a request to join has failed.
const JOIN_PAUSE: Duration = Duration::from_millis(500);
/// How long a new standalone node listens for an existing cluster: longer than a round of its members' monitors.
const LISTEN_FOR: Duration = Duration::from_millis(1_300);

pub(crate) struct Bootstrap {
    pub(crate) identity: Arc<Identity>,
    pub(crate) raft: Raft,
    pub(crate) pool: Pool,
    pub(crate) seen: Arc<Mutex<SeenPeers>>,
    pub(crate) state: Arc<Shared>,
    pub(crate) config: Config,
}

impl Bootstrap {
    /// Runs until the node is a member of a cluster, and with `auto_join` until it is a voter or a standby.
    pub(crate) async fn run(self) {
        if self.config.peers.is_empty() && !self.is_member() {
            tracing::info!(
                node = self.identity.node_id,
                "no peers are configured: waiting to be added with `quorate cluster add {}`",
                self.identity.member.peer_address
            );
        }
        if !self.config.peers.is_empty() && !self.is_member() {
            tokio::time::sleep(LISTEN_FOR).await;
        }
        let mut said = String::new();
        while !self.is_member() || (self.config.auto_join && !self.is_voter() && !self.is_standby()) {
            if !self.config.peers.is_empty() {
                let state = self.look_around().await;
                if said != state {
                    tracing::info!(node = self.identity.node_id, "{state}");
                    said = state;
                }
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        // Later requests are judged by the cluster id alone.
        self.seen.lock().ids.clear();
    }

    fn is_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.voter_ids();
        voters.any(|id| id == self.identity.node_id)
    }

    fn is_standby(&self) -> bool {
        let own = quorate_core::ids::NodeId(self.identity.node_id);
        self.state.broker.read().sites().standbys.contains(&own)
    }

    fn is_member(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().next().is_some()
    }

    /// Polls the peers once. Returns a description of what this node is waiting for.
    async fn look_around(&self) -> String {
        let SeenPeers {
            caller, successor, ..
        } = self.seen.lock().clone();
        let successor = successor.filter(|_| caller.is_none() && !self.config.is_standalone);
        let mut called_by = None;
        if let Some(address) = caller.or(successor) {
            called_by = Some((
                address.clone(),
                hello(&self.pool, &self.identity, None, &address).await,
            ));
        }
        let asked = self.config.peers.iter().map(|address| async move {
            (
                address.clone(),
                hello(&self.pool, &self.identity, None, address).await,
            )
        });
        let mut found = BTreeMap::new();
        let mut silent = Vec::new();
        for (address, answer) in join_all(asked).await {
            match answer {
                Ok(hello) => {
                    let id = hello.node.as_ref().map_or(0, |node| node.node_id);
                    found.insert(id, (address, hello));
                }
                Err(_) => silent.push(address),
            }
        }
        // Two names that lead to one node may be stale.
        if found.len() + silent.len() < self.config.peers.len() {
            for address in &self.config.peers {
                self.pool.disconnect(None, address);
            }
        }
        let own = self.identity.node_id;
        let mut ids: BTreeSet<u64> = found.keys().copied().collect();
        ids.insert(own);
        let listed = found.contains_key(&own);
        // An own address that does not answer to itself counts twice, and is found out below.
        let peers = self.config.peers.len() + usize::from(!listed);
        // While a cluster calls this node, no other node may count it in for a new one.
        let refused_member = self.pool.transport().refused_member();
        let is_called = refused_member.is_some()
            || (called_by.as_ref())
                .is_some_and(|(_, hello)| hello.as_ref().map_or(true, |it| it.initialized));
        {
            let mut seen = self.seen.lock();
            seen.ids = if is_called { BTreeSet::new() } else { ids.clone() };
            seen.peers = u32::try_from(peers).unwrap_or(u32::MAX);
        }
        self.identity.trust(found.keys().copied());

        let callers = called_by
            .iter()
            .filter_map(|(address, hello)| Some((address, hello.as_ref().ok()?)));
        let others = found.iter().filter(|(id, _)| **id != own);
        let answers = others.clone().map(|(_, (address, hello))| (address, hello));
        let older = answers.chain(callers).filter(|(_, hello)| hello.initialized);
        let older = Vec::from_iter(older.map(|(address, _)| address));
        if !older.is_empty() || self.is_member() {
            let listed_as = found.get(&own).map(|(address, _)| address);
            return self.meet(&older, listed_as, &ids).await;
        }
        if let Some((address, Err(_))) = &called_by {
            return format!(
                "waiting for an answer from {address}, whose cluster had a member at this address"
            );
        }
        if let Some(address) = refused_member {
            return format!(
                "forming no cluster, because the node at {address} belongs to one and calls this address without this node's \
                 secret: give this node that cluster's secret and its members as peers, or else stop that node"
            );
        }
        if !silent.is_empty() {
            return format!("waiting for an answer from {}", silent.join(", "));
        }
        for (_, (address, hello)) in others.clone() {
            let theirs: BTreeSet<u64> = hello.seen.iter().copied().collect();
            if theirs != ids {
                return format!(
                    "waiting for {address} to see the same peers as this node (or its list differs)"
                );
            }
        }
        // A node that generated a cluster id before a crash continues as the founder; otherwise the lowest id
        // is.
        let drew = others
            .filter(|(_, (_, hello))| !hello.cluster_id.is_empty())
            .map(|(id, _)| *id);
        let drew: BTreeSet<u64> = drew.chain(self.identity.cluster().map(|_| own)).collect();
        let founder = drew.first().or(ids.first()).copied();
        if founder != Some(own) {
            return format!("waiting for node {} to form the cluster", founder.unwrap_or(0));
        }
        self.form(&found).await
    }

    async fn form(&self, found: &BTreeMap<u64, (String, wire::HelloResponse)>) -> String {
        let mut members: BTreeMap<u64, Member> = found
            .iter()
            .map(|(id, (address, hello))| {
                let node = hello.node.clone().unwrap_or_default();
                let (name, client_address) = (node.name, node.client_address);
                (
                    *id,
                    Member {
                        name,
                        client_address,
                        peer_address: address.clone(),
                    },
                )
            })
            .collect();
        members
            .entry(self.identity.node_id)
            .or_insert_with(|| self.identity.member.clone());
        if self.identity.cluster().is_none()
            && let Err(error) = self.identity.adopt(ClusterId(rand::random())).await
        {
            return format!("forming the cluster: {}", error.message());
        }
        let count = members.len();
        match self.raft.initialize(members).await {
            Ok(()) => format!("formed a cluster of {count} nodes"),
            Err(error) => format!("forming the cluster: {error}"),
        }
    }

    /// These peers belong to a cluster already. `listed_as` is the entry of the peer list at which this node answered, and `peers` are
    /// the ids of all that did.
    async fn meet(&self, addresses: &[&String], listed_as: Option<&String>, peers: &BTreeSet<u64>) -> String {
        let asked = addresses
            .iter()
            .map(|address| join_info(&self.pool, self.identity.envelope(0), None, address));
        let infos = join_all(asked).await.into_iter().flatten();
        let Some(info) = infos.max_by_key(|info| (info.membership_index, info.leader != 0)) else {
            return "waiting for an answer from a member".to_owned();
        };
        self.identity
            .trust(info.members.iter().map(|member| member.node_id));
        let own = self.identity.node_id;
        let listed = info.members.iter().find(|member| member.node_id == own);
        // A node whose peer list names no voter is in another site, where it must not vote. One that replaces a member gets its role.
        let is_here = |it: &wire::PeerNode| {
            [Some(&self.identity.member.peer_address), listed_as].contains(&Some(&it.peer_address))
        };
        let joins = self.config.auto_join
            && (info.members.iter()).any(|it| is_here(it) || it.voter && peers.contains(&it.node_id));
        if info.members.is_empty() || listed.is_some_and(|member| member.voter || !joins) {
            return "waiting for the leader to send the log".to_owned();
        }
        // The list may spell this node's address otherwise than it advertises it. But the stale name of another member leads
        // here too, and that member must not be replaced.
        let this = &self.identity.member;
        let is_predecessor =
            |it: &&wire::PeerNode| it.name == this.name && Some(&it.peer_address) == listed_as;
        let predecessor = info.members.iter().find(is_predecessor);
        let here = predecessor.map_or(&this.peer_address, |member| &member.peer_address);
        let cluster = String::from_iter(info.cluster_id.iter().map(|byte| format!("{byte:02x}")));
        if joins {
            return match self.join(&info, here).await {
                Ok(()) => format!("joined cluster {cluster}"),
                Err(why) => {
                    tokio::time::sleep(JOIN_PAUSE).await;
                    format!("waiting to join cluster {cluster}: {why}")
                }
            };
        }
        let mut text = format!(
            "cluster {cluster} exists and this node ({own}) is not a member of it: add it with `quorate cluster add \
             {here}` (with --standby in a standby site)"
        );
        if let Some(old) = info.members.iter().find(|member| member.peer_address == *here) {
            text += &format!(
                "; it then replaces node {}, which had this address and whose data is gone",
                old.node_id
            );
        }
        text
    }

    /// Asks the leader to add this node. The call lasts as long as catching up; keepalives end it if the leader is lost.
    async fn join(&self, info: &wire::JoinInfoResponse, here: &str) -> Result<(), String> {
        let leader = info.members.iter().find(|member| member.node_id == info.leader);
        let leader = leader.ok_or("it has no leader")?;
        let client = self
            .pool
            .client(Some(leader.node_id), &leader.peer_address, ChannelKind::Forward);
        let request = wire::JoinRequest {
            envelope: Some(self.identity.envelope(leader.node_id)),
            peer_address: here.to_owned(),
        };
        match client
            .ok_or("its leader has no valid address")?
            .join(request)
            .await
        {
            Ok(_) => Ok(()),
            Err(status) => {
                self.pool.disconnect(Some(leader.node_id), &leader.peer_address);
                Err(status.message().to_owned())
            }
        }
    }
}

/// Sends `Hello` to an address, and announces this node's.
pub(crate) async fn hello(
    pool: &Pool,
    identity: &Identity,
    node: Option<u64>,
    address: &str,
) -> Result<wire::HelloResponse, String> {
    let own_address = identity.member.peer_address.clone();
    hello_with(
        pool,
        identity.envelope(0),
        own_address,
        node,
        address,
        ANSWER_WITHIN,
    )
    .await
}

/// Sends `Hello` to the group that the envelope names, and waits for at least `within`.
pub(crate) async fn hello_with(
    pool: &Pool,
    envelope: wire::Envelope,
    peer_address: String,
    node: Option<u64>,
    address: &str,
    within: Duration,
) -> Result<wire::HelloResponse, String> {
    let mut client = pool
        .client(node, address, ChannelKind::Forward)
        .ok_or_else(|| format!("{address:?} is not an address"))?;
    let request = wire::HelloRequest {
        envelope: Some(envelope),
        peer_address,
        ..wire::HelloRequest::default()
    };
    let call = async move { client.hello(request).await };
    match pool.link(node, address).answer.wait(within, call).await {
        Err(limit) => Err(format!("no answer from {address} within {limit:.1?}")),
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            Err(format!("{address} is not a peer port"))
        }
        Ok(Err(status)) => Err(format!("{address}: {}", status.message())),
        Ok(Ok(response)) => {
            let response = response.into_inner();
            match &response.node {
                Some(node) if node.node_id != 0 => Ok(response),
                _ => Err(format!("{address} answered without a node id")),
            }
        }
    }
}

/// Asks an address what it knows of its cluster.
pub(crate) async fn join_info(
    pool: &Pool,
    envelope: wire::Envelope,
    node: Option<u64>,
    address: &str,
) -> Result<wire::JoinInfoResponse, String> {
    let mut client = pool
        .client(node, address, ChannelKind::Forward)
        .ok_or_else(|| format!("{address:?} is not an address"))?;
    let request = wire::JoinInfoRequest {
        envelope: Some(envelope),
    };
    let call = async move { client.join_info(request).await };
    match pool.link(node, address).answer.wait(ANSWER_WITHIN, call).await {
        Err(_) => Err(format!("no answer from {address}")),
        Ok(response) => response
            .map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned()),
    }
}
