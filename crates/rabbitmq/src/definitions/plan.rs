//! Compares definitions with the topology.
//!
//! Planning a definition updates the planner's copy of the topology, so later definitions are checked as if the change
//! had been applied. That makes a dry run report what an import would.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::types::{
    Binding, Destination, ExchangeKind, ExchangeName, ExchangeSettings, ExchangeSettingsPatch, Permissions,
    PlacementName, Policy, PolicyId, PolicyKind, PolicyName, QueueName, Quota, QuotaOwner, Settings,
    SettingsPatch, TopicPermissions, User, UserName, VhostInfo, VhostName,
};
use serde::Deserialize as _;
use serde_json::Value;

use super::format::{self, Arguments, DestinationType, Tags};
use super::topology::Topology;
use crate::arguments::{self, ExchangeFlags, Invalid, NOT_COMPARED, PLACEMENT};
use crate::exchanges::{self, DEFAULT_EXCHANGE, RESERVED_PREFIX};
use crate::policy;
use crate::table::field_table;

/// The name that stands for no placement.
const ROOT: &str = "root";

pub(super) enum Change {
    Vhost(VhostName, VhostInfo),
    User(UserName, User),
    Permissions(UserName, VhostName, Permissions),
    TopicPermissions(UserName, ExchangeName, TopicPermissions),
    Quota(QuotaOwner, Quota),
    Parameter(String, String),
    Policy(Box<Policy>),
    Exchange(ExchangeName, ExchangeKind, ExchangeSettingsPatch),
    Queue(QueueName, Box<SettingsPatch>),
    Binding(Binding),
}

/// The change that a definition needs, none if the cluster has it already, or why it cannot be imported.
pub(super) type Planned = Result<Option<Step>, Invalid>;

pub(super) enum Step {
    Create(Change),
    Update(Change),
}

#[derive(Default)]
pub(super) struct Planner {
    pub(super) topology: Topology,
    /// For definitions that name no vhost.
    pub(super) default_vhost: VhostName,
    /// The parts of the last definition that have no effect.
    pub(super) ignored: Vec<String>,
    /// The parts of the last definition that affect messages or access, and cannot be imported.
    pub(super) left_out: Vec<String>,
    /// The users whose topic permissions cannot be imported. They would have more access than the file gives them.
    pub(super) withheld: BTreeSet<String>,
}

impl Planner {
    pub(super) fn vhost(&mut self, given: &format::Vhost) -> Planned {
        let name = VhostName::new(&given.name)?;
        let field = |name| given.metadata.get(name).or_else(|| given.others.get(name));
        let known = self.topology.vhosts.get(&name).cloned().unwrap_or_default();
        let queue_type = arguments::default_queue_type(
            field("default_queue_type")
                .and_then(Value::as_str)
                .unwrap_or_default(),
        );
        let queue_type = queue_type.unwrap_or_else(|Invalid(problem)| {
            self.left_out.push(problem);
            None
        });
        let info = VhostInfo {
            description: field("description")
                .and_then(Value::as_str)
                .map_or(known.description, str::to_owned),
            tags: field("tags")
                .and_then(|tags| Tags::deserialize(tags).ok())
                .map_or(known.tags, |tags| tags.names()),
            default_queue_type: queue_type.or(known.default_queue_type),
            is_protected: field("protected_from_deletion")
                .and_then(Value::as_bool)
                .unwrap_or(known.is_protected),
        };
        Ok(put(&mut self.topology.vhosts, name, info, Change::Vhost))
    }

    pub(super) fn policy(&mut self, given: &format::Policy) -> Planned {
        let id = PolicyId {
            vhost: self.existing_vhost(given.vhost.as_deref())?,
            kind: if given.operator {
                PolicyKind::Operator
            } else {
                PolicyKind::Regular
            },
            name: PolicyName::new(&given.name)?,
        };
        let pattern = given
            .pattern
            .as_deref()
            .ok_or_else(|| Invalid("it has no pattern".to_owned()))?;
        let policy = policy::parse(
            id.clone(),
            pattern,
            &given.apply_to,
            given.priority,
            &given.definition,
        )?;
        self.check_placement(policy.queue.placement.as_ref())?;
        Ok(put(&mut self.topology.policies, id, policy, |_, policy| {
            Change::Policy(Box::new(policy))
        }))
    }

    /// The `amq.` exchanges that a vhost lacks. Bindings and dead letters of the file may lead to them.
    pub(super) fn standard_exchanges(&mut self, vhost: Option<&str>) -> Vec<Change> {
        let all = self
            .existing_vhost(vhost)
            .into_iter()
            .flat_map(|vhost| exchanges::standard(&vhost));
        all.filter_map(|(name, kind, patch)| self.add_exchange(name, kind, patch))
            .collect()
    }

    pub(super) fn exchange(&mut self, exchange: &format::Exchange) -> Planned {
        let vhost = self.existing_vhost(exchange.vhost.as_deref())?;
        let (name, table) = (
            exchanges::name(&vhost, &exchange.name)?,
            field_table(&exchange.arguments),
        );
        let kind = arguments::exchange_kind(&exchange.kind, &table)?;
        let flags = ExchangeFlags {
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
        };
        let patch = arguments::exchange_settings(&vhost, kind, flags, &table)?;
        self.check_placement(patch.placement.as_ref())?;
        self.ignore_arguments(&exchange.arguments, |name| {
            ["alternate-exchange", "x-delayed-type", PLACEMENT].contains(&name)
                || patch.hash_header.is_some() && name.starts_with("hash-")
        });
        match self.topology.exchanges.get(&name) {
            Some((known, settings)) => equivalent(&settings.conflicts(*known, kind, &patch)),
            None if name.as_str().starts_with(RESERVED_PREFIX) => {
                Err(Invalid(format!("the prefix {RESERVED_PREFIX} is reserved")))
            }
            None => Ok(self.add_exchange(name, kind, patch).map(Step::Create)),
        }
    }

    pub(super) fn queue(&mut self, queue: &format::Queue) -> Planned {
        let vhost = self.existing_vhost(queue.vhost.as_deref())?;
        let name = QueueName::in_vhost(&vhost, &queue.name)?;
        if queue.kind.as_deref() == Some("stream") {
            return Err(Invalid("streams are not supported".to_owned()));
        }
        let mut patch = SettingsPatch {
            transient: Some(!queue.durable),
            auto_delete: Some(queue.auto_delete),
            ..arguments::queue_settings(&vhost, &field_table(&queue.arguments))?
        };
        patch.two_priorities = patch
            .two_priorities
            .or(queue.kind.as_ref().map(|kind| kind == "quorum"));
        let is_read = |name: &str| {
            patch
                .arguments
                .as_ref()
                .is_some_and(|read| read.contains_key(name))
        };
        self.ignore_arguments(&queue.arguments, |name| {
            is_read(name) || NOT_COMPARED.contains(&name)
        });
        self.check_placement(patch.placement.as_ref())?;
        if let Some(known) = self.topology.queues.get(&name) {
            check_shared(&name, known)?;
            let mut differences = known.conflicts(&patch);
            let is = known.placement.as_ref().map_or(ROOT, PlacementName::as_str);
            let other = patch.placement.iter().filter(|asked| asked.as_str() != is);
            differences.extend(other.map(|asked| format!("placement: is {is}, asked {asked}")));
            return equivalent(&differences);
        }
        let settings = Settings::default().patched(&patch);
        settings.check()?;
        self.topology.queues.insert(name.clone(), settings);
        Ok(Some(Step::Create(Change::Queue(name, Box::new(patch)))))
    }

    pub(super) fn binding(&mut self, given: &format::Binding) -> Planned {
        let vhost = self.existing_vhost(given.vhost.as_deref())?;
        let exchange = |text| {
            let name = exchanges::name(&vhost, text)?;
            let (kind, _) = self
                .topology
                .exchanges
                .get(&name)
                .ok_or_else(|| missing("exchange", &name))?;
            Ok::<_, Invalid>((name, *kind))
        };
        let (source, kind) = exchange(&given.source)?;
        let destination = match given.destination_type {
            DestinationType::Exchange => Destination::Exchange(exchange(&given.destination)?.0),
            DestinationType::Queue => {
                let queue = QueueName::in_vhost(&vhost, &given.destination)?;
                let known = self.topology.queues.get(&queue);
                check_shared(&queue, known.ok_or_else(|| missing("queue", &queue))?)?;
                Destination::Queue(queue)
            }
        };
        let is_default = |exchange: &ExchangeName| exchange.as_str() == DEFAULT_EXCHANGE;
        match &destination {
            // The default exchange routes by queue name without a binding.
            Destination::Queue(_) if is_default(&source) && given.routing_key == given.destination => {
                return Ok(None);
            }
            Destination::Queue(_) if !is_default(&source) => {}
            Destination::Exchange(to) if !is_default(&source) && !is_default(to) => {}
            _ => return Err(Invalid("the default exchange cannot be bound".to_owned())),
        }
        let headers = arguments::header_match(&field_table(&given.arguments), Some(kind))?;
        let binding = Binding {
            source,
            destination,
            routing_key: given.routing_key.clone(),
            headers,
        };
        binding.check()?;
        Ok(self
            .topology
            .bindings
            .insert(binding.clone())
            .then_some(Step::Create(Change::Binding(binding))))
    }

    fn add_exchange(
        &mut self,
        name: ExchangeName,
        kind: ExchangeKind,
        patch: ExchangeSettingsPatch,
    ) -> Option<Change> {
        if self.topology.exchanges.contains_key(&name) {
            return None;
        }
        self.topology
            .exchanges
            .insert(name.clone(), (kind, ExchangeSettings::default().patched(&patch)));
        Some(Change::Exchange(name, kind, patch))
    }

    pub(super) fn existing_vhost(&self, name: Option<&str>) -> Result<VhostName, Invalid> {
        match name.map_or_else(|| Ok(self.default_vhost.clone()), VhostName::new)? {
            vhost if self.topology.vhosts.contains_key(&vhost) => Ok(vhost),
            vhost => Err(missing("vhost", &vhost)),
        }
    }

    fn check_placement(&self, name: Option<&PlacementName>) -> Result<(), Invalid> {
        match name.filter(|name| name.as_str() != ROOT && !self.topology.placements.contains(name)) {
            None => Ok(()),
            Some(name) => Err(Invalid(format!(
                "there is no placement {name}; create it with `quorate placement create`"
            ))),
        }
    }

    fn ignore_arguments(&mut self, arguments: &Arguments, is_known: impl Fn(&str) -> bool) {
        let unknown = arguments.keys().filter(|name| !is_known(name));
        self.ignored
            .extend(unknown.map(|name| format!("the argument {name} is ignored")));
    }
}

/// Stores a value in the planner's topology, and returns the step that does so in the cluster.
pub(super) fn put<K: Clone + Ord, V: Clone + PartialEq>(
    known: &mut BTreeMap<K, V>,
    key: K,
    value: V,
    change: impl FnOnce(K, V) -> Change,
) -> Option<Step> {
    match known.insert(key.clone(), value.clone()) {
        None => Some(Step::Create(change(key, value))),
        Some(before) => (before != value).then(|| Step::Update(change(key, value))),
    }
}

fn check_shared(queue: &QueueName, settings: &Settings) -> Result<(), Invalid> {
    match settings.owner {
        None => Ok(()),
        Some(_) => Err(Invalid(format!(
            "the queue '{queue}' is exclusive to a connection"
        ))),
    }
}

fn equivalent(differences: &[String]) -> Planned {
    match differences {
        [] => Ok(None),
        _ => Err(Invalid(format!(
            "it exists with other settings ({})",
            differences.join("; ")
        ))),
    }
}

pub(super) fn missing(kind: &str, name: &dyn std::fmt::Display) -> Invalid {
    Invalid(format!("the {kind} '{name}' does not exist"))
}

impl<E: std::error::Error> From<E> for Invalid {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}
