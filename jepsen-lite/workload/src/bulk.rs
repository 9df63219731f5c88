//! The workload `bulk`: bodies of 100 to 1,200 KiB.
//!
//! These sizes cross the thresholds at which storage engines, frames and windows handle a value differently. Few
//! messages are in flight, and leases are longer. Parameters are those of [`Mix`].

use std::collections::BTreeMap;
use std::time::Duration;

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
        publishers: 2,
        window: 4,
        per_second: 8,
        consumers: 2,
        prefetch: 4,
        pullers: 1,
        pull_max: 2,
        lease: Duration::from_secs(5),
        backlog_max: 16,
        action_weights: ActionWeights {
            dead_letter: 0,
            ..ActionWeights::default()
        },
        ..Mix::default()
    };
    Ok(Queue::alone("bulk", mix.given("bulk", given)?).large())
}
