//! Finds queues and exchanges by their link target, placement or seal, so that no rule has to scan them all.

use std::collections::BTreeSet;

use crate::command::Destination;
use crate::exchange::{ExchangeId, Node};
use crate::ids::{ExchangeName, PlacementName, QueueId, QueueName, VhostName};
use crate::machine::state_machine::StateMachine;

const FIRST_NODE: Node = Node::Queue(QueueId(0));
const LAST_NODE: Node = Node::Exchange(ExchangeId(u64::MAX));

/// Derived from the names and settings of queues and exchanges. Each change of those is enclosed by
/// [`unindex_node`](StateMachine::unindex_node) and [`index_node`](StateMachine::index_node).
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct PlacementIndex {
    /// Each dead-letter target and alternate exchange, which need not exist, with the queue or exchange that names it.
    sources: BTreeSet<(Destination, Node)>,
    members: BTreeSet<(PlacementName, Node)>,
    /// The names of those members.
    placed: BTreeSet<Destination>,
    pub(super) sealed: BTreeSet<QueueId>,
}

/// The keys of one queue or exchange in the index.
struct Keys {
    node: Node,
    target: Option<Destination>,
    placed: Option<(PlacementName, Destination)>,
    sealed: Option<QueueId>,
}

impl PlacementIndex {
    /// The queues, and then the exchanges, that name this as their dead-letter target or alternate exchange.
    pub(crate) fn sources_of(&self, target: Destination) -> impl Iterator<Item = Node> {
        let all = (target.clone(), FIRST_NODE)..=(target, LAST_NODE);
        self.sources.range(all).map(|(_, source)| *source)
    }

    /// The queues, and then the exchanges, of a placement.
    pub(crate) fn members_of(&self, placement: &PlacementName) -> impl Iterator<Item = Node> + use<'_> {
        let all = (placement.clone(), FIRST_NODE)..=(placement.clone(), LAST_NODE);
        self.members.range(all).map(|(_, member)| *member)
    }

    /// The names of the placed queues of a vhost, in order.
    pub(crate) fn placed_queues_in<'a>(
        &'a self,
        vhost: &'a VhostName,
    ) -> impl Iterator<Item = &'a QueueName> {
        let later = self
            .placed
            .range(Destination::Queue(QueueName::before_all_in(vhost))..);
        later.map_while(|placed| match placed {
            Destination::Queue(name) if name.vhost() == vhost.as_str() => Some(name),
            _ => None,
        })
    }

    /// Whether a queue or an exchange of this vhost has a placement.
    pub(crate) fn has_placed_in(&self, vhost: &VhostName) -> bool {
        let mut exchanges = self
            .placed
            .range(Destination::Exchange(ExchangeName::before_all_in(vhost))..);
        self.placed_queues_in(vhost).next().is_some()
            || exchanges
                .next()
                .is_some_and(|exchange| exchange.vhost() == vhost.as_str())
    }

    fn insert(&mut self, keys: Keys) {
        self.sources.extend(keys.target.map(|target| (target, keys.node)));
        if let Some((placement, name)) = keys.placed {
            self.members.insert((placement, keys.node));
            self.placed.insert(name);
        }
        self.sealed.extend(keys.sealed);
    }

    fn remove(&mut self, keys: Keys) {
        if let Some(target) = keys.target {
            self.sources.remove(&(target, keys.node));
        }
        if let Some((placement, name)) = keys.placed {
            self.members.remove(&(placement, keys.node));
            self.placed.remove(&name);
        }
        if let Some(queue) = keys.sealed {
            self.sealed.remove(&queue);
        }
    }
}

impl StateMachine {
    pub(crate) fn index_node(&mut self, node: Node) {
        self.placement_index.insert(self.index_keys(node));
    }

    pub(crate) fn unindex_node(&mut self, node: Node) {
        self.placement_index.remove(self.index_keys(node));
    }

    /// Computes the index from all queues and exchanges.
    pub(crate) fn recount_placement_index(&self) -> PlacementIndex {
        let queues = self.queues.keys().copied().map(Node::Queue);
        let exchanges = self.exchanges.by_id.keys().copied().map(Node::Exchange);
        let mut index = PlacementIndex::default();
        for node in queues.chain(exchanges) {
            index.insert(self.index_keys(node));
        }
        index
    }

    fn index_keys(&self, node: Node) -> Keys {
        let placement = self.placement_of_node(node);
        Keys {
            node,
            target: self.link_target(node),
            placed: placement.map(|placement| (placement.clone(), self.name_of_node(node))),
            sealed: match node {
                Node::Queue(id) => self.existing_queue(id).is_sealed().then_some(id),
                Node::Exchange(_) => None,
            },
        }
    }
}
