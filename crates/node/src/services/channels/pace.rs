//! Makes a task that matches patterns yield its thread.
//!
//! Work is counted in steps of about a nanosecond, and charged to Tokio's budget of the task. So a task yields after about
//! 250,000 steps, whether it spends them on one message or on many.

/// Tokio gives a task 128 units per poll.
const STEPS_PER_UNIT: usize = 2048;

/// Work after which a loop releases its lock and calls [`charge`].
pub(crate) const STEPS_PER_LOCK: usize = 32 * STEPS_PER_UNIT;

/// Accounts for work that was done, and yields if the task has used up its budget. Less than a unit is free, because any
/// request costs that much.
pub(crate) async fn charge(steps: usize) {
    for _ in 0..steps / STEPS_PER_UNIT {
        tokio::task::coop::consume_budget().await;
    }
}
