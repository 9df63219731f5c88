//! Runs other tests of this program again, with all their queues in a placement.

use std::env;
use std::process::Command;

use anyhow::{Result, ensure};

const VARIABLE: &str = "QUORATE_PARTITIONS";

/// The tests that need a difference of docs/scaling.md: its number there, the fewest partitions that have it, and the test.
const DIFFERENCES: &[(u32, u32, &str)] = &[
    (
        2,
        2,
        "channel_max_limits_how_many_channels_are_open_and_not_their_numbers",
    ),
    (
        11,
        2,
        "a_rate_limit_holds_over_all_nodes_and_a_wrong_one_is_refused",
    ),
    // It puts its streams into placements of its own choice.
    (2, 1, "streams_are_read_as_on_rabbitmq"),
];

/// The partitions of the placement that holds every queue of this run, if there is one.
pub(crate) fn partitions() -> Option<u32> {
    let partitions = env::var(VARIABLE).ok()?;
    Some(partitions.parse().expect("QUORATE_PARTITIONS is a number"))
}

fn run_placed(filter: &str, partitions: u32) -> Result<()> {
    let skipped = DIFFERENCES.iter().filter(|(_, fewest, _)| partitions >= *fewest);
    let run = Command::new(env::current_exe()?)
        .env(VARIABLE, partitions.to_string())
        .args([filter, "--include-ignored", "--test-threads", "1"])
        .args(skipped.flat_map(|(.., test)| ["--skip", test]))
        .output()?;
    let output = String::from_utf8_lossy(&run.stdout);
    ensure!(
        run.status.success() && output.contains("... ok"),
        "{VARIABLE}={partitions}: {output}"
    );
    Ok(())
}

#[test]
#[ignore = "long"]
fn amqp_with_three_partitions() -> Result<()> {
    run_placed("amqp::", 3)
}

#[test]
#[ignore = "long"]
fn amqp_with_one_partition() -> Result<()> {
    run_placed("amqp::", 1)
}

#[test]
#[ignore = "long"]
fn the_rules_of_all_protocols() -> Result<()> {
    run_placed("protocols::rules::", 1).and(run_placed("protocols::rules::", 3))
}
