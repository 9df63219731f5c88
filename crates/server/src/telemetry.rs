//! Logging to standard error, as human-readable lines or as JSON, and the panic hook.

use std::panic;

use clap::ValueEnum;
use quorate_node::access::AUDIT_TARGET;
use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;

use crate::exit::{Exit, Fatal};

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogFormat {
    /// Human-readable lines.
    Human,
    /// One JSON object per line.
    Json,
}

/// These libraries repeat the node's own log lines, so they log only errors unless the filter names them.
const ENGINES: &str = "openraft=error,sled=error";

/// Starts logging with a filter such as `info` or `info,quorate_raft=debug`. Audit lines are logged unless the filter
/// overrides their target.
pub(crate) fn start(filter: &str, format: LogFormat) -> Result<(), Fatal> {
    let filter = EnvFilter::try_new(format!("{ENGINES},{AUDIT_TARGET}=info,{filter}"))
        .map_err(|error| Fatal::usage(format!("log = \"{filter}\": {error}")))?;
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    match format {
        LogFormat::Human => logs
            .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
            .init(),
        LogFormat::Json => logs.json().flatten_event(true).init(),
    }
    stop_on_panic();
    Ok(())
}

/// Exits the process on a panic in any task: a panic is a broken invariant, and the node must not run on without that
/// task. No confirmed data depends on a clean shutdown. Panics of the storage engine are exempt: they are caught and
/// reported as damaged data or a disk failure.
fn stop_on_panic() {
    panic::set_hook(Box::new(|panic| {
        if quorate_node::panic_is_caught() {
            return;
        }
        let backtrace = std::backtrace::Backtrace::capture();
        tracing::error!("bug: {panic}\n{backtrace}");
        std::process::exit(Exit::Bug as i32);
    }));
}
