//! `consume` keeps its leases alive, acks only messages that its reader has read, and uses no attempt on exit.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use quorate_disk_shim::{Fault, FaultyDisk};
use quorate_test_cluster::Cluster;
use quorate_tests::program;

use super::{DONE, REFUSED, USAGE, many, one, shown, text};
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

    let full = File::options().write(true).open("/dev/full")?;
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
async fn a_slow_reader_of_a_pipe_or_a_socket_loses_no_message_and_no_attempt() -> Result<()> {
    let cluster = with_jobs("1s", "--count 20 --size 16").await?;
    let mut consumers = Vec::new();
    for (mut reader, writer) in channels()? {
        let consumer = consume(&cluster, &["--prefetch", "4"])?.stdout(writer).spawn()?;
        reader.read_exact(&mut [0; 16 + 1])?;
        consumers.push((consumer, reader));
    }
    let ends = || many(&cluster, "browse jobs --state leased").ok()?.last()?["lease"]["until_ms"].as_u64();
    let first = cluster.wait_until("a lease", async || ends()).await?;
    let extended = async || (ends()? > first + 2_000).then_some(());
    cluster.wait_until("two leases to pass", extended).await?;
    for (mut consumer, reader) in consumers {
        drop(reader);
        assert_eq!(exit_code(&cluster, &mut consumer).await?, Some(DONE));
    }
    assert_left(&cluster, 3, 17).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_reader_stores_no_offset_for_an_unread_line() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare events --type stream")?;
    shown(&cluster, "publish events --count 5")?;
    for (taken, (mut reader, writer)) in (1..).zip(channels()?) {
        let mut command = Command::new(program::path()?)
            .args(["read", "events", "--reader", "billing"])
            .env("QUORATE_ENDPOINT", cluster.endpoint(0))
            .stdout(writer)
            .spawn()?;
        reader.read_exact(&mut [0; "message 1\nm".len()])?;
        drop(reader);
        assert_eq!(exit_code(&cluster, &mut command).await?, Some(DONE));
        assert_eq!(
            one(&cluster, "reader list events")?["readers"][0]["offset"],
            taken
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_reader_that_has_missed_messages_fails() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare events --type stream")?;
    shown(&cluster, "publish events --count 3")?;
    shown(&cluster, "read events --reader billing --count 1")?;
    one(&cluster, "queue trim events --all")?;
    shown(&cluster, "publish events last")?;
    let read = program::run(
        &cluster,
        &["read", "events", "--reader", "billing", "--count", "1"],
    )?;
    assert_eq!(read.exits(REFUSED)?.output, "last\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_to_a_missing_target_takes_nothing_from_its_pipe() -> Result<()> {
    let cluster = with_jobs("60s", "--count 20").await?;
    for target in [
        &["typo", "--lines"][..],
        &["--exchange=typo", "--lines"],
        &["typo"],
    ] {
        let mut consumer = consume(&cluster, &[])?.spawn()?;
        let publisher = Command::new(program::path()?)
            .arg("publish")
            .args(target)
            .env("QUORATE_ENDPOINT", cluster.endpoint(0))
            .stdin(consumer.stdout.take().context("it is piped")?)
            .output()?;
        assert_eq!(publisher.status.code(), Some(REFUSED));
        exit_code(&cluster, &mut consumer).await?;
        assert_left(&cluster, 0, 20).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lines_of_a_pipe_that_are_not_confirmed_are_saved() -> Result<()> {
    let (cluster, folder) = (Cluster::start(1).await?, tempfile::tempdir()?);
    let client = cluster.client().await?;
    one(&cluster, "queue declare narrow --max-length 1")?;
    for (lines, saved) in [("first\n", ""), ("a\nb\nc\n", "a\nb\nc\n")] {
        let mut publisher = Command::new(program::path()?)
            .args(["publish", "narrow", "--lines", "--json"])
            .env("QUORATE_ENDPOINT", cluster.endpoint(0))
            .env("TMPDIR", folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut input = publisher.stdin.take().context("it is piped")?;
        input.write_all(lines.as_bytes())?;
        if saved.is_empty() {
            // An interrupt ends it although the pipe stays open.
            let published =
                async || (client.describe_queue("narrow").await.ok()?.counts.ready == 1).then_some(());
            cluster.wait_until("the first line", published).await?;
            signal(&publisher, "TERM")?;
            assert_eq!(exit_code(&cluster, &mut publisher).await?, Some(130));
        }
        drop(input);
        let result: serde_json::Value = serde_json::from_slice(&publisher.wait_with_output()?.stdout)?;
        let file = result["saved_to"]
            .as_str()
            .map(std::fs::read_to_string)
            .transpose()?;
        assert_eq!(file.unwrap_or_default(), saved);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_line_and_a_refused_body_of_a_pipe_are_saved() -> Result<()> {
    let (cluster, folder) = (Cluster::start(1).await?, tempfile::tempdir()?);
    one(&cluster, "queue declare narrow --max-length 1")?;
    for (options, input, saved) in [
        (
            &["--lines"][..],
            &b"first\r\nf\xfcr\nlast\n"[..],
            &b"f\xfcr\nlast\n"[..],
        ),
        (&[], b"\xff\n", b"\xff\n"),
    ] {
        let mut publisher = Command::new(program::path()?)
            .args(["publish", "narrow", "--json"])
            .args(options)
            .env("QUORATE_ENDPOINT", cluster.endpoint(0))
            .env("TMPDIR", folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        publisher.stdin.take().context("it is piped")?.write_all(input)?;
        let output = publisher.wait_with_output()?;
        assert!(!output.status.success());
        let result: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        assert_eq!(
            std::fs::read(result["saved_to"].as_str().context("a file is named")?)?,
            saved
        );
    }
    Ok(())
}

/// Both ends of a pipe, a Unix socket and a TCP connection.
fn channels() -> Result<[(File, OwnedFd); 3]> {
    let (pipe, unix) = (std::io::pipe()?, UnixStream::pair()?);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let tcp = TcpStream::connect(listener.local_addr()?)?;
    let ends: [(OwnedFd, OwnedFd); 3] = [
        (pipe.0.into(), pipe.1.into()),
        (unix.0.into(), unix.1.into()),
        (listener.accept()?.0.into(), tcp.into()),
    ];
    Ok(ends.map(|(reader, writer)| (reader.into(), writer)))
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_acked_before_its_file_is_synced() -> Result<()> {
    let cluster = with_jobs("60s", "--count 200").await?;
    one(&cluster, "queue declare events --type stream")?;
    shown(&cluster, "publish events --count 5")?;
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let disk = FaultyDisk::create(&data, folder.path().join("journal"))?;
    let succeeds = |line: &str| {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!(r#"exec "$0" {line} > "$1""#)])
            .args([program::path()?, data.join("output")])
            .env("QUORATE_ENDPOINT", cluster.endpoint(0));
        disk.preload(&mut shell)?;
        anyhow::Ok(shell.output()?.status.success())
    };
    let lines = [
        "consume jobs --count 1 --exec cat",
        "consume jobs --count 199",
        "read events --reader billing",
    ];

    disk.control()?.set_sync_error(Fault::Always)?;
    for line in lines {
        assert!(!succeeds(line)?, "{line}");
    }
    assert_left(&cluster, 0, 200).await?;
    assert_eq!(
        shown(&cluster, "read events --reader billing --count 1")?,
        "message 1\n"
    );

    disk.control()?.heal()?;
    for line in lines {
        let before = disk.control()?.counters()?.syncs;
        assert!(succeeds(line)?, "{line}");
        // One is of the directory.
        let syncs = disk.control()?.counters()?.syncs - before;
        assert!((2..50).contains(&syncs), "{line}: {syncs}");
    }
    assert_left(&cluster, 200, 0).await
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
