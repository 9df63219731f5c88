//! This node's limits and alarms.

use std::fs;

use quorate_core::access::Role;
use tokio::sync::Semaphore;

use crate::broker::Broker;
use crate::common::error::BrokerError;
use crate::controllers::watermarks::Levels;

/// One measurement runs at a time, so that reads that hang occupy one thread.
static MEASURING: Semaphore = Semaphore::const_new(1);

/// See [`resources`].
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

/// Measures this node's resources. Needs the role `monitor`.
///
/// # Errors
///
/// If the caller lacks that role, or an earlier measurement does not end.
pub async fn resources(broker: &Broker) -> Result<Resources, BrokerError> {
    broker.require_role(Role::Monitor)?;
    measure_resources(broker).await
}

pub(crate) async fn measure_resources(broker: &Broker) -> Result<Resources, BrokerError> {
    let turn = tokio::time::timeout(broker.limits().request_timeout, MEASURING.acquire()).await;
    let turn = turn.map_err(|_| BrokerError::Overloaded)?;
    let (levels, is_draining) = (*broker.services().levels.lock(), broker.groups().is_draining());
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
    let measured = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        measure()
    });
    measured
        .await
        .map_err(|error| BrokerError::Internal(error.to_string()))
}

fn open_files_max() -> Option<u64> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let row = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    row.split_whitespace().next()?.parse().ok()
}
