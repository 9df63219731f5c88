//! `jepsen-lite`: tests the broker under injected faults and checks its invariants.
//!
//! A run puts a cluster under load, injects the faults of a schedule, and checks the recorded history. It uses the
//! simulator ([`sim`]), or real processes or containers ([`run`]). A stored run can be checked again ([`check`]),
//! rendered as HTML ([`report`]), repeated ([`replay`]) and reduced to a minimal failing schedule ([`shrink`]).
//!
//! Every command exits with 0 if all runs are valid, 1 if an invariant was violated, 2 if the evidence is
//! insufficient, and 3 if the harness itself failed, which says nothing about the broker.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout)] // a program that talks to people

mod arguments;
mod check;
mod doctor;
mod evidence;
mod folder;
mod layer;
mod list;
mod live;
mod output;
mod replay;
mod report;
mod run;
mod schedules;
mod shrink;
mod sim;
mod soak;
mod table;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use jepsen_lite_core::verdict::Verdict;
use jepsen_lite_sim::fleet;

/// Tests a Quorate cluster under injected faults and checks its invariants.
///
/// Exit codes: 0 valid, 1 violated, 2 unknown, 3 harness failure or usage error.
#[derive(Debug, Parser)]
#[command(name = "jepsen-lite", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs seeds or a scenario in the deterministic simulator.
    Sim(sim::Options),
    /// Runs a scenario, or a schedule generated from a seed, on real processes or containers.
    Run(run::Options),
    /// Checks stored runs again, without a cluster.
    Check(check::Options),
    /// Runs a stored schedule, once or several times.
    Replay(replay::Options),
    /// Minimizes the schedule of a failing run, and saves the result.
    Shrink(shrink::Options),
    /// Writes the HTML report of a stored run.
    Report(report::Options),
    /// Lists the scenarios, the workloads, and the faults of each layer.
    List,
    /// Probes this machine's capabilities, and reports why a test would be skipped.
    Doctor(doctor::Options),
    /// Verifies that the suite detects bugs planted in the broker.
    Mutants(jepsen_lite_mutants::Options),
    /// Alternates between the simulator and real processes until a violation or the time limit.
    Soak(soak::Options),
}

fn main() -> ExitCode {
    // In a process that is one simulated run, nothing else may have happened before.
    fleet::serve();
    let Arguments { command } = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let verdict = if error.use_stderr() {
                Verdict::Harness
            } else {
                Verdict::Valid
            };
            // There is nobody left to tell if this fails.
            let _ = error.print();
            return verdict.exit_code().into();
        }
    };
    let verdict = carry_out(&command).unwrap_or_else(|error| {
        eprintln!("jepsen-lite: {error:#}");
        Verdict::Harness
    });
    verdict.exit_code().into()
}

fn carry_out(command: &Command) -> Result<Verdict> {
    match command {
        Command::Sim(options) => sim::run(options),
        Command::Run(options) => run::run(options),
        Command::Check(options) => Ok(check::run(options)),
        Command::Replay(options) => replay::run(options),
        Command::Shrink(options) => shrink::run(options),
        Command::Report(options) => report::run(options),
        Command::List => Ok(list::run()),
        Command::Doctor(options) => doctor::run(options),
        Command::Mutants(options) => Ok(match jepsen_lite_mutants::run(options)? {
            true => Verdict::Valid,
            false => Verdict::Violated,
        }),
        Command::Soak(options) => soak::run(options),
    }
}
