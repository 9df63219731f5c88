//! Expresses the work of a command in bytes, so that the byte limits on entries and buffers also bound work.

use quorate_core::command::{Command, Target};
use quorate_core::work::Work;
use quorate_raft::Consensus;

use crate::common::config::{Limits, REQUEST_STEPS_MAX};
use crate::common::error::BrokerError;

/// Bytes per step of work. With this factor, a copy of a message in a queue weighs about as much as the
/// memory it takes.
const BYTES_PER_STEP: usize = 4;

/// The work of a command in bytes, in addition to its size. Refuses messages that would block apply for too long, or whose
/// copies would not fit the memory. Later entries continue the work of other commands.
pub(crate) fn weight(
    consensus: &Consensus,
    limits: &Limits,
    command: &Command,
) -> Result<usize, BrokerError> {
    let Work { steps, copies } = work(consensus, command);
    let problem = match command.contents() {
        1.. if steps > REQUEST_STEPS_MAX => "routing them through so many bindings takes too long".to_owned(),
        2.. if copies > limits.request_copies() => {
            let max = limits.request_copies();
            format!("the node's memory allows {max} copies in queues, not {copies},")
        }
        _ => return Ok(steps * BYTES_PER_STEP),
    };
    Err(BrokerError::Invalid {
        field: "messages",
        problem: format!("{problem} for one request; publish fewer at a time"),
    })
}

/// The work of a command in bytes, without the limits.
pub(crate) fn estimate(consensus: &Consensus, command: &Command) -> usize {
    work(consensus, command).steps * BYTES_PER_STEP
}

fn work(consensus: &Consensus, command: &Command) -> Work {
    // The commonest commands need not wait for the state's lock.
    match command {
        Command::Publish(publish) | Command::Offer(publish) if matches!(publish.target, Target::Queue(_)) => {
            Work::default()
        }
        Command::Settle { .. } => Work::default(),
        _ => consensus.with_state(|state| state.work(command, REQUEST_STEPS_MAX)),
    }
}
