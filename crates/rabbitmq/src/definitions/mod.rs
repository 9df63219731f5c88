//! Imports and exports RabbitMQ's definitions JSON: vhosts, users, permissions, limits, policies, queues,
//! exchanges and bindings.
//!
//! Both need the role `admin`. An import is a sequence of ordinary commands, not a transaction. It
//! deletes nothing, so it is safe to repeat after a failure. `docs/rabbitmq.md` has the rules.
//!
//! | file | content |
//! | --- | --- |
//! | `format` | the JSON file |
//! | `native` | the settings in it that RabbitMQ lacks |
//! | `topology` | what the cluster has |
//! | `plan`, `plan_access` | compares one definition with the topology, and returns the change that it needs |
//! | `import` | applies the changes and writes the report |
//! | `differences` | the notes on what imported queues do otherwise than in RabbitMQ |
//! | `export` | writes the topology as a file |
//! | `offline` | plans an import and exports the result, without a cluster |

mod differences;
mod export;
mod format;
mod import;
mod native;
mod offline;
mod plan;
mod plan_access;
mod topology;

use quorate_node::BrokerError;
use quorate_node::panics;

pub use self::export::{Exported, export};
pub use self::format::FILE_DEPTH_MAX;
pub use self::import::{Counts, Report, Selection, import, import_selected};
pub use self::offline::reexport;

/// Most notes in a report or an export. One more says how many were left out.
const NOTES_MAX: usize = 10_000;

fn truncate(notes: &mut Vec<String>) {
    if let Some(omitted @ 1..) = notes.len().checked_sub(NOTES_MAX) {
        notes.truncate(NOTES_MAX);
        notes.push(format!("{omitted} more notes are left out"));
    }
}

/// Parsing or writing a large file on the runtime would delay the leader's heartbeats.
///
/// # Errors
///
/// If it panics, or the node shuts down.
pub async fn off_runtime<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BrokerError> {
    panics::spawn_blocking(work).await
}
