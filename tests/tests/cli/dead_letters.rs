//! Inspecting and redriving dead letters, and undoing a redrive.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use quorate_test_cluster::Cluster;
use quorate_tests::program::{self, run};
use serde_json::{Value, json};

use super::{DONE, REFUSED, done, ids, many, one, publish, refused, shown, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_set_is_redriven_and_that_is_undone() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    one(&cluster, "queue declare jobs --max-deliveries 1")?;
    one(&cluster, "queue declare small --max-length 1")?;
    let acme = publish(&cluster, "jobs --body a --header tenant=acme")?;
    let other = publish(&cluster, "jobs --body b")?;
    for reason in ["no-picture", "no-paint"] {
        let leased = many(&cluster, "lease jobs --wait 5s")?;
        one(
            &cluster,
            &format!("nack {} --reason {reason}", text(&leased[0]["token"])?),
        )?;
    }
    let dead = many(&cluster, "browse jobs --state dead --reason max-deliveries")?;
    ensure!(ids(&dead) == [&acme, &other], "{dead:?}");
    ensure!(
        dead[0]["dead"]["reason"] == "max-deliveries" && dead[0]["last_error"] == "no-picture",
        "{dead:?}"
    );
    ensure!(
        many(&cluster, "browse jobs --reason rejected")?.is_empty(),
        "another reason"
    );

    // Back into the queue, and out of it again by the command that it prints.
    let redriven = one(&cluster, "redrive jobs --header tenant=acme")?;
    ensure!(
        redriven["redriven"] == 1 && redriven["refused"] == 0,
        "{redriven}"
    );
    let ready = many(
        &cluster,
        &format!("browse jobs --redrive {}", redriven["redrive"]),
    )?;
    ensure!(
        ids(&ready) == [&acme] && ready[0]["state"] == "ready",
        "{ready:?}"
    );
    ensure!(undo(&cluster, &redriven)?["undone"] == 1, "not undone");
    ensure!(
        many(&cluster, "browse jobs --state dead")?.len() == 2,
        "not undone"
    );

    // There is room for one: the other is refused, and says why.
    let arguments = ["redrive", "jobs", "--to", "small", "--rate", "100/s", "--json"];
    let full = run(&cluster, &arguments)?.exits(REFUSED)?;
    let told = &full.json()?[0];
    ensure!(told["redriven"] == 1 && told["refused"] == 1, "{told}");
    ensure!(told["refusals"][0]["reason"] == "QUEUE_FULL", "{told}");
    ensure!(full.json_error()?["error"] == "refused", "{full:?}");
    ensure!(
        many(&cluster, "browse jobs --state dead")?.len() == 1,
        "the refused one is gone"
    );
    let full = run(&cluster, &["redrive", "jobs", "--to", "small"])?.exits(REFUSED)?;
    ensure!(full.output.contains("1 message refused:\n  "), "{full:?}");

    let by_id = one(
        &cluster,
        &format!("redrive jobs --id {other} --max 5 --older-than 0s"),
    )?;
    ensure!(by_id["redriven"] == 1, "{by_id}");
    let nothing = one(&cluster, "redrive jobs")?;
    ensure!(
        nothing["redriven"] == 0 && nothing["undo"] == json!([]),
        "{nothing}"
    );
    // From another queue it comes back as well.
    let undone = undo(&cluster, told)?;
    ensure!(undone["queue"] == "small" && undone["undone"] == 1, "{undone}");
    let dead = many(&cluster, "browse jobs --state dead")?;
    ensure!(ids(&dead) == [&acme], "{dead:?}");
    Ok(())
}

/// Runs the command by which a redrive said that it is undone.
fn undo(cluster: &Cluster, redriven: &Value) -> Result<Value> {
    let command = text(&redriven["undo"][0])?;
    one(cluster, command.strip_prefix("quorate ").context("a command")?)
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_go_back_to_where_they_came_from() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    one(&cluster, "queue declare failed")?;
    for queue in ["jobs", "mails"] {
        one(&cluster, &format!("queue declare {queue} --dead-letter failed"))?;
        publish(&cluster, &format!("{queue} --body {queue}"))?;
        let leased = many(&cluster, &format!("lease {queue} --wait 5s"))?;
        one(
            &cluster,
            &format!("dead-letter {} --reason broken", text(&leased[0]["token"])?),
        )?;
    }
    let failed = many(&cluster, "browse failed")?;
    ensure!(
        failed.len() == 2 && failed[0]["dead_letter"]["origin_queue"] == "jobs",
        "{failed:?}"
    );
    let redriven = run(&cluster, &["redrive", "failed"])?.exits(DONE)?;
    ensure!(
        redriven
            .output
            .starts_with("2 messages redriven from queue failed\n"),
        "{redriven:?}"
    );
    let undo: Vec<_> = redriven
        .output
        .lines()
        .filter_map(|line| line.strip_prefix("to undo it: quorate "))
        .collect();
    ensure!(undo.len() == 2, "{redriven:?}");
    for (queue, command) in ["jobs", "mails"].into_iter().zip(undo) {
        ensure!(
            many(&cluster, &format!("browse {queue}"))?.len() == 1,
            "not in queue {queue}"
        );
        let undone = done(&cluster, &command.split(' ').collect::<Vec<_>>())?;
        ensure!(undone[0]["undone"] == 1, "{command}: {undone:?}");
    }
    ensure!(many(&cluster, "browse failed")?.len() == 2, "not undone");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_that_is_interrupted_tells_what_it_did() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    one(&cluster, "queue declare jobs")?;
    one(&cluster, "publish jobs --count 300")?;
    let leased = many(&cluster, "lease jobs --max 300")?;
    let tokens = leased.iter().filter_map(|lease| lease["token"].as_str());
    done(
        &cluster,
        &["dead-letter"].into_iter().chain(tokens).collect::<Vec<_>>(),
    )?;

    // The interrupt must end the pause after the first batch.
    let mut command = Command::new(program::path()?);
    command.args(["redrive", "jobs", "--rate", "1/week"]);
    command.env("QUORATE_ENDPOINT", cluster.endpoints().join(","));
    let redrive = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let ready = || -> Result<u64> {
        let jobs = one(&cluster, "queue show jobs")?;
        jobs["counts"]["ready"].as_u64().context("a count")
    };
    cluster
        .wait_until("a batch to be redriven", async || {
            ready().ok().filter(|count| *count > 0)
        })
        .await?;
    let killed = Command::new("kill")
        .args(["-INT", &redrive.id().to_string()])
        .status()?;
    ensure!(killed.success(), "kill: {killed}");
    let told = redrive.wait_with_output()?;
    ensure!(told.status.code() == Some(130), "{told:?}");

    let output = String::from_utf8(told.stdout)?;
    let redriven = ready()?;
    ensure!(redriven < 300, "it was not interrupted");
    ensure!(
        output.contains(&format!("{redriven} message")),
        "{redriven}: {output}"
    );
    let undo: Vec<_> = output
        .lines()
        .filter_map(|line| line.strip_prefix("to undo it: quorate "))
        .collect();
    ensure!(undo.len() == 1, "one command undoes all of it: {output}");
    let undone = one(&cluster, undo[0])?;
    ensure!(undone["undone"] == redriven, "{undone}");
    Ok(())
}

/// Dead-letters two messages into `failed`, each first from `pay` and then from `mail`.
fn fail_in_two_queues(cluster: &Cluster) -> Result<()> {
    one(cluster, "queue declare failed")?;
    one(cluster, "exchange declare events --kind fanout")?;
    for queue in ["pay", "mail"] {
        one(
            cluster,
            &format!("queue declare {queue} --dead-letter failed --max-deliveries 1"),
        )?;
        one(cluster, &format!("bind events {queue}"))?;
    }
    for order in [9, 10] {
        publish(cluster, "--exchange events --body a")?;
        for queue in ["pay", "mail"] {
            let leased = one(cluster, &format!("lease {queue} --wait 5s"))?;
            one(
                cluster,
                &format!("nack {} --reason order-{order}", text(&leased["token"])?),
            )?;
        }
    }
    Ok(())
}

fn origins(cluster: &Cluster, arguments: &str) -> Result<Value> {
    let messages = many(cluster, &format!("browse {arguments}"))?;
    Ok(messages
        .iter()
        .map(|message| message["dead_letter"]["origin_queue"].clone())
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operation_changes_only_the_chosen_copy() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    fail_in_two_queues(&cluster)?;
    let of_pay = many(&cluster, "browse failed --origin pay")?;
    let (first, second) = (text(&of_pay[0]["copy_id"])?, text(&of_pay[1]["copy_id"])?);
    assert!(shown(&cluster, "browse failed")?.contains(first));
    let got = one(&cluster, &format!("message get failed {first}"))?;
    assert_eq!(got["properties"]["headers"]["x-death"][0]["queue"], "pay");

    one(&cluster, &format!("message reschedule failed {first} --delay 1h"))?;
    assert_eq!(origins(&cluster, "failed --state delayed")?, json!(["pay"]));
    one(&cluster, &format!("message delete failed {first}"))?;
    refused(&cluster, &format!("message get failed {first}"))?;
    one(&cluster, &format!("message move failed {second} --to pay"))?;
    assert_eq!(origins(&cluster, "failed")?, json!(["mail", "mail"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_is_redriven_and_undone_without_other_copies() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    fail_in_two_queues(&cluster)?;
    let group = one(&cluster, "browse failed --by-error --origin pay")?;
    assert_eq!(
        json!([group["error_pattern"], group["count"]]),
        json!(["order-#", 2])
    );
    assert_eq!(one(&cluster, "redrive failed --error order")?["redriven"], 0);
    let redriven = one(&cluster, "redrive failed --origin pay --error order-#")?;
    assert_eq!(origins(&cluster, "failed")?, json!(["mail", "mail"]));

    one(&cluster, "redrive failed --to pay")?;
    one(&cluster, "queue update failed --max-length 1")?;
    let undo = [
        "redrive",
        "undo",
        "pay",
        &redriven["redrive"].to_string(),
        "--json",
    ];
    let undone = &run(&cluster, &undo)?.exits(REFUSED)?.json()?[0];
    assert_eq!(json!([undone["undone"], undone["refused"]]), json!([1, 1]));
    assert_eq!(origins(&cluster, "failed")?, json!(["pay"]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_drops_no_message_and_names_those_that_stay() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    one(&cluster, "queue declare failed")?;
    one(
        &cluster,
        "queue declare jobs --max-deliveries 1 --dead-letter failed",
    )?;
    one(&cluster, "queue declare ring --max-length 2 --overflow drop-head")?;
    shown(&cluster, "publish jobs --count 6")?;
    let client = cluster.client().await?;
    for delivery in client.lease("jobs").max(6).send().await? {
        delivery.nack("broken").await?;
    }
    let _held = client.lease("failed").send().await?;
    let told = run(&cluster, &["redrive", "failed", "--to", "ring"])?.exits(REFUSED)?;
    ensure!(told.error.contains("3 messages were refused"), "{told:?}");
    ensure!(told.error.contains("leaves out 1 leased"), "{told:?}");
    for (queue, ready) in [("ring", 2), ("failed", 3)] {
        assert_eq!(client.describe_queue(queue).await?.counts.ready, ready);
    }
    Ok(())
}
