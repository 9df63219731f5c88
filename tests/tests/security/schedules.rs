//! A schedule publishes with its owner's permissions, and is protected from other users.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::TryStreamExt as _;
use quorate_client::schedule::{Schedule, ScheduleInfo};
use quorate_client::{Client, Reason};
use quorate_test_cluster::Cluster;

use super::{permissions, reason, secured, user};

fn poll() -> Schedule {
    Schedule::new("poll", "jobs", "secret").every(Duration::from_millis(100))
}

/// Waits until the last occurrence of `poll` has this result.
async fn until_last_is(cluster: &Cluster, root: &Client, result: &str) -> Result<ScheduleInfo> {
    let has_result = |info: &ScheduleInfo| info.last.as_ref().is_some_and(|last| last.result == result);
    let get = async || root.get_schedule("poll").await.ok().filter(has_result);
    cluster
        .wait_until(&format!("an occurrence that is {result}"), get)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn occurrences_are_refused_while_the_owner_may_not_publish() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let cluster = &cluster.nodes;
    let write = ["", "^jobs$", ""];
    let ann = user(cluster, &root, "ann", write).await?;
    root.declare_queue("jobs").send().await?;
    ann.set_schedule(poll()).await?;
    let info = until_last_is(cluster, &root, "published").await?;
    assert_eq!(info.owner.as_deref(), Some("ann"));

    root.set_permissions("ann", "/", Some(permissions(["", "^other$", ""])))
        .await?;
    let published = root.describe_queue("jobs").await?.counts.ready;
    let withdrawn = until_last_is(cluster, &root, "refused").await?;
    assert_eq!(withdrawn.counts.published, published);
    assert!(withdrawn.counts.refused > 0);
    let refusal = withdrawn.last_refused.context("the refusal is kept")?;
    assert_eq!(refusal.reason.as_deref(), Some("ACCESS_REFUSED"));
    assert!(refusal.error.is_some_and(|error| error.contains("ann")));
    assert_eq!(reason(ann.run_schedule("poll").await)?, Reason::AccessRefused);

    root.set_permissions("ann", "/", Some(permissions(write))).await?;
    let restored = until_last_is(cluster, &root, "published").await?;
    root.delete_user("ann").await?;
    let published = root.describe_queue("jobs").await?.counts.ready;
    let orphaned = until_last_is(cluster, &root, "refused").await?;
    assert_eq!(orphaned.counts.published, published);
    assert!(orphaned.counts.refused > restored.counts.refused);

    // Setting it again takes it over.
    root.set_schedule(poll()).await?;
    let info = until_last_is(cluster, &root, "published").await?;
    assert_eq!(info.owner.as_deref(), Some("root"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_neither_sees_the_message_nor_changes_the_schedule() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let cluster = &cluster.nodes;
    let ann = user(cluster, &root, "ann", ["", "^jobs$", ""]).await?;
    let writer = user(cluster, &root, "writer", ["", ".*", ""]).await?;
    let reader = user(cluster, &root, "reader", ["", "", "^jobs$"]).await?;
    let stranger = user(cluster, &root, "stranger", ["^own$"; 3]).await?;
    root.declare_queue("jobs").send().await?;
    root.declare_queue("own").send().await?;
    let secret = || poll().properties_json(r#"{"app_id":"secret"}"#);
    ann.set_schedule(secret()).await?;
    ann.pause_schedule("poll").await?;
    ann.run_schedule("poll").await?;
    let before = ann.get_schedule("poll").await?;
    assert_eq!(
        before.message.as_ref().context("the owner sees it")?.body,
        "secret"
    );

    assert_eq!(reader.get_schedule("poll").await?, before);
    assert_eq!(writer.get_schedule("poll").await?.message, None);
    assert_eq!(
        reason(stranger.get_schedule("poll").await)?,
        Reason::AccessRefused
    );
    let listed: Vec<_> = writer
        .list_schedules()
        .map_ok(|info| info.message)
        .try_collect()
        .await?;
    assert_eq!(listed, [None]);
    assert_eq!(stranger.list_schedules().try_next().await?, None);

    for other in [&writer, &reader, &stranger] {
        let elsewhere = Schedule::new("poll", "own", "").cron("@daily").replace(true);
        let refusals = [
            reason(other.set_schedule(secret()).await)?,
            reason(other.set_schedule(elsewhere).await)?,
            reason(other.resume_schedule("poll").await)?,
            reason(other.pause_schedule("poll").await)?,
            reason(other.run_schedule("poll").await)?,
            reason(other.delete_schedule("poll").await)?,
        ];
        assert_eq!(refusals, [Reason::AccessRefused; 6]);
    }
    assert_eq!(ann.get_schedule("poll").await?, before);
    ann.delete_schedule("poll").await?;
    Ok(())
}
