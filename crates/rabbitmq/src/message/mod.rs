//! The AMQP properties of messages. `quorate-amqp-properties` has their encoding.
//!
//! | file | content |
//! | --- | --- |
//! | `properties` | their effects on a publish, and their changes on a delivery |
//! | `deaths` | the `x-death` headers |
//! | `json` | their JSON in the management API |
//! | `native` | reading, setting and searching them over gRPC and the HTTP API |

pub(crate) mod deaths;
mod json;
mod native;
mod properties;

use std::fmt;

pub(crate) use quorate_amqp_properties::Property;
pub use quorate_amqp_properties::{Error as Undecodable, NESTING_MAX, PropertyList, parse_table, timestamp};
use quorate_node::BrokerError;
use quorate_node::config::AMQP_HEADERS_BYTES_MAX;

pub use self::json::{check_headers, from_json, to_json};
pub use self::native::{
    has_field, json_of_browsed, json_of_delivery, json_of_stream_message, set_content_type, set_properties,
};
pub(crate) use self::properties::{
    DELAY, PERSISTENT, REDELIVERY_COUNTS, added_headers, basic_properties, details_of_letter,
    redelivery_counts,
};
pub use self::properties::{
    Inbound, Outbound, imported, inbound, outbound, outbound_of_stream, stored_routing,
};

/// Why properties are refused.
#[derive(Debug)]
pub enum Error {
    /// They cannot be decoded.
    Undecodable(Undecodable),
    /// A property has a value that is not allowed.
    Invalid(String),
    /// The property `user_id` names another user.
    ForeignUser(String),
    /// The headers have at least this many bytes as text, which is more than a message may have.
    HeadersTooLarge(usize),
}

impl Error {
    /// The refusal of a request. `invalid` makes the one for a wrong value, from its description.
    pub fn into_refusal<E: From<BrokerError>>(self, invalid: fn(String) -> E) -> E {
        match self {
            Self::HeadersTooLarge(bytes) => too_large(bytes).into(),
            other => invalid(other.to_string()),
        }
    }
}

impl From<Undecodable> for Error {
    fn from(error: Undecodable) -> Self {
        Self::Undecodable(error)
    }
}

fn too_large(bytes: usize) -> BrokerError {
    BrokerError::HeadersTooLarge {
        bytes,
        limit: AMQP_HEADERS_BYTES_MAX,
    }
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undecodable(error) => error.fmt(out),
            Self::Invalid(problem) | Self::ForeignUser(problem) => out.write_str(problem),
            Self::HeadersTooLarge(bytes) => too_large(*bytes).fmt(out),
        }
    }
}
