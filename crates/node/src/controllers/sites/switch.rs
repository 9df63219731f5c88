//! Exchanges the roles of voters and standbys, by membership changes that lose nothing.
//!
//! One entry of the root records the goal, and any later leader continues from there. In the root, the new voters are added, one
//! of them takes over, and it makes the old ones learners. The planner then moves the shards, as from nodes that leave.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_core::ids::NodeId;
use quorate_core::sites::SiteChange;
use quorate_raft::MembershipError;

use super::{SiteController, site_command};
use crate::common::error::BrokerError;
use crate::controllers::step_check::Step;
use crate::requests::Requester;

/// How often a switch reads its goal again while it waits for learners.
const READ_GOAL_EVERY: Duration = Duration::from_secs(2);

impl SiteController {
    /// On the root's leader: checks a switch to these voters, and records it.
    pub(crate) async fn begin_switch(
        &self,
        operator: &Requester,
        nodes: &[NodeId],
        is_forced: bool,
    ) -> Result<(), BrokerError> {
        let voters = BTreeSet::from_iter(nodes.iter().copied());
        if voters.len() < nodes.len() {
            return Err(invalid(
                "a node is named twice; name each new voter once".to_owned(),
            ));
        }
        if voters.is_empty() || voters != BTreeSet::from_iter(self.groups.active_nodes()) {
            let silent = self.groups.root().consensus.silent_among(&voters).await;
            let silent = silent.map_err(|error| BrokerError::Internal(error.to_string()))?;
            // No member answers a node that has lost its leadership meanwhile.
            operator.rights_on_leader()?;
            self.wait_for_lags().await;
            let standbys = self.check_switch(&voters)?;
            if !is_forced {
                self.check_have_caught_up(&voters, &silent)?;
                let checked = Step::Switch(voters.clone()).check(&self.placements).await;
                checked.map_err(invalid)?;
            }
            let switch = site_command(SiteChange::Switch { voters, standbys });
            operator.propose_in_its_groups(None, switch, Vec::new()).await?;
        }
        Ok(())
    }

    /// Returns the members that become standbys.
    fn check_switch(&self, voters: &BTreeSet<NodeId>) -> Result<BTreeSet<NodeId>, BrokerError> {
        let members = self.groups.status().members;
        if voters.is_empty() {
            return Err(invalid("name the new voters".to_owned()));
        }
        if let Some(joining) = members
            .iter()
            .find(|it| !it.voter && !it.standby && !self.groups.active_nodes().contains(&it.node_id))
        {
            return Err(invalid(format!(
                "node {} is still joining; add it again, or remove it",
                joining.name
            )));
        }
        let nodes = BTreeSet::from_iter(members.iter().map(|it| it.node_id));
        match voters.difference(&nodes).next() {
            Some(stranger) => Err(invalid(format!("node {} is not a member", stranger.0))),
            None => Ok(&nodes - voters),
        }
    }

    fn check_have_caught_up(&self, voters: &BTreeSet<NodeId>, silent: &[NodeId]) -> Result<(), BrokerError> {
        // Going back from a switch that does not end must not depend on the groups that it has stalled.
        let is_switching = self
            .groups
            .look_at_root(|state| state.sites().switching_to.is_some());
        let (members, standbys) = (self.groups.status().members, self.standbys());
        let is_behind =
            |node| !is_switching && standbys.iter().any(|it| it.node == node && !it.has_caught_up());
        let mut named = members.iter().filter(|it| voters.contains(&it.node_id));
        match named.find(|it| silent.contains(&it.node_id) || is_behind(it.node_id)) {
            Some(member) => Err(invalid(format!(
                "node {} is down or has not caught up; see `quorate cluster status`, or use --force",
                member.name
            ))),
            None => Ok(()),
        }
    }

    /// On the leader: takes the next step of a running switch. Returns its end, once nothing is left to do.
    pub(super) async fn step_switch(&self) -> Option<SiteChange> {
        let goal = self
            .groups
            .look_at_root(|state| state.sites().switching_to.clone())?;
        let members = self.groups.status().members;
        // A voter that was added meanwhile stays one.
        let added = members.iter().filter(|it| it.voter && !it.standby);
        let wanted = BTreeSet::from_iter(added.map(|it| it.node_id).chain(goal.iter().copied()));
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
            return Some(SiteChange::EndSwitch(goal));
        } else if wanted.contains(&self.groups.node_id()) {
            self.promote(&voters, wanted).await
        } else if !wanted.is_subset(&voters) {
            self.promote(&voters, &voters | &wanted).await
        } else {
            let successors = members.iter().filter(|it| wanted.contains(&it.node_id));
            let successor = successors.max_by_key(|it| (it.matched_index, it.ack_age.map(std::cmp::Reverse)));
            self.groups
                .root()
                .consensus
                .transfer_leader(successor.map(|it| it.node_id))
                .await
        };
        if let Err(error) = step {
            tracing::warn!(%error, "a step of the switch will be tried again");
        }
        None
    }

    /// Sets the voters once most of the new ones have caught up, so that no commit waits for a snapshot.
    async fn promote(
        &self,
        before: &BTreeSet<NodeId>,
        after: BTreeSet<NodeId>,
    ) -> Result<(), MembershipError> {
        let added = Vec::from_iter(&after - before);
        let mut waits = FuturesUnordered::from_iter(
            added
                .iter()
                .map(|it| self.groups.root().consensus.wait_for_learner(*it)),
        );
        for _ in 0..added.len().min(added.len() / 2 + 1) {
            // A node that is down may be removed, or the switch replaced, so the goal is read again.
            match tokio::time::timeout(READ_GOAL_EVERY, waits.next()).await {
                Ok(caught_up) => caught_up.unwrap_or(Ok(()))?,
                Err(_) => return Ok(()),
            }
        }
        self.groups.root().consensus.set_voters(after).await
    }

    fn have_shards_switched(&self) -> bool {
        let (active, all) = (
            self.groups.active_nodes(),
            self.groups.look_at_placements(Clone::clone),
        );
        let mut replicas = all.shards.values().flat_map(|record| &record.replicas);
        replicas.all(|it| active.contains(&it.node)) && self.placements.moves_left(&all) == 0
    }
}

fn invalid(problem: String) -> BrokerError {
    BrokerError::Invalid {
        field: "nodes",
        problem,
    }
}
