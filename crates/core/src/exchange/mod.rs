//! Declaring, updating and deleting exchanges and their bindings.
//!
//! A binding is removed when its source or its destination is deleted. Exchanges hold no messages; [`route`] finds a
//! message's queues.

mod delay;
mod hash;
mod header_index;
mod headers;
mod route;
mod router;
mod settings;
mod trie;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use delay::names_delayed_type;
pub(crate) use headers::Headers;
pub(crate) use route::{Flow, Keys, NO_HEADERS, Routed};
pub(crate) use router::{Node, Router};
pub(crate) use settings::{check_header_bytes, check_routing_key};

use crate::command::{Binding, Destination, ExchangeKind, ExchangeSettings, ExchangeSettingsPatch};
use crate::ids::{ExchangeName, Millis, Timestamp};
use crate::limits;
use crate::machine::state_machine::StateMachine;
use crate::message::dedup::Window;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::placement;
use crate::queue::invalid;

/// One exchange, among all that ever had its name; made as a
/// [`QueueId`](crate::ids::QueueId) is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ExchangeId(pub(crate) u64);

pub(crate) type BindingArguments = BTreeMap<Arc<Binding>, Arc<str>>;

/// All exchanges.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    pub(crate) by_id: BTreeMap<ExchangeId, Exchange>,
    /// Index.
    pub(crate) names: BTreeMap<ExchangeName, ExchangeId>,
    /// Index: the bindings and their source exchanges, by destination.
    pub(crate) sources: BTreeMap<Node, BTreeSet<(ExchangeId, Arc<Binding>)>>,
    /// Index: how many bindings there are.
    pub(crate) bindings: usize,
    /// Index: how many bindings and exchanges route by a header of each name.
    pub(crate) header_names: BTreeMap<String, usize>,
    /// How often a name was added to those since `OldRule::RoutingInfoInRecords` has ended.
    pub(crate) header_generation: u64,
    /// The `auto_delete` exchanges that the current command has left without a binding.
    pub(crate) unused: Vec<ExchangeId>,
}

/// An exchange. All but `router` is its state.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) head: Head,
    /// Snapshots have the same set; it is copied before it changes.
    pub(crate) bindings: Arc<BTreeSet<Arc<Binding>>>,
    /// The [declared arguments](crate::command::Command::BindAsDeclared) of some of them. Copied in the same way.
    pub(crate) binding_arguments: Arc<BindingArguments>,
    /// The deduplication window.
    pub(crate) dedup: Window,
    /// Index.
    pub(crate) router: Router,
}

/// What is persisted of an exchange besides its bindings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) name: ExchangeName,
    pub(crate) id: ExchangeId,
    pub(crate) kind: ExchangeKind,
    pub(crate) settings: ExchangeSettings,
    /// Messages that came to it.
    pub(crate) received: u64,
    /// Those of them that none of its bindings fitted.
    pub(crate) unroutable: u64,
    /// Those that it dropped as duplicates.
    pub(crate) duplicates: u64,
}

impl Exchange {
    pub(crate) fn new(head: Head) -> Self {
        let router = Router::new(head.kind);
        Self {
            head,
            bindings: Arc::default(),
            binding_arguments: Arc::default(),
            dedup: Window::default(),
            router,
        }
    }

    /// The time by which all its dedup ids have expired, if it has any.
    pub(crate) fn window_end(&self) -> Option<Timestamp> {
        self.dedup.end(self.head.settings.dedup())
    }
}

impl Exchanges {
    pub(crate) fn id(&self, name: &ExchangeName) -> Result<ExchangeId, Rejection> {
        let id = self.names.get(name).copied();
        id.ok_or_else(|| Rejection::ExchangeNotFound(name.clone()))
    }

    pub(crate) fn existing(&self, id: ExchangeId) -> &Exchange {
        self.by_id
            .get(&id)
            .expect("ids of exchanges are not kept longer than the exchanges")
    }

    pub(crate) fn existing_mut(&mut self, id: ExchangeId) -> &mut Exchange {
        self.by_id
            .get_mut(&id)
            .expect("ids of exchanges are not kept longer than the exchanges")
    }

    /// Takes a new exchange; false if there is one of its name or id.
    pub(crate) fn insert(&mut self, exchange: Exchange) -> bool {
        let Head {
            name, id, settings, ..
        } = &exchange.head;
        self.count_header_names(&settings.hash_header, 1);
        let named = self.names.insert(name.clone(), *id).is_none();
        named & self.by_id.insert(*id, exchange).is_none()
    }

    /// Adds a binding between existing ends to the state and all indexes. Returns false if it already exists.
    pub(crate) fn bind(&mut self, source: ExchangeId, node: Node, binding: Arc<Binding>) -> bool {
        let exchange = self.existing_mut(source);
        if exchange.bindings.contains(&binding) {
            return false;
        }
        Arc::make_mut(&mut exchange.bindings).insert(binding.clone());
        exchange.router.insert((node, binding.clone()));
        self.count_header_names(headers::names_of(&binding), 1);
        self.sources.entry(node).or_default().insert((source, binding));
        self.bindings += 1;
        true
    }

    /// Gives a binding its declared arguments. Returns false if it does not exist, or has some.
    pub(crate) fn keep_arguments(&mut self, binding: &Binding, arguments: &str) -> bool {
        let Ok(source) = self.id(&binding.source) else {
            return false;
        };
        let exchange = self.existing_mut(source);
        match exchange.bindings.get(binding) {
            Some(binding) if !exchange.binding_arguments.contains_key(binding) => {
                Arc::make_mut(&mut exchange.binding_arguments).insert(binding.clone(), arguments.into());
                true
            }
            _ => false,
        }
    }

    fn unbind(&mut self, source: ExchangeId, node: Node, binding: &Arc<Binding>) {
        let exchange = self.existing_mut(source);
        if !exchange.bindings.contains(binding) {
            return;
        }
        Arc::make_mut(&mut exchange.bindings).remove(binding);
        if exchange.binding_arguments.contains_key(binding) {
            Arc::make_mut(&mut exchange.binding_arguments).remove(binding);
        }
        exchange.router.remove(&(node, binding.clone()));
        if exchange.head.settings.auto_delete && exchange.bindings.is_empty() {
            self.unused.push(source);
        }
        if let Some(sources) = self.sources.get_mut(&node) {
            sources.remove(&(source, binding.clone()));
            if sources.is_empty() {
                self.sources.remove(&node);
            }
        }
        self.count_header_names(headers::names_of(binding), -1);
        self.bindings -= 1;
    }

    fn count_header_names<'a>(&mut self, names: impl IntoIterator<Item = &'a String>, change: isize) {
        for name in names {
            let count = self.header_names.entry(name.clone()).or_default();
            self.header_generation += u64::from(*count == 0);
            *count = count
                .checked_add_signed(change)
                .expect("a name is counted before it is removed");
            if *count == 0 {
                self.header_names.remove(name);
            }
        }
    }

    /// Removes all bindings to a queue or exchange that is being deleted.
    pub(crate) fn unbind_all_to(&mut self, node: Node) {
        for (source, binding) in self.sources.get(&node).cloned().unwrap_or_default() {
            self.unbind(source, node, &binding);
        }
    }
}

impl StateMachine {
    /// `ordinal` is the command's place in its entry.
    pub(crate) fn declare_exchange(
        &mut self,
        name: &ExchangeName,
        kind: ExchangeKind,
        patch: &ExchangeSettingsPatch,
        ordinal: usize,
    ) -> Outcome {
        if let Ok(existing) = self.exchanges.id(name) {
            let head = &self.exchanges.existing(existing).head;
            let differing = head.settings.conflicts(head.kind, kind, patch);
            if differing.is_empty() {
                return Ok(Reply::Created(false));
            }
            let exchange = name.clone();
            return Err(Rejection::ExchangeConflict { exchange, differing });
        }
        let settings = ExchangeSettings::default().patched(patch);
        settings.check()?;
        self.check_scope(
            name.vhost(),
            &[settings.alternate.as_ref().map(ExchangeName::vhost)],
        )?;
        if self.exchanges.by_id.len() >= limits::EXCHANGES_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "{} exchanges",
                limits::EXCHANGES_MAX
            )));
        }
        let mut settings = self.under_policies(name.vhost(), name.as_str(), settings);
        self.place_exchange(name, &mut settings)?;
        let id = ExchangeId(self.index << 16 | ordinal as u64);
        self.add_delay_queue(id, name, &mut settings)?;
        self.insert_exchange(id, name, kind, settings);
        Ok(Reply::Created(true))
    }

    /// Adds an exchange whose settings include its policies.
    pub(crate) fn insert_exchange(
        &mut self,
        id: ExchangeId,
        name: &ExchangeName,
        kind: ExchangeKind,
        settings: ExchangeSettings,
    ) {
        self.revise_for_exchange(id, name, settings.placement.as_ref());
        self.exchanges.insert(Exchange::new(Head {
            name: name.clone(),
            id,
            kind,
            settings,
            received: 0,
            unroutable: 0,
            duplicates: 0,
        }));
        self.index_node(Node::Exchange(id));
    }

    pub(crate) fn update_exchange(&mut self, name: &ExchangeName, patch: &ExchangeSettingsPatch) -> Outcome {
        let id = self.exchanges.id(name)?;
        let before = &self.exchanges.existing(id).head.settings;
        placement::check_unchanged(before.placement.as_ref(), patch.placement.as_ref())?;
        let settings = ExchangeSettings {
            placement: before.placement.clone(),
            ..before.declared().patched(patch)
        };
        if patch.hash_header.is_some() {
            return Err(invalid("hash_header", "only a declare sets it".to_owned()));
        }
        settings.check()?;
        self.check_scope(
            name.vhost(),
            &[settings.alternate.as_ref().map(ExchangeName::vhost)],
        )?;
        self.check_alternate(name, &settings)?;
        self.configure_exchange(id, settings);
        Ok(Reply::Done)
    }

    /// Gives an exchange these declared settings, under the current policies.
    pub(crate) fn configure_exchange(&mut self, id: ExchangeId, declared: ExchangeSettings) {
        let name = self.exchanges.existing(id).head.name.clone();
        let settings = self.under_policies(name.vhost(), name.as_str(), declared);
        self.revise_for_exchange(id, &name, settings.placement.as_ref());
        self.unindex_node(Node::Exchange(id));
        self.change_exchange_window(id, |exchange| {
            if settings.dedup_window == Millis(0) {
                exchange.dedup.clear();
            }
            exchange.head.settings = settings;
        });
        self.index_node(Node::Exchange(id));
    }

    pub(crate) fn delete_exchange(&mut self, name: &ExchangeName, if_unused: bool) -> Outcome {
        let id = self.exchanges.id(name)?;
        let from = &self.exchanges.existing(id).bindings;
        let to = self
            .exchanges
            .sources
            .get(&Node::Exchange(id))
            .map_or(0, BTreeSet::len);
        if if_unused && from.len() + to > 0 {
            return Err(Rejection::ExchangeInUse {
                exchange: name.clone(),
                bindings: (from.len() + to) as u64,
            });
        }
        self.remove_exchange(id);
        Ok(Reply::Done)
    }

    pub(crate) fn delete_exchange_if_no_source(&mut self, name: &ExchangeName) -> Outcome {
        let is_source = !self
            .exchanges
            .existing(self.exchanges.id(name)?)
            .bindings
            .is_empty();
        self.delete_exchange(name, is_source)
    }

    /// Removes an exchange with the bindings from and to it.
    pub(crate) fn remove_exchange(&mut self, id: ExchangeId) {
        let exchange = self.exchanges.existing(id);
        let (name, from) = (exchange.head.name.clone(), exchange.bindings.clone());
        for binding in from.iter() {
            let node = self
                .node(&binding.destination)
                .expect("bindings lead to what is there");
            self.exchanges.unbind(id, node, binding);
        }
        self.exchanges.unbind_all_to(Node::Exchange(id));
        self.change_exchange_window(id, |exchange| exchange.dedup.clear());
        self.unindex_node(Node::Exchange(id));
        let removed = self.exchanges.by_id.remove(&id).expect("it was held above");
        self.exchanges
            .count_header_names(&removed.head.settings.hash_header, -1);
        self.exchanges.names.remove(&name);
        self.revise_for_exchange(id, &name, removed.head.settings.placement.as_ref());
        let placement = removed.head.settings.placement.as_ref();
        self.note_former_owner(placement, Destination::Exchange(name.clone()));
        self.revisions.remove(&Node::Exchange(id));
        if let Some(queue) = removed
            .head
            .settings
            .delay_queue
            .and_then(|name| self.names.get(&name))
        {
            self.dirty_queues.insert(*queue);
        }
    }

    pub(crate) fn bind(&mut self, binding: &Binding) -> Outcome {
        binding.check()?;
        self.check_scope(binding.source.vhost(), &[Some(binding.destination.vhost())])?;
        let source = self.exchanges.id(&binding.source)?;
        let node = self.node(&binding.destination)?;
        if self.exchanges.existing(source).bindings.contains(binding) {
            return Ok(Reply::Created(false));
        }
        binding.check_for(self.exchanges.existing(source).head.kind)?;
        if self.exchanges.bindings >= limits::BINDINGS_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "{} bindings",
                limits::BINDINGS_MAX
            )));
        }
        let placement = self.place_binding(binding, source, node)?;
        self.revise(placement.as_ref(), node);
        self.exchanges.bind(source, node, Arc::new(binding.clone()));
        Ok(Reply::Created(true))
    }

    pub(crate) fn bind_as_declared(&mut self, binding: &Binding, arguments: &str) -> Outcome {
        let (max, bytes) = (limits::ARGUMENT_BYTES_MAX, arguments.len());
        if bytes > max {
            return Err(invalid("arguments", format!("at most {max} bytes, not {bytes}")));
        }
        let reply = self.bind(binding)?;
        self.exchanges.keep_arguments(binding, arguments);
        Ok(reply)
    }

    /// Idempotent: also succeeds if the binding or one of its ends does not exist.
    pub(crate) fn unbind(&mut self, binding: &Binding) -> Outcome {
        let ends = (
            self.exchanges.id(&binding.source),
            self.node(&binding.destination),
        );
        if let (Ok(source), Ok(node)) = ends {
            self.exchanges.unbind(source, node, &Arc::new(binding.clone()));
            let placement = self.exchanges.existing(source).head.settings.placement.clone();
            self.revise(placement.as_ref(), node);
        }
        Ok(Reply::Done)
    }

    /// What a binding leads to.
    pub(crate) fn node(&self, destination: &Destination) -> Result<Node, Rejection> {
        match destination {
            Destination::Queue(name) => self.queue_id(name).map(Node::Queue),
            Destination::Exchange(name) => self.exchanges.id(name).map(Node::Exchange),
        }
    }
}
