//! End-to-end tests: real nodes, real clients, real faults.
//!
//! A test starts a cluster of `quorate serve` processes and runs a [workload](jepsen_lite_workload) that records
//! every request and response ([`history`]). It injects faults, drains the queues, and passes the history to the
//! [`checker`], which has one function per invariant. [`trial`] implements this sequence; a test supplies the
//! fault.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`worker`] | a worker that can be killed like a process |
//! | [`history`] | requests, responses and deliveries |
//! | [`views`] | converts API responses to the checkers' types |
//! | [`checker`] | the checkers of the invariants |
//! | [`converge`] | checks that all nodes have the same state |
//! | [`many_queues`] | declares and lists thousands of queues |
//! | [`alive`] | a minimal check that a cluster serves requests |
//! | [`body`] | self-verifying message bodies |
//! | [`trial`] | cluster, load, fault, drain, verdict |
//! | [`faults`] | kills, restarts and wipes nodes, and moves leadership |
//! | [`disks`] | disks that lose unsynced writes, fail or fill up |
//! | [`wrong_clock`] | skews a node's wall clock |
//! | [`relay`] | a connection that breaks at a chosen byte |
//! | [`program`] | runs the `quorate` program as a script would |
//! | [`raw`] | calls the API without the client library |
//!
//! | variable | what it does |
//! | --- | --- |
//! | `QUORATE_PARTITIONS` | the tests of AMQP and of the protocols put all queues into a placement with this many partitions |
//! | `QUORATE_ROUNDS` | rounds of each fault; the default is small |
//! | `QUORATE_SEED` | the seed of all random choices; printed by every trial |
//! | `QUORATE_BIN` | the binary under test |

pub use jepsen_lite_core::check as checker;
pub use jepsen_lite_core::{body, history};
pub use jepsen_lite_processes::{disks, wrong_clock};

pub mod alive;
pub mod converge;
pub mod faults;
pub mod many_queues;
pub mod program;
pub mod raw;
pub mod relay;
pub mod trial;
pub mod views;
pub mod worker;

/// How many rounds of a fault to run: `QUORATE_ROUNDS`, or `default`.
///
/// # Panics
///
/// When the variable is set and is no number.
#[must_use]
pub fn rounds(default: u64) -> u64 {
    number("QUORATE_ROUNDS").unwrap_or(default)
}

/// The seed of a test: `QUORATE_SEED`, or a new one. Printed, so that a failed
/// run can be repeated as far as threads and processes let it.
///
/// # Panics
///
/// When the variable is set and is no number.
#[must_use]
pub fn seed(test: &str) -> u64 {
    let seed = number("QUORATE_SEED").unwrap_or_else(rand::random);
    eprintln!("{test}: run again with QUORATE_SEED={seed}");
    seed
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable}={text} is no number")),
    )
}
