//! Stops the nodes of a cluster that a recovery has replaced, so that they confirm no messages which nobody would consume.
//!
//! The new cluster names the old one in every `Hello` response, which the old nodes get when they call their former member.
//! Its leader also calls their addresses, because that member may have been replaced since.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::Broker;
use quorate_proto::internal as wire;

use crate::bootstrap::ANSWER_WITHIN;
use crate::error::Failure;
use crate::membership::Membership;
use crate::network::pool::ChannelKind;
use crate::state_machine::members;

const CALL_EVERY: Duration = Duration::from_secs(2);

/// The clusters that a root has superseded.
pub(crate) fn listed(state: &Broker) -> Vec<wire::Superseded> {
    let all = state.sites().superseded.iter().map(|old| wire::Superseded {
        cluster_id: old.cluster.to_vec().into(),
        index: old.index,
        by: old.by.0,
    });
    all.collect()
}

impl Membership {
    /// Stops this node if its cluster is among these. A node that the cluster had removed, as for a drill, supersedes nothing.
    pub(crate) fn stop_if_superseded(&self, clusters: &[wire::Superseded]) {
        if let Some(own) = clusters
            .iter()
            .find(|it| self.identity.is_own_cluster(&it.cluster_id))
            && self.effective().membership().get_node(&own.by).is_some()
        {
            self.state
                .forked
                .send_replace(Some(Failure::Superseded(own.index)));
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

    /// While this node leads, calls the addresses of superseded clusters that no member has now.
    pub(crate) async fn tell_superseded(self) {
        loop {
            tokio::time::sleep(CALL_EVERY).await;
            let Ok(membership) = self.lead() else { continue };
            let (superseded, mut addresses) = {
                let state = self.state.broker.read();
                let addresses = state
                    .sites()
                    .superseded
                    .iter()
                    .flat_map(|old| old.addresses.clone());
                (listed(&state), Vec::from_iter(addresses))
            };
            let members = members(&membership);
            addresses.retain(|address| members.values().all(|it| it.peer_address != *address));
            // Without the caller's address, so that an emptied node there does not ask to join.
            let request = wire::HelloRequest {
                superseded,
                ..wire::HelloRequest::default()
            };
            let calls = addresses.iter().map(async |address| {
                let mut client = self.pool.client(None, address, ChannelKind::Forward)?;
                tokio::time::timeout(ANSWER_WITHIN, client.hello(request.clone()))
                    .await
                    .ok()
            });
            join_all(calls).await;
        }
    }
}
