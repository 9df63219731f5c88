//! The allocator and its settings. See `docs/adr/0027-mimalloc.md`.

use std::env;

use crate::exit;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The milliseconds for which mimalloc keeps freed memory: 1,000 by default.
const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// Below this many bytes of memory or of `--memory-max`, a node keeps none.
const SMALL_MACHINE_BYTES: u64 = 1 << 30;
/// How many partly used pages of one size a thread takes back when it frees a block in them: any number by default. Only that
/// thread can release such a page, and an idle thread does not, so the memory of a burst would stay resident.
const PAGE_MAX_RECLAIM: &str = "MIMALLOC_PAGE_MAX_RECLAIM";

/// Replaces this process by one that returns freed memory sooner. mimalloc reads its settings only at the start of a
/// process. If the replacement fails, this process goes on.
pub(crate) fn restart_with_settings(memory_max: Option<u64>) {
    if env::var_os(PURGE_DELAY).is_none() {
        let limits = [quorate_node::memory_limit(), memory_max];
        let is_small = limits
            .into_iter()
            .flatten()
            .any(|bytes| bytes < SMALL_MACHINE_BYTES);
        let settings = [
            (PURGE_DELAY, if is_small { "0" } else { "100" }),
            (PAGE_MAX_RECLAIM, "2"),
        ];
        let _failed = exit::restart_with(
            settings
                .into_iter()
                .filter(|(name, _)| env::var_os(name).is_none()),
        );
    }
}
