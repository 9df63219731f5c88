//! What a move would take along, and whether its target can hold that.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::ROOT;
use crate::command::{Destination, Settings};
use crate::exchange::Node;
use crate::ids::{PlacementName, VhostName};
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::policy::PolicyId;

/// What an operator asks to move. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// These queues and exchanges.
    Named(Vec<Destination>),
    /// All of a vhost that can move. The target becomes the vhost's default.
    All,
}

/// See [`StateMachine::plan_move`].
#[derive(Clone, Debug, Default)]
pub struct MovePlan {
    /// None is the root.
    pub to: Option<PlacementName>,
    /// The queues and exchanges that are not there yet, each with its placement.
    pub members: Vec<(Destination, Option<PlacementName>)>,
    /// Those of [a whole vhost](Selection::All) that stay, because they are linked to a built-in object, or to a stream that
    /// the target would divide.
    pub staying: Vec<Destination>,
    /// For a whole vhost: its policies that go on placing new queues or exchanges elsewhere.
    pub other_policies: Vec<PolicyId>,
    /// For a move of [some](Selection::Named): the vhost's queues whose dead letters go where their own routing keys say.
    pub unlinked_sources: Vec<Destination>,
    pub(super) nodes: BTreeSet<Node>,
}

impl StateMachine {
    /// In the root: the selected queues and exchanges, with all that is linked to them.
    ///
    /// # Errors
    ///
    /// If a name is unknown, or one of them cannot be in that placement.
    pub fn plan_move(
        &self,
        vhost: &VhostName,
        selection: &Selection,
        to: &PlacementName,
    ) -> Result<MovePlan, Rejection> {
        let mut plan = self.plan_members(vhost, selection, to)?;
        if let Selection::Named(_) = selection {
            let queues = self.queue_names_in(vhost, None);
            let unlinked = queues.filter(|name| {
                self.existing_queue(self.names[*name])
                    .head
                    .settings
                    .routes_dead_letters_by_own_key()
            });
            plan.unlinked_sources = unlinked.cloned().map(Destination::Queue).collect();
        }
        Ok(plan)
    }

    /// A plan without its [`unlinked_sources`](MovePlan::unlinked_sources), for which all queues of the vhost are read.
    pub(super) fn plan_members(
        &self,
        vhost: &VhostName,
        selection: &Selection,
        to: &PlacementName,
    ) -> Result<MovePlan, Rejection> {
        self.check_vhost(vhost)?;
        let to = self.choose_placement(vhost.as_str(), Some(to.clone()))?;
        let Selection::Named(names) = selection else {
            let is_fixed = |node: &Node| to.is_some() && self.name_of_node(*node).is_fixed_in_root();
            let divides = to
                .as_ref()
                .is_some_and(|to| self.placements.by_name[to].shards.len() > 1);
            let is_stream = |node: &Node| matches!(node, Node::Queue(id) if self.existing_queue(*id).head.settings.is_stream());
            let staying =
                self.component((self.nodes_in(vhost)).filter(|it| is_fixed(it) || divides && is_stream(it)));
            let members = self.nodes_in(vhost).filter(|node| !staying.contains(node));
            let plan = self.plan_of(&members.collect(), to.clone())?;
            let staying = staying.into_iter().filter(|node| !is_fixed(node));
            let staying = staying.map(|node| self.name_of_node(node)).collect();
            let others = self.policies().filter(|policy| {
                let mut named = policy.queue.placement.iter().chain(&policy.exchange.placement);
                policy.id.vhost == *vhost && named.any(|name| name.as_str() != plan.target())
            });
            let other_policies = others.map(|policy| policy.id.clone()).collect();
            return Ok(MovePlan {
                staying,
                other_policies,
                ..plan
            });
        };
        let vhosts = Vec::from_iter(names.iter().map(|name| Some(name.vhost())));
        self.check_scope(vhost.as_str(), &vhosts)?;
        let named = names.iter().map(|name| self.node(name));
        self.plan_of(&self.component(named.collect::<Result<Vec<_>, _>>()?), to)
    }

    pub(super) fn plan_of(
        &self,
        nodes: &BTreeSet<Node>,
        to: Option<PlacementName>,
    ) -> Result<MovePlan, Rejection> {
        let mut plan = MovePlan {
            to,
            ..MovePlan::default()
        };
        for &node in nodes {
            let (name, from) = (self.name_of_node(node), self.placement_of_node(node).cloned());
            if from == plan.to {
                continue;
            }
            if name.is_fixed_in_root() {
                return Err(Rejection::CrossPlacement(format!(
                    "the move includes {} {}, which cannot have a placement; remove the links to it",
                    name.kind(),
                    name.name()
                )));
            }
            if let Node::Queue(id) = node {
                let head = &self.existing_queue(id).head;
                let settings = Settings {
                    placement: plan.to.clone(),
                    ..Settings::clone(&head.settings)
                };
                self.check_partitions(&head.name, &settings)?;
            }
            plan.members.push((name, from));
            plan.nodes.insert(node);
        }
        self.check_shared_credits(&plan)?;
        Ok(plan)
    }

    /// One Raft group enforces a shared credit, so all consumers that share it must end up in one.
    fn check_shared_credits(&self, plan: &MovePlan) -> Result<(), Rejection> {
        let partitions = plan
            .to
            .as_ref()
            .map_or(1, |to| self.placements.by_name[to].shards.len());
        let consumers = plan.nodes.iter().filter_map(|node| match node {
            Node::Queue(id) => Some(&self.existing_queue(*id).consumers),
            Node::Exchange(_) => None,
        });
        let sessions = BTreeSet::from_iter(consumers.flatten().map(|(session, _)| session));
        for session in sessions.into_iter().map(|id| &self.sessions.by_id[id]) {
            for group in session.shared_credits.keys() {
                let sharing = session.consumers.iter().filter(|(id, _)| id.group() == *group);
                let (moving, others): (Vec<_>, Vec<_>) =
                    (sharing.map(|(_, it)| Node::Queue(it.queue))).partition(|it| plan.nodes.contains(it));
                let apart = others
                    .iter()
                    .find(|it| self.placement_of_node(**it) != plan.to.as_ref());
                let problem = match apart {
                    _ if moving.is_empty() => continue,
                    _ if partitions > 1 => "use a placement with one partition".to_owned(),
                    Some(other) => format!("move queue {} too", self.name_of_node(*other).name()),
                    None => continue,
                };
                return Err(Rejection::CrossPlacement(format!(
                    "a consumer of queue {} has a shared prefetch (global=true), which cannot span partitions or placements; \
                     give it its own, or {problem}",
                    self.name_of_node(moving[0]).name()
                )));
            }
        }
        Ok(())
    }
}

impl MovePlan {
    /// The name of the target, which may be [`ROOT`].
    #[must_use]
    pub fn target(&self) -> &str {
        self.to.as_ref().map_or(ROOT, PlacementName::as_str)
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all queues and exchanges"),
            Self::Named(names) => {
                let names = Vec::from_iter(names.iter().map(|it| format!("{} {}", it.kind(), it.name())));
                f.write_str(&names.join(", "))
            }
        }
    }
}
