//! The JSON of `rabbitmqctl export_definitions` and of the management UI.

use amq_protocol::types::{AMQPValue, FieldTable};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::table::{string, table};

/// The largest file, in bytes.
const FILE_BYTES_MAX: usize = 16 << 20;

pub(super) type Arguments = Map<String, Value>;

/// An export of a single vhost has no `vhosts`, and its items have no `vhost`.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, expecting = "an object with RabbitMQ's definitions")]
pub(super) struct File {
    pub(super) vhosts: Vec<Vhost>,
    pub(super) users: Vec<User>,
    pub(super) permissions: Vec<Permission>,
    pub(super) exchanges: Vec<Exchange>,
    pub(super) queues: Vec<Queue>,
    pub(super) bindings: Vec<Binding>,
    /// Versions, policies, parameters and topic permissions.
    #[serde(flatten)]
    pub(super) others: Map<String, Value>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct Vhost {
    pub(super) name: String,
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
    #[serde(default, skip_serializing)]
    pub(super) limits: Value,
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
                "the file has {} bytes and the limit is {FILE_BYTES_MAX}; split it by vhost",
                json.len()
            ));
        }
        let mut file: Self = serde_json::from_str(json).map_err(|error| error.to_string())?;
        let items = [
            file.vhosts.len(),
            file.users.len(),
            file.permissions.len(),
            file.exchanges.len(),
            file.queues.len(),
            file.bindings.len(),
        ];
        if items == [0; 6]
            && !["rabbit_version", "policies"]
                .iter()
                .any(|key| file.others.contains_key(*key))
        {
            return Err(
                "the file has no vhosts, users, permissions, exchanges, queues or bindings".to_owned(),
            );
        }
        // RabbitMQ exports its own log and trace exchanges, which no user has declared.
        file.exchanges
            .retain(|exchange| !exchange.name.starts_with("amq.rabbitmq."));
        Ok(file)
    }
}

impl Default for Tags {
    fn default() -> Self {
        Self::List(Vec::new())
    }
}

impl Tags {
    pub(super) fn names(&self) -> Vec<&str> {
        match self {
            Self::List(tags) => tags.iter().map(String::as_str).collect(),
            Self::Joined(tags) => tags
                .split(',')
                .map(str::trim)
                .filter(|tag| !tag.is_empty())
                .collect(),
        }
    }
}

/// The table that an AMQP client would send.
pub(crate) fn field_table(arguments: &Arguments) -> FieldTable {
    table(
        arguments
            .iter()
            .map(|(name, value)| (name.as_str(), field_value(value))),
    )
}

fn field_value(value: &Value) -> AMQPValue {
    match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match (number.as_i64(), number.as_f64().unwrap_or_default()) {
            (Some(whole), _) => AMQPValue::LongLongInt(whole),
            // Some tools write 5 as 5.0.
            (None, real) if (real as i64) as f64 == real => AMQPValue::LongLongInt(real as i64),
            (None, real) => AMQPValue::Double(real),
        },
        Value::String(text) => string(text),
        Value::Array(values) => {
            AMQPValue::FieldArray(values.iter().map(field_value).collect::<Vec<_>>().into())
        }
        Value::Object(fields) => AMQPValue::FieldTable(field_table(fields)),
    }
}

/// Erlang writes an empty map as `[]` in some versions.
fn arguments<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Arguments, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Object(arguments) => Ok(arguments),
        value if is_empty(&value) => Ok(Arguments::new()),
        _ => Err(serde::de::Error::custom("arguments must be an object")),
    }
}

pub(super) fn is_empty(value: &Value) -> bool {
    value.is_null()
        || value.as_array().is_some_and(Vec::is_empty)
        || value.as_object().is_some_and(Map::is_empty)
}

fn yes() -> bool {
    true
}
