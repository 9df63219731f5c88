//! This node's limits, alarms and listeners, for monitoring.

use std::fs;
use std::sync::OnceLock;

use parking_lot::Mutex;
use quorate_core::access::Role;

use crate::broker::Broker;
use crate::error::BrokerError;
use crate::listener::ListenerInfo;
use crate::monitoring::EventLog;
use crate::tls::{Expiry, Tls};
pub use crate::watermarks::Levels;

/// See [`Broker::resources`].
#[derive(Clone, Debug)]
pub struct Resources {
    /// The process id.
    pub pid: u32,
    /// The processors that the process may use.
    pub processors: usize,
    /// Tasks in the global queue of the runtime.
    pub run_queue: usize,
    /// Open file descriptors; 0 without `/proc`.
    pub open_files: usize,
    /// Their limit, if it is known.
    pub open_files_max: Option<u64>,
    /// Memory and disk space.
    pub levels: Levels,
    /// Whether the node is shutting down.
    pub is_draining: bool,
}

/// What the node's listeners, tasks and connections have reported.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) listeners: Mutex<Vec<ListenerInfo>>,
    pub(crate) tls: OnceLock<Tls>,
    pub(crate) levels: Mutex<Levels>,
    pub(crate) events: EventLog,
}

impl Broker {
    /// Measures this node's resources. Needs the role `monitor`.
    ///
    /// # Errors
    ///
    /// If the caller lacks that role.
    pub async fn resources(&self) -> Result<Resources, BrokerError> {
        self.require_role(Role::Monitor)?;
        let (levels, is_draining) = (*self.reports().levels.lock(), self.is_draining());
        let run_queue = tokio::runtime::Handle::current().metrics().global_queue_depth();
        let measure = move || Resources {
            pid: std::process::id(),
            processors: std::thread::available_parallelism().map_or(1, usize::from),
            run_queue,
            open_files: fs::read_dir("/proc/self/fd").map_or(0, Iterator::count),
            open_files_max: open_files_max(),
            levels,
            is_draining,
        };
        let measured = tokio::task::spawn_blocking(measure).await;
        measured.map_err(|error| BrokerError::Internal(error.to_string()))
    }

    /// This node's [announced](crate::listener::Listener::announce) listeners.
    #[must_use]
    pub fn listeners(&self) -> Vec<ListenerInfo> {
        self.reports().listeners.lock().clone()
    }

    /// When the certificates of those listeners expire. Empty without TLS.
    #[must_use]
    pub fn certificate_expiries(&self) -> Vec<Expiry> {
        self.reports().tls.get().map(Tls::expiries).unwrap_or_default()
    }
}

fn open_files_max() -> Option<u64> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let row = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    row.split_whitespace().next()?.parse().ok()
}
