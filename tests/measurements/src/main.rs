//! Measures clusters of real processes, for the figures in `docs/performance.md`: `just measure --help`.
//!
//! Each module is one subcommand. It starts its own nodes, prints its figures, and asserts nothing about times.

#![allow(clippy::print_stdout, reason = "it talks to a person")]

mod catch_up;
mod depth;
mod failover;
mod growth;
mod many_queues;
mod message_memory;
mod overload;
mod rate_limits;
mod replacements;
mod scaling;
mod streams;

use clap::Parser;

/// The server's allocator, so that the load generator takes little of the CPU time that it shares with the nodes.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measures a cluster on this machine
#[derive(Debug, Parser)]
enum Measurement {
    /// The bytes and disk space that a follower needs to catch up
    CatchUp(catch_up::Arguments),
    /// Memory, disk use and recovery times with a deep queue
    Depth(depth::Arguments),
    /// The gap in confirms when the leader fails
    Failover(failover::Arguments),
    /// The cost per message as queues, depth and consumers grow
    Growth(growth::Arguments),
    /// The cost of ten thousand queues or schedules
    ManyQueues(many_queues::Arguments),
    /// The resident memory of a queued message
    MessageMemory(message_memory::Arguments),
    /// A cluster that is offered three times its peak rate
    Overload(overload::Arguments),
    /// The accuracy of rate limits
    RateLimits(rate_limits::Arguments),
    /// The time and memory of replacements by dedup id
    Replacements(replacements::Arguments),
    /// The gains and costs of placements
    #[command(subcommand)]
    Scaling(scaling::Measure),
    /// The memory of a stream, the cost of a history, and the effect of a reader on another queue
    #[command(subcommand)]
    Streams(streams::Measure),
}

fn main() -> anyhow::Result<()> {
    match Measurement::parse() {
        Measurement::CatchUp(arguments) => catch_up::run(arguments),
        Measurement::Depth(arguments) => depth::run(arguments),
        Measurement::Failover(arguments) => failover::run(arguments),
        Measurement::Growth(arguments) => growth::run(arguments),
        Measurement::ManyQueues(arguments) => many_queues::run(arguments),
        Measurement::MessageMemory(arguments) => message_memory::run(arguments),
        Measurement::Overload(arguments) => overload::run(arguments),
        Measurement::RateLimits(arguments) => rate_limits::run(arguments),
        Measurement::Replacements(arguments) => replacements::run(arguments),
        Measurement::Scaling(arguments) => scaling::run(arguments),
        Measurement::Streams(measure) => streams::run(measure),
    }
}
