//! Compares definitions with the topology.
//!
//! Planning a definition updates the planner's copy of the topology, so later definitions are checked as if the change
//! had been applied. That makes a dry run report what an import would.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::broker::undeclared;
use quorate_node::types::{
    Binding, Destination, ExchangeKind, ExchangeName, ExchangeSettings, ExchangeSettingsPatch,
    PARTITIONS_MAX, Permissions, PlacedBy, PlacementName, Policy, PolicyId, PolicyKind, PolicyName,
    QueueName, QueueType, Quota, QuotaOwner, REPLICAS_DEFAULT, Settings, SettingsPatch, TopicPermissions,
    User, UserName, VhostInfo, VhostName, replica_count,
};
use serde::Deserialize as _;
use serde_json::Value;

use super::format::{self, Arguments, DestinationType, Tags};
use super::native::{self, PAUSED, ROOT};
use super::topology::Topology;
use crate::arguments::{self, ExchangeFlags, Invalid, NOT_COMPARED, PLACEMENT, QueueFlags};
use crate::exchanges::{self, DEFAULT_EXCHANGE, RESERVED_PREFIX};
use crate::table::field_table;
use crate::{declared, policy, streams};

pub(super) enum Change {
    Vhost(VhostName, VhostInfo),
    User(UserName, User),
    Permissions(UserName, VhostName, Permissions),
    TopicPermissions(UserName, ExchangeName, TopicPermissions),
    Quota(QuotaOwner, Quota),
    Parameter(String, String),
    Policy(Box<Policy>),
    Exchange(ExchangeName, ExchangeKind, ExchangeSettingsPatch),
    ExchangeSettings(ExchangeName, ExchangeSettingsPatch),
    Queue {
        name: QueueName,
        settings: Box<SettingsPatch>,
        is_paused: bool,
    },
    /// With the declared arguments that must be stored.
    Binding(Binding, Option<String>),
    /// With its numbers of partitions and of replicas, and the vhosts that get it as their default.
    Placement(PlacementName, (usize, usize), Vec<VhostName>),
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
    /// Permissions bind an administrator too, as in RabbitMQ.
    pub(super) restricts_administrators: bool,
    /// The release that has written the file, if that is RabbitMQ 4.2 or earlier, or Quorate 0.6.0 or earlier.
    pub(super) old_source: Option<OldSource>,
    /// The parts of the last definition that have no effect.
    pub(super) ignored: Vec<String>,
    /// The parts of the last definition that affect messages or access, and cannot be imported.
    pub(super) left_out: Vec<String>,
    /// The users whose topic permissions cannot be imported. They would have more access than the file gives them.
    pub(super) withheld: BTreeSet<String>,
}

/// A broker whose quorum queues count every requeue, and have two priorities.
#[derive(Clone, Copy)]
pub(super) struct OldSource {
    /// As RabbitMQ has since 4.0.
    pub(super) has_default_limit: bool,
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

    pub(super) fn placement(&mut self, given: &format::Placement) -> Planned {
        let (name, partitions) = (PlacementName::new(&given.name)?, given.partitions);
        if name.as_str() == ROOT || !(1..=PARTITIONS_MAX).contains(&partitions) {
            return Err(Invalid(format!(
                "a placement has 1 to {PARTITIONS_MAX} partitions, and another name than {ROOT}"
            )));
        }
        let vhosts = given
            .default_of
            .iter()
            .map(|vhost| self.existing_vhost(Some(vhost)));
        let mut vhosts = vhosts.collect::<Result<Vec<_>, _>>()?;
        let known = self.topology.placements.get(&name).copied();
        let replicas = given
            .replicas
            .or(known.map(|it| it.1))
            .unwrap_or(REPLICAS_DEFAULT.into());
        replica_count(replicas).map_err(|error| Invalid(error.to_string()))?;
        match known {
            Some((is, _)) if is != partitions => {
                return equivalent(&[format!("partitions: is {is}, asked {partitions}")]);
            }
            Some((_, is)) if is != replicas => {
                return equivalent(&[format!("replicas: is {is}, asked {replicas}")]);
            }
            _ => {}
        }
        let size = (partitions, replicas);
        self.topology.placements.insert(name.clone(), size);
        let defaults = &mut self.topology.default_placements;
        vhosts.retain(|vhost| defaults.insert(vhost.clone(), name.clone()).as_ref() != Some(&name));
        Ok(match known {
            None => Some(Step::Create(Change::Placement(name, size, vhosts))),
            Some(_) if vhosts.is_empty() => None,
            Some(_) => Some(Step::Update(Change::Placement(name, size, vhosts))),
        })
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
        let (definition, unknown): (Arguments, Arguments) =
            (given.definition.clone().into_iter()).partition(|(key, _)| policy::is_known(key));
        // With no other key, the refusal names the unknown one.
        let definition = if definition.is_empty() {
            &given.definition
        } else {
            &definition
        };
        let policy = policy::parse(id.clone(), pattern, &given.apply_to, given.priority, definition)?;
        self.left_out.extend(
            unknown
                .keys()
                .map(|key| format!("the key {key} is not recognised")),
        );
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
        let standard = undeclared(&name).map(|it| (it.kind, it.settings));
        if let Some(standard) = standard
            .as_ref()
            .filter(|_| !exchange.quorate_settings.is_empty())
        {
            return self.changed_standard_exchange(&vhost, name, standard, &exchange.quorate_settings);
        }
        let kind = arguments::exchange_kind(&exchange.kind, &table)?;
        let flags = ExchangeFlags {
            durable: exchange.durable,
            auto_delete: exchange.auto_delete,
            internal: exchange.internal,
        };
        let mut patch = arguments::exchange_settings(&vhost, kind, flags, &table)?;
        native::read(&exchange.quorate_settings, &vhost, &mut |name, given| {
            patch.set(name, given)
        })?;
        self.check_placement(patch.placement.as_ref())?;
        self.ignore_arguments(&exchange.arguments, |name| {
            ["alternate-exchange", "x-delayed-type", PLACEMENT].contains(&name)
                || patch.hash_header.is_some() && name.starts_with("hash-")
        });
        match self.topology.exchanges.get(&name).or(standard.as_ref()) {
            Some((known, settings)) => equivalent(&settings.conflicts(*known, kind, &patch)),
            None if name.as_str().starts_with(RESERVED_PREFIX) => {
                Err(Invalid(format!("the prefix {RESERVED_PREFIX} is reserved")))
            }
            None => Ok(self.add_exchange(name, kind, patch).map(Step::Create)),
        }
    }

    /// It may exist without having been declared by anyone, so it is updated where another exchange would conflict.
    fn changed_standard_exchange(
        &mut self,
        vhost: &VhostName,
        name: ExchangeName,
        (kind, standard): &(ExchangeKind, ExchangeSettings),
        settings: &Arguments,
    ) -> Planned {
        let mut patch = ExchangeSettingsPatch::default();
        native::read(settings, vhost, &mut |name, given| patch.set(name, given))?;
        self.check_placement(patch.placement.as_ref())?;
        let changeable = ["alternate_exchange", "dedup_window_ms", "dedup_max_ids"];
        if let Some(fixed) = patch.names().find(|name| !changeable.contains(name)) {
            return Err(Invalid(format!("{fixed} of a standard exchange cannot be set")));
        }
        let Some((_, known)) = self.topology.exchanges.get_mut(&name) else {
            patch.by_queue_name = Some(standard.by_queue_name);
            return Ok(self.add_exchange(name, *kind, patch).map(Step::Create));
        };
        let placed = ExchangeSettingsPatch {
            placement: patch.placement.take(),
            ..ExchangeSettingsPatch::default()
        };
        equivalent(&known.conflicts(*kind, *kind, &placed))?;
        let is_same = known.conflicts(*kind, *kind, &patch).is_empty();
        *known = known.declared().patched(&patch);
        Ok((!is_same).then_some(Step::Update(Change::ExchangeSettings(name, patch))))
    }

    pub(super) fn queue(&mut self, queue: &format::Queue) -> Planned {
        let vhost = self.existing_vhost(queue.vhost.as_deref())?;
        let name = QueueName::in_vhost(&vhost, &queue.name)?;
        let flags = QueueFlags {
            durable: queue.durable,
            auto_delete: queue.auto_delete,
            ..QueueFlags::default()
        };
        let default_type = match &queue.kind {
            Some(kind) => (kind == "stream").then_some(QueueType::Stream),
            None => self.topology.vhosts[&vhost].default_queue_type,
        };
        let stream = self.topology.queues.get(&name).filter(|it| it.is_stream());
        let mut patch = arguments::import(
            &vhost,
            &field_table(&queue.arguments),
            flags,
            default_type,
            stream,
        )?;
        let is_stream = patch.queue_type == Some(QueueType::Stream);
        let is_quorum = queue
            .kind
            .as_ref()
            .filter(|_| !is_stream)
            .map(|kind| kind == "quorum");
        patch.two_priorities = patch.two_priorities.or(is_quorum);
        let is_read = |name: &str| {
            patch
                .arguments
                .as_ref()
                .is_some_and(|read| read.contains_key(name))
        };
        self.ignore_arguments(&queue.arguments, |name| {
            is_read(name) || NOT_COMPARED.contains(&name) || is_stream && streams::is_limit(name)
        });
        let (mut own, mut own_patch) = (queue.quorate_settings.clone(), SettingsPatch::default());
        let is_paused = own.remove(PAUSED).map_or(Some(false), |paused| paused.as_bool());
        let is_paused = is_paused.ok_or_else(|| Invalid(format!("{PAUSED} must be true or false")))?;
        if let Some(source) = self.old_source.filter(|_| !is_stream) {
            (patch.count_only_failures, patch.strict_priorities) = (Some(false), Some(false));
            patch.has_implied_limit = (!source.has_default_limit).then_some(false);
        }
        native::read(&own, &vhost, &mut |name, given| {
            own_patch.set(name, given).and(patch.set(name, given))
        })?;
        if own_patch.deliveries_max.is_some() {
            patch.has_implied_limit = Some(false);
        }
        self.check_placement(patch.placement.as_ref())?;
        if let Some(known) = self.topology.queues.get(&name) {
            check_shared(&name, known)?;
            let mut differences = known.conflicts(&patch);
            differences.extend(known.conflicts(&own_patch));
            if known.is_stream() != is_stream {
                differences.insert(0, format!("type: is {}", known.type_of_queue().name()));
            }
            let is = known.placement.as_ref().map_or(ROOT, PlacementName::as_str);
            // As a redeclare, a file may still name the placement from before a move.
            let is_moved = matches!(known.placed_by, Some(PlacedBy::Move(_)));
            let other = patch
                .placement
                .iter()
                .filter(|asked| asked.as_str() != is && !is_moved);
            differences.extend(other.map(|asked| format!("placement: is {is}, asked {asked}")));
            return equivalent(&differences);
        }
        let mut settings = Settings::default().patched(&patch);
        settings.imply_quorum_defaults(&patch);
        settings.check()?;
        settings.check_type()?;
        self.topology.queues.insert(name.clone(), settings);
        self.topology.paused.extend(is_paused.then(|| name.clone()));
        let settings = Box::new(patch);
        Ok(Some(Step::Create(Change::Queue {
            name,
            settings,
            is_paused,
        })))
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
        let table = match &given.quorate_arguments {
            Some(typed) => declared::typed_table(typed, &given.arguments),
            None => field_table(&given.arguments),
        };
        let headers = arguments::header_match(&table, Some(kind))?;
        let binding = Binding {
            source,
            destination,
            routing_key: given.routing_key.clone(),
            headers,
        };
        binding.check()?;
        let arguments = declared::kept_with_types(&binding, kind, &table);
        if self.topology.bindings.contains_key(&binding) {
            return Ok(None);
        }
        self.topology
            .bindings
            .insert(binding.clone(), arguments.as_deref().map(Into::into));
        Ok(Some(Step::Create(Change::Binding(binding, arguments))))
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
        match name.filter(|name| name.as_str() != ROOT && !self.topology.placements.contains_key(*name)) {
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
