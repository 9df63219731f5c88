//! The allocator and its settings. See `docs/adr/0027-mimalloc.md`.

use std::env;

use mimalloc::sys::{mi_option_arena_purge_mult, mi_option_page_max_reclaim, mi_option_purge_delay};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Below this many bytes of memory or of `--memory-max`, a node keeps no freed memory.
const SMALL_MACHINE_BYTES: u64 = 1 << 30;

/// Makes mimalloc return freed memory sooner. An option whose environment variable is set keeps that value.
pub(crate) fn configure(memory_max: Option<u64>) {
    let is_small = [quorate_node::memory_limit(), memory_max]
        .into_iter()
        .flatten()
        .any(|bytes| (1..SMALL_MACHINE_BYTES).contains(&bytes));
    let purge_delay_ms = if is_small { 0 } else { 100 };
    let options = [
        // Freed memory is kept for the product of these two: 4 s by default.
        ("MIMALLOC_PURGE_DELAY", mi_option_purge_delay, purge_delay_ms),
        ("MIMALLOC_ARENA_PURGE_MULT", mi_option_arena_purge_mult, 1),
        // How many partly used pages of one size a thread takes back when it frees a block in them. Only that thread can
        // release such a page, and an idle thread does not, so the memory of a burst would stay resident.
        ("MIMALLOC_PAGE_MAX_RECLAIM", mi_option_page_max_reclaim, 2),
    ];
    for (variable, option, value) in options {
        if env::var_os(variable).is_none() {
            mimalloc::option_set(option, value);
        }
    }
}
