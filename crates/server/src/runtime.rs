//! Builds the Tokio runtime and chooses its thread count.
//!
//! A message passes through about a dozen tasks of a node, each for microseconds. On one thread, switching tasks costs
//! a function call. On several, it wakes another thread, which takes longer than the task and pays off only if a core
//! is idle. See `docs/adr/0028-half-the-cores.md`.

use std::num::NonZeroU8;
use std::process::ExitCode;

use tokio::runtime::Builder;

use crate::exit::{self, Exit, Fatal};

/// Half of the cores that this process may use: the others are for the log's writer, snapshots, and the kernel's part of
/// disk and network.
pub(crate) fn default_threads() -> NonZeroU8 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    NonZeroU8::new(u8::try_from(cores / 2).unwrap_or(u8::MAX)).unwrap_or(NonZeroU8::MIN)
}

/// Runs a command to completion on a runtime with `threads` threads.
pub(crate) fn run(threads: NonZeroU8, command: impl Future<Output = ExitCode>) -> ExitCode {
    let mut builder = match threads {
        NonZeroU8::MIN => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    match builder.worker_threads(threads.get().into()).enable_all().build() {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => exit::report(Err(Fatal::new(
            Exit::Failed,
            format!("start the runtime: {error}"),
        ))),
    }
}
