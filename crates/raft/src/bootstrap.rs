//! Cluster formation: how a node becomes a member.
//!
//! A node that has a log simply starts. A node without one polls the addresses in its peer list with `Hello`:
//!
//! - If all respond, none has a log, and all have seen the same set of node ids, the node with the lowest id
//!   generates the cluster id and initializes the whole set as voters. The others take the cluster id from
//!   the first Raft message of a node that they have seen.
//! - If one of them belongs to a cluster, this node waits. If it is not a member of that cluster, it logs
//!   what the operator has to do. It does not vote meanwhile, because no node requests its vote.
//! - If the list is empty, the node waits to be added.
//! - A standalone node may replace the first member of a cluster that has grown since. The members of that cluster call
//!   its address once a second, so it listens for them first, and then waits to be added. If they start later,
//!   `second_cluster` detects the mistake.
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

use crate::config::Config;
use crate::identity::{ClusterId, Identity};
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
}

const ASK_EVERY: Duration = Duration::from_millis(100);
const ANSWER_WITHIN: Duration = Duration::from_millis(1_000);
/// How long a new standalone node listens for an existing cluster: longer than a round of its members' monitors.
const LISTEN_FOR: Duration = Duration::from_millis(1_300);

pub(crate) struct Bootstrap {
    pub(crate) identity: Arc<Identity>,
    pub(crate) raft: Raft,
    pub(crate) pool: Pool,
    pub(crate) seen: Arc<Mutex<SeenPeers>>,
    pub(crate) config: Config,
}

impl Bootstrap {
    /// Runs until the node is a member of a cluster.
    pub(crate) async fn run(self) {
        if self.config.peers.is_empty() && !self.is_member() {
            tracing::info!(
                node = self.identity.node_id,
                "no peers are configured: waiting to be added with `quorate cluster add {}`",
                self.identity.member.peer_address
            );
        }
        if self.config.is_standalone && !self.is_member() {
            tokio::time::sleep(LISTEN_FOR).await;
        }
        let mut said = String::new();
        while !self.is_member() {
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

    fn is_member(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().nodes().next().is_some()
    }

    /// Polls the peers once. Returns a description of what this node is waiting for.
    async fn look_around(&self) -> String {
        let caller = self.seen.lock().caller.clone();
        if let Some(address) = caller.filter(|_| self.config.is_standalone) {
            return match hello(&self.pool, &self.identity, None, &address, ANSWER_WITHIN).await {
                Ok(hello) => self.meet(&address, &hello).await,
                Err(_) => format!(
                    "waiting for an answer from {address}, whose cluster had a member at this address"
                ),
            };
        }
        let asked = self.config.peers.iter().map(|address| async move {
            (
                address.clone(),
                hello(&self.pool, &self.identity, None, address, ANSWER_WITHIN).await,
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
        let own = self.identity.node_id;
        let mut ids: BTreeSet<u64> = found.keys().copied().collect();
        ids.insert(own);
        let listed = found.contains_key(&own);
        // An own address that does not answer to itself counts twice, and is found out below.
        let peers = self.config.peers.len() + usize::from(!listed);
        {
            let mut seen = self.seen.lock();
            (seen.ids, seen.peers) = (ids.clone(), u32::try_from(peers).unwrap_or(u32::MAX));
        }
        self.identity.trust(found.keys().copied());

        let older = found.values().find(|(_, hello)| hello.initialized);
        if let Some((address, hello)) = older {
            return self.meet(address, hello).await;
        }
        if !silent.is_empty() {
            return format!("waiting for an answer from {}", silent.join(", "));
        }
        let others = found.iter().filter(|(id, _)| **id != own);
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

    /// A peer belongs to a cluster already.
    async fn meet(&self, address: &str, hello: &wire::HelloResponse) -> String {
        let Ok(info) = join_info(&self.pool, &self.identity, None, address).await else {
            return format!("waiting for an answer from {address}");
        };
        self.identity
            .trust(info.members.iter().map(|member| member.node_id));
        let own = self.identity.node_id;
        if info.members.is_empty() || info.members.iter().any(|member| member.node_id == own) {
            return "waiting for the leader to send the log".to_owned();
        }
        let here = &self.identity.member.peer_address;
        let cluster = hello
            .cluster_id
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>();
        let mut text = format!(
            "cluster {cluster} exists and this node ({own}) is not a member of it: add it with `quorate cluster add \
             {here}`"
        );
        if let Some(old) = info.members.iter().find(|member| member.peer_address == *here) {
            text += &format!(
                "; it then replaces node {}, which had this address and whose data is gone",
                old.node_id
            );
        }
        text
    }
}

/// Sends `Hello` to an address.
pub(crate) async fn hello(
    pool: &Pool,
    identity: &Identity,
    node: Option<u64>,
    address: &str,
    within: Duration,
) -> Result<wire::HelloResponse, String> {
    let mut client = pool
        .client(node, address, ChannelKind::Forward)
        .ok_or_else(|| format!("{address:?} is not an address"))?;
    let request = wire::HelloRequest {
        envelope: Some(identity.envelope(0)),
        peer_address: identity.member.peer_address.clone(),
    };
    match tokio::time::timeout(within, client.hello(request)).await {
        Err(_) => Err(format!("no answer from {address} within {within:?}")),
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
    identity: &Identity,
    node: Option<u64>,
    address: &str,
) -> Result<wire::JoinInfoResponse, String> {
    let mut client = pool
        .client(node, address, ChannelKind::Forward)
        .ok_or_else(|| format!("{address:?} is not an address"))?;
    let request = wire::JoinInfoRequest {
        envelope: Some(identity.envelope(0)),
    };
    match tokio::time::timeout(ANSWER_WITHIN, client.join_info(request)).await {
        Err(_) => Err(format!("no answer from {address}")),
        Ok(response) => response
            .map(tonic::Response::into_inner)
            .map_err(|status| status.message().to_owned()),
    }
}
