//! Recurring messages.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use quorate_proto::v1::{self, admin_client::AdminClient};
use quorate_test_cluster::Cluster;
use quorate_tests::program::run;
use quorate_tests::raw;
use serde_json::{Value, json};

use super::{REFUSED, USAGE, done, many, one, refused, shown, text};

/// Waits until `cron show` of a schedule meets a condition.
async fn until(cluster: &Cluster, name: &str, what: &str, is_met: impl Fn(&Value) -> bool) -> Result<Value> {
    let show = async || one(cluster, &format!("cron show {name}")).ok().filter(&is_met);
    cluster.wait_until(what, show).await
}

fn count(schedule: &Value, result: &str) -> u64 {
    schedule["counts"][result].as_u64().expect("it has this count")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_is_added_replaced_paused_run_and_deleted() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    one(cluster, "queue declare reports")?;
    let add = [
        "cron",
        "add",
        "leap",
        "--queue",
        "reports",
        "--at",
        "30 2 29 feb *",
        "--zone",
        "Asia/Tokyo",
    ];
    let add = |more: &[&'static str]| [&add, more].concat();

    let added = run(cluster, &add(&["--body", "{}"]))?.exits(0)?.output;
    ensure!(added.starts_with("schedule leap added\n"), "{added}");
    assert_eq!(added.matches("-02-29T02:30:00+09:00").count(), 3, "{added}");
    assert_eq!(done(cluster, &add(&["--body", "{}"]))?[0]["created"], false);
    let conflict = run(cluster, &add(&["--body", "other"]))?.exits(REFUSED)?.error;
    ensure!(
        conflict.contains("`quorate cron show leap`") && conflict.contains("--replace"),
        "{conflict}"
    );

    assert_eq!(one(cluster, "cron pause leap")?["schedule"]["next_ms"], json!([]));
    let replaced = &done(cluster, &add(&["--body", "other", "--replace"]))?[0];
    assert_eq!(replaced["schedule"]["paused"], true);
    let listed = shown(cluster, "cron ls")?;
    for part in ["queue reports", "30 2 29 feb * (Asia/Tokyo)", "paused"] {
        ensure!(listed.contains(part), "{part} in {listed}");
    }
    let ran = one(cluster, "cron run leap")?;
    let resumed = shown(cluster, "cron resume leap")?;
    assert_eq!(resumed.matches("-02-29T02:30:00+09:00").count(), 3, "{resumed}");
    assert_eq!(one(cluster, "cron list")?["last"], ran["occurrence"]);

    one(cluster, "cron delete leap")?;
    assert!(many(cluster, "cron list")?.is_empty());
    let leased = one(cluster, "lease reports")?;
    assert_eq!(leased["message_id"], ran["occurrence"]["message_id"]);
    assert_eq!(leased["body"], "other");
    for command in ["show", "pause", "resume", "run", "delete"] {
        let missing = refused(cluster, &format!("cron {command} leap"))?;
        assert_eq!(missing["reason"], "SCHEDULE_NOT_FOUND");
        ensure!(
            text(&missing["advice"])?.contains("quorate cron list"),
            "{missing}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_occurrence_carries_every_part_of_the_message() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    one(cluster, "queue declare jobs")?;
    one(cluster, "exchange declare tasks --kind direct")?;
    one(cluster, "bind tasks jobs --key poll")?;
    one(
        cluster,
        "cron add poll --exchange tasks --routing-key poll --mandatory --every 100ms --skip-if-pending --body \x1b[2J \
         --header task=poll --priority 7 --group a --delay 1ms --ttl 1h --content-type application/json \
         --properties {\"correlation_id\":\"7\",\"headers\":{\"retries\":0}}",
    )?;
    let schedule = until(cluster, "poll", "a skip", |schedule| {
        count(schedule, "skipped") > 0
    })
    .await?;
    assert_eq!(count(&schedule, "published"), 1);
    assert_eq!(schedule["mandatory"], true);
    assert_eq!(schedule["message"]["delay_ms"], 1);
    assert_eq!(schedule["message"]["ttl_ms"], 3_600_000);

    let leased = one(cluster, "lease jobs --wait 5s")?;
    for message in [&leased, &schedule["message"]] {
        for (field, expected) in [
            ("/body", json!("\x1b[2J")),
            ("/routing_key", json!("poll")),
            ("/priority", json!(7)),
            ("/group", json!("a")),
            ("/headers/task", json!("poll")),
            ("/properties/content_type", json!("application/json")),
            ("/properties/correlation_id", json!("7")),
            ("/properties/headers/retries", json!(0)),
        ] {
            assert_eq!(message.pointer(field), Some(&expected), "{field} in {message}");
        }
    }
    assert_eq!(leased["headers"]["x-schedule"], "poll");
    let details = shown(cluster, "cron show poll")?;
    for part in [
        "every 100ms",
        "task=poll",
        "content_type=application/json",
        r"\u{1b}[2J",
    ] {
        ensure!(details.contains(part), "{part} in {details}");
    }
    one(cluster, &format!("ack {}", text(&leased["token"])?))?;
    until(cluster, "poll", "the next message", |schedule| {
        count(schedule, "published") == 2
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_shows_in_the_list_and_stays_in_the_details() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    one(cluster, "queue declare jobs --max-length 1")?;
    one(cluster, "cron add poll --queue jobs --every 100ms --body tick")?;
    let schedule = until(cluster, "poll", "a refusal", |schedule| {
        count(schedule, "refused") > 0
    })
    .await?;
    let listed = shown(cluster, "cron list")?;
    ensure!(listed.contains("REFUSED: QUEUE_FULL"), "{listed}");
    let full = refused(cluster, "cron run poll")?;
    ensure!(
        text(&full["advice"])?.contains("quorate queue update jobs"),
        "{full}"
    );

    one(cluster, "queue update jobs --max-length none")?;
    until(cluster, "poll", "a publish", |schedule| {
        schedule["last"]["result"] == "published"
    })
    .await?;
    ensure!(!shown(cluster, "cron list")?.contains("QUEUE_FULL"));
    let details = shown(cluster, "cron show poll")?;
    let error = text(&schedule["last_refused"]["error"])?;
    ensure!(
        details.contains("last refused") && details.contains(error),
        "{details}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_are_explained_and_add_nothing() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    one(cluster, "queue declare jobs")?;
    // `_` stands for a space within an argument.
    for (arguments, code, expected) in [
        (
            "--queue jobs --at 30 2 Cargo.toml src Cargo.toml src",
            USAGE,
            "in quotes",
        ),
        ("--queue jobs --at */5 * * * *", USAGE, "in quotes"),
        ("--queue jobs --every 1s tick", USAGE, "--body"),
        ("--queue jobs", USAGE, "--every 5m"),
        ("--queue jobs --at @daily --every 1s", USAGE, "not both"),
        (
            "--queue jobs --every 1d --zone Europe/Berlin",
            USAGE,
            "only to --at",
        ),
        ("--queue jobs --at @daily --zone=", USAGE, "--zone"),
        ("--queue jobs --every 5", USAGE, "--every"),
        ("--every 1s", USAGE, "--queue QUEUE"),
        ("--queue jobs --exchange x --every 1s", USAGE, "--exchange"),
        ("--queue jobs --every 1s --routing-key a", USAGE, "--routing-key"),
        ("--queue jobs --every 1s --properties [1]", USAGE, "JSON object"),
        (
            "--queue jobs --every 1s --properties {\"colour\":1}",
            USAGE,
            "colour",
        ),
        ("--queue jobs --every 10ms", REFUSED, "100"),
        ("--queue jobs --at 0_0_30_feb_*", REFUSED, "never"),
        ("--queue jobs --at 61_*_*_*_*", REFUSED, "cron"),
        ("--queue jobs --at 02:30", REFUSED, "cron"),
        ("--queue jobs --at @daily --zone Mars/Olympus", REFUSED, "zone"),
        (
            "--queue nowhere --every 1s",
            REFUSED,
            "`quorate queue declare nowhere`",
        ),
        (
            "--exchange nowhere --every 1s",
            REFUSED,
            "quorate exchange declare nowhere",
        ),
    ] {
        let line = format!("cron add bad --body x {arguments}");
        let words: Vec<_> = line.split(' ').map(|word| word.replace('_', " ")).collect();
        let error = run(cluster, &words)?
            .exits(code)
            .with_context(|| line.clone())?
            .error;
        ensure!(error.contains(expected), "{line}: {error}");
    }
    let add = ["cron", "add", "bad", "--queue", "jobs", "--every", "1s"];
    ensure!(
        run(cluster, &add)?
            .exits(USAGE)?
            .error
            .contains("there is no body")
    );
    let twice = [
        "--body=x",
        "--content-type=a",
        r#"--properties={"content_type":"b"}"#,
    ];
    run(cluster, &[&add[..], &twice].concat())?.exits(USAGE)?;
    assert!(many(cluster, "cron list")?.is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn across_a_leader_kill_each_planned_time_is_published_once_or_counted_as_missed() -> Result<()> {
    const EVERY_MS: u64 = 100;
    let mut cluster = Cluster::start(3).await?;
    one(&cluster, "queue declare jobs")?;
    one(
        &cluster,
        &format!("cron add poll --queue jobs --every {EVERY_MS}ms --body tick"),
    )?;
    let before = until(&cluster, "poll", "occurrences", |schedule| {
        count(schedule, "published") >= 3
    })
    .await?;

    let leader = cluster.leader().await?;
    cluster.kill(leader).await?;
    cluster.new_leader(leader).await?;
    let at_failover = count(&one(&cluster, "cron show poll")?, "published");
    let has_continued = |schedule: &Value| count(schedule, "published") >= at_failover + 3;
    let after = until(
        &cluster,
        "poll",
        "occurrences under the new leader",
        has_continued,
    )
    .await?;

    let decided = |schedule| count(schedule, "published") + count(schedule, "missed");
    let next_ms = |schedule: &Value| schedule["next_ms"][0].as_u64().expect("it is not paused");
    assert_eq!(
        (decided(&after) - decided(&before)) * EVERY_MS,
        next_ms(&after) - next_ms(&before),
        "{before} {after}"
    );

    let published = count(&one(&cluster, "cron pause poll")?["schedule"], "published");
    let messages = many(&cluster, "consume jobs --until-empty")?;
    let planned = messages
        .iter()
        .map(|message| text(&message["headers"]["x-scheduled-at"]));
    let planned = planned.collect::<Result<BTreeSet<_>>>()?;
    assert_eq!([messages.len() as u64, planned.len() as u64], [published; 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_is_retried_with_its_request_id_publishes_once() -> Result<()> {
    let cluster = &Cluster::start(1).await?;
    one(cluster, "queue declare jobs")?;
    one(cluster, "cron add poll --queue jobs --every 1d --body tick")?;
    let mut admin = AdminClient::new(raw::channel(&cluster.endpoint(0)).await?);
    let request = v1::RunScheduleRequest {
        request_id: Some(v1::RequestId {
            client: 7,
            sequence: 1,
            oldest_unanswered: 1,
        }),
        name: "poll".to_owned(),
    };
    let first = admin.run_schedule(request.clone()).await?.into_inner();
    assert_eq!(count(&one(cluster, "cron show poll")?, "published"), 1);
    assert_eq!(admin.run_schedule(request).await?.into_inner(), first);
    assert_eq!(one(cluster, "queue show jobs")?["counts"]["ready"], 1);
    Ok(())
}
