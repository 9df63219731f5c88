//! A schedule publishes with its owner's permissions, and is protected from other users.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::TryStreamExt as _;
use quorate_client::schedule::{Schedule, ScheduleInfo};
use quorate_client::{Client, ExchangeKind, Message, Reason, Target, TopicPermissions};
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

/// Waits for a refusal of `poll`, and checks that nothing is published until the next one. An occurrence that was
/// admitted before a change of permissions may still be published after it.
async fn until_publishing_has_stopped(cluster: &Cluster, root: &Client) -> Result<ScheduleInfo> {
    let first = until_last_is(cluster, root, "refused").await?;
    let is_later = |info: &ScheduleInfo| info.counts.refused > first.counts.refused;
    let get = async || root.get_schedule("poll").await.ok().filter(is_later);
    let later = cluster.wait_until("another refusal", get).await?;
    assert_eq!(later.counts.published, first.counts.published);
    assert_eq!(
        root.describe_queue("jobs").await?.counts.ready,
        first.counts.published
    );
    Ok(later)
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
    let withdrawn = until_publishing_has_stopped(cluster, &root).await?;
    let refusal = withdrawn.last_refused.context("the refusal is kept")?;
    assert_eq!(refusal.reason.as_deref(), Some("ACCESS_REFUSED"));
    assert!(refusal.error.is_some_and(|error| error.contains("ann")));
    assert_eq!(reason(ann.run_schedule("poll").await)?, Reason::AccessRefused);

    root.set_permissions("ann", "/", Some(permissions(write))).await?;
    let restored = until_last_is(cluster, &root, "published").await?;
    root.delete_user("ann").await?;
    let orphaned = until_publishing_has_stopped(cluster, &root).await?;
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

#[tokio::test(flavor = "multi_thread")]
async fn topic_permissions_protect_a_schedule() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let cluster = &cluster.nodes;
    let ann = user(cluster, &root, "ann", [".*"; 3]).await?;
    let bob = user(cluster, &root, "bob", [".*"; 3]).await?;
    let permit = async |user, write: &str, read: &str| {
        let [write, read] = [write, read].map(str::to_owned);
        root.set_topic_permissions(user, "/", "events", Some(TopicPermissions { write, read }))
            .await
    };
    root.declare_exchange("events", ExchangeKind::Topic)
        .send()
        .await?;
    let keyed = |key| {
        Schedule::new(
            "poll",
            Target::exchange("events"),
            Message::new("secret").routing_key(key),
        )
        .cron("@daily")
    };
    ann.set_schedule(keyed("ann.payroll")).await?;

    permit("bob", "^bob", "^bob").await?;
    let error = bob.get_schedule("poll").await.err().context("it was shown")?;
    assert!(error.reason() == Some(Reason::AccessRefused) && !error.to_string().contains("payroll"));
    assert_eq!(bob.list_schedules().try_next().await?, None);
    for (name, other) in [("bob", &bob), ("root", &root)] {
        permit(name, "^bob", "^ann").await?;
        assert!(other.get_schedule("poll").await?.message.is_some());
        let refusals = [
            reason(other.set_schedule(keyed("bob.own").replace(true)).await)?,
            reason(other.pause_schedule("poll").await)?,
            reason(other.run_schedule("poll").await)?,
            reason(other.delete_schedule("poll").await)?,
        ];
        assert_eq!(refusals, [Reason::AccessRefused; 4]);
        permit(name, "^ann", "^bob").await?;
        assert_eq!(other.get_schedule("poll").await?.message, None);
        other.pause_schedule("poll").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_no_queue_takes_stays_out_of_the_log() -> Result<()> {
    const BYTES: usize = 100_000;
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let cluster = &cluster.nodes;
    for queue in ["pending", "duplicate"] {
        root.declare_queue(queue).send().await?;
    }
    root.declare_queue("full").max_length(1).send().await?;
    root.declare_exchange("unbound", ExchangeKind::Fanout)
        .send()
        .await?;
    let message = || Message::new(vec![b'x'; BYTES]);
    let schedules = [
        Schedule::new("pending", "pending", message()).skip_if_pending(true),
        Schedule::new("duplicate", "duplicate", message().dedup_id("once")),
        Schedule::new("full", "full", message()),
        Schedule::new(
            "unbound",
            Target::exchange("unbound").allow_unroutable(),
            message(),
        ),
    ];
    for schedule in schedules {
        root.set_schedule(schedule.every(Duration::from_millis(100)))
            .await?;
    }
    let untaken = async || {
        let counts = |it: ScheduleInfo| {
            [
                it.counts.published,
                it.counts.skipped,
                it.counts.refused,
                it.counts.unroutable,
            ]
        };
        let all: Vec<_> = root.list_schedules().map_ok(counts).try_collect().await.ok()?;
        let all = all.into_iter().map(|counts| counts.map(|count| count.min(5)));
        all.eq([[1, 5, 0, 0], [1, 0, 5, 0], [1, 5, 0, 0], [0, 0, 0, 5]])
            .then_some(())
    };
    cluster
        .wait_until("five occurrences of each that are not taken", untaken)
        .await?;
    let metrics = super::metrics(cluster).await?;
    let logged = metrics
        .lines()
        .find_map(|line| line.strip_prefix("quorate_log_entry_bytes_total "));
    // Four definitions and three messages.
    assert!(
        logged.context("the metric")?.parse::<usize>()? < 8 * BYTES,
        "{logged:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_no_placed_queue_takes_stays_out_of_the_log_of_its_shard() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = crate::placements::place(&cluster, "all", 1).await?;
    let full = client.declare_queue("full").max_length(1);
    full.placement("all").send().await?;
    let schedule = Schedule::new("full", "full", Message::new(vec![b'x'; 1_000]));
    client
        .set_schedule(schedule.every(Duration::from_millis(100)))
        .await?;
    let refused = async || {
        let all: Vec<_> = client.list_schedules().try_collect().await.ok()?;
        (all[0].counts.refused >= 20).then_some(())
    };
    cluster.wait_until("twenty refused occurrences", refused).await?;
    let next = client.publish("all", Message::new("")).await?;
    assert!(next.commit.log_index < 20, "{next:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_duplicate_in_a_placed_queue_is_skipped_only_within_the_window() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let client = crate::placements::place(&cluster, "all", 1).await?;
    let queue = client.declare_queue("once").dedup_window(Duration::from_secs(1));
    queue.placement("all").send().await?;
    let schedule = Schedule::new("once", "once", Message::new(vec![b'x'; 1_000]).dedup_id("same"));
    client
        .set_schedule(schedule.every(Duration::from_millis(100)))
        .await?;
    let has_both = async || {
        let counts = client.get_schedule("once").await.ok()?.counts;
        (counts.skipped > 0 && counts.published > 1).then_some(())
    };
    cluster
        .wait_until("a duplicate, and an occurrence after the window", has_both)
        .await
}
