//! The links that keep queues and exchanges in one placement: bindings, alternate exchanges and dead-letter targets.
//!
//! The default exchange links only a queue whose dead letters it routes by a fixed key.

use std::collections::BTreeSet;

use super::ROOT;
use crate::command::{DEFAULT_EXCHANGE, Destination, ExchangeSettings, PUBSUB_EXCHANGE, REPLY_TO, Settings};
use crate::exchange::Node;
use crate::ids::{PlacementName, QueueName, VhostName};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;

/// A link between an existing queue or exchange and one that is being declared or changed.
pub(super) struct Link {
    pub(super) other: Node,
    /// What the other one is to it.
    role: &'static str,
}

impl StateMachine {
    /// These, and all that is linked to them, directly or not.
    pub(super) fn component(&self, of: impl IntoIterator<Item = Node>) -> BTreeSet<Node> {
        self.component_if(of, |_| true).expect("every member is admitted")
    }

    /// As [`component`](Self::component), but None at the first member that is not admitted. `admits` sees a member
    /// once for each link to it.
    pub(super) fn component_if(
        &self,
        of: impl IntoIterator<Item = Node>,
        mut admits: impl FnMut(Node) -> bool,
    ) -> Option<BTreeSet<Node>> {
        let mut found = BTreeSet::from_iter(of);
        let mut ahead = Vec::from_iter(found.iter().copied());
        if !ahead.iter().all(|node| admits(*node)) {
            return None;
        }
        while let Some(node) = ahead.pop() {
            for other in self.linked_to(node) {
                if !admits(other) {
                    return None;
                }
                ahead.extend(found.insert(other).then_some(other));
            }
        }
        Some(found)
    }

    /// The other end of each link from and to a queue or an exchange.
    fn linked_to(&self, node: Node) -> impl Iterator<Item = Node> {
        let target = self.link_target(node).and_then(|target| self.node(&target).ok());
        let bindings = match node {
            Node::Queue(_) => None,
            Node::Exchange(id) => Some(self.exchanges.existing(id).bindings.iter()),
        };
        let bound = bindings.into_iter().flatten();
        let bound = bound.filter_map(|binding| self.node(&binding.destination).ok());
        let bound_from = self.exchanges.sources.get(&node).into_iter().flatten();
        (target.into_iter().chain(bound))
            .chain(bound_from.map(|(source, _)| Node::Exchange(*source)))
            .chain(self.placement_index.sources_of(self.name_of_node(node)))
    }

    /// The dead-letter target of a queue, or the alternate of an exchange. It need not exist.
    pub(super) fn link_target(&self, node: Node) -> Option<Destination> {
        match node {
            Node::Queue(id) => self.existing_queue(id).head.settings.dead_letter_target(),
            Node::Exchange(id) => {
                let alternate = self.exchanges.existing(id).head.settings.alternate.clone();
                alternate.map(Destination::Exchange)
            }
        }
    }

    pub(crate) fn nodes_in<'a>(&'a self, vhost: &'a VhostName) -> impl Iterator<Item = Node> + 'a {
        let queues = self.queue_names_in(vhost, None).map(|name| self.names[name]);
        let exchanges = (self.exchange_names_in(vhost, None)).map(|name| self.exchanges.names[name]);
        queues.map(Node::Queue).chain(exchanges.map(Node::Exchange))
    }

    pub(super) fn dead_letter_link(&self, settings: &Settings) -> Option<Link> {
        let (target, role) = match settings.dead_letter_target()? {
            queue @ Destination::Queue(_) => (queue, "its dead-letter queue"),
            exchange @ Destination::Exchange(_) => (exchange, "its dead-letter exchange"),
        };
        let other = self.node(&target).ok()?;
        Some(Link { other, role })
    }

    pub(super) fn alternate_link(&self, settings: &ExchangeSettings) -> Option<Link> {
        let other = Node::Exchange(*self.exchanges.names.get(settings.alternate.as_ref()?)?);
        let role = "its alternate";
        Some(Link { other, role })
    }

    /// The links that lead to a name which is being declared.
    pub(super) fn links_to(&self, new: &Destination) -> impl Iterator<Item = Link> {
        let sources = self.placement_index.sources_of(new.clone());
        sources.filter_map(|other| {
            let role = match other {
                Node::Queue(_) if self.rules.has(OldRule::PlacementIgnoresLinks) => return None,
                Node::Queue(_) => "its dead-letter source",
                Node::Exchange(_) => "its source exchange",
            };
            Some(Link { other, role })
        })
    }

    /// Refuses a link to another placement, and names the move that allows it.
    pub(super) fn check_link(
        &self,
        own: &Destination,
        placement: Option<&PlacementName>,
        Link { other, role }: &Link,
    ) -> Result<(), Rejection> {
        self.check_not_sealed(*other)?;
        let of_other = self.placement_of_node(*other);
        if of_other == placement {
            return Ok(());
        }
        let other = self.name_of_node(*other);
        let describe = |placement: Option<&PlacementName>| {
            placement.map_or("has no placement".to_owned(), |it| {
                format!("is in placement {it}")
            })
        };
        // A move out of the root is preferred, because the other way undoes an earlier one.
        let can_leave_root = placement.is_none() && !own.is_fixed_in_root() && self.node(own).is_ok();
        let command = match other.is_fixed_in_root() || can_leave_root {
            true => own.move_command(of_other),
            false => other.move_command(placement),
        };
        Err(Rejection::CrossPlacement(format!(
            "{} {} {}, and {role} {} {}; declare both in the same placement, or run `{command}`",
            own.kind(),
            own.name(),
            describe(placement),
            other.name(),
            describe(of_other),
        )))
    }

    pub(super) fn placement_of_node(&self, node: Node) -> Option<&PlacementName> {
        match node {
            Node::Queue(id) => self.existing_queue(id).head.settings.placement.as_ref(),
            Node::Exchange(id) => self.exchanges.existing(id).head.settings.placement.as_ref(),
        }
    }

    pub(crate) fn name_of_node(&self, node: Node) -> Destination {
        match node {
            Node::Queue(id) => Destination::Queue(self.existing_queue(id).head.name.clone()),
            Node::Exchange(id) => Destination::Exchange(self.exchanges.existing(id).head.name.clone()),
        }
    }
}

impl Link {
    pub(super) fn binding_to(other: Node) -> Self {
        let role = match other {
            Node::Queue(_) => "queue",
            Node::Exchange(_) => "exchange",
        };
        Self { other, role }
    }
}

impl Settings {
    /// The queue or the exchange that all dead letters go to.
    fn dead_letter_target(&self) -> Option<Destination> {
        let exchange = self.dead_letter_exchange.as_ref();
        let exchange = exchange.filter(|name| name.as_str() != DEFAULT_EXCHANGE);
        (self.fixed_dead_letter_queue().map(Destination::Queue))
            .or_else(|| exchange.cloned().map(Destination::Exchange))
    }

    /// Whether each dead letter goes to the queue that its own routing key names.
    pub(super) fn routes_dead_letters_by_own_key(&self) -> bool {
        self.dead_letter_exchange.is_some() && self.dead_letter_target().is_none()
    }

    /// The queue that all dead letters go to, directly or through the default exchange.
    pub(super) fn fixed_dead_letter_queue(&self) -> Option<QueueName> {
        self.dead_letter_queue.clone().or_else(|| {
            let exchange = self.dead_letter_exchange.as_ref()?;
            let key = self
                .dead_letter_routing_key
                .as_ref()
                .filter(|_| exchange.as_str() == DEFAULT_EXCHANGE)?;
            QueueName::join(exchange.vhost(), key).ok()
        })
    }
}

impl Destination {
    /// `queue` or `exchange`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Queue(_) => "queue",
            Self::Exchange(_) => "exchange",
        }
    }

    /// Its name within its vhost.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Self::Queue(name) => name.as_str(),
            Self::Exchange(name) => name.as_str(),
        }
    }

    pub(crate) fn vhost(&self) -> &str {
        match self {
            Self::Queue(name) => name.vhost(),
            Self::Exchange(name) => name.vhost(),
        }
    }

    /// Whether it is one of the built-in objects that have no placement.
    pub(super) fn is_fixed_in_root(&self) -> bool {
        match self {
            Self::Queue(name) => name.as_str().starts_with(REPLY_TO),
            Self::Exchange(name) => [DEFAULT_EXCHANGE, PUBSUB_EXCHANGE].contains(&name.as_str()),
        }
    }

    /// The shell command that moves it.
    pub(super) fn move_command(&self, to: Option<&PlacementName>) -> String {
        let to = shell_word(to.map_or(ROOT, PlacementName::as_str));
        let mut command = match self {
            Self::Queue(name) if !name.as_str().starts_with('-') => {
                format!("quorate placement move {} --to {to}", shell_word(name.as_str()))
            }
            Self::Queue(name) => format!(
                "quorate placement move --to {to} -- {}",
                shell_word(name.as_str())
            ),
            Self::Exchange(name) => {
                format!(
                    "quorate placement move --exchange={} --to {to}",
                    shell_word(name.as_str())
                )
            }
        };
        if self.vhost() != VhostName::default().as_str() {
            let flag = format!("move --vhost={} ", shell_word(self.vhost()));
            command = command.replacen("move ", &flag, 1);
        }
        command
    }
}

fn shell_word(text: &str) -> String {
    match text
        .bytes()
        .all(|it| it.is_ascii_alphanumeric() || b"-_./@:".contains(&it))
    {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
