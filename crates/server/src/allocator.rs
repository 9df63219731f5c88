//! The allocator, and its setting for a small machine. See `docs/adr/0027-mimalloc.md`.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The milliseconds for which mimalloc keeps freed memory: 1,000 by default.
const PURGE_DELAY: &str = "MIMALLOC_PURGE_DELAY";
/// Below this many bytes of memory, what a busy node frees in a second is too much to keep.
const SMALL_MACHINE_BYTES: u64 = 1 << 30;

/// On a small machine, replaces this process by one that returns freed memory at once. mimalloc reads that setting only
/// at the start of a process. If the replacement fails, this process goes on.
pub(crate) fn restart_on_small_machine() {
    let is_small = quorate_node::memory_limit().is_some_and(|bytes| bytes < SMALL_MACHINE_BYTES);
    if is_small
        && env::var_os(PURGE_DELAY).is_none()
        && let Ok(program) = env::current_exe()
    {
        let _failed = Command::new(program)
            .args(env::args_os().skip(1))
            .env(PURGE_DELAY, "0")
            .exec();
    }
}
