//! Delays costly declares and updates, so that those of one vhost take about a tenth of the time of apply.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::QueueCounts;
use quorate_core::command::Command;
use tokio::time::Instant;

use super::Broker;
use crate::common::error::BrokerError;

/// The pause for each [step](quorate_core::StateMachine::definition_steps): about ten times what it takes.
const PAUSE_PER_STEP: Duration = Duration::from_nanos(100);

/// A shorter pause is skipped.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// Shorter than a client's timeout.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The end of the last pause of each vhost that has one running. The pauses of a vhost do not overlap.
#[derive(Default)]
pub(super) struct Pauses(Mutex<BTreeMap<String, Instant>>);

impl Broker {
    /// The time until which a command must wait, if it is costly.
    pub(super) fn pause_for(&self, command: &Command) -> Option<Result<Instant, BrokerError>> {
        let vhost = match command {
            Command::DeclareQueue { name, .. } | Command::UpdateQueue { name, .. } => name.vhost(),
            Command::DeclareExchange { name, .. } | Command::UpdateExchange { name, .. } => name.vhost(),
            _ => return None,
        };
        // A caller without the permission must neither cause a match nor delay the vhost.
        self.rights().ok()?.quietly().command(command).ok()?;
        let placed = |queue| {
            let mut counts = QueueCounts::default();
            self.services.summaries.add_partition_counts(queue, &mut counts);
            counts.ready + counts.delayed + counts.leased + counts.dead
        };
        let steps = self
            .groups()
            .look_at_root(|state| state.definition_steps(command, placed));
        let pause = PAUSE_PER_STEP * u32::try_from(steps).unwrap_or(u32::MAX);
        (pause >= PAUSE_MIN).then(|| self.services.pauses.add(vhost, pause, Instant::now()))
    }
}

impl Pauses {
    fn add(&self, vhost: &str, pause: Duration, now: Instant) -> Result<Instant, BrokerError> {
        let mut ends = self.0.lock();
        ends.retain(|_, end| *end > now);
        let end = ends.get(vhost).copied().unwrap_or(now) + pause.min(PAUSE_MAX);
        if end > now + PAUSE_MAX {
            return Err(BrokerError::Busy(
                "too many costly declares and updates of this vhost are waiting; try again, or simplify its policies' patterns",
            ));
        }
        ends.insert(vhost.to_owned(), end);
        Ok(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pauses_of_a_vhost_add_up_to_a_limit_and_delay_no_other() {
        let (pauses, now, half) = (Pauses::default(), Instant::now(), PAUSE_MAX / 2);
        let add = |vhost, pause, now| pauses.add(vhost, pause, now).ok();
        assert_eq!(add("a", half, now), Some(now + half));
        assert_eq!(add("a", half, now), Some(now + PAUSE_MAX));
        assert_eq!(add("a", half, now), None);
        assert_eq!(add("b", PAUSE_MAX * 9, now), Some(now + PAUSE_MAX));
        assert_eq!(add("a", half, now + half), Some(now + half + PAUSE_MAX));
    }
}
