//! The runtime threads of nodes under test.
//!
//! The server's default is half the cores, which on a small machine selects Tokio's single-threaded runtime. That runs tasks in
//! the order in which they are woken, and hides races that production nodes have.

/// The variable that sets a node's `--threads`, unless the flag is given.
pub const THREADS_VARIABLE: &str = "QUORATE_THREADS";

/// The threads of the node with this number: several on two of three nodes, including the first, and one on the third.
///
/// `tests/interop/harness/cluster.py` has the same rule.
#[must_use]
pub const fn threads_of(node: usize) -> u8 {
    [4, 2, 1][node % 3]
}
