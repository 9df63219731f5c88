//! `quorate read` and `quorate queue trim`, and the client's reader.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use quorate_client::{Client, Message, Reason, StreamItem, StreamReader, StreamStart};
use quorate_test_cluster::Cluster;
use quorate_tests::program::{self, at};
use serde_json::json;

use super::consume::{read, signal};
use super::{DONE, many, one, publish, refused, shown, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_offsets_filters_and_gaps() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let follower = cluster.endpoint((cluster.leader().await? + 1) % 3);
    let read = |options: &str| {
        let words = Vec::from_iter("read events".split(' ').chain(options.split_whitespace()));
        at(&follower, &words)?.exits(DONE)
    };
    one(
        &cluster,
        "queue declare events --type Stream --max-age 7d --max-bytes 10GiB",
    )?;
    ensure!(read("")?.output.is_empty());
    publish(&cluster, "events --body a --header x-stream-filter-value=eu")?;
    publish(&cluster, "events --body b --header x-stream-filter-value=us")?;
    let last = publish(&cluster, "events --body c")?;
    for (options, expected) in [
        ("", "a\nb\nc\n"),
        ("--from 1", "b\nc\n"),
        ("--from 9", ""),
        ("--from last", "c\n"),
        ("--from 1h --count 2", "a\nb\n"),
        ("--from 2200-01-01T00:00:00Z", ""),
        ("--follow --count 3", "a\nb\nc\n"),
        ("--filter us --filter asia", "b\n"),
        ("--filter eu --match-unfiltered", "a\nc\n"),
    ] {
        assert_eq!(read(options)?.output, expected, "{options}");
    }
    let traced = shown(&cluster, &format!("trace {last}"))?;
    ensure!(
        traced.contains("kept in stream events at offset 2\n  body\n    c\n"),
        "{traced}"
    );
    ensure!(many(&cluster, "browse events --body")?[1]["body"] == "b");
    for (line, advice) in [
        ("read missing", "`quorate queue declare missing --type stream`"),
        ("consume events", "`quorate read events`"),
        ("queue purge events", "`quorate queue trim events --all`"),
        ("queue declare events --type quorum", "sets the type"),
    ] {
        let refusal = refused(&cluster, line)?;
        ensure!(text(&refusal["advice"])?.contains(advice), "{refusal}");
    }

    ensure!(one(&cluster, "queue trim events --older-than 1d")?["trimmed"] == 0);
    ensure!(one(&cluster, "queue trim events --before 2")?["trimmed"] == 2);
    let overtaken = read("--from 0")?;
    ensure!(
        overtaken.output == "c\n" && overtaken.error.contains("missed offsets 0 to 1"),
        "{overtaken:?}"
    );
    let lines = read("--from 1 --json")?.json()?;
    assert_eq!(
        lines[0],
        json!({ "missed": { "first_offset": 1, "next_offset": 2 } })
    );
    ensure!(
        lines[1]["offset"] == 2 && lines[1]["message_id"] == last.as_str(),
        "{lines:?}"
    );

    let client = Client::connect([&follower]).await?;
    let _reader = client.read_stream("events").name("indexer").open().await?;
    let queue = one(&cluster, "queue show events")?;
    let (stream, node) = (
        &queue["stream"],
        client.cluster().status_of(&follower).await?.node_id,
    );
    ensure!(
        queue["settings"]["type"] == "stream" && stream["first_offset"] == 2,
        "{queue}"
    );
    let reader = json!({ "name": "indexer", "node_id": node.to_string(), "offset": 3, "lag": 0 });
    ensure!(
        stream["readers"]
            .as_array()
            .is_some_and(|all| all.contains(&reader)),
        "{queue}"
    );
    let queue = shown(&cluster, "queue show events")?;
    ensure!(queue.contains("indexer") && !queue.contains("lease"), "{queue}");
    ensure!(!queue.contains(&node.to_string()), "{queue}");
    ensure!(!shown(&cluster, "queue list")?.contains("never"));

    let settings = client.queue_details("events").await?.settings;
    ensure!(
        !client
            .declare_queue("events")
            .settings(settings)
            .send()
            .await?
            .created
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_of_a_placed_stream_is_found_by_its_id() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "placement create side --partitions 1")?;
    one(&cluster, "queue declare events --type stream --placement side")?;
    publish(&cluster, "events --body a")?;
    let id = publish(&cluster, "events --body b")?;
    let traced = shown(&cluster, &format!("trace {id}"))?;
    ensure!(traced.contains("kept in stream events at offset 1\n"), "{traced}");
    let explained = shown(&cluster, "queue explain events")?;
    ensure!(explained.contains("a stream with 2 messages"), "{explained}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_outlives_its_node_but_not_its_stream() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let (client, leader) = (cluster.client().await?, cluster.leader().await?);
    let declare = || client.declare_queue("events").queue_type("stream").send();
    let publish = |from: u64| {
        client.publish_all(
            "events",
            (from..from + 100).map(|it| Message::from(it.to_string())),
        )
    };
    declare().await?;
    // It knows only the leader's address.
    let own = Client::builder()
        .endpoint(cluster.endpoint(leader))
        .connect_lazy()?;
    let open = || own.read_stream("events").from(StreamStart::First).open();
    let (mut reader, mut idle) = (open().await?, open().await?);
    publish(0).await?;
    expect(&mut reader, 0..50).await?;
    cluster.kill(leader).await?;
    publish(100).await?;
    expect(&mut reader, 50..200).await?;

    client.delete_queue("events").send().await?;
    declare().await?;
    publish(1_000).await?;
    // One learns of the delete from its node, and the other resumes in a stream with another id.
    for reader in [&mut reader, &mut idle] {
        let error = loop {
            match reader.next().await.context("it ended without an error")? {
                Ok(StreamItem::Message(message)) if message.body == message.offset.to_string() => {}
                Ok(other) => bail!("{other:?} is not of the first stream"),
                Err(error) => break error,
            }
        };
        assert_eq!(error.reason(), Some(Reason::QueueNotFound), "{error}");
        ensure!(reader.next().await.is_none());
    }
    Ok(())
}

async fn expect(reader: &mut StreamReader, offsets: std::ops::Range<u64>) -> Result<()> {
    for offset in offsets {
        assert_eq!(reader.offset(), offset);
        match reader.next().await.context("it has ended")?? {
            StreamItem::Message(message)
                if message.offset == offset && message.body == offset.to_string() => {}
            other => bail!("{other:?} instead of offset {offset}"),
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_reader_that_is_interrupted_while_it_stores_its_offset_fails() -> Result<()> {
    let mut cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare events --type stream")?;
    shown(&cluster, "publish events --count 2")?;
    let mut reader = Command::new(program::path()?)
        .args(["read", "events", "--reader", "billing", "--follow"])
        .env("QUORATE_ENDPOINT", cluster.endpoint(0))
        .stdout(Stdio::piped())
        .spawn()?;
    // It writes the second line after it has acked the first.
    read(&mut reader, "message 1\nm".len())?;
    cluster.kill(0).await?;
    let interrupt = async || {
        signal(&reader, "TERM").ok()?;
        reader.try_wait().ok()?
    };
    let ended = cluster.wait_until("the reader to end", interrupt).await?;
    assert_eq!(ended.code(), Some(130));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_takes_the_settings_that_it_shows() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    let settings = client.queue_details("jobs").await?.settings;
    assert_eq!(settings.queue_type.as_deref(), Some("quorum"));
    for name in ["jobs", "copy"] {
        client
            .declare_queue(name)
            .settings(settings.clone())
            .send()
            .await?;
        client
            .update_queue(name)
            .settings(settings.clone())
            .send()
            .await?;
    }
    Ok(())
}
