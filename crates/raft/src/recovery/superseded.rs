//! Tells the nodes of a cluster that a recovery has replaced it. A survivor takes the new cluster id. Any other node stops, so
//! that it confirms no messages which nobody would consume.
//!
//! The new cluster names the old one in every `Hello` response, which the old nodes get when they call their former member.
//! Its leader also calls their addresses, because that member may have been replaced since.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_core::StateMachine;
use quorate_core::ids::NodeId;
use quorate_proto::internal as wire;
use tokio::time::Instant;

use crate::error::Failure;
use crate::machine::state_machine::members;
use crate::members::bootstrap::ANSWER_WITHIN;
use crate::members::identity::ClusterId;
use crate::members::membership::Membership;
use crate::network::pool::{ChannelKind, Pool};

/// As often as the monitor calls a member, so that an empty node hears of the cluster before it forms one.
const CALL_EVERY: Duration = Duration::from_secs(1);
/// A superseded node goes on for at most this long, to tell its successor of itself.
const LAST_CALL_WITHIN: Duration = Duration::from_millis(300);
/// A former member is remembered for this long after its last call.
const FORMER_MEMBER_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const FORMER_MEMBERS_MAX: usize = 64;

/// A node that has run with data of this cluster, or of one that this has superseded, and is no member.
#[derive(Clone, Debug)]
pub struct FormerMember {
    /// Its id.
    pub node: NodeId,
    /// Its peer address.
    pub address: String,
    /// Its root is of a superseded cluster.
    pub is_superseded: bool,
    heard_at: Instant,
}

/// By node id.
pub(crate) type FormerMembers = BTreeMap<u64, FormerMember>;

impl Membership {
    /// The clusters that this root has superseded, and their successor if there are any.
    pub(crate) fn succession(
        &self,
        state: &StateMachine,
    ) -> (Vec<wire::Superseded>, Option<wire::Successor>) {
        let all = state.sites().superseded.iter().map(|old| wire::Superseded {
            cluster_id: old.cluster.to_vec().into(),
            index: old.index,
            by: old.by.0,
        });
        let all = Vec::from_iter(all);
        let successor = (!all.is_empty()).then(|| wire::Successor {
            cluster_id: self.identity.envelope(0).cluster_id,
            members: members(&self.effective()).into_keys().collect(),
            peer_address: self.identity.member.peer_address.clone(),
        });
        (all, successor)
    }

    /// If this node's cluster is among these, it joins the successor or stops. It joins only as a member that has applied no entry
    /// which the successor lacks. A node that the cluster had removed, as for a drill, supersedes nothing.
    pub(crate) async fn follow_successor(
        &self,
        clusters: &[wire::Superseded],
        successor: Option<&wire::Successor>,
    ) {
        let (own_id, node_id) = (self.identity.cluster(), self.identity.node_id);
        let is_own = |it: &&wire::Superseded| own_id.is_some_and(|id| id[..] == it.cluster_id);
        let applied = self.state.applied().map_or(0, |id| id.index);
        let superseded = match (clusters.iter().find(is_own), successor) {
            (Some(own), Some(successor)) if successor.members.contains(&node_id) && applied <= own.index => {
                if let Ok(id) = successor.cluster_id[..].try_into() {
                    // A failed write stops the node.
                    let _ = self.identity.replace(own_id, ClusterId(id)).await;
                }
                return;
            }
            (Some(own), _) => Some(own),
            // This node has begun a recovery, and one of its members has continued without it.
            (None, Some(other))
                if !other.members.contains(&node_id) && !self.identity.is_own_cluster(&other.cluster_id) =>
            {
                clusters.iter().rfind(|it| self.has_superseded_otherwise(it))
            }
            (None, _) => None,
        };
        if let Some(superseded) =
            superseded.filter(|it| self.effective().membership().get_node(&it.by).is_some())
        {
            if let Some(successor) = successor {
                Box::pin(self.report_to(&successor.peer_address)).await;
            }
            self.state
                .forked
                .send_replace(Some(Failure::Superseded(superseded.index)));
        }
    }

    /// Whether this cluster was recovered from the same one, but by another node.
    fn has_superseded_otherwise(&self, old: &wire::Superseded) -> bool {
        let state = self.state.broker.read();
        (state.sites().superseded.iter()).any(|own| own.cluster[..] == old.cluster_id && own.by.0 != old.by)
    }

    /// The successor names this node's copy once it has heard from it, and may have given up its own call.
    async fn report_to(&self, address: &str) {
        let request = wire::HelloRequest {
            envelope: Some(self.identity.envelope(0)),
            peer_address: self.identity.member.peer_address.clone(),
            superseded: self.succession(&self.state.broker.read()).0,
            successor: None,
        };
        if let Some(mut client) = self.pool.client(None, address, ChannelKind::Forward) {
            drop(tokio::time::timeout(LAST_CALL_WITHIN, client.hello(request)).await);
        }
    }

    /// At a start: one of the standbys may have been promoted while this node was down.
    pub(crate) async fn ask_standbys(&self) {
        // openraft publishes its membership before it answers a call. The state may not list the standbys yet.
        let _ = self.raft.is_initialized().await;
        let membership = self.effective();
        let mut members = members(&membership);
        members
            .retain(|id, _| *id != self.identity.node_id && membership.voter_ids().all(|voter| voter != *id));
        join_all(
            members
                .iter()
                .map(|(id, it)| self.ask(*id, Some(*id), &it.peer_address)),
        )
        .await;
    }

    /// Calls the nodes that may still run a superseded cluster, while this node leads or has retired secrets.
    ///
    /// These are the addresses of such clusters that no member has now, and the learners, which may be survivors that do not know
    /// this node. They may have been down while this cluster got its secret, so the calls are `lenient`.
    pub(crate) async fn tell_superseded(self, lenient: Option<Pool>) {
        let pool = lenient.as_ref().unwrap_or(&self.pool);
        loop {
            join(self.tell_once(pool), tokio::time::sleep(CALL_EVERY)).await;
        }
    }

    async fn tell_once(&self, pool: &Pool) {
        // The leader may have joined after a change of the secret.
        if self.lead().is_err() && !(pool.transport().has_retired_secrets() && self.leader().is_some()) {
            return;
        }
        let membership = self.effective();
        let ((superseded, successor), mut addresses) = {
            let state = self.state.broker.read();
            let addresses = state
                .sites()
                .superseded
                .iter()
                .flat_map(|old| old.addresses.clone());
            (self.succession(&state), Vec::from_iter(addresses))
        };
        if successor.is_none() {
            return;
        }
        let members = members(&membership);
        addresses.retain(|address| members.values().all(|it| it.peer_address != *address));
        let learners =
            (members.into_iter()).filter(|(id, _)| membership.voter_ids().all(|voter| voter != *id));
        addresses.extend(learners.map(|(_, it)| it.peer_address));
        // Without the caller's address, so that an emptied node there does not ask to join.
        let request = wire::HelloRequest {
            superseded,
            successor,
            ..wire::HelloRequest::default()
        };
        let calls = addresses.iter().map(async |address| {
            let mut client = pool.client(None, address, ChannelKind::Forward)?;
            let hello = tokio::time::timeout(ANSWER_WITHIN, client.hello(request.clone())).await;
            let hello = hello.ok()?.ok()?.into_inner();
            self.note_former_member(hello.node?.node_id, address, &hello.cluster_id, &hello.superseded);
            Some(())
        });
        join_all(calls).await;
    }

    /// Takes note of a node that has called or answered, if it is a [`FormerMember`]. Its cluster has superseded these.
    pub(crate) fn note_former_member(
        &self,
        node: u64,
        address: &str,
        cluster: &[u8],
        superseded: &[wire::Superseded],
    ) {
        if address.is_empty() || self.effective().membership().get_node(&node).is_some() {
            return;
        }
        let is_superseded = (cluster.try_into()).is_ok_and(|id| self.state.broker.read().has_superseded(id))
            || superseded.iter().any(|old| self.has_superseded_otherwise(old));
        let mut known = self.state.former_members.lock();
        if (is_superseded || self.identity.is_own_cluster(cluster))
            && (known.len() < FORMER_MEMBERS_MAX || known.contains_key(&node))
        {
            let former = FormerMember {
                node: NodeId(node),
                address: address.to_owned(),
                is_superseded,
                heard_at: Instant::now(),
            };
            known.insert(node, former);
        }
    }

    /// One is forgotten when a member has its address, because its directory has been emptied then.
    pub(crate) fn former_members(&self) -> Vec<FormerMember> {
        let (members, mut known) = (members(&self.effective()), self.state.former_members.lock());
        known.retain(|_, it| {
            it.heard_at.elapsed() < FORMER_MEMBER_AGE_MAX
                && members.values().all(|member| member.peer_address != it.address)
        });
        known.values().cloned().collect()
    }
}
