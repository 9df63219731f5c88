//! Input as people type it, and output to closed pipes and terminals.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use quorate_test_cluster::Cluster;
use quorate_tests::program::{self, run};

use super::{DONE, REFUSED, USAGE, one};

fn command(cluster: &Cluster, line: &str) -> Result<Command> {
    let mut command = Command::new(program::path()?);
    command
        .args(line.split(' '))
        .env("QUORATE_ENDPOINT", format!(" {} ,", cluster.endpoint(0)));
    Ok(command)
}

/// Returns the exit code and standard error.
fn piped(cluster: &Cluster, line: &str, input: &[u8]) -> Result<(Option<i32>, String)> {
    let mut child = command(cluster, line)?
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    child.stdin.take().context("it is piped")?.write_all(input)?;
    let output = child.wait_with_output()?;
    Ok((output.status.code(), String::from_utf8(output.stderr)?))
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_come_from_arguments_pipes_and_lines() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    for line in [
        "--json queue create jobs --max-bytes 1mb",
        "exchange create all --kind FANOUT",
        "bind all jobs",
        "--timeout 5S publish jobs argument",
        "publish --exchange all routed",
        "queue ls",
    ] {
        assert_eq!(piped(&cluster, line, b"")?.0, Some(DONE), "{line}");
    }
    assert_eq!(piped(&cluster, "publish jobs", b"piped")?.0, Some(DONE));
    assert_eq!(
        piped(
            &cluster,
            "publish jobs --lines",
            b"\xef\xbb\xbfone\r\n\r\ntwo\nthree"
        )?
        .0,
        Some(DONE)
    );
    for line in ["publish jobs", "publish jobs --exchange all --body a"] {
        assert_eq!(piped(&cluster, line, b"")?.0, Some(USAGE), "{line}");
    }
    let bodies = run(&cluster, &["consume", "jobs", "--until-empty"])?.output;
    assert_eq!(bodies, "argument\nrouted\npiped\none\ntwo\nthree\n");

    one(&cluster, "queue declare short --max-length 2")?;
    let (code, error) = piped(&cluster, "publish short --lines", b"a\n\nb\nc\n")?;
    assert!(code == Some(REFUSED) && error.contains("at line 4"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_text_in_a_later_piece_names_the_first_line_that_was_not_sent() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare jobs")?;
    let lines = format!("{:1000}.\n", "").repeat(100);
    let (code, error) = piped(
        &cluster,
        "publish jobs --lines",
        &[lines.as_bytes(), b"caf\xe9\n"].concat(),
    )?;
    assert!(
        code == Some(USAGE) && error.contains("nothing was sent from line 101 on"),
        "{error}"
    );
    assert_eq!(
        cluster.client().await?.describe_queue("jobs").await?.counts.ready,
        100
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_may_end_with_cr_and_be_utf16_with_a_mark() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare jobs")?;
    for input in [
        &b"a\r \t\rb \r"[..],
        b"\xff\xfea\0\r\0\n\0b\0 \0",
        b"\xfe\xff\0a\0\r\0b\0 ",
    ] {
        assert_eq!(piped(&cluster, "publish jobs --lines", input)?.0, Some(DONE));
        assert_eq!(
            run(&cluster, &["consume", "jobs", "--until-empty"])?.output,
            "a\nb \n"
        );
    }
    for (input, cause) in [
        (&b"a\0\n\0"[..], "UTF-16 without a byte order mark"),
        (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
        (b"caf\xe9\n", "not valid UTF-8 at offset 3"),
    ] {
        for line in ["publish jobs --lines", "definitions import -"] {
            let (code, error) = piped(&cluster, line, input)?;
            assert_eq!(code, Some(USAGE), "{line}: {error}");
            assert!(
                error.contains(cause) && error.contains("save it as UTF-8"),
                "{error}"
            );
        }
    }
    assert_eq!(run(&cluster, &["consume", "jobs", "--until-empty"])?.output, "");
    for (input, problem) in [
        ("\n", "is empty"),
        ("{\"queues\": [", "cut off"),
        ("{\u{a0}}", "no-break space"),
    ] {
        let (code, error) = piped(&cluster, "definitions import -", input.as_bytes())?;
        assert!(code == Some(REFUSED) && error.contains(problem), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_publish_stops_at_a_refusal() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare jobs --max-length 2")?;
    let ran = run(&cluster, &["publish", "jobs", "--count", "1000000000"])?.exits(REFUSED)?;
    assert!(ran.output.starts_with("2 messages published"), "{ran:?}");
    assert!(
        ran.error.contains("at message 3:") && ran.error.contains("nothing was sent from"),
        "{ran:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_may_start_with_a_hyphen_but_an_option_is_never_a_value() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare -jobs")?;
    for (rest, code) in [
        ("-5 --dedup-id -a --header -b=-c", DONE),
        ("--body -x", DONE),
        ("--body =", DONE),
        ("--json ---", DONE),
        ("--body=--json", DONE),
        ("-- --lines", DONE),
        ("--body", USAGE),
        ("--body --json", USAGE),
        ("--body --jsno", USAGE),
        ("--lnies", USAGE),
        ("-lines", USAGE),
        ("-v", USAGE),
        ("a --delay -5s", USAGE),
    ] {
        let (status, error) = piped(&cluster, &format!("publish -jobs {rest}"), b"")?;
        assert_eq!(status, Some(code), "{rest}: {error}");
    }
    let bodies = run(&cluster, &["consume", "-jobs", "--until-empty"])?.output;
    assert_eq!(bodies, "-5\n-x\n=\n---\n--json\n--lines\n");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ambiguous_times_are_read_as_meant_or_refused() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let now_ms = one(&cluster, "queue declare jobs")?["cluster_time_ms"]
        .as_u64()
        .context("it has a time")?;
    let in_an_hour = now_ms / 1_000 + 3_600;
    one(&cluster, &format!("publish jobs a --deliver-at {in_an_hour}"))?;
    assert_eq!(
        one(&cluster, "browse jobs --state DELAYED,")?["ready_at_ms"],
        in_an_hour * 1_000
    );
    let refused = run(&cluster, &["publish", "jobs", "a", "--delay", "5M"])?.exits(USAGE)?;
    assert!(refused.error.contains("5m for minutes"), "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_text_is_escaped_and_a_closed_pipe_is_no_panic() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let text = "a\x1b[2J\u{9b}\r";
    one(
        &cluster,
        &format!(
            "queue declare jobs --max-deliveries 1 --group-weight {text}=2 --dead-letter-exchange dead --dead-letter-key {text}"
        ),
    )?;
    one(
        &cluster,
        &format!("publish jobs {text} --group {text} --dedup-id {text} --header {text}={text}"),
    )?;
    let leased = one(&cluster, "lease jobs")?;
    let id = super::text(&leased["message_id"])?;
    one(
        &cluster,
        &format!("nack {} --reason {text}", super::text(&leased["token"])?),
    )?;
    let views = [
        "queue show jobs",
        "queue explain jobs",
        "browse jobs",
        "browse jobs --body",
        &format!("message get jobs {id}"),
        &format!("trace {id}"),
        &format!("trace --dedup-id x{text}"),
        "redrive jobs",
        "lease jobs",
    ];
    for line in views {
        let output = command(&cluster, line)?.output()?;
        let shown = String::from_utf8([output.stdout, output.stderr].concat())?;
        assert!(!shown.contains(['\x1b', '\u{9b}', '\r']), "{line}: {shown:?}");
    }

    for (line, code) in [
        ("queue show jobs", DONE),
        ("queue show nowhere", REFUSED),
        ("cluster status", DONE),
        ("serve --print-config", DONE),
        ("serve --peers :", USAGE),
        ("completions bash", DONE),
        ("man", DONE),
        ("--help", DONE),
    ] {
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let status = command(&cluster, line)?
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .status()?;
        assert_eq!(status.code(), Some(code), "{line}");
    }
    Ok(())
}

#[test]
fn completions_and_the_man_page_list_the_commands() -> Result<()> {
    for arguments in [
        &["completions", "BASH"][..],
        &["completions", "zsh"],
        &["completions", "fish"],
        &["man"],
    ] {
        assert!(
            program::at("unused", arguments)?
                .exits(DONE)?
                .output
                .contains("redrive"),
            "{arguments:?}"
        );
    }
    Ok(())
}
