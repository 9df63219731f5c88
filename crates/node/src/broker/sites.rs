//! An operator's calls for zones, standbys and switches.

use futures_util::future::BoxFuture;
use quorate_core::access::Role;
use quorate_core::ids::NodeId;

use super::Broker;
use crate::access::MembershipChange;
use crate::common::error::BrokerError;
use crate::controllers::sites::SitesView;

impl Broker {
    /// Zones and standbys, as this node knows them.
    #[must_use]
    pub fn sites(&self) -> SitesView {
        self.services.sites.sites()
    }

    /// Refuses a request for messages that this node would otherwise pass to the leader.
    pub fn check_not_standby(&self) -> Result<(), BrokerError> {
        match self.groups().is_standby() {
            true => Err(BrokerError::Standby),
            false => Ok(()),
        }
    }

    /// Adds the node at a peer address as a standby, and waits until it has caught up in the root and in every shard that has a
    /// leader.
    #[inline(never)]
    pub fn add_standby<'a>(&'a self, peer_address: &'a str) -> BoxFuture<'a, MembershipChange<NodeId>> {
        Box::pin(async move {
            let add = self.services.sites.add(peer_address);
            self.requester
                .login()
                .change_members(&format!("add the standby at {peer_address}"), add)
                .await
        })
    }

    /// Begins to make these members the voters, and all others standbys. Unless it is forced, they must be able to serve all that
    /// is served now. Leader only.
    #[inline(never)]
    pub fn switch_voters(
        &self,
        nodes: Vec<NodeId>,
        is_forced: bool,
    ) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            let what = format!(
                "switch to the nodes {:?}",
                Vec::from_iter(nodes.iter().map(|it| it.0))
            );
            let begin = async {
                self.requester.rights_on_leader()?.role(Role::Admin)?;
                self.services
                    .sites
                    .begin_switch(&self.requester, &nodes, is_forced)
                    .await
            };
            self.audited(&what, begin).await
        })
    }
}
