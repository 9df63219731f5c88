//! The AMQP properties of messages, for the AMQP gateway and the management API.
//!
//! | file | content |
//! | --- | --- |
//! | `property_list` | their encoding |
//! | `properties` | their effects on a publish, and their changes on a delivery |
//! | `deaths` | the `x-death` headers |
//! | `json` | their JSON in the management API |

mod deaths;
mod json;
mod properties;
mod property_list;

use std::fmt;

pub use self::json::{from_json, to_json};
pub use self::properties::{Inbound, Outbound, inbound, outbound};
pub use self::property_list::{PropertyList, table as parse_table};

/// Tables and arrays within one another. The parser recurses, and must not run out of stack.
pub const NESTING_MAX: usize = 32;

/// Why properties are refused.
#[derive(Debug)]
pub enum Error {
    /// They cannot be decoded.
    Malformed,
    /// The headers exceed [`NESTING_MAX`].
    NestedTooDeeply,
    /// A property has a value that is not allowed.
    Invalid(String),
}

type Result<T> = std::result::Result<T, Error>;

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => out.write_str("the message properties are malformed"),
            Self::NestedTooDeeply => write!(out, "tables and arrays are nested more than {NESTING_MAX} deep"),
            Self::Invalid(problem) => out.write_str(problem),
        }
    }
}
