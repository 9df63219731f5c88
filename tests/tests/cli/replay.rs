//! A queue keeps its acked messages, and `quorate replay` publishes them again.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use quorate_client::Message;
use quorate_test_cluster::Cluster;
use quorate_tests::program::{self, run};
use serde_json::Value;

use super::consume::signal;
use super::{DONE, REFUSED, many, one, refused, shown, text};

/// Two tenants take turns, and each has five groups.
const MESSAGES: usize = 120;

#[tokio::test(flavor = "multi_thread")]
async fn acked_messages_are_browsed_traced_and_replayed_once() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    one(&cluster, "placement create wide --partitions 2")?;
    one(&cluster, "queue declare jobs")?;
    one(&cluster, "queue declare spread --placement wide")?;
    let refusal = refused(&cluster, "replay jobs")?;
    ensure!(text(&refusal["advice"])?.contains("--keep-acked"), "{refusal}");
    ensure!(shown(&cluster, "queue update jobs --keep-bytes 1GiB")?.contains("no history"));
    one(&cluster, "queue update jobs --keep-acked 24h --keep-bytes 10GiB")?;
    one(
        &cluster,
        "policy set history ^spread keep-acked=1d keep-bytes=10GiB",
    )?;
    let has_history = async || client.stream_info("spread").await.ok();
    cluster.wait_until("the policy to apply", has_history).await?;

    for queue in ["jobs", "spread"] {
        for number in 0..MESSAGES {
            let message = Message::from(number.to_string()).header("tenant", ["acme", "it's"][number % 2]);
            client
                .publish(queue, message.group(format!("g{}", number % 10)))
                .await?;
        }
        work(&cluster, queue, MESSAGES)?;
        let acked = many(
            &cluster,
            &format!("browse {queue} --state acked --header tenant=acme --body"),
        )?;
        ensure!(
            acked.len() == MESSAGES / 2 && acked[0]["acked_at_ms"].is_u64(),
            "{acked:?}"
        );
        for message in [&acked[0], &acked[MESSAGES / 2 - 1]] {
            let trace = one(&cluster, &format!("trace {}", text(&message["message_id"])?))?;
            ensure!(trace["kept"][0]["body"] == message["body"], "{trace}");
        }
        ensure!(one(&cluster, &format!("queue show {queue}"))?["history"]["messages"] == MESSAGES);

        let replay = format!("replay {queue} --newer-than 2h --header tenant=it's");
        let counted = one(&cluster, &format!("{replay} --dry-run"))?;
        ensure!(counted["replayed"] == MESSAGES / 2, "{counted}");
        ensure!(
            text(&counted["warnings"][0])?.contains("reach back only"),
            "{counted}"
        );

        // At this rate it would take a minute.
        let last = interrupt(&cluster, &format!("{replay} --rate 1/week --json"))?;
        let command = text(&last["continue"])?.replace("--rate 1/week", "--rate 1000/s");
        let script = format!(r#"quorate() {{ "$0" "$@"; }}; {command}"#);
        let continued = Command::new("sh")
            .args(["-c", &script])
            .arg(program::path()?)
            .output()?;
        ensure!(continued.status.success(), "{command}: {continued:?}");
        let mut numbers = work(&cluster, queue, MESSAGES / 2)?;
        // Sorting by group is stable, so it keeps the order within each group.
        numbers.sort_by_key(|number| number % 10);
        let groups = (1..10).step_by(2).flat_map(|group| (group..MESSAGES).step_by(10));
        assert_eq!(numbers, Vec::from_iter(groups));
        assert_eq!(
            client.describe_queue(queue).await?.counts.published,
            MESSAGES as u64 * 3 / 2
        );
    }

    // A target that is smaller than a batch is filled, and the replay then stops with its cursor.
    one(&cluster, "queue declare staging --max-length 50")?;
    let replay = "replay jobs --header tenant=acme --to staging";
    let words = format!("{replay} --timeout 1s --json");
    let full = run(&cluster, &Vec::from_iter(words.split(' ')))?.exits(REFUSED)?;
    let last = full.json()?.pop().context("it has printed nothing")?;
    ensure!(
        full.json_error()?["reason"] == "QUEUE_FULL" && last["replayed"] == 50,
        "{full:?}"
    );
    one(&cluster, "queue update staging --max-length 0")?;
    let rest = shown(
        &cluster,
        &format!("{replay} --continue {}", text(&last["cursor"])?),
    )?;
    ensure!(
        rest.starts_with("10 messages replayed to queue staging"),
        "{rest}"
    );

    for other in [
        "--header tenant=acme",
        "--to staging",
        "--header tenant=acme --to staging --newer-than 1h",
    ] {
        let refusal = refused(
            &cluster,
            &format!("replay jobs {other} --continue {}", text(&last["cursor"])?),
        )?;
        ensure!(refusal["reason"] == "INVALID_ARGUMENT", "{refusal}");
    }

    one(&cluster, "queue update staging --max-bytes 1")?;
    let full = run(&cluster, &["publish", "staging", "body", "--json"])?.exits(REFUSED)?;
    ensure!(
        text(&full.json_error()?["advice"])?.contains("--max-bytes"),
        "{full:?}"
    );

    // Each partition has the whole limit, and the oldest messages above it would be dropped.
    one(
        &cluster,
        "queue declare ring --placement wide --max-ready 70 --overflow drop-head",
    )?;
    let words = ["replay", "jobs", "--to", "ring", "--timeout", "1s", "--json"];
    let full = run(&cluster, &words)?.exits(REFUSED)?;
    let counts = client.describe_queue("ring").await?.counts;
    ensure!(full.json_error()?["reason"] == "QUEUE_FULL", "{full:?}");
    assert_eq!((counts.ready, counts.published), (70, 70));

    let cursor = one(&cluster, "replay jobs --dry-run --max 1")?["cursor"].take();
    ensure!(one(&cluster, "queue trim jobs --all")?["trimmed"] == MESSAGES);
    let late = run(
        &cluster,
        &["replay", "jobs", "--json", "--continue", text(&cursor)?],
    )?
    .exits(REFUSED)?;
    let late = late.json()?.pop().context("it has printed nothing")?;
    ensure!(late["has_missed"] == true && late["replayed"] == 0, "{late}");
    one(&cluster, "queue purge spread")?;
    ensure!(!many(&cluster, "browse spread --state acked")?.is_empty());
    one(&cluster, "queue trim spread --all")?;
    ensure!(many(&cluster, "browse spread --state acked")?.is_empty());

    let replace = "policy set history ^spread max-length=5";
    ensure!(text(&refused(&cluster, replace)?["message"])?.contains("keep_acked_ms=0"));
    one(&cluster, &format!("{replace} keep_acked_ms=0"))?;
    ensure!(client.stream_info("spread").await.is_err());
    Ok(())
}

/// Acks messages, and returns their bodies.
fn work(cluster: &Cluster, queue: &str, count: usize) -> Result<Vec<usize>> {
    let worker = run(cluster, &["consume", queue, "--count", &count.to_string()])?.exits(DONE)?;
    Ok(worker.output.lines().map(str::parse).collect::<Result<_, _>>()?)
}

/// Sends SIGTERM to a replay that has published a message, and returns its last line.
fn interrupt(cluster: &Cluster, line: &str) -> Result<Value> {
    let mut replay = Command::new(program::path()?);
    replay
        .args(line.split(' '))
        .env("QUORATE_ENDPOINT", cluster.endpoint(0));
    let mut replay = replay.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let (mut last, mut is_signalled) = (Value::Null, false);
    for line in BufReader::new(replay.stdout.take().context("it is piped")?).lines() {
        last = serde_json::from_str(&line?)?;
        ensure!(last["cursor"].is_string(), "{last}");
        if last["replayed"] != 0 && !std::mem::replace(&mut is_signalled, true) {
            signal(&replay, "TERM")?;
        }
    }
    assert_eq!(replay.wait()?.code(), Some(130));
    Ok(last)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_continued_replay_says_that_it_ignores_new_times() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare jobs --keep-acked 1h --keep-bytes 1MiB")?;
    shown(&cluster, "publish jobs --count 4")?;
    shown(&cluster, "consume jobs --until-empty")?;
    let last_of = |line: &str| many(&cluster, line)?.pop().context("it has printed nothing");
    let first = last_of("replay jobs --newer-than 2h --max 1")?;
    let rest = last_of(&format!(
        "replay jobs --newer-than 1ms --continue {}",
        text(&first["cursor"])?
    ))?;
    ensure!(
        rest["replayed"] == 3 && rest["warnings"].to_string().contains("have no effect"),
        "{rest}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_misses_what_a_later_restore_has_lost() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    let folder = tempfile::tempdir()?;
    let backup = folder.path().join("backup");
    let backup = backup.to_str().context("a path that is no text")?;
    let ack = |queue: &str, count: usize| {
        shown(&cluster, &format!("publish {queue} --count {count}"))?;
        shown(&cluster, &format!("consume {queue} --count {count}"))
    };
    // The backup has a part of the first history, nothing of the second, and all of the third.
    let queues = [("part", 2, 2), ("nothing", 0, 2), ("all", 2, 0)];
    for (queue, before, _) in queues {
        one(
            &cluster,
            &format!("queue declare {queue} --keep-acked 1h --keep-bytes 1MiB"),
        )?;
        (before > 0).then(|| ack(queue, before)).transpose()?;
    }
    shown(&cluster, &format!("cluster backup {backup}"))?;
    let mut cursors = Vec::new();
    for (queue, _, after) in queues {
        (after > 0).then(|| ack(queue, after)).transpose()?;
        let begun = client.replay(queue).max(1).send().await?;
        cursors.push(begun.cursor.context("it has ended")?);
    }
    cluster.kill(0).await?;
    cluster.wipe(0)?;
    cluster.start_with(0, &["--restore", backup]).await?;
    cluster.ready().await?;

    let client = cluster.client().await?;
    for ((queue, before, after), cursor) in queues.into_iter().zip(cursors) {
        let rest = client.replay(queue).resume(cursor).send().await?;
        assert_eq!(
            (rest.replayed, rest.has_missed),
            (before.max(1) as u64 - 1, after > 0),
            "{queue}"
        );
        let anew = client.replay(queue).send().await?;
        assert_eq!(
            (anew.replayed, anew.has_missed),
            (before as u64, false),
            "{queue}"
        );
    }
    Ok(())
}
