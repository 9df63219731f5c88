//! Writes the topology as a definitions file.

use futures_util::future::BoxFuture;
use quorate_node::access::exported_password_hash;
use quorate_node::types::{
    Binding, Destination, ExchangeKind, ExchangeName, ExchangeSettings, HeaderMatch, QueueName, Role,
    Settings, User, UserName, VhostName,
};
use quorate_node::{Broker, BrokerError};
use serde_json::Value;

use super::format::{self, Arguments, DestinationType, File, Tags, field_table};
use super::topology::Topology;
use crate::arguments::{PROPERTY_PREFIX, implied, queue_settings};
use crate::exchanges::{self, shown};

/// RabbitMQ reads this field to choose the default password hash.
const FORMAT_VERSION: &str = "4.2.0";
/// The queue arguments whose values are strings. The others are numbers or booleans.
const TEXT_ARGUMENTS: [&str; 3] = [
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-overflow",
];

/// A definitions file.
#[derive(Debug)]
pub struct Exported {
    /// Its content.
    pub json: String,
    /// One line for each queue or exchange with settings that the format cannot express.
    pub notes: Vec<String>,
}

/// Exports all vhosts. Exclusive queues and the standard exchanges are left out, as in RabbitMQ.
///
/// # Errors
///
/// If the caller is not an administrator, or this node does not lead.
#[inline(never)]
pub fn export(broker: &Broker) -> BoxFuture<'_, Result<Exported, BrokerError>> {
    Box::pin(read(broker))
}

async fn read(broker: &Broker) -> Result<Exported, BrokerError> {
    let topology = broker
        .audited("export definitions", Topology::read(broker))
        .await?;
    super::off_runtime(move || write(topology)).await
}

fn write(mut topology: Topology) -> Exported {
    let mut notes = Vec::new();
    topology.queues.retain(|_, settings| settings.owner.is_none());
    let is_exported = |binding: &&Binding| match &binding.destination {
        Destination::Queue(queue) => topology.queues.contains_key(queue),
        Destination::Exchange(_) => true,
    };
    let kind_of = |binding: &Binding| topology.exchanges.get(&binding.source).map(|(kind, _)| *kind);
    let own_exchanges = topology
        .exchanges
        .iter()
        .filter(|(name, _)| !exchanges::is_standard(name));
    let file = File {
        vhosts: topology
            .vhosts
            .iter()
            .map(|name| format::Vhost {
                name: name.to_string(),
            })
            .collect(),
        users: topology.users.iter().map(user).collect(),
        permissions: topology.users.iter().flat_map(permissions).collect(),
        exchanges: own_exchanges
            .map(|(name, (kind, settings))| exchange(name, *kind, settings, &mut notes))
            .collect(),
        queues: topology
            .queues
            .iter()
            .map(|(name, settings)| queue(name, settings, &mut notes))
            .collect(),
        bindings: topology
            .bindings
            .iter()
            .filter(is_exported)
            .map(|it| binding(it, kind_of(it)))
            .collect(),
        others: [("rabbit_version".to_owned(), FORMAT_VERSION.into())]
            .into_iter()
            .collect(),
    };
    super::truncate(&mut notes);
    Exported {
        json: serde_json::to_string_pretty(&file).expect("all keys are strings"),
        notes,
    }
}

fn user((name, user): (&UserName, &User)) -> format::User {
    let (algorithm, hash) = user.password_hash.as_ref().map(exported_password_hash).unzip();
    let tag = match user.role {
        Role::Admin => Some("administrator"),
        Role::Monitor => Some("monitoring"),
        Role::User => None,
    };
    format::User {
        name: name.to_string(),
        password_hash: Some(hash.unwrap_or_default()),
        hashing_algorithm: algorithm.map(str::to_owned),
        tags: Tags::List(tag.into_iter().map(str::to_owned).collect()),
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

fn exchange(
    name: &ExchangeName,
    kind: ExchangeKind,
    settings: &ExchangeSettings,
    notes: &mut Vec<String>,
) -> format::Exchange {
    if settings.dedup_window != ExchangeSettings::default().dedup_window {
        notes.push(format!(
            "exchange '{name}' in vhost '{}': not exported: dedup_window_ms {}",
            name.vhost(),
            settings.dedup_window.0
        ));
    }
    let alternate = settings
        .alternate
        .iter()
        .map(|name| ("alternate-exchange".to_owned(), shown(name.as_str()).into()));
    let hashed = settings
        .hash_header
        .iter()
        .map(|header| match header.strip_prefix(PROPERTY_PREFIX) {
            Some(property) => ("hash-property".to_owned(), property.into()),
            None => ("hash-header".to_owned(), header.as_str().into()),
        });
    format::Exchange {
        name: name.to_string(),
        vhost: Some(name.vhost().to_owned()),
        kind: kind.name().to_owned(),
        durable: !settings.transient,
        auto_delete: settings.auto_delete,
        internal: settings.internal,
        arguments: alternate.chain(hashed).collect(),
    }
}

/// The arguments are those that the queue was declared with, so that its clients can declare it again after an import.
fn queue(name: &QueueName, settings: &Settings, notes: &mut Vec<String>) -> format::Queue {
    let typed = |(name, text): (&String, &String)| {
        let parsed = text
            .parse()
            .ok()
            .filter(|_| !TEXT_ARGUMENTS.contains(&name.as_str()));
        (name.clone(), parsed.unwrap_or_else(|| text.as_str().into()))
    };
    let mut arguments: Arguments = settings.arguments.iter().map(typed).collect();
    arguments.extend(
        implied(settings)
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value)),
    );
    let native = Settings {
        transient: settings.transient,
        auto_delete: settings.auto_delete,
        declared_by: settings.declared_by.clone(),
        ..Settings::default()
    };
    let imported =
        native.patched(&queue_settings(&VhostName::default(), &field_table(&arguments)).unwrap_or_default());
    let lost = settings.pairs().zip(native.pairs().zip(imported.pairs()));
    let lost: Vec<_> = lost
        .filter(|(is, (native, imported))| is != native && is != imported)
        .map(|((name, value), _)| format!("{name} {value}"))
        .collect();
    if !lost.is_empty() {
        notes.push(format!(
            "queue '{name}' in vhost '{}': not exported: {}",
            name.vhost(),
            lost.join(", ")
        ));
    }
    format::Queue {
        name: name.to_string(),
        vhost: Some(name.vhost().to_owned()),
        kind: None,
        durable: !settings.transient,
        auto_delete: settings.auto_delete,
        arguments,
    }
}

fn binding(binding: &Binding, kind: Option<ExchangeKind>) -> format::Binding {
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
        arguments: binding
            .headers
            .as_ref()
            .map(|headers| header_arguments(headers, kind))
            .unwrap_or_default(),
    }
}

/// The inverse of [`header_match`](crate::arguments::header_match).
fn header_arguments(HeaderMatch { any, headers }: &HeaderMatch, kind: Option<ExchangeKind>) -> Arguments {
    let typed = |text: &String| {
        let literal = text
            .strip_suffix(" (number)")
            .or_else(|| text.strip_suffix(" (boolean)"));
        literal
            .and_then(|literal| literal.parse().ok())
            .unwrap_or_else(|| Value::from(text.as_str()))
    };
    let mut arguments: Arguments = headers
        .iter()
        .map(|(name, value)| (name.clone(), value.as_ref().map_or(Value::Null, typed)))
        .collect();
    if kind == Some(ExchangeKind::Headers) || arguments.is_empty() {
        let with_x = if headers.keys().any(|name| name.starts_with("x-")) {
            "-with-x"
        } else {
            ""
        };
        arguments.insert(
            "x-match".to_owned(),
            format!("{}{with_x}", if *any { "any" } else { "all" }).into(),
        );
    }
    arguments
}
