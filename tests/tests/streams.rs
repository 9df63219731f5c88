//! Streams and histories in blocks, through restarts, snapshots, moves, a restore and a shortage of disk space.

use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt as _;
use quorate_client::{Client, Message, StreamItem, StreamReader, StreamStart};
use quorate_test_cluster::Cluster;
use quorate_tests::converge::Hashes;
use quorate_tests::faults;
use quorate_tests::trial::{no_bugs_in_logs, small_snapshots};

use crate::placements::queue_moves::{create_targets, move_queue};
use crate::sites::run;

/// 36 messages of this size fill a block.
const BODY_BYTES: usize = 7 << 10;

fn body(number: u64) -> String {
    format!("{number:>BODY_BYTES$}")
}

pub(crate) async fn publish(client: &Client, queue: &str, numbers: Range<u64>) -> Result<()> {
    let messages = numbers.map(|number| Message::new(body(number)));
    client.publish_all(queue, messages).await?;
    Ok(())
}

/// Expects the messages with these numbers, and returns their ids.
async fn expect(reader: &mut StreamReader, first_offset: u64, numbers: Range<u64>) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for (offset, number) in (first_offset..).zip(numbers) {
        match reader.next().await.context("the reader has ended")?? {
            StreamItem::Message(it) if it.offset == offset && it.body == body(number) => {
                ids.push(it.message_id);
            }
            StreamItem::Message(it) => bail!("offset {} is not message {number} at {offset}", it.offset),
            StreamItem::Missed(range) => bail!("{range:?} is missing before message {number}"),
        }
    }
    Ok(ids)
}

async fn open(client: &Client, start: StreamStart) -> Result<StreamReader> {
    Ok(client.read_stream("events").from(start).open().await?)
}

/// Acks the messages of a queue, and returns their bodies.
fn consume(cluster: &Cluster, queue: &str) -> Result<Vec<String>> {
    let told = run(cluster, &format!("consume {queue} --until-empty"))?.exits(0)?;
    Ok(told.output.lines().map(str::to_owned).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_offset_keeps_its_message_and_a_restore_reuses_none() -> Result<()> {
    let mut cluster = small_snapshots(3).start().await?;
    let client = cluster.client().await?;
    run(&cluster, "queue declare events --type stream")?.exits(0)?;
    run(&cluster, "queue declare jobs --keep-acked 1h --keep-bytes 1GiB")?.exits(0)?;
    for queue in ["events", "jobs"] {
        publish(&client, queue, 0..100).await?;
    }
    consume(&cluster, "jobs")?;
    let mut follower = open(&client, StreamStart::First).await?;
    let ids = expect(&mut follower, 0, 0..100).await?;

    // A node that has got the blocks with a snapshot serves them, and reading writes nothing.
    let node = faults::rejoin_empty(&mut cluster, &client).await?;
    let of_node = Client::connect([cluster.endpoint(node)]).await?;
    let before = Hashes::default().converge(&cluster).await?.state_index;
    assert_eq!(
        expect(&mut open(&of_node, StreamStart::First).await?, 0, 0..100).await?,
        ids
    );
    assert_eq!(Hashes::default().converge(&cluster).await?.state_index, before);

    let client = create_targets(&cluster).await?;
    assert!(client.move_queues("three").queue("events").start().await.is_err());
    for (to, first) in [("one", 100), ("root", 150), ("one", 200)] {
        move_queue(&client, "events", to).await?;
        publish(&client, "events", first..first + 50).await?;
        expect(&mut follower, first, first..first + 50).await?;
    }
    // One partition would keep a third of these bytes, which is less than the history has.
    run(&cluster, "queue update jobs --keep-bytes 1MiB")?.exits(0)?;
    let refusal = client.move_queues("three").queue("jobs").start().await.err();
    ensure!(refusal.is_some_and(|it| it.to_string().contains("raise keep_bytes")));
    run(&cluster, "queue update jobs --keep-bytes 1GiB")?.exits(0)?;
    move_queue(&client, "jobs", "three").await?;
    assert_eq!(
        client.trim_stream("events", StreamStart::Offset(10)).await?.count,
        10
    );
    assert_eq!(
        expect(&mut open(&client, StreamStart::First).await?, 10, 10..100).await?,
        ids[10..]
    );

    let file = cluster.node_dir(0).with_extension("backup");
    let path = file.to_str().context("a path that is no text")?;
    run(&cluster, &format!("cluster backup {path}"))?.exits(0)?;
    publish(&client, "events", 250..260).await?;
    no_bugs_in_logs(&cluster, &[])?;
    cluster.kill_together(&[0, 1, 2]).await?;
    cluster.wipe(0)?;
    cluster.start_with(0, &["--restore", path]).await?;
    let client = cluster.client().await?;
    let published = async || publish(&client, "events", 260..261).await.ok();
    cluster
        .wait_until("a publish to the restored shard", published)
        .await?;

    // This reader had got the lost messages.
    let mut reader = open(&client, StreamStart::Offset(260)).await?;
    let Some(Ok(StreamItem::Missed(skipped))) = reader.next().await else {
        bail!("the reader was not told of the restore");
    };
    assert!(skipped.start == 260 && skipped.end < 1 << 53, "{skipped:?}");
    expect(&mut reader, skipped.end, 260..261).await?;
    expect(&mut open(&client, StreamStart::First).await?, 10, 10..250).await?;
    let replay = client.replay("jobs").send().await?;
    assert_eq!((replay.replayed, replay.has_missed), (100, false));
    let mut replayed = consume(&cluster, "jobs")?;
    replayed.sort();
    assert!(replayed.into_iter().eq((0..100).map(body)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_stream_shrinks_by_age_and_a_full_one_is_no_finding() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    run(&cluster, "queue declare events --type stream --max-bytes 300KiB")?.exits(0)?;
    publish(&client, "events", 0..200).await?;
    let is_retained = async || {
        client
            .stream_info("events")
            .await
            .ok()
            .filter(|it| it.bytes < 556 << 10)
    };
    let info = cluster.wait_until("retention", is_retained).await?;
    assert!(info.bytes >= 300 << 10, "{info:?}");
    assert!(client.findings().await?.findings.is_empty());
    let (_, metrics) = cluster.http(0, "/metrics").await?;
    assert!(metrics.contains(&format!(
        "quorate_queue_stream_messages{{queue=\"events\"}} {}\n",
        info.messages
    )));
    assert!(metrics.contains("quorate_messages{state=\"ready\"} 0\n"));

    run(&cluster, "queue update events --max-age 1s")?.exits(0)?;
    let is_empty = async || {
        client
            .stream_info("events")
            .await
            .ok()
            .filter(|it| it.messages == 0)
    };
    let info = cluster.wait_until("the stream to expire", is_empty).await?;
    assert_eq!((info.first_offset, info.next_offset), (Some(200), Some(200)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_close_to_its_disk_watermark_keeps_a_history_that_would_free_nothing() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    run(&cluster, "queue declare events --type stream")?.exits(0)?;
    run(&cluster, "queue declare jobs --keep-acked 1h --keep-bytes 1GiB")?.exits(0)?;
    for queue in ["events", "jobs"] {
        publish(&client, queue, 0..100).await?;
    }
    consume(&cluster, "jobs")?;
    assert_eq!(client.stream_info("jobs").await?.messages, 100);

    let free = client
        .cluster()
        .resources_of(&cluster.endpoint(0))
        .await?
        .disk_free_bytes;
    cluster.set_setting(0, "disk-free-min", format!("{}MiB", (free >> 20) * 7 / 10));
    faults::restart_all(&mut cluster).await?;
    publish(&client, "jobs", 0..1).await?;
    expect(&mut open(&client, StreamStart::First).await?, 0, 0..100).await?;
    let has_finding = async || {
        let findings = cluster.details(0).await?.findings;
        ensure!(
            findings.iter().any(|finding| finding.kind == "history-trimmed"),
            "{findings:?}"
        );
        Ok(())
    };
    cluster.wait_until_ok("the finding", has_finding).await?;
    assert_eq!(client.stream_info("jobs").await?.messages, 100);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_no_body_of_a_deleted_stream_or_of_a_trimmed_block() -> Result<()> {
    let (cluster, folder) = (Cluster::start(1).await?, tempfile::tempdir()?);
    let client = cluster.client().await?;
    for (name, numbers) in [("deleted", 1_000..1_010), ("events", 2_000..2_080)] {
        run(&cluster, &format!("queue declare {name} --type stream"))?.exits(0)?;
        publish(&client, name, numbers).await?;
    }
    let file = folder.path().join("backup");
    for command in [
        "cluster snapshot",
        "queue delete deleted",
        "queue trim events --before 10",
    ] {
        run(&cluster, command)?.exits(0)?;
    }
    run(&cluster, &format!("cluster backup {}", file.display()))?.exits(0)?;
    let backup = String::from_utf8_lossy(&std::fs::read(file)?).into_owned();
    let has = |number: &u64| backup.contains(&body(*number));
    assert_eq!(
        Vec::from_iter([1_000, 1_009, 2_000, 2_009, 2_010, 2_079].into_iter().filter(has)),
        [2_010, 2_079]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_into_partitions_has_full_batches_and_can_be_repeated_under_its_key() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = crate::placements::place(&cluster, "spread", 3).await?;
    run(&cluster, "queue declare events --type stream")?.exits(0)?;
    let messages = (0..300).map(|number| Message::new("").group(format!("customer-{}", number % 50)));
    client.publish_all("events", messages).await?;
    let replay = || client.replay("events").to("spread");
    let first = replay().progress().next().await.context("no first call")?;
    let cursor = first.cursor.context("no cursor")?;
    for _ in 0..2 {
        let batches = replay().resume(&cursor).idempotency_key(7).progress();
        let batches: Vec<_> = batches.collect().await;
        assert_eq!((batches.len(), batches[2].replayed), (3, 300));
        assert_eq!(client.describe_queue("spread").await?.counts.ready, 300);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_as_large_as_its_quota_refuses_no_publish() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    run(&cluster, "quota set vhost / --bytes 100KiB")?.exits(0)?;
    run(&cluster, "queue declare events --type stream --max-bytes 100KiB")?.exits(0)?;
    for first in (0..50).step_by(5) {
        publish(&client, "events", first..first + 5).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_way_to_remove_a_history_says_how_many_messages_went() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let say = |line: &str| anyhow::Ok(run(&cluster, line)?.exits(0)?.output);
    say("placement create spread --partitions 2")?;
    say("placement create other")?;
    for placement in ["root", "spread"] {
        for (line, expected) in [
            ("queue update jobs --keep-acked 0", "with 7 acked messages"),
            ("queue trim jobs --all", "7 messages trimmed"),
            (
                "policy clear kept",
                "with 7 acked messages, because policy kept no longer applies",
            ),
            ("placement move jobs --to other --dry-run", " 7 "),
            ("queue delete jobs", "with 7 messages"),
        ] {
            let history = "--keep-acked 1h --keep-bytes 1GiB";
            say(&format!("queue declare jobs --placement {placement}"))?;
            say(&match line.starts_with("policy") {
                true => format!("policy set kept ^jobs$ {history}"),
                false => format!("queue update jobs {history}"),
            })?;
            say("publish jobs --count 7")?;
            consume(&cluster, "jobs")?;
            run(&cluster, "queue delete jobs --if-empty")?.exits(1)?;
            let said = say(line)?;
            ensure!(said.contains(expected), "{line} in {placement}: {said}");
            run(&cluster, "queue delete jobs")?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_displaces_a_retention_or_a_dead_letter_target_says_so() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let say = |line: &str| anyhow::Ok(run(&cluster, line)?.exits(0)?.output);
    say("queue declare jobs")?;
    say("queue declare events --type stream")?;
    say("policy set dlx ^jobs$ dead-letter-exchange=failures rate-limit=5/s")?;
    say("policy set week ^events$ max-age=7D")?;
    let said = say("policy set size .* max-length-bytes=1000000 --priority 1")?;
    for expected in [
        "Queue events has a shorter retention, because policy size takes the place of policy week.",
        "queue jobs no longer go to exchange failures, because policy size takes the place of policy dlx.",
    ] {
        ensure!(said.contains(expected), "{said}");
    }
    // The rate limit is a key of Quorate, and stays.
    let shown = say("queue show jobs")?;
    let is_source = |line: &str| line.contains("policy dlx") && line.contains("rate_limit");
    ensure!(
        !said.contains("5/s") && shown.lines().any(is_source),
        "{said}{shown}"
    );
    assert_eq!(
        say("policy set size .* max-length-bytes=2000000 --priority 1")?,
        "policy size replaced\n"
    );

    // An import says it too, and counts the messages that are too young to go at once.
    let file = cluster.node_dir(0).with_extension("json");
    let policy =
        r#"{"vhost":"/","name":"size","pattern":".*","priority":1,"definition":{"max-length-bytes":1}}"#;
    std::fs::write(&file, format!(r#"{{"policies":[{policy}]}}"#))?;
    publish(&cluster.client().await?, "events", 0..5).await?;
    let said = say(&format!("definitions import {}", file.display()))?;
    ensure!(said.contains("removed 4 of its 5 kept"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trim_beyond_the_end_is_refused() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    run(&cluster, "queue declare events --type stream")?.exits(0)?;
    publish(&client, "events", 0..5).await?;
    let refused = client
        .trim_stream("events", StreamStart::Offset(6))
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("all 5 messages"), "{refused}");
    assert_eq!(
        client.trim_stream("events", StreamStart::Offset(5)).await?.count,
        5
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_disk_space_of_removed_messages_comes_back_without_traffic() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    for queue in ["removed", "kept"] {
        client.declare_queue(queue).send().await?;
    }
    for round in 0..20 {
        publish(&client, "removed", 0..100).await?;
        publish(&client, "kept", round..round + 1).await?;
    }
    client.cluster().snapshot(&cluster.endpoint(0)).await?;
    let contents = cluster.node_dir(0).join("data/contents");
    let has_bytes = |range: Range<u64>| {
        let bytes = quorate_test_cluster::bytes_below(&contents);
        ensure!(range.contains(&bytes), "{bytes} bytes");
        Ok(())
    };
    has_bytes(13 << 20..u64::MAX)?;
    client.purge_queue("removed").send().await?;
    cluster
        .wait_until_ok("the space", async || has_bytes(0..2 << 20))
        .await?;
    assert_eq!(consume(&cluster, "kept")?, Vec::from_iter((0..20).map(body)));
    Ok(())
}
