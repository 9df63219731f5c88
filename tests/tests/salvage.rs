//! `salvage` brings every message of a directory, and changes nothing in it. `lost_nodes` has the salvage after a recovery.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use quorate_client::Message;
use quorate_test_cluster::Cluster;

use crate::lost_nodes::ready_messages;
use crate::placements::{place, spread};
use crate::sites::run;

/// The default of `message-bytes-max`.
const BODY_BYTES_MAX: usize = 16 << 20;

/// A running cluster, and one whose directory is to be salvaged. Both have the queue `jobs`.
async fn clusters(flags: &str) -> Result<(Cluster, Cluster)> {
    let (cluster, lost) = (Cluster::start(1).await?, Cluster::start(1).await?);
    for cluster in [&cluster, &lost] {
        run(cluster, format!("queue declare jobs {flags}").trim_end())?.exits(0)?;
    }
    Ok((cluster, lost))
}

fn files_below(dir: &Path) -> Result<BTreeMap<PathBuf, (u64, SystemTime)>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let metadata = path.metadata()?;
        if metadata.is_dir() {
            files.extend(files_below(&path)?);
        }
        files.insert(path, (metadata.len(), metadata.modified()?));
    }
    Ok(files)
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_of_every_size_arrive_and_the_directory_stays_as_it_is() -> Result<()> {
    let (cluster, mut lost) = clusters("").await?;
    let sizes = [[0, 1, 5_000, 1 << 20, BODY_BYTES_MAX].as_slice(), &[10_000; 500]].concat();
    let body = |number: usize| vec![number as u8; sizes[number]];
    let client = lost.client().await?;
    for number in 0..sizes.len() {
        client.publish("jobs", body(number)).await?;
        if number == sizes.len() / 2 {
            run(&lost, "cluster snapshot")?.exits(0)?;
        }
    }
    lost.kill(0).await?;
    let (dir, before) = (lost.node_dir(0), files_below(&lost.node_dir(0))?);
    for (flags, ready) in [("--all --dry-run", 0), ("--all", sizes.len() as u64)] {
        let told = run(&cluster, &format!("salvage {} {flags}", dir.display()))?.exits(0)?;
        assert!(
            told.output.contains(&format!(" {} messages", sizes.len())),
            "{told:?}"
        );
        assert_eq!(ready_messages(&cluster, "jobs").await?, ready);
        assert_eq!(files_below(&dir)?, before);
    }
    let mut consumer = cluster.client().await?.consume("jobs").open().await?;
    for number in 0..sizes.len() {
        let delivery = consumer.next().await.context("the consumer has ended")??;
        assert!(*delivery.body() == body(number), "message {number}");
        delivery.ack().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_whose_dedup_id_recurs_all_arrive() -> Result<()> {
    let (cluster, mut lost) = clusters("--dedup-window 1s").await?;
    let client = lost.client().await?;
    let has_three = async || {
        client
            .publish("jobs", Message::new("sync").dedup_id("account-7"))
            .await
            .ok()?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        (ready_messages(&lost, "jobs").await.ok()? == 3).then_some(())
    };
    lost.wait_until("the window to end twice", has_three).await?;
    lost.kill(0).await?;
    run(&cluster, &format!("salvage {} --all", lost.node_dir(0).display()))?.exits(0)?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_copy_is_salvaged_or_fails_the_command() -> Result<()> {
    let (cluster, mut lost) = clusters("").await?;
    place(&cluster, "placed", 1).await?;
    spread(&place(&lost, "placed", 1).await?, "placed", 4).await?;
    lost.kill(0).await?;
    let unused = cluster.node_dir(0).join("shards/unused-7");
    let replica = fs::read_dir(lost.node_dir(0).join("shards"))?.next();
    fs::rename(replica.context("no shard")??.path(), &unused)?;

    let salvage = format!("salvage {}", cluster.node_dir(0).display());
    let unrelated = run(&cluster, &salvage)?.exits(1)?;
    assert!(
        unrelated.error.contains("unused-7") && unrelated.output.contains("keep the directory"),
        "{unrelated:?}"
    );
    run(&cluster, &format!("{salvage} --all"))?.exits(0)?;
    assert_eq!(ready_messages(&cluster, "placed").await?, 4);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_shard_fails_the_command() -> Result<()> {
    let (cluster, mut lost) = clusters("").await?;
    spread(&place(&lost, "placed", 1).await?, "placed", 4).await?;
    lost.kill(0).await?;
    let replica = fs::read_dir(lost.node_dir(0).join("shards"))?.next();
    fs::remove_file(replica.context("no shard")??.path().join("IDENTITY"))?;
    let told = run(&cluster, &format!("salvage {} --all", lost.node_dir(0).display()))?.exits(1)?;
    assert!(
        told.error.contains("IDENTITY") && told.output.contains("keep the directory"),
        "{told:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_due_message_without_a_route_is_salvaged_once_it_has_one() -> Result<()> {
    let (cluster, mut lost) = clusters("").await?;
    for cluster in [&cluster, &lost] {
        let definitions = r#"{"exchanges": [{"name": "later", "vhost": "/", "type": "x-delayed-message", "durable": true,
            "arguments": {"x-delayed-type": "direct"}}]}"#;
        cluster
            .client()
            .await?
            .import_definitions(definitions, false)
            .await?;
    }
    run(&lost, "bind later jobs --key jobs")?.exits(0)?;
    run(
        &lost,
        "publish --exchange later --routing-key jobs --body soon --delay 5s",
    )?
    .exits(0)?;
    let due_at = SystemTime::now() + Duration::from_secs(5);
    lost.kill(0).await?;
    let is_due = async || due_at.elapsed().ok();
    cluster.wait_until("the end of the delay", is_due).await?;
    let salvage = format!("salvage {} --all", lost.node_dir(0).display());
    run(&cluster, &salvage)?.exits(1)?;
    run(&cluster, "bind later jobs --key jobs")?.exits(0)?;
    run(&cluster, &salvage)?.exits(0)?;
    assert_eq!(ready_messages(&cluster, "jobs").await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_can_read_the_working_copy() -> Result<()> {
    let (cluster, mut lost) = clusters("").await?;
    lost.kill(0).await?;
    // Copying a pipe never ends, so the working copy stays.
    let pipe = lost.node_dir(0).join("data/pipe");
    assert!(Command::new("mkfifo").arg(pipe).status()?.success());
    let scratch = tempfile::tempdir()?;
    let mut salvage = Command::new(quorate_tests::program::path()?)
        .args(["salvage", "--all", "--endpoint", &cluster.endpoint(0)])
        .arg(lost.node_dir(0))
        .env("TMPDIR", scratch.path())
        .spawn()?;
    let has_store = |files: &BTreeMap<PathBuf, _>| files.keys().any(|path| path.ends_with("copy/data"));
    let copied = async || files_below(scratch.path()).ok().filter(has_store);
    let files = cluster.wait_until("the copy", copied).await;
    salvage.kill()?;
    salvage.wait()?;
    for path in files?.keys() {
        assert_eq!(path.metadata()?.mode() & 0o077, 0, "{}", path.display());
    }
    Ok(())
}
