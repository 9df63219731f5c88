//! Tracks members whose addresses have changed.
//!
//! If a member does not respond at its known peer address, this node probes the addresses in its peer list
//! and the one that the member announced in its own `Hello`. An address is accepted only if the response has
//! the member's node id and this cluster's id, and the member has moved: a stale name leads to it too. This needs no leader, so all nodes may move at once. The
//! leader then writes the new peer address, and any new name or client address, into the membership.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use openraft::ChangeMembers;

use crate::machine::state_machine::members;
use crate::members::membership::Membership;
use crate::members::survey::{Peer, Survey};
use crate::types::Member;

pub(crate) struct Addresses {
    cluster: Membership,
    peer_list: Vec<String>,
    /// The peer addresses in the membership at the last round.
    recorded: BTreeMap<u64, String>,
}

impl Addresses {
    pub(crate) fn new(cluster: Membership, peer_list: Vec<String>) -> Self {
        Self {
            cluster,
            peer_list,
            recorded: BTreeMap::new(),
        }
    }

    pub(crate) async fn update(&mut self, survey: &Survey) {
        for Peer { id, member, .. } in &survey.peers {
            let before = self.recorded.insert(*id, member.peer_address.clone());
            if before.is_some_and(|before| before != member.peer_address) {
                // A running replication stream still has its original address.
                self.cluster.pool.set_address(*id, &member.peer_address);
            }
        }
        let silent = survey.peers.iter().filter(|peer| peer.hello.is_none());
        join_all(silent.map(|peer| self.look_for(peer, survey))).await;
        self.record_changes(survey).await;
    }

    async fn look_for(&self, peer: &Peer, survey: &Survey) {
        let Membership { pool, identity, .. } = &self.cluster;
        let current = self.address_of(peer);
        let mut candidates: BTreeSet<String> = self.peer_list.iter().cloned().collect();
        candidates.insert(peer.member.peer_address.clone());
        candidates.extend(pool.announced(peer.id));
        candidates.remove(&current);
        candidates.remove(&identity.member.peer_address);
        for other in survey.peers.iter().filter(|other| other.hello.is_some()) {
            candidates.remove(&self.address_of(other));
        }

        let asked = candidates
            .iter()
            .map(|address| self.cluster.ask(peer.id, None, address));
        let answers = join_all(asked).await;
        let found = candidates.iter().zip(answers).find(|(address, hello)| {
            let advertised = hello.as_ref().and_then(|hello| hello.node.as_ref());
            advertised.is_some_and(|node| self.is_address_of(peer, address, &node.peer_address))
        });
        // It may have started again since the survey, and answer under several names.
        if let Some((address, _)) = found
            && self.cluster.ask(peer.id, Some(peer.id), &current).await.is_none()
        {
            tracing::info!(
                node = peer.id,
                from = current,
                to = address,
                "a member has a new peer address"
            );
            pool.set_address(peer.id, address);
        }
    }

    /// Whether an address at which a member has answered is its own. A peer list may spell an address otherwise than the
    /// member advertises it.
    fn is_address_of(&self, peer: &Peer, address: &str, advertised: &str) -> bool {
        let recorded = &peer.member.peer_address;
        let members = members(&self.cluster.effective());
        let is_taken = members.values().any(|member| member.peer_address == address);
        address == advertised || address == recorded || (advertised != recorded && !is_taken)
    }

    /// Where it is dialled.
    fn address_of(&self, peer: &Peer) -> String {
        let found = self.cluster.pool.address(peer.id);
        found.unwrap_or_else(|| peer.member.peer_address.clone())
    }

    async fn record_changes(&self, survey: &Survey) {
        let Ok(membership) = self.cluster.lead() else {
            return;
        };
        let recorded = members(&membership);
        let identity = &self.cluster.identity;
        let mut current = BTreeMap::new();

        let answers = || {
            survey
                .peers
                .iter()
                .filter_map(|peer| Some((peer, peer.hello.as_ref()?)))
        };
        for (peer, hello) in answers() {
            let node = hello.node.clone().unwrap_or_default();
            let member = Member {
                name: node.name,
                client_address: node.client_address,
                peer_address: self.address_of(peer),
            };
            current.insert(peer.id, member);
        }
        if let Some(own) = recorded.get(&identity.node_id) {
            // Only the other nodes know which address reaches this node.
            let mut found_at = answers().map(|(_, hello)| &hello.sender_found_at);
            let peer_address = match found_at.find(|address| !address.is_empty()) {
                Some(address) => address,
                None if recorded.len() == 1 => &identity.member.peer_address,
                None => &own.peer_address,
            };
            let member = Member {
                peer_address: peer_address.clone(),
                ..identity.member.clone()
            };
            current.insert(identity.node_id, member);
        }

        current.retain(|id, member| recorded.get(id).is_some_and(|known| known != member));
        if current.is_empty() || membership.membership().get_joint_config().len() > 1 {
            return;
        }
        tracing::info!(members = ?current, "recording new addresses");
        let change = ChangeMembers::SetNodes(current);
        if let Err(error) = self.cluster.change(change, *membership.log_id()).await {
            tracing::warn!(%error, "record new addresses");
        }
    }
}
