//! `consume` keeps its leases alive, acks only messages that its reader has read, and uses no attempt on exit.

use std::io::Read as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use super::{DONE, USAGE, many, one, shown, text};
use crate::placements::{place, spread};

/// A queue in which one failed attempt is the last.
async fn with_jobs(lease: &str, publish: &str) -> Result<Cluster> {
    let cluster = Cluster::start(1).await?;
    one(
        &cluster,
        &format!("queue declare jobs --max-deliveries 1 --lease {lease}"),
    )?;
    shown(&cluster, &format!("publish jobs {publish}"))?;
    Ok(cluster)
}

fn consume(cluster: &Cluster, arguments: &[&str]) -> Result<Command> {
    let mut consume = Command::new(program::path()?);
    consume
        .args(["consume", "jobs"])
        .args(arguments)
        .env("QUORATE_ENDPOINT", cluster.endpoint(0))
        .stdout(Stdio::piped());
    Ok(consume)
}

/// Takes so many bytes out of the consumer's pipe, and leaves it open.
pub(super) fn read(consumer: &mut Child, bytes: usize) -> Result<()> {
    let stdout = consumer.stdout.as_mut().context("it is piped")?;
    Ok(stdout.read_exact(&mut vec![0; bytes])?)
}

pub(super) fn signal(consumer: &Child, name: &str) -> Result<()> {
    let kill = format!("kill -{name} {}", consumer.id());
    assert!(Command::new("sh").args(["-c", &kill]).status()?.success());
    Ok(())
}

async fn exit_code(cluster: &Cluster, consumer: &mut Child) -> Result<Option<i32>> {
    let ended = cluster.wait_until("the consumer to end", async || consumer.try_wait().ok()?);
    Ok(ended.await?.code())
}

/// Waits until the consumer's session has ended, and checks that no attempt was used.
async fn assert_left(cluster: &Cluster, acked: u64, ready: u64) -> Result<()> {
    let client = cluster.client().await?;
    let ended = async || {
        let counts = client.describe_queue("jobs").await.ok()?.counts;
        (counts.consumers == 0 && counts.leased == 0).then_some(counts)
    };
    let counts = cluster.wait_until("the session to end", ended).await?;
    assert_eq!((counts.acked, counts.ready, counts.dead), (acked, ready, 0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetched_messages_outlast_their_lease_and_run_once() -> Result<()> {
    let cluster = with_jobs("2s", "--count 4").await?;
    let arguments = [
        "--prefetch",
        "4",
        "--until-empty",
        "--exec",
        "echo ran; sleep 0.7",
    ];
    let output = consume(&cluster, &arguments)?.output()?;
    assert_eq!(output.status.code(), Some(DONE));
    assert_eq!(output.stdout, b"ran\n".repeat(4));
    assert_left(&cluster, 4, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn head_takes_three_messages_and_leaves_the_rest() -> Result<()> {
    let cluster = with_jobs("60s", "--count 200").await?;
    let mut consumer = consume(&cluster, &[])?.spawn()?;
    let pipe = consumer.stdout.take().context("it is piped")?;
    let head = Command::new("head").args(["-n", "3"]).stdin(pipe).output()?;
    assert_eq!(head.stdout, b"message 1\nmessage 2\nmessage 3\n");
    assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    assert_left(&cluster, 3, 197).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_that_is_half_read_is_kept_leased_and_then_released() -> Result<()> {
    let cluster = with_jobs("600ms", "--count 5").await?;
    let mut consumer = consume(&cluster, &[])?.spawn()?;
    read(&mut consumer, "message 1\nmess".len())?;
    let ends = || many(&cluster, "browse jobs").ok()?.last()?["lease"]["until_ms"].as_u64();
    let first = cluster.wait_until("a lease", async || ends()).await?;
    let extended = async || (ends()? > first).then_some(());
    cluster.wait_until("an extension", extended).await?;
    drop(consumer.stdout.take());
    assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    assert_left(&cluster, 1, 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_consumer_ends_when_its_reader_has_gone() -> Result<()> {
    let cluster = with_jobs("60s", "--count 1").await?;
    let mut consumer = consume(&cluster, &[])?.spawn()?;
    read(&mut consumer, "message 1\n".len())?;
    drop(consumer.stdout.take());
    assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    assert_left(&cluster, 1, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupt_ends_a_consumer_whose_pipe_is_full() -> Result<()> {
    let cluster = with_jobs("60s", "--count 3 --size 256KiB").await?;
    let mut consumer = consume(&cluster, &[])?.spawn()?;
    read(&mut consumer, 1)?;
    signal(&consumer, "TERM")?;
    assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    assert_left(&cluster, 0, 3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_ordinary_end_uses_an_attempt() -> Result<()> {
    let cluster = with_jobs("60s", "--count 20").await?;
    shown(&cluster, "consume jobs --count 2")?;
    assert_left(&cluster, 2, 18).await?;

    let unrunnable = consume(&cluster, &["--prefetch", "8", "--exec", "/dev/null"])?.output()?;
    assert_eq!(unrunnable.status.code(), Some(USAGE));
    assert_left(&cluster, 2, 18).await?;

    let full = std::fs::File::options().write(true).open("/dev/full")?;
    assert!(!consume(&cluster, &[])?.stdout(full).output()?.status.success());
    assert_left(&cluster, 2, 18).await?;

    // The command ends once it has interrupted the consumer, whose standard error has no reader.
    let interrupts = ["--prefetch", "8", "--exec", "kill -INT $PPID; sleep 0.3"];
    let mut consumer = consume(&cluster, &interrupts)?.stderr(Stdio::piped()).spawn()?;
    drop(consumer.stderr.take());
    assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    assert_left(&cluster, 3, 17).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parent_may_wait_for_the_exit_before_it_reads() -> Result<()> {
    let cluster = with_jobs("60s", "--count 20").await?;
    let mut consumer = consume(&cluster, &["--count", "20"])?.spawn()?;
    assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    assert_eq!(
        consumer
            .wait_with_output()?
            .stdout
            .split(|byte| *byte == b'\n')
            .count(),
        21
    );
    assert_left(&cluster, 20, 0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_leases_no_other_message() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = place(&cluster, "placed", 3).await?;
    client.declare_queue("plain").send().await?;
    for queue in ["plain", "placed"] {
        spread(&client, queue, 40).await?;
        for flags in [
            "--count 1",
            "--count 5",
            "--count 9 --prefetch 4",
            "--count 2 --exec true",
        ] {
            shown(&cluster, &format!("consume {queue} {flags}"))?;
        }
        let rest = many(&cluster, &format!("consume {queue} --until-empty"))?;
        assert_eq!(rest.len(), 23);
        assert!(
            rest.iter().all(|message| message["redelivered"] == false),
            "{rest:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_nack_with_a_stack_trace_takes_effect() -> Result<()> {
    let cluster = with_jobs("30s", "--count 1").await?;
    let delivery = cluster.client().await?.lease("jobs").send().await?.remove(0);
    delivery
        .nack(format!("Traceback{}ValueError", "\n  at frame".repeat(2_000)))
        .await?;
    let dead = one(&cluster, "browse jobs --state dead")?;
    assert!(text(&dead["last_error"])?.ends_with("ValueError"), "{dead}");
    Ok(())
}
