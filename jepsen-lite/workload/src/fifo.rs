//! The workload `fifo`: tests delivery order in one queue.
//!
//! Several publishers keep windows of unconfirmed messages, and workers mostly succeed. First deliveries must stay
//! in order despite redeliveries. Attempts are unlimited. Parameters are those of [`Mix`].

use std::collections::BTreeMap;

use anyhow::Result;

use crate::mix::{ActionWeights, Mix};
use crate::native::Native;
use crate::queue::Queue;

/// Builds the workload from a schedule's parameters.
///
/// # Errors
///
/// When one is unknown.
pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Queue<Native>> {
    let mix = Mix {
        window: 64,
        prefetch: 4,
        pull_max: 4,
        deliveries_max: 0,
        action_weights: ActionWeights {
            ack: 88,
            nack: 4,
            release: 4,
            ack_twice: 2,
            forget: 2,
            ..ActionWeights::GOOD
        },
        ..Mix::default()
    };
    Ok(Queue::alone("line", mix.given("fifo", given)?))
}
