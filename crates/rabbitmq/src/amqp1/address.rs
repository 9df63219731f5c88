//! The addresses of sources and targets. RabbitMQ has two versions of them, and the first is deprecated.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::exchanges::DEFAULT_EXCHANGE;
use crate::streams::READER;

/// All but the unreserved characters of a URI.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const QUEUES: &str = "/queues/";
const EXCHANGES: &str = "/exchanges/";

/// What an address names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A queue that must exist.
    Queue(String),
    /// A queue that is declared if it is missing. Only in version 1.
    DeclaredQueue(String),
    /// An exchange, of which the default one has the empty name.
    Exchange {
        /// Its name.
        name: String,
        /// None = each message's subject. Only in version 1.
        routing_key: Option<String>,
    },
}

impl Address {
    /// Parses an address of either version. The error says what is expected.
    pub fn parse(text: &str) -> Result<Self, String> {
        if is_version_2(text) {
            return Self::parse_version_2(text);
        }
        let exchange = |name: &str, key: Option<&str>| Self::Exchange {
            name: name.replace("%2F", "/"),
            routing_key: key.map(|key| key.replace("%2F", "/")),
        };
        let queue = |name: &str| Some(name.replace("%2F", "/")).filter(|name| !name.is_empty());
        let address = match Vec::from_iter(text.splitn(5, '/'))[..] {
            ["", "exchange", name] => Some(exchange(name, None)),
            ["", "exchange", name, key] => Some(exchange(name, Some(key))),
            ["", "topic", key] => Some(exchange("amq.topic", Some(key))),
            ["", "queue"] => Some(exchange("", None)),
            ["", "amq", "queue", name] => queue(name).map(Self::Queue),
            ["", "queue", name] | [name] => queue(name).map(Self::DeclaredQueue),
            _ => None,
        };
        address.ok_or_else(|| invalid(text))
    }

    /// Parses the address in a message's `to`.
    pub fn parse_version_2(text: &str) -> Result<Self, String> {
        let exchange = || {
            let path = text.strip_prefix(EXCHANGES)?;
            let (name, key) = path.split_once('/').unwrap_or((path, ""));
            let name = decoded(name).filter(|name| !name.is_empty() && name != DEFAULT_EXCHANGE)?;
            let routing_key = Some(decoded(key).filter(|_| !key.contains('/'))?);
            Some(Self::Exchange { name, routing_key })
        };
        queue_of(text)
            .map(Self::Queue)
            .or_else(exchange)
            .ok_or_else(|| invalid(text))
    }
}

/// Whether an address has a prefix of version 2.
#[must_use]
pub fn is_version_2(text: &str) -> bool {
    text.starts_with(QUEUES) || text.starts_with(EXCHANGES)
}

/// Splits `?x-stream-reader=NAME` off a source's address, for clients that cannot set the properties of a link.
#[must_use]
pub fn split_reader(text: &str) -> (&str, Option<String>) {
    match text.rsplit_once(&format!("?{READER}=")) {
        Some((address, name)) if let Some(name) = decoded(name) => (address, Some(name)),
        _ => (text, None),
    }
}

/// The address of a queue.
pub fn of_queue(name: impl AsRef<[u8]>) -> String {
    format!("{QUEUES}{}", encoded(name))
}

/// A segment of an address.
pub fn encoded(name: impl AsRef<[u8]>) -> String {
    percent_encode(name.as_ref(), ENCODED).to_string()
}

/// The name in a segment of an address. None if it is not UTF-8.
#[must_use]
pub fn decoded(segment: &str) -> Option<String> {
    Some(percent_decode_str(segment).decode_utf8().ok()?.into_owned())
}

/// The inverse of [`of_queue`].
pub(super) fn queue_of(text: &str) -> Option<String> {
    decoded(text.strip_prefix(QUEUES)?).filter(|name| !name.is_empty())
}

fn invalid(text: &str) -> String {
    format!(
        "invalid address '{}': expected /queues/QUEUE, /exchanges/EXCHANGE or /exchanges/EXCHANGE/KEY, with percent-encoded names",
        crate::table::short(text)
    )
}
