//! Writes the topology as a definitions file.

use std::collections::BTreeMap;
use std::fmt;

use futures_util::future::BoxFuture;
use quorate_node::access::exported_password_hash;
use quorate_node::admin::{JSON_DEPTH_MAX, check_nesting};
use quorate_node::broker::undeclared;
use quorate_node::types::{
    BACKOFF_INITIAL_DEFAULT, Binding, Destination, ExchangeKind, ExchangeName, ExchangeSettings, Pattern,
    PlacementName, Policy, PolicyKind, QueueName, QueueType, Quota, QuotaOwner, REPLICAS_DEFAULT, Settings,
    User, UserName, VhostInfo, VhostName,
};
use quorate_node::{Broker, BrokerError};
use serde::Serialize;
use serde_json::{Value, json};

use super::format::{self, Arguments, DestinationType, FILE_BYTES_MAX, File, OPERATOR_POLICY, PRODUCT, Tags};
use super::native::{self, PAUSED, PLACEMENT, ROOT};
use super::topology::Topology;
use crate::arguments::{ExchangeFlags, exchange_settings, queue_settings};
use crate::exchanges::{DEFAULT_EXCHANGE, shown};
use crate::table::field_table;
use crate::{declared, limits, policy};

/// RabbitMQ reads this field to choose the default password hash.
const FORMAT_VERSION: &str = crate::RABBITMQ_VERSION;

/// A definitions file.
#[derive(Debug)]
pub struct Exported {
    /// Its content.
    pub json: String,
    /// What RabbitMQ would not import, and what is left out.
    pub notes: Vec<String>,
}

/// Exports all vhosts. Exclusive queues are left out, as in RabbitMQ, and so are the standard exchanges unless they were changed.
///
/// # Errors
///
/// If the caller is not an administrator.
#[inline(never)]
pub fn export(broker: &Broker) -> BoxFuture<'_, Result<Exported, BrokerError>> {
    Box::pin(read(broker))
}

async fn read(broker: &Broker) -> Result<Exported, BrokerError> {
    let topology = broker
        .audited("export definitions", Topology::read(broker))
        .await?;
    let schedules = "schedules are not exported: the format cannot express them, but a backup has them";
    let notes = Vec::from_iter(broker.has_schedules().then(|| schedules.to_owned()));
    super::off_runtime(move || write(topology, notes)).await
}

pub(super) fn write(mut topology: Topology, mut notes: Vec<String>) -> Exported {
    topology
        .queues
        .retain(|_, settings| settings.owner.is_none() && !settings.is_internal());
    note_pruned(&topology, &mut notes);
    let is_exported = |binding: &Binding| match &binding.destination {
        Destination::Queue(queue) => topology.queues.contains_key(queue),
        Destination::Exchange(_) => true,
    };
    let kind_of = |binding: &Binding| topology.exchanges.get(&binding.source).map(|(kind, _)| *kind);
    let scope = Scope::new(&topology);
    let mut policies = File::default();
    for policy in topology.policies.values() {
        add_policy(&mut policies, policy, &mut notes);
    }
    let limits = topology.quotas.iter().filter_map(vhost_limits);
    let mut json = format!(
        "{{\n  \"product_name\": \"{PRODUCT}\",\n  \"rabbit_version\": \"{FORMAT_VERSION}\",\n  \"rabbitmq_version\": \"{FORMAT_VERSION}\""
    );
    let out = &mut json;
    put_list(out, "vhosts", topology.vhosts.iter().map(vhost));
    put_list(out, "users", topology.users.iter().map(|it| user(it, &topology)));
    put_list(out, "permissions", topology.users.iter().flat_map(permissions));
    put_list(
        out,
        "topic_permissions",
        topology.users.iter().flat_map(topic_permissions),
    );
    let exchanges = topology
        .exchanges
        .iter()
        .filter_map(|(name, (kind, settings))| scope.exchange(name, *kind, &settings.declared(), &mut notes));
    put_list(out, "exchanges", exchanges);
    let queues = topology.queues.iter();
    put_list(
        out,
        "queues",
        queues.map(|(name, settings)| scope.queue(name, &settings.declared(), &mut notes)),
    );
    let bindings = topology.bindings.iter().filter(|(it, _)| is_exported(it));
    put_list(
        out,
        "bindings",
        bindings.map(|(it, stored)| binding(it, kind_of(it), stored.as_deref())),
    );
    if !topology.placements.is_empty() {
        put_list(
            out,
            "quorate_placements",
            topology.placements.iter().map(|it| placement(it, &topology)),
        );
    }
    put_list(out, "policies", policies.policies);
    if !policies.quorate_policies.is_empty() {
        put_list(out, "quorate_policies", policies.quorate_policies);
    }
    put_list(out, "parameters", limits.chain(policies.parameters));
    put_list(
        out,
        "global_parameters",
        topology.parameters.iter().map(global_parameter),
    );
    json += "\n}";
    if json.len() > FILE_BYTES_MAX {
        let note = format!(
            "this file has more than {FILE_BYTES_MAX} bytes, so only `quorate definitions import` can import it"
        );
        notes.insert(0, note);
    }
    super::truncate(&mut notes);
    Exported { json, notes }
}

/// Names the stored values that [lose their deepest parts](declared::stored_value).
fn note_pruned(topology: &Topology, notes: &mut Vec<String>) {
    let mut check = |json: Option<&String>, what: fmt::Arguments<'_>| {
        if json.is_some_and(|json| check_nesting(json.as_bytes(), JSON_DEPTH_MAX).is_err()) {
            notes.push(format!(
                "{what}: not exported: what is nested more than {JSON_DEPTH_MAX} deep"
            ));
        }
    };
    for (name, settings) in &topology.queues {
        let json = settings.declared_arguments.as_ref();
        check(json, format_args!("queue '{name}' in vhost '{}'", name.vhost()));
    }
    for (name, (_, settings)) in &topology.exchanges {
        let json = settings.declared_arguments.as_ref();
        check(
            json,
            format_args!("exchange '{name}' in vhost '{}'", name.vhost()),
        );
    }
    for policy in topology.policies.values() {
        check(Some(&policy.definition), format_args!("{}", policy.id));
    }
    for (name, json) in &topology.parameters {
        check(Some(json), format_args!("global parameter '{name}'"));
    }
}

/// Writes one item at a time, each on one line. Parsed or indented arguments can take a hundred times their size.
fn put_list<T: Serialize>(json: &mut String, key: &str, items: impl IntoIterator<Item = T>) {
    *json += &format!(",\n  \"{key}\": [");
    for item in items {
        *json += if json.ends_with('[') { "\n    " } else { ",\n    " };
        *json += &serde_json::to_string(&item).expect("all keys are strings");
    }
    *json += if json.ends_with('[') { "]" } else { "\n  ]" };
}

fn vhost((name, info): (&VhostName, &VhostInfo)) -> format::Vhost {
    let mut metadata = vec![
        ("description", json!(info.description)),
        ("tags", json!(info.tags)),
    ];
    metadata.extend(
        info.default_queue_type
            .map(|it| ("default_queue_type", json!(it.name()))),
    );
    metadata.extend(
        info.is_protected
            .then_some(("protected_from_deletion", json!(true))),
    );
    let metadata: Arguments = metadata
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .collect();
    format::Vhost {
        name: name.to_string(),
        others: metadata.clone(),
        metadata,
    }
}

fn vhost_limits((owner, quota): (&QuotaOwner, &Quota)) -> Option<format::Parameter> {
    let QuotaOwner::Vhost(vhost) = owner else {
        return None;
    };
    let (value, native) = (
        limits::json(limits::named, owner, *quota),
        limits::json(limits::native, owner, *quota),
    );
    (!value.is_empty() || !native.is_empty()).then(|| format::Parameter {
        name: limits::PARAMETER.to_owned(),
        vhost: Some(vhost.to_string()),
        component: limits::COMPONENT.to_owned(),
        value: value.into(),
        quorate_limits: native,
    })
}

fn placement(
    (name, &(partitions, replicas)): (&PlacementName, &(usize, usize)),
    topology: &Topology,
) -> format::Placement {
    let defaults = topology.default_placements.iter().filter(|(_, it)| *it == name);
    format::Placement {
        name: name.to_string(),
        partitions,
        replicas: (replicas != usize::from(REPLICAS_DEFAULT)).then_some(replicas),
        default_of: defaults.map(|(vhost, _)| vhost.to_string()).collect(),
    }
}

fn global_parameter((name, json): (&String, &String)) -> format::Parameter {
    format::Parameter {
        name: name.clone(),
        value: declared::stored_value(json),
        ..format::Parameter::default()
    }
}

/// RabbitMQ refuses a file with a key that it does not know, so those keys go into a list of their own.
fn add_policy(file: &mut File, policy: &Policy, notes: &mut Vec<String>) {
    let (portable, own): (Arguments, Arguments) = policy::definition(policy)
        .into_iter()
        .partition(|(key, value)| policy::is_portable(policy.id.kind, key, value));
    let item = format::Policy {
        name: policy.id.name.to_string(),
        vhost: Some(policy.id.vhost.to_string()),
        pattern: Some(policy.pattern.clone()),
        apply_to: policy.apply_to.name().to_owned(),
        priority: policy.priority,
        definition: portable,
        operator: policy.id.kind == PolicyKind::Operator,
    };
    if !own.is_empty() {
        notes.push(format!("{}: only Quorate imports {}", policy.id, json!(own)));
        file.quorate_policies.push(format::Policy {
            definition: own,
            ..item.clone()
        });
    }
    match item.operator {
        _ if item.definition.is_empty() => {}
        false => file.policies.push(item),
        true => file.parameters.push(format::Parameter {
            value: policy::parameter_value(policy, &item.definition),
            name: item.name,
            vhost: item.vhost,
            component: OPERATOR_POLICY.to_owned(),
            ..format::Parameter::default()
        }),
    }
}

fn topic_permissions<'a>(
    (name, user): (&'a UserName, &'a User),
) -> impl Iterator<Item = format::TopicPermission> + 'a {
    user.topic_permissions
        .iter()
        .map(move |(exchange, granted)| format::TopicPermission {
            user: name.to_string(),
            vhost: Some(exchange.vhost().to_owned()),
            exchange: shown(exchange.as_str()).to_owned(),
            write: granted.write.clone(),
            read: granted.read.clone(),
        })
}

fn user((name, user): (&UserName, &User), topology: &Topology) -> format::User {
    let owner = QuotaOwner::User(name.clone());
    let quota = topology.quotas.get(&owner).copied().unwrap_or_default();
    let (algorithm, hash) = user.password_hash.as_ref().map(exported_password_hash).unzip();
    format::User {
        name: name.to_string(),
        password_hash: Some(hash.unwrap_or_default()),
        hashing_algorithm: algorithm.map(str::to_owned),
        tags: Tags::List(user.all_tags()),
        limits: limits::json(limits::named, &owner, quota),
        quorate_limits: limits::json(limits::native, &owner, quota),
        ..format::User::default()
    }
}

fn permissions<'a>((name, user): (&'a UserName, &'a User)) -> impl Iterator<Item = format::Permission> + 'a {
    user.permissions
        .iter()
        .map(move |(vhost, granted)| format::Permission {
            user: name.to_string(),
            vhost: Some(vhost.to_string()),
            configure: granted.configure.clone(),
            write: granted.write.clone(),
            read: granted.read.clone(),
        })
}

/// Each queue and exchange gets the arguments that it was declared with, so that its clients can declare it again after
/// an import, and as `quorate_settings` whatever an import of those alone would get wrong.
struct Scope<'a> {
    topology: &'a Topology,
    /// The patterns of the policies that name a placement, by vhost.
    placing: BTreeMap<&'a str, Vec<Pattern>>,
}

impl<'a> Scope<'a> {
    fn new(topology: &'a Topology) -> Self {
        let mut placing = BTreeMap::<_, Vec<_>>::new();
        for policy in topology.policies.values() {
            if policy.queue.placement.is_some() || policy.exchange.placement.is_some() {
                let patterns = placing.entry(policy.id.vhost.as_str()).or_default();
                patterns.extend(Pattern::stored(&policy.pattern));
            }
        }
        Self { topology, placing }
    }

    fn exchange(
        &self,
        name: &ExchangeName,
        kind: ExchangeKind,
        settings: &ExchangeSettings,
        notes: &mut Vec<String>,
    ) -> Option<format::Exchange> {
        let flags = ExchangeFlags {
            durable: !settings.transient,
            auto_delete: settings.auto_delete,
            internal: settings.internal,
        };
        let (mut arguments, standard) = (Arguments::new(), undeclared(name));
        let mut own = if let Some(standard) = &standard {
            native::write(settings.changes_from(&standard.settings))
        } else {
            arguments = declared::exchange_arguments(settings);
            arguments.extend(declared::placement_argument(settings.placement.as_ref()));
            let patch = exchange_settings(&vhost_of(name.vhost()), kind, flags, &field_table(&arguments));
            native::write(
                settings.changes_from(&ExchangeSettings::default().patched(&patch.unwrap_or_default())),
            )
        };
        note_own(
            format_args!("exchange '{name}' in vhost '{}'", name.vhost()),
            own.iter(),
            notes,
        );
        if ![DEFAULT_EXCHANGE, quorate_node::pubsub::EXCHANGE].contains(&name.as_str()) {
            self.add_placement(
                (name.vhost(), name.as_str()),
                settings.placement.as_ref(),
                &arguments,
                &mut own,
            );
        }
        (standard.is_none() || !own.is_empty()).then(|| format::Exchange {
            name: name.to_string(),
            vhost: Some(name.vhost().to_owned()),
            kind: declared::exchange_type(kind, settings).to_owned(),
            durable: flags.durable,
            auto_delete: flags.auto_delete,
            internal: flags.internal,
            arguments,
            quorate_settings: own,
        })
    }

    fn queue(&self, name: &QueueName, settings: &Settings, notes: &mut Vec<String>) -> format::Queue {
        let vhost = vhost_of(name.vhost());
        let default_type = self
            .topology
            .vhosts
            .get(&vhost)
            .and_then(|info| info.default_queue_type);
        let is_quorum_default = default_type == Some(QueueType::Quorum);
        let mut arguments = declared::queue_arguments(settings);
        // RabbitMQ refuses a number that was declared as a string, and would give the queue its vhost's default type.
        arguments.extend(declared::understood_arguments(settings));
        if is_quorum_default && !settings.is_quorum() || default_type == Some(QueueType::Stream) {
            arguments
                .entry("x-queue-type")
                .or_insert(settings.type_of_queue().name().into());
        }
        let plain = Settings {
            transient: settings.transient,
            auto_delete: settings.auto_delete,
            // It matters only to a quota.
            declared_by: settings
                .declared_by
                .clone()
                .filter(|user| !self.limits_queues_of(user)),
            ..Settings::default()
        };
        let mut patch = queue_settings(&vhost, &field_table(&arguments)).unwrap_or_default();
        let takes_default = !settings.transient && !settings.auto_delete && !settings.is_stream();
        patch
            .two_priorities
            .get_or_insert(is_quorum_default && takes_default);
        let mut imported = plain.patched(&patch);
        imported.imply_quorum_defaults(&patch);
        if settings.has_native_defaults() {
            imported.backoff_initial = BACKOFF_INITIAL_DEFAULT;
        }
        let mut own = native::write(settings.changes_from(&imported));
        let set = native::write(settings.changes_from(&plain));
        let noted = own.iter().filter(|(name, _)| set.contains_key(*name));
        note_own(format_args!("queue '{name}' in vhost '{vhost}'"), noted, notes);
        self.add_placement(
            (name.vhost(), name.as_str()),
            settings.placement.as_ref(),
            &arguments,
            &mut own,
        );
        if self.topology.paused.contains(name) {
            own.insert(PAUSED.to_owned(), true.into());
        }
        format::Queue {
            name: name.to_string(),
            vhost: Some(name.vhost().to_owned()),
            kind: None,
            durable: !settings.transient,
            auto_delete: settings.auto_delete,
            arguments,
            quorate_settings: own,
        }
    }

    /// Names the placement if the arguments do not, and a default or a policy might choose another.
    fn add_placement(
        &self,
        (vhost, name): (&str, &str),
        is: Option<&PlacementName>,
        arguments: &Arguments,
        own: &mut Arguments,
    ) {
        let mut patterns = self.placing.get(vhost).into_iter().flatten();
        let is_open =
            patterns.any(|it| it.is_match(name)) || is != self.topology.default_placements.get(vhost);
        if is_open && !arguments.contains_key(crate::arguments::PLACEMENT) {
            own.insert(
                PLACEMENT.to_owned(),
                is.map_or(ROOT, PlacementName::as_str).into(),
            );
        }
    }

    fn limits_queues_of(&self, user: &UserName) -> bool {
        let quota = self.topology.quotas.get(&QuotaOwner::User(user.clone()));
        quota.is_some_and(|quota| quota.queues.or(quota.bytes).is_some())
    }
}

fn vhost_of(name: &str) -> VhostName {
    VhostName::new(name).expect("it was checked with the name that has it")
}

fn note_own<'a>(
    what: fmt::Arguments<'_>,
    settings: impl Iterator<Item = (&'a String, &'a Value)>,
    notes: &mut Vec<String>,
) {
    let settings = Vec::from_iter(settings.map(|(name, value)| format!("{name} {value}")));
    if !settings.is_empty() {
        notes.push(format!("{what}: only Quorate imports {}", settings.join(", ")));
    }
}

fn binding(binding: &Binding, kind: Option<ExchangeKind>, stored: Option<&str>) -> format::Binding {
    let (destination_type, destination) = match &binding.destination {
        Destination::Queue(name) => (DestinationType::Queue, name.to_string()),
        Destination::Exchange(name) => (DestinationType::Exchange, name.to_string()),
    };
    format::Binding {
        source: shown(binding.source.as_str()).to_owned(),
        vhost: Some(binding.source.vhost().to_owned()),
        destination,
        destination_type,
        routing_key: binding.routing_key.clone(),
        arguments: declared::binding_arguments(binding, kind.unwrap_or(ExchangeKind::Direct), stored),
        quorate_arguments: stored.and_then(declared::encoded_table).map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_value_that_is_too_deep_gets_a_note() {
        let mut topology = Topology::default();
        for (name, depth) in [("deep", JSON_DEPTH_MAX + 1), ("fits", JSON_DEPTH_MAX)] {
            let json = "[".repeat(depth) + &"]".repeat(depth);
            topology.parameters.insert(name.to_owned(), json);
        }
        let notes = write(topology, Vec::new()).notes;
        assert!(
            matches!(&notes[..], [note] if note.contains("'deep'")),
            "{notes:?}"
        );
    }
}
