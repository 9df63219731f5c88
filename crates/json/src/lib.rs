//! The JSON that scripts rely on, from the command line and from the HTTP API.
//!
//! Fields are added, never renamed. Durations are whole milliseconds and named `…_ms`. A node id is text, because it has
//! more digits than many readers of JSON keep. A body is `body` if it is UTF-8, and `body_base64` if not.
//!
//! The types are the schemas of the OpenAPI document, and their comments are its descriptions. A view whose JSON has the
//! fields of the client's type is declared only there, and exported again here.
//!
//! | file | what it is |
//! | --- | --- |
//! | `queues`, `settings`, `exchanges` | queues with their settings, exchanges and bindings |
//! | `browse` | messages in a queue, and their traces |
//! | `streams` | the messages of a stream, and the results of a trim and a replay |
//! | `outcome` | the position of a change, and the parts that failed |
//! | `monitoring` | findings, rates, history and cluster events |
//! | `definitions` | the result of an import |
//! | `messages` | deliveries, and the results of publishes and settlements |
//! | `cluster` | the status of the nodes |
//! | `placements` | placements, shards, replicas and moves |
//! | `connections` | connections, channels and consumers |
//! | `policies` | policies, and the sources of settings |
//! | `schedules` | schedules and their occurrences |
//! | `access` | users, permissions, tokens and quotas |
//! | `issuers` | changes to identity providers |

use std::time::Duration;

use quorate_client::Commit;
use serde_json::Value;

mod access;
mod browse;
mod cluster;
mod connections;
mod definitions;
mod exchanges;
mod issuers;
pub mod messages;
pub mod monitoring;
mod outcome;
mod placements;
mod policies;
mod queues;
mod schedules;
mod settings;
mod streams;

pub use access::*;
pub use browse::*;
pub use cluster::*;
pub use connections::*;
pub use definitions::*;
pub use exchanges::*;
pub use issuers::*;
pub use messages::{delivery, published, settlement};
pub use outcome::*;
pub use placements::*;
pub use policies::*;
pub use queues::*;
pub use schedules::*;
pub use settings::*;
pub use streams::*;

/// A value on one line.
pub fn text(value: &Value) -> String {
    escape_controls(value.to_string())
}

/// Makes JSON text safe for a terminal. JSON itself escapes only the control characters below U+0020.
pub fn escape_controls(text: String) -> String {
    let is_unescaped = |character: char| character >= ' ' && character.is_control();
    if !text.contains(is_unescaped) {
        return text;
    }
    let escape = |character: char| match is_unescaped(character) {
        true => format!("\\u{:04x}", u32::from(character)),
        false => character.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Adds where a change stands in the log.
pub fn with_commit(mut value: Value, commit: &Commit) -> Value {
    value["log_index"] = commit.log_index.into();
    value["term"] = commit.term.into();
    value["cluster_time_ms"] = commit.cluster_time_ms.into();
    value
}

/// The id of a node, a session or a client: a random number, with more digits
/// than many readers of JSON keep.
fn id(id: u64) -> String {
    id.to_string()
}

/// JSON text that a node has sent; `null` if it cannot be parsed.
fn embedded(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

/// A duration as JSON has it.
pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
