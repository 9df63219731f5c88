//! `consume --exec` does not count its own failures against messages.

use std::fs;
use std::io::Read as _;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use super::{USAGE, one};

/// A queue in which one failed attempt is the last.
async fn with_jobs() -> Result<Cluster> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare jobs --max-deliveries 1")?;
    program::run(&cluster, &["publish", "jobs", "--count", "40"])?.exits(0)?;
    Ok(cluster)
}

fn consume(cluster: &Cluster, command: &str) -> Result<Command> {
    let mut consume = Command::new(program::path()?);
    consume
        .args(["consume", "jobs", "--until-empty", "--exec", command])
        .env("QUORATE_ENDPOINT", cluster.endpoint(0))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    Ok(consume)
}

fn assert_nothing_is_dead(cluster: &Cluster) -> Result<()> {
    let counts = &one(cluster, "queue show jobs")?["counts"];
    assert_eq!(counts["dead"], 0, "{counts}");
    assert_ne!(counts["ready"], 0, "{counts}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_cannot_run_stops_the_consumer() -> Result<()> {
    let cluster = with_jobs().await?;
    for command in ["no-such-program-here", "/dev/null", "if then ("] {
        let told = program::run(&cluster, &["consume", "jobs", "--until-empty", "--exec", command])?;
        assert!(told.exits(USAGE)?.error.contains("--exec"), "{command}");
        assert_nothing_is_dead(&cluster)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_hangs_up_stops_the_consumer() -> Result<()> {
    let cluster = with_jobs().await?;
    // More than a pipe holds, so no job ends before the reader does.
    let mut consumer = consume(&cluster, "head -c 1000000 /dev/zero")?.spawn()?;
    consumer
        .stdout
        .take()
        .context("it is piped")?
        .read_exact(&mut [0])?;
    assert!(consumer.wait_with_output()?.status.success());
    assert_nothing_is_dead(&cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_interrupt_ends_the_children_of_the_job_too() -> Result<()> {
    let cluster = with_jobs().await?;
    let mut consumer = consume(&cluster, "sleep 600 & echo $!; wait")?.spawn()?;
    let mut child = String::new();
    let stdout = consumer.stdout.take().context("it is piped")?;
    std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut child)?;
    let interrupt = format!("kill -INT {}", consumer.id());
    let interrupted = async || {
        Command::new("sh").args(["-c", &interrupt]).status().ok()?;
        consumer.try_wait().ok()?
    };
    assert_eq!(
        cluster
            .wait_until("the consumer to end", interrupted)
            .await?
            .code(),
        Some(130)
    );

    let is_running =
        || fs::read_to_string(format!("/proc/{}/stat", child.trim())).is_ok_and(|stat| !stat.contains(") Z"));
    cluster
        .wait_until("the child to end", async || (!is_running()).then_some(()))
        .await?;
    assert_nothing_is_dead(&cluster)
}
