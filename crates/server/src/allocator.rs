//! The allocator and its setting. See `docs/adr/0027-mimalloc.md`.

use std::env;

use crate::exit;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The milliseconds for which mimalloc keeps freed memory: 1,000 by default.
const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// Below this many bytes of memory or of `--memory-max`, a node keeps none.
const SMALL_MACHINE_BYTES: u64 = 1 << 30;

/// Replaces this process by one that returns freed memory sooner. mimalloc reads that setting only at the start of a
/// process. If the replacement fails, this process goes on.
pub(crate) fn restart_with_purge_delay(memory_max: Option<u64>) {
    if env::var_os(PURGE_DELAY).is_none() {
        let limits = [quorate_node::memory_limit(), memory_max];
        let is_small = limits
            .into_iter()
            .flatten()
            .any(|bytes| bytes < SMALL_MACHINE_BYTES);
        let _failed = exit::restart_with(PURGE_DELAY, if is_small { "0" } else { "100" });
    }
}
