//! Client workloads, and the nemesis that injects faults while they run.
//!
//! A *workload* is a set of queues with publishers, workers and operators, whose behaviour and misbehaviour derive
//! from the seed. All their requests and responses go into the history of `jepsen-lite-core`. The *nemesis*
//! executes a schedule of faults on any implementation of [`Cluster`](jepsen_lite_core::cluster::Cluster).
//!
//! The same code runs against real processes and in the simulator. It therefore uses only Tokio's clock and tasks,
//! takes all randomness from the seed, waits in a deterministic order, and gets its connections from the caller
//! ([`access`]).
//!
//! | module | purpose |
//! | --- | --- |
//! | [`load`] | runs a workload, from declaring its queues to draining them |
//! | [`workload`] | the workload interface; [`by_name`] creates one |
//! | [`queue`] | one queue with many concurrent clients and some misuse |
//! | [`mixed`] | a random subset of all features, used together |
//! | [`crew`] | the participants, which can be killed, paused or made to nack |
//! | [`protocol`] | the queue workload's interface to the broker |
//! | [`native`] | the native API, and conversion of its types to history records |
//! | [`amqp`] | AMQP 0-9-1, through lapin |
//! | [`gateway`] | the simulator's gateway, which stands for the protocols that every node serves |
//! | [`recorder`] | records the history |
//! | [`operator`] | performs and records operator actions on queues |
//! | [`nemesis`] | executes a schedule of faults |
//! | [`runbook`] | the procedures of the operator's manual |
//! | [`backlog`] | messages that wait through a run |
//! | [`watch`] | polls node status |
//! | [`trial`] | the phases of a run |
//! | [`scenarios`] | the named schedules |
//! | [`generate`] | generates a schedule from a seed |
//! | [`repeat`] | the command that reproduces a run |

#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use jepsen_lite_core::check::degraded;
use jepsen_lite_core::schedule;

pub mod access;
pub mod amqp;
pub mod backlog;
pub mod bulk;
pub mod chain;
pub mod crew;
pub mod dead_letter;
pub mod dedup_retry;
pub mod delay;
pub mod fan_out;
pub mod fifo;
pub mod gateway;
pub mod generate;
pub mod groups;
pub mod letter;
pub mod load;
pub mod mix;
pub mod mixed;
pub mod moves;
pub mod mutex;
pub mod native;
pub mod nemesis;
pub mod operator;
mod parameters;
pub mod participant;
pub mod placed;
pub mod probes;
pub mod protocol;
pub mod queue;
pub mod rate_limits;
pub mod recorder;
pub mod repeat;
pub mod runbook;
pub mod scenarios;
pub mod schedules;
mod signal;
pub mod stats;
pub mod streams;
pub mod trial;
pub mod watch;
pub mod workload;

/// The workload `queue` through AMQP. It runs against real processes only.
pub const QUEUE_THROUGH_AMQP: &str = "queue-amqp";

/// The names of the workloads that run on every layer, without a placement.
pub const NAMES: [&str; 13] = [
    "queue",
    "fifo",
    "groups",
    "dedup-retry",
    "chain",
    "dead-letter",
    "delay",
    "stats",
    "mutex",
    "bulk",
    "fan-out",
    "schedules",
    "rate-limits",
];

/// Whether the nodes must serve AMQP for this workload.
#[must_use]
pub fn uses_amqp(workload: &schedule::Workload) -> bool {
    [QUEUE_THROUGH_AMQP, mixed::NAME].contains(&workload.name.as_str())
        || workload.name == degraded::WORKLOAD && !gateway::is_used(workload)
}

/// The workload of this name, with the parameters of a schedule.
///
/// # Errors
///
/// When there is none of that name, or a parameter is unknown to it or does not fit.
pub fn by_name(name: &str, parameters: &BTreeMap<String, u64>) -> Result<Arc<dyn workload::Workload>> {
    Ok(match name {
        "queue" => Arc::new(queue::Queue::<native::Native>::with_parameters(parameters)?),
        QUEUE_THROUGH_AMQP => Arc::new(queue::Queue::<amqp::Amqp>::with_parameters(parameters)?),
        "fifo" => Arc::new(fifo::with_parameters(parameters)?),
        "groups" => Arc::new(groups::with_parameters(parameters)?),
        "dedup-retry" => Arc::new(dedup_retry::DedupRetry::with_parameters(parameters)?),
        "chain" => Arc::new(chain::Chain::with_parameters(parameters)?),
        "dead-letter" => Arc::new(dead_letter::DeadLetter::with_parameters(parameters)?),
        "delay" => Arc::new(delay::Delay::with_parameters(parameters)?),
        "stats" => Arc::new(stats::Stats::with_parameters(parameters)?),
        "mutex" => Arc::new(mutex::Mutex::with_parameters(parameters)?),
        "bulk" => Arc::new(bulk::with_parameters(parameters)?),
        "fan-out" => Arc::new(fan_out::FanOut::with_parameters(parameters)?),
        "schedules" => Arc::new(schedules::Schedules::with_parameters(parameters)?),
        "rate-limits" => Arc::new(rate_limits::RateLimits::with_parameters(parameters)?),
        mixed::NAME => Arc::new(mixed::Mixed::with_parameters(parameters)?),
        moves::NAME => Arc::new(moves::Moves::with_parameters(parameters)?),
        streams::NAME => Arc::new(streams::Streams::with_parameters(parameters)?),
        placed::NAME => Arc::new(placed::Placed::with_parameters(parameters)?),
        degraded::WORKLOAD => Arc::new(probes::Probes::with_parameters(parameters)?),
        _ => bail!("there is no workload {name}; there are {}", NAMES.join(", ")),
    })
}
