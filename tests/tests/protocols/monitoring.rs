//! Findings, the connections of consumers, history and cluster events.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lapin::options::BasicRejectOptions;
use quorate_client::monitoring::Range;
use quorate_client::{Client, Permissions, Role};
use quorate_tests::program::run;
use serde_json::{Value, json};

use super::Nodes;
use crate::amqp::{consume, next};

#[tokio::test(flavor = "multi_thread")]
async fn an_explanation_shows_every_setting_of_its_queue() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    cli(
        &nodes,
        "queue declare mail --rate-limit 1/h --rate-burst 1 --max-leased 8",
    )?;
    let shown = cli(&nodes, "queue show mail")?["settings"].take();
    assert_eq!(shown["rate_limit"], "1/h");
    assert_eq!(shown["max_leased"], 8);
    assert_eq!(cli(&nodes, "queue explain mail")?["queue"]["settings"], shown);
    let explained = nodes.http(0, "GET /api/v1/queues/mail/explain", "").await?;
    assert_eq!(explained.json["queue"]["settings"], shown);
    Ok(())
}

/// Runs a command of the CLI on each line, and returns the JSON of the last.
fn cli(nodes: &Nodes, commands: &str) -> Result<Value> {
    let mut last = None;
    for command in commands.lines() {
        let words: Vec<_> = command.split_whitespace().chain(["--json"]).collect();
        last = run(nodes.cluster(), &words)?.exits(0)?.json()?.pop();
    }
    last.context("nothing was printed")
}

async fn findings(client: &Client) -> Result<Vec<String>> {
    let all = client.findings().await?.findings;
    Ok(all.iter().map(|it| format!("{} {}", it.kind, it.queue)).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_overview_the_status_and_the_metric_have_the_same_findings() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    cli(
        &nodes,
        "queue declare bytes --max-bytes 2500
         publish bytes --count 2 --size 1000
         queue declare paused
         queue pause paused
         publish paused --body x
         queue declare scheduled
         publish scheduled --body x --delay 1h
         queue declare failed
         queue declare parked
         exchange declare rejects --kind fanout
         bind rejects parked
         queue declare pushed --dead-letter failed
         queue declare pulled --dead-letter-exchange rejects
         publish parked --body x
         publish pushed --body x
         publish pulled --count 2 --size 1
         lease pulled",
    )?;
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    let mut consumer = consume(&channel, "pushed").await?;
    next(&mut consumer)
        .await?
        .reject(BasicRejectOptions { requeue: false })
        .await?;
    channel.basic_cancel(consumer.tag(), Default::default()).await?;

    let client = nodes.cluster().client().await?;
    let expected = [
        "full bytes",
        "paused paused",
        "no-consumer bytes",
        "dead-letters failed",
        "dead-letters parked",
    ];
    assert_eq!(findings(&client).await?, expected);
    let overview = nodes.http(0, "GET /api/v1/overview", "").await?.json;
    assert_eq!(overview["findings"], cli(&nodes, "cluster status")?["findings"]);
    assert_eq!(
        overview["findings"][0]["queue"],
        overview["without_consumers"]["queues"][0]["name"]
    );
    let (_, metrics) = nodes.cluster().http(0, "/metrics").await?;
    assert_eq!(metrics.matches("quorate_queue_finding{").count(), expected.len());
    let explained = &client.explain_queue("pulled").await?.obstacles[0].message;
    assert!(explained.contains("every worker is busy"), "{explained}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_consumer_is_found_and_closed_and_a_slow_one_is_not_flagged() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let (client, follower) = (
        nodes.cluster().client().await?,
        (nodes.cluster().leader().await? + 1) % 3,
    );
    for (queue, count) in [("slow", 500), ("amqp", 1), ("grpc", 2)] {
        cli(
            &nodes,
            &format!("queue declare {queue} --lease 5s\npublish {queue} --count {count} --size 1"),
        )?;
    }
    let (_connection, channel) = nodes.amqp.channel(follower).await?;
    let mut slow = consume(&channel, "slow").await?;
    let _amqp = consume(&channel, "amqp").await?;
    let worker = nodes.cluster().client().await?;
    let _grpc = worker.consume("grpc").open().await?;
    let are_stuck = async || {
        next(&mut slow).await?.ack(Default::default()).await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        let found = findings(&client).await?;
        ensure!(
            found == ["stuck-consumer grpc", "stuck-consumer amqp"],
            "{found:?}"
        );
        Ok(())
    };
    nodes.cluster().wait_until_ok("two findings", are_stuck).await?;
    assert!(cli(&nodes, "queue show slow")?["drain_ms"].is_u64());

    for (protocol, lease) in [("amqp", None), ("grpc", Some(Duration::from_secs(5)))] {
        let consumer = client.list_consumers(protocol).await?.consumers.remove(0);
        let connection = consumer.connection.context("no connection")?;
        assert_eq!((&*connection.protocol, consumer.lease), (protocol, lease));
        assert_eq!(consumer.node_name, Some(connection.node_name));
        client.close_connections(&[connection.id], "hung").await?;
        let is_listed = async || {
            let mut events = client.events(&[], 100).await.ok()?.events.into_iter();
            events.find(|it| it.message.contains(&connection.address))
        };
        let event = nodes.cluster().wait_until("the event", is_listed).await?;
        assert!(event.message.ends_with("was closed: hung"), "{event:?}");
    }

    client.cluster().transfer_leader(None).await?;
    nodes.cluster().ready().await?;
    let elected = format!("elected leader in term {}", nodes.cluster().status(0).await?.term);
    let reports = async || {
        let events = client.events(&[], 100).await.ok()?.events;
        Some(events.iter().filter(|it| it.message.ends_with(&elected)).count()).filter(|count| *count > 0)
    };
    assert_eq!(nodes.cluster().wait_until("the election", reports).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_behind_a_rate_limit_is_no_finding_and_the_metrics_name_the_limit() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for (queue, limit) in [
        ("pushed", "--rate-limit 1/min"),
        ("waiting", "--rate-limit 1/min"),
        ("long-task", "--rate-limit 1/h"),
        ("pulled", "--rate-limit 1/h"),
        ("grouped", "--group-rate-limit 1/h"),
        ("between-polls", "--rate-limit 1/min --rate-burst 2"),
        ("abandoned", "--rate-limit 1/s"),
        ("unread", "--rate-limit 1/min"),
        ("hung", "--max-leased 1"),
    ] {
        cli(&nodes, &format!("queue declare {queue} --lease 5s {limit}"))?;
        cli(
            &nodes,
            &format!("publish {queue} --count 3 --size 1 --group {queue}"),
        )?;
    }
    cli(&nodes, "queue declare unlimited")?;
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    let mut pushed = consume(&channel, "pushed").await?;
    next(&mut pushed).await?.ack(Default::default()).await?;
    for queue in ["waiting", "pulled", "grouped", "between-polls", "abandoned"] {
        let leased = nodes
            .http(0, &format!("POST /api/v1/queues/{queue}/lease"), "")
            .await?
            .json;
        let token = json!({ "token": leased["deliveries"][0]["token"] }).to_string();
        assert_eq!(nodes.http(0, "POST /api/v1/ack", token).await?.status, 200);
    }
    let mut waiting = nodes.connect(0, "web").await?;
    let body = r#"{"wait_ms":60000}"#;
    let head = "POST /api/v1/queues/waiting/lease HTTP/1.1\r\nHost: localhost\r\nContent-Length";
    waiting
        .send(format!("{head}: {}\r\n\r\n{body}", body.len()))
        .await?;
    let client = nodes.cluster().client().await?;
    let _long_task = client.consume("long-task").open().await?;
    // It starts last, so the other queues have been quiet for as long when it is reported.
    let _hung = client.consume("hung").open().await?;

    let has_findings = async || {
        let found = findings(&client).await?;
        ensure!(
            found
                == [
                    "stuck-consumer hung",
                    "no-consumer unread",
                    "no-consumer abandoned"
                ],
            "{found:?}"
        );
        Ok(())
    };
    nodes
        .cluster()
        .wait_until_ok("the findings", has_findings)
        .await?;

    let (_, metrics) = nodes.cluster().http(0, "/metrics").await?;
    for line in [
        r#"throttled{queue="pulled",limit="rate-limit"} 1"#,
        r#"throttled{queue="unread",limit="rate-limit"} 0"#,
        r#"throttled{queue="grouped",limit="group-rate-limit"} 1"#,
        r#"throttled{queue="hung",limit="max-leased"} 1"#,
        r#"rate_limit_per_second{queue="abandoned",scope="queue"} 1"#,
        r#"rate_burst_messages{queue="between-polls",scope="queue"} 2"#,
        r#"rate_burst_messages{queue="grouped",scope="group"} 1"#,
        r#"max_leased_messages{queue="hung"} 1"#,
    ] {
        assert!(metrics.contains(&format!("\nquorate_queue_{line}\n")), "{line}");
    }
    assert_eq!(metrics.matches("quorate_queue_throttled{").count(), 9);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drop_head_queue_at_its_limit_is_dropping_and_not_full() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for (queue, limit) in [
        ("ring", "length 2"),
        ("ready", "ready 1"),
        ("zero", "ready 0"),
        ("below", "ready 3"),
    ] {
        cli(
            &nodes,
            &format!("queue declare {queue} --overflow drop-head --max-{limit}"),
        )?;
        cli(&nodes, &format!("publish {queue} --count 2 --size 1"))?;
    }
    let mut found = findings(&nodes.cluster().client().await?).await?;
    found.retain(|finding| !finding.starts_with("no-consumer"));
    assert_eq!(found, ["dropping ring", "dropping ready", "dropping zero"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_without_a_consumer_are_listed_with_their_connection() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    cli(&nodes, "queue declare jobs\npublish jobs --count 3 --size 1")?;
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    for _ in 0..2 {
        channel.basic_get("jobs".into(), Default::default()).await?;
    }
    let mut consumer = consume(&channel, "jobs").await?;
    next(&mut consumer).await?;
    assert!(cli(&nodes, "queue consumers jobs")?["consumers"][0]["held_since_ms"].is_u64());
    channel.basic_cancel(consumer.tag(), Default::default()).await?;

    let listed = nodes.http(0, "GET /api/v1/queues/jobs/consumers", "").await?.json;
    let (getter, cancelled) = (&listed["other_holders"][0], &listed["other_holders"][1]);
    assert_eq!(listed["consumers"], json!([]));
    assert_eq!(getter["in_flight"], 2);
    assert_eq!(cancelled["in_flight"], 1);

    let id = getter["connection"]["id"].as_str().context("no connection")?;
    cli(&nodes, &format!("connections close {id}"))?;
    let client = nodes.cluster().client().await?;
    let are_released = async || {
        let all = client.list_consumers("jobs").await.ok()?;
        all.other_holders.is_empty().then_some(())
    };
    nodes.cluster().wait_until("the release", are_released).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_sees_the_history_findings_and_events_of_its_own_only() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    cli(
        &nodes,
        "queue declare own
         queue declare other
         publish own --count 2 --size 1
         publish other --count 5 --size 1
         exchange declare unbound --kind fanout
         publish --exchange unbound --allow-unroutable --count 10 --size 1
         cron add digest --exchange unbound --allow-unroutable --every 1h --body x
         cron run digest",
    )?;
    nodes.amqp.channel(0).await?.0.close(200, "".into()).await?;
    let anonymous = nodes.cluster().client().await?;
    let login = async |user, role| -> Result<Client> {
        anonymous.add_user(user, Some("secret"), role).await?;
        let builder = Client::builder().password(user, "secret");
        Ok(builder.endpoints(nodes.cluster().endpoints()).connect().await?)
    };
    let (root, shop) = (
        login("root", Role::Admin).await?,
        login("shop", Role::User).await?,
    );
    let permissions = Permissions {
        configure: String::new(),
        write: String::new(),
        read: "^own$".to_owned(),
    };
    root.set_permissions("shop", "/", Some(permissions)).await?;
    root.set_auth_enabled(true).await?;

    let depth = async |client: &Client, queue, range| {
        Some(client.history(queue, range).await.ok()?.samples.last()?.ready)
    };
    let is_sampled = async || depth(&root, None, Range::Hour).await.filter(|ready| *ready == 7);
    nodes.cluster().wait_until("a sample", is_sampled).await?;
    assert_eq!(depth(&shop, None, Range::TenMinutes).await, Some(2));
    assert_eq!(depth(&shop, Some("own"), Range::Day).await, Some(2));
    assert_eq!(depth(&shop, Some("other"), Range::Day).await, None);
    let have_findings = async || {
        let (of_root, of_shop) = (findings(&root).await?, findings(&shop).await?);
        ensure!(
            of_root.iter().take(2).eq(["schedule-unroutable ", "unroutable "]),
            "{of_root:?}"
        );
        ensure!(of_shop == ["no-consumer own"], "{of_shop:?}");
        Ok(())
    };
    nodes
        .cluster()
        .wait_until_ok("the findings", have_findings)
        .await?;
    assert!(shop.queue_activity(None).await?.into_keys().eq(["own"]));
    let ended = ["connection-ended".to_owned()];
    let has_event = async || root.events(&ended, 1).await.ok()?.events.pop();
    nodes.cluster().wait_until("the event", has_event).await?;
    assert!(shop.events(&ended, 1).await?.events.is_empty());
    Ok(())
}
