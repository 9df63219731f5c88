//! Exchanges the roles of voters and standbys, by membership changes that lose nothing.
//!
//! One entry of the root records the goal, and any later leader continues from there. In the root, the new voters are added, one
//! of them takes over, and it makes the old ones learners. The planner then moves the shards, as from nodes that leave.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use quorate_core::access::Role;
use quorate_core::ids::NodeId;
use quorate_core::sites::SiteChange;
use quorate_raft::MembershipError;

use super::command;
use crate::broker::Broker;
use crate::error::BrokerError;

impl Broker {
    /// Begins to make these members the voters, and all others standbys. Leader only.
    #[inline(never)]
    pub fn switch_voters(&self, nodes: Vec<NodeId>) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async move {
            let what = format!(
                "switch to the nodes {:?}",
                Vec::from_iter(nodes.iter().map(|it| it.0))
            );
            let begin = async {
                self.rights_on_leader()?.role(Role::Admin)?;
                let voters = BTreeSet::from_iter(nodes.iter().copied());
                if voters.len() < nodes.len() {
                    return Err(invalid(
                        "a node is named twice; name each new voter once".to_owned(),
                    ));
                }
                if voters.is_empty() || voters != BTreeSet::from_iter(self.active_nodes()) {
                    let silent = self.consensus().silent_among(&voters).await;
                    let silent = silent.map_err(|error| BrokerError::Internal(error.to_string()))?;
                    // No member answers a node that has lost its leadership meanwhile.
                    self.rights_on_leader()?;
                    self.wait_for_lags().await;
                    let standbys = self.check_switch(&voters, &silent)?;
                    self.propose(None, command(SiteChange::Switch { voters, standbys }))
                        .await?;
                }
                Ok(())
            };
            self.audited(&what, begin).await
        })
    }

    /// Returns the members that become standbys.
    fn check_switch(
        &self,
        voters: &BTreeSet<NodeId>,
        silent: &[NodeId],
    ) -> Result<BTreeSet<NodeId>, BrokerError> {
        let (members, standbys) = (self.status().members, self.standbys());
        if voters.is_empty() {
            return Err(invalid("name the new voters".to_owned()));
        }
        if let Some(joining) = members
            .iter()
            .find(|it| !it.voter && !it.standby && !self.active_nodes().contains(&it.node_id))
        {
            return Err(invalid(format!(
                "node {} is still joining; add it again, or remove it",
                joining.name
            )));
        }
        // Going back from a switch that does not end must not depend on the groups that it has stalled.
        let is_switching = self.look_at_root(|state| state.sites().switching_to.is_some());
        for node in voters {
            let member = members.iter().find(|it| it.node_id == *node);
            let member = member.ok_or_else(|| invalid(format!("node {} is not a member", node.0)))?;
            let is_behind = standbys.iter().any(|it| it.node == *node && !it.has_caught_up());
            if silent.contains(node) || is_behind && !is_switching {
                return Err(invalid(format!(
                    "node {} is down or has not caught up; see `quorate cluster status`",
                    member.name
                )));
            }
        }
        Ok(members
            .iter()
            .map(|it| it.node_id)
            .filter(|node| !voters.contains(node))
            .collect())
    }

    /// On the leader: takes the next step of a running switch. Returns its end, once nothing is left to do.
    pub(super) async fn step_switch(&self) -> Option<SiteChange> {
        let wanted = self.look_at_root(|state| state.sites().switching_to.clone())?;
        let members = self.status().members;
        let voters = BTreeSet::from_iter(members.iter().filter(|it| it.voter).map(|it| it.node_id));
        let step = if wanted.is_empty() {
            Err(MembershipError::Refused(
                "its nodes were removed; switch to others".to_owned(),
            ))
        } else if voters == wanted {
            if !self.have_shards_switched() {
                return None;
            }
            self.wait_for_lags().await;
            return Some(SiteChange::EndSwitch(wanted));
        } else if wanted.contains(&self.node_id()) {
            self.consensus().set_voters(wanted).await
        } else if !wanted.is_subset(&voters) {
            self.consensus().set_voters(&voters | &wanted).await
        } else {
            let successors = members.iter().filter(|it| wanted.contains(&it.node_id));
            let successor = successors.max_by_key(|it| (it.matched_index, it.ack_age.map(std::cmp::Reverse)));
            self.consensus()
                .transfer_leader(successor.map(|it| it.node_id))
                .await
        };
        if let Err(error) = step {
            tracing::warn!(%error, "a step of the switch will be tried again");
        }
        None
    }

    fn have_shards_switched(&self) -> bool {
        let (active, all) = (self.active_nodes(), self.look_at_placements(Clone::clone));
        let mut replicas = all.shards.values().flat_map(|record| &record.replicas);
        replicas.all(|it| active.contains(&it.node)) && self.moves_left(&all) == 0
    }
}

fn invalid(problem: String) -> BrokerError {
    BrokerError::Invalid {
        field: "nodes",
        problem,
    }
}
