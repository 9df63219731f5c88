//! The property filters and SQL filters of stream consumers.
//!
//! They are the subset of "AMQP Filter Expressions Version 1.0" that RabbitMQ 4.4 implements, with RabbitMQ's
//! limits and results. RabbitMQ ignores an invalid filter; here it is an error. Evaluation cannot fail, and
//! its only input besides the message is the system clock, for `UTC()`.

mod properties;
mod scalar;
mod sql;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_amqp::Value;
use serde_amqp::descriptor::Descriptor;

use properties::PropertyFilter;
use scalar::Scalar;
use sql::Expression;

/// The fields of a message that a filter can read.
#[derive(Debug, Default)]
pub struct Fields {
    /// The priority in the header section, or `None` if it is absent.
    pub priority: Option<u8>,
    /// The fields of the properties section by position, `message-id` first. The list may be shorter than 13,
    /// and `Value::Null` is an absent field.
    pub properties: Vec<Value>,
    /// The application-properties section.
    pub application_properties: BTreeMap<String, Value>,
}

/// A valid filter.
#[derive(Debug)]
pub struct Filter(Kind);

#[derive(Debug)]
enum Kind {
    Properties(PropertyFilter),
    Sql(Expression),
}

impl Filter {
    /// Parses a described value of a source's filter set.
    ///
    /// Returns `None` if the descriptor is not that of a properties filter, an application-properties filter
    /// or an SQL filter. The error says what is wrong and where, and what to do.
    pub fn parse(descriptor: &Descriptor, value: &Value) -> Option<Result<Self, String>> {
        let is = |code: u64, name: &str| match descriptor {
            Descriptor::Code(given) => *given == code,
            Descriptor::Name(given) => given.as_str() == name,
        };
        let kind = if is(0x173, "amqp:properties-filter") {
            PropertyFilter::parse(value, properties::property)
                .map(Kind::Properties)
                .map_err(|error| format!("invalid properties filter: {error}"))
        } else if is(0x174, "amqp:application-properties-filter") {
            PropertyFilter::parse(value, properties::application_property)
                .map(Kind::Properties)
                .map_err(|error| format!("invalid application-properties filter: {error}"))
        } else if is(0x120, "amqp:sql-filter") {
            sql::parse(value)
                .map(Kind::Sql)
                .map_err(|error| format!("invalid SQL filter: {error}"))
        } else {
            return None;
        };
        Some(kind.map(Self))
    }

    /// Whether a message with these fields passes the filter.
    pub fn matches(&self, fields: &Fields) -> bool {
        match &self.0 {
            Kind::Properties(filter) => filter.matches(fields),
            Kind::Sql(expression) => expression.truth(fields) == Some(true),
        }
    }
}

/// The names of the fields of the properties section, by position.
const PROPERTY_NAMES: [&str; 13] = [
    "message-id",
    "user-id",
    "to",
    "subject",
    "reply-to",
    "correlation-id",
    "content-type",
    "content-encoding",
    "absolute-expiry-time",
    "creation-time",
    "group-id",
    "group-sequence",
    "reply-to-group-id",
];

/// The priority of a message that states none, as AMQP 1.0 defines it.
const PRIORITY_DEFAULT: u8 = 4;

/// A reference to one of a message's [`Fields`].
#[derive(Clone, Debug, PartialEq)]
enum Field {
    Priority,
    /// A position in [`PROPERTY_NAMES`].
    Property(usize),
    ApplicationProperty(String),
}

impl Field {
    /// Returns `None` if the field is absent or is not a [`Scalar`].
    fn read<'a>(&self, fields: &'a Fields) -> Option<Scalar<'a>> {
        match self {
            Self::Priority => Some(Scalar::Integer(
                fields.priority.unwrap_or(PRIORITY_DEFAULT).into(),
            )),
            Self::Property(position) => Scalar::of(fields.properties.get(*position)?),
            Self::ApplicationProperty(key) => Scalar::of(fields.application_properties.get(key)?),
        }
    }
}
