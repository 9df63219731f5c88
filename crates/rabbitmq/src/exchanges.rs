//! The exchanges that every RabbitMQ vhost has.

pub use quorate_node::access::DEFAULT_EXCHANGE;
use quorate_node::types::{ExchangeKind, ExchangeName, ExchangeSettingsPatch, VhostName};

use crate::arguments::{Invalid, Result};

/// Clients cannot create a queue or an exchange whose name starts with it.
pub const RESERVED_PREFIX: &str = "amq.";

const STANDARD: [(&str, ExchangeKind); 7] = [
    (DEFAULT_EXCHANGE, ExchangeKind::Direct),
    ("amq.direct", ExchangeKind::Direct),
    ("amq.fanout", ExchangeKind::Fanout),
    ("amq.topic", ExchangeKind::Topic),
    ("amq.headers", ExchangeKind::Headers),
    ("amq.match", ExchangeKind::Headers),
    (quorate_node::pubsub::EXCHANGE, ExchangeKind::Topic),
];

/// The standard exchanges of a vhost.
pub fn standard(
    vhost: &VhostName,
) -> impl Iterator<Item = (ExchangeName, ExchangeKind, ExchangeSettingsPatch)> + use<> {
    let declaration = |(text, kind)| {
        let name = ExchangeName::in_vhost(vhost, text).expect("the standard names are valid");
        let by_queue_name = Some(text == DEFAULT_EXCHANGE);
        (
            name,
            kind,
            ExchangeSettingsPatch {
                by_queue_name,
                ..ExchangeSettingsPatch::default()
            },
        )
    };
    STANDARD.map(declaration).into_iter()
}

/// Whether it is one of the [`standard`] exchanges.
pub(crate) fn is_standard(exchange: &ExchangeName) -> bool {
    STANDARD.iter().any(|(name, _)| *name == exchange.as_str())
}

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
