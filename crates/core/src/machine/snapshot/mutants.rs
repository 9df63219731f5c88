//! The state that the snapshot mutants lose on restore.

use quorate_mutants::mutant;

use crate::ids::Timestamp;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Record, State};

/// The fields that snapshot mutants lose. Does nothing without a mutant.
pub(super) fn forget_part(record: &mut Record) {
    let never = State::Delayed {
        until: Timestamp::NEVER,
    };
    match &mut record.state {
        State::Leased(lease) if mutant!("snapshot-without-leases") => {
            record.state = State::Delayed { until: lease.until };
        }
        State::Delayed { .. } if mutant!("snapshot-without-delayed") => record.state = never,
        State::Dead { backlog, .. } if mutant!("snapshot-without-backlog") => *backlog = false,
        _ => {}
    }
    if mutant!("snapshot-without-attempts") {
        record.failures = 0;
    }
}

/// The highest grant among the current leases, which a mutant uses as the grant counter.
pub(super) fn highest_live_grant(broker: &StateMachine) -> u64 {
    let records = broker.queues.values().flat_map(|queue| queue.records.iter());
    records
        .filter_map(|(_, record)| record.grant())
        .max()
        .unwrap_or(0)
}
