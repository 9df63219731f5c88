//! The exchanges that every RabbitMQ vhost has.

pub use quorate_node::access::DEFAULT_EXCHANGE;
pub use quorate_node::broker::standard_exchanges as standard;
use quorate_node::types::{ExchangeName, VhostName};

use crate::arguments::{Invalid, Result};

/// Clients cannot create a queue or an exchange whose name starts with it.
pub const RESERVED_PREFIX: &str = "amq.";

/// Parses the name of an exchange. The empty name is the default exchange.
pub fn name(vhost: &VhostName, text: &str) -> Result<ExchangeName> {
    ExchangeName::in_vhost(vhost, if text.is_empty() { DEFAULT_EXCHANGE } else { text })
        .map_err(|error| Invalid(format!("exchange: {error}")))
}

/// The name that AMQP clients know an exchange by.
#[must_use]
pub fn shown(exchange: &str) -> &str {
    if exchange == DEFAULT_EXCHANGE {
        ""
    } else {
        exchange
    }
}
