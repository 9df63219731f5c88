//! Exchanges, bindings and routes.

use quorate_client::{self as client, Destination, ExchangeInfo, ExchangeKind};
pub use quorate_client::{HeaderMatch, Route};
use serde::Serialize;
use utoipa::ToSchema;

use crate::{AppliedPolicies, millis};

/// An exchange with its bindings.
#[derive(Serialize, ToSchema)]
pub struct Exchange {
    /// The bindings whose source it is.
    pub bindings: Vec<Binding>,
    /// Messages discarded as duplicates by their dedup id.
    pub duplicates: u64,
    /// `direct`, `fanout`, `topic`, `headers`, `x-consistent-hash`, `x-modulus-hash` or `x-local-random`.
    pub kind: Option<&'static str>,
    /// The name within its vhost.
    pub name: String,
    /// Messages published to it or routed through it.
    pub received: u64,
    /// The settings in force.
    pub settings: ExchangeSettings,
    /// Messages that it could not route.
    pub unroutable: u64,
}

/// The settings of an exchange.
#[derive(Serialize, ToSchema)]
pub struct ExchangeSettings {
    /// It gets the messages that no binding matches.
    pub alternate_exchange: Option<String>,
    /// Most dedup ids that are remembered.
    pub dedup_max_ids: Option<u32>,
    /// How long dedup ids are remembered. Zero disables deduplication.
    pub dedup_window_ms: Option<u64>,
    /// The placement in which it routes. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
}

/// An exchange and its policy.
#[derive(Serialize, ToSchema)]
pub struct ExchangeDetails {
    /// The exchange.
    #[serde(flatten)]
    pub exchange: Exchange,
    /// Its policy.
    #[serde(flatten)]
    pub policies: AppliedPolicies,
}

/// A binding of an exchange to a queue or to another exchange.
#[derive(Serialize, ToSchema)]
pub struct Binding {
    /// `queue` or `exchange`.
    pub destination: &'static str,
    /// The conditions, if the source is a headers exchange.
    pub headers: Option<HeaderMatch>,
    /// The name of the destination.
    pub name: String,
    /// The key, or the pattern for a topic exchange.
    pub routing_key: String,
    /// The exchange that routes by it.
    pub source: String,
}

/// Converts an exchange.
pub fn exchange(exchange: &ExchangeInfo) -> Exchange {
    let settings = &exchange.settings;
    Exchange {
        bindings: exchange.bindings.iter().map(binding).collect(),
        duplicates: exchange.duplicates,
        kind: exchange.kind.map(ExchangeKind::as_str),
        name: exchange.name.clone(),
        received: exchange.received,
        settings: ExchangeSettings {
            alternate_exchange: settings.alternate_exchange.clone(),
            dedup_max_ids: settings.dedup_max_ids,
            dedup_window_ms: settings.dedup_window.map(millis),
            placement: None,
        },
        unroutable: exchange.unroutable,
    }
}

/// Converts an exchange with its policy and placement.
pub fn exchange_details(details: &client::ExchangeDetails) -> ExchangeDetails {
    let mut exchange = exchange(&details.info);
    exchange.settings.placement.clone_from(&details.placement);
    ExchangeDetails {
        exchange,
        policies: details.policies.clone(),
    }
}

/// Converts a binding.
pub fn binding(binding: &client::Binding) -> Binding {
    let (destination, name) = match binding.destination.clone() {
        Destination::Queue(name) => ("queue", name),
        Destination::Exchange(name) => ("exchange", name),
    };
    Binding {
        destination,
        headers: binding.headers.clone(),
        name,
        routing_key: binding.routing_key.clone(),
        source: binding.source.clone(),
    }
}
