//! Expresses the work of a command in bytes, so that the byte limits on entries and buffers also bound work.

use quorate_core::command::{Command, Target};
use quorate_raft::Consensus;

use crate::common::config::REQUEST_STEPS_MAX;
use crate::common::error::BrokerError;

/// Bytes per step of work. With this factor, a copy of a message in a queue weighs about as much as the
/// memory it takes.
const BYTES_PER_STEP: usize = 4;

/// The work of a command in bytes, in addition to its size. Refuses a publish that would block apply for too
/// long. Later entries continue the work of other commands.
pub(crate) fn weight(consensus: &Consensus, command: &Command) -> Result<usize, BrokerError> {
    let weight = estimate(consensus, command);
    if weight > REQUEST_STEPS_MAX * BYTES_PER_STEP && command.contents() > 0 {
        return Err(BrokerError::Invalid {
            field: "messages",
            problem: "routing them through so many bindings takes too long for one request; publish fewer at a time"
                .to_owned(),
        });
    }
    Ok(weight)
}

/// The work of a command in bytes, without the limit check.
pub(crate) fn estimate(consensus: &Consensus, command: &Command) -> usize {
    // The commonest commands need not wait for the state's lock.
    match command {
        Command::Publish(publish) | Command::Offer(publish) if matches!(publish.target, Target::Queue(_)) => {
            0
        }
        Command::Settle { .. } => 0,
        _ => consensus.with_state(|state| state.work(command, REQUEST_STEPS_MAX)) * BYTES_PER_STEP,
    }
}
