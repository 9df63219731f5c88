//! The JSON of `rabbitmqctl export_definitions` and of the management UI.
//!
//! The fields that start with `quorate_` have what RabbitMQ lacks. It ignores them.

use std::collections::BTreeMap;

use quorate_node::admin::{JSON_DEPTH_MAX, check_nesting};
use quorate_node::types::METADATA_BYTES_MAX;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub(super) use crate::declared::Arguments;
pub(super) use crate::policy::OPERATOR_POLICY;

/// The largest file, in bytes.
pub(super) const FILE_BYTES_MAX: usize = 16 << 20;
/// The deepest nesting of a file. An export puts four levels around the definition of an operator policy.
pub const FILE_DEPTH_MAX: usize = JSON_DEPTH_MAX + 4;

/// The `product_name` of a file that Quorate has written.
pub(super) const PRODUCT: &str = "Quorate";

/// An export of a single vhost has no `vhosts`, and its items have no `vhost`.
#[derive(Default, Deserialize)]
#[serde(default, expecting = "an object with RabbitMQ's definitions")]
pub(super) struct File {
    pub(super) vhosts: Vec<Vhost>,
    pub(super) users: Vec<User>,
    pub(super) permissions: Vec<Permission>,
    pub(super) exchanges: Vec<Exchange>,
    pub(super) queues: Vec<Queue>,
    pub(super) bindings: Vec<Binding>,
    pub(super) topic_permissions: Vec<TopicPermission>,
    /// After [`parse`](Self::parse), also the operator policies, and each with all its keys.
    pub(super) policies: Vec<Policy>,
    /// The keys of policies that RabbitMQ would refuse. It ignores this list.
    pub(super) quorate_policies: Vec<Policy>,
    pub(super) quorate_placements: Vec<Placement>,
    pub(super) parameters: Vec<Parameter>,
    pub(super) global_parameters: Vec<Parameter>,
    /// Versions, and what a later RabbitMQ may add.
    #[serde(flatten)]
    pub(super) others: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Vhost {
    pub(super) name: String,
    /// Has the same fields that other versions write beside the name.
    #[serde(default, deserialize_with = "arguments")]
    pub(super) metadata: Arguments,
    #[serde(flatten)]
    pub(super) others: Arguments,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Placement {
    pub(super) name: String,
    pub(super) partitions: usize,
    /// Of each shard. An export leaves out the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) replicas: Option<usize>,
    /// The vhosts whose default it is.
    #[serde(default)]
    pub(super) default_of: Vec<String>,
}

/// A field that is missing makes the import skip the item, not the file.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Policy {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    pub(super) pattern: Option<String>,
    #[serde(rename = "apply-to")]
    pub(super) apply_to: String,
    pub(super) priority: i64,
    #[serde(deserialize_with = "arguments")]
    pub(super) definition: Arguments,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) operator: bool,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Parameter {
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) vhost: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) component: String,
    pub(super) value: Value,
    #[serde(default, skip_serializing_if = "Arguments::is_empty")]
    pub(super) quorate_limits: Arguments,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct TopicPermission {
    pub(super) user: String,
    pub(super) vhost: Option<String>,
    pub(super) exchange: String,
    pub(super) write: String,
    pub(super) read: String,
}

#[derive(Default, Deserialize, Serialize)]
pub(super) struct User {
    pub(super) name: String,
    #[serde(skip_serializing)]
    pub(super) password: Option<String>,
    pub(super) password_hash: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) hashing_algorithm: Option<String>,
    #[serde(default)]
    pub(super) tags: Tags,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) limits: Arguments,
    #[serde(default, skip_serializing_if = "Arguments::is_empty")]
    pub(super) quorate_limits: Arguments,
}

/// RabbitMQ before 3.9 writes one string with commas.
#[derive(Deserialize, Serialize)]
#[serde(untagged, expecting = "tags must be a list or a string")]
pub(super) enum Tags {
    List(Vec<String>),
    Joined(String),
}

#[derive(Deserialize, Serialize)]
pub(super) struct Permission {
    pub(super) user: String,
    pub(super) vhost: Option<String>,
    pub(super) configure: String,
    pub(super) write: String,
    pub(super) read: String,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Exchange {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    #[serde(rename = "type")]
    pub(super) kind: String,
    #[serde(default = "yes")]
    pub(super) durable: bool,
    #[serde(default)]
    pub(super) auto_delete: bool,
    #[serde(default)]
    pub(super) internal: bool,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) arguments: Arguments,
    #[serde(default, skip_serializing_if = "Arguments::is_empty")]
    pub(super) quorate_settings: Arguments,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Queue {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    /// A stream has it even without `x-queue-type`, if streams are its vhost's default.
    #[serde(rename = "type", skip_serializing)]
    pub(super) kind: Option<String>,
    #[serde(default = "yes")]
    pub(super) durable: bool,
    #[serde(default)]
    pub(super) auto_delete: bool,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) arguments: Arguments,
    #[serde(default, skip_serializing_if = "Arguments::is_empty")]
    pub(super) quorate_settings: Arguments,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Binding {
    pub(super) source: String,
    pub(super) vhost: Option<String>,
    pub(super) destination: String,
    pub(super) destination_type: DestinationType,
    #[serde(default)]
    pub(super) routing_key: String,
    #[serde(default, deserialize_with = "arguments")]
    pub(super) arguments: Arguments,
    /// The same as an AMQP table in base64, if JSON loses one of their types. RabbitMQ ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) quorate_arguments: Option<String>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DestinationType {
    Queue,
    Exchange,
}

impl File {
    pub(super) fn parse(json: &str) -> Result<Self, String> {
        if json.len() > FILE_BYTES_MAX {
            return Err(format!(
                "the file has {} bytes and the limit is {FILE_BYTES_MAX}; `quorate definitions import` sends a larger one in parts",
                json.len()
            ));
        }
        check_nesting(json.as_bytes(), FILE_DEPTH_MAX).map_err(|error| error.to_string())?;
        let mut file: Self = serde_json::from_str(json).map_err(|error| error.to_string())?;
        let keys: BTreeMap<String, IgnoredAny> =
            serde_json::from_str(json).map_err(|error| error.to_string())?;
        if keys.len() == file.others.len() && !keys.contains_key("rabbit_version") {
            return Err(
                "the file has no vhosts, users, permissions, policies, exchanges, queues or bindings"
                    .to_owned(),
            );
        }
        // RabbitMQ exports its own log and trace exchanges, which no user has declared.
        file.exchanges
            .retain(|exchange| !exchange.name.starts_with("amq.rabbitmq."));
        file.gather_policies()?;
        Ok(file)
    }

    /// Whether Quorate has written it.
    pub(super) fn is_own(&self) -> bool {
        self.others
            .get("product_name")
            .is_some_and(|name| name == PRODUCT)
    }

    fn gather_policies(&mut self) -> Result<(), String> {
        for Parameter {
            name, vhost, value, ..
        } in self
            .parameters
            .extract_if(.., |it| it.component == OPERATOR_POLICY)
        {
            let policy = arguments(value)
                .and_then(Policy::deserialize)
                .map_err(|error| format!("operator policy '{name}': {error}"))?;
            self.policies.push(Policy {
                name,
                vhost,
                operator: true,
                ..policy
            });
        }
        let id = |policy: &Policy| (policy.vhost.clone(), policy.operator, policy.name.clone());
        let mut own: BTreeMap<_, _> = self
            .quorate_policies
            .drain(..)
            .map(|policy| (id(&policy), policy))
            .collect();
        for policy in &mut self.policies {
            let more = own.remove(&id(policy));
            policy
                .definition
                .extend(more.into_iter().flat_map(|more| more.definition));
        }
        self.policies.extend(own.into_values());
        Ok(())
    }
}

impl Default for Tags {
    fn default() -> Self {
        Self::List(Vec::new())
    }
}

impl Tags {
    pub(super) fn names(&self) -> Vec<String> {
        match self {
            Self::List(tags) => tags.clone(),
            Self::Joined(tags) => tags
                .split(',')
                .map(str::trim)
                .filter(|tag| !tag.is_empty())
                // So many are refused in any case.
                .take(METADATA_BYTES_MAX + 1)
                .map(str::to_owned)
                .collect(),
        }
    }
}

/// Some versions write a map as a list of pairs, and so an empty one as `[]`.
pub(super) fn arguments<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Arguments, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Object(arguments) => Ok(arguments),
        Value::Null => Ok(Arguments::new()),
        pairs => Vec::<(String, Value)>::deserialize(pairs)
            .map(Arguments::from_iter)
            .map_err(|_| serde::de::Error::custom("expected an object")),
    }
}

fn yes() -> bool {
    true
}
