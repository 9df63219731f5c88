//! The workload `groups`: message groups, each processed in order.
//!
//! Messages rotate through twenty groups. Workers have short leases, and nack, postpone, release and abandon
//! deliveries. Attempts are unlimited, because dead-lettering a message would unblock its group. Parameters are
//! those of [`Mix`].

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;

use crate::mix::Mix;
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
        consumers: 4,
        pullers: 4,
        lease: Duration::from_millis(750),
        deliveries_max: 0,
        groups: 20,
        ..Mix::default()
    };
    Ok(Queue::new(mix.given("groups", given)?))
}
