//! Releases upgrade in place: old data opens, and a cluster changes its nodes one at a time.
//!
//! The ignored tests need a released binary. `just upgrade` builds each release with `.ci/released` and runs them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lapin::BasicProperties;
use lapin::options::BasicGetOptions;
use lapin::types::{AMQPValue, DecimalValue};
use quorate_test_cluster::Cluster;
use quorate_tests::trial::{Trial, small_snapshots};
use quorate_tests::{alive, harm, program, seed};
use serde_json::Value;
use tempfile::TempDir;

use crate::amqp::{self, AmqpCluster, table, text};
use crate::placements;

const NEWEST: u32 = 3;
const HOLD: &str = "machine-version-max";

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_format_5_opens_with_every_message_and_setting() -> Result<()> {
    opens_whole("format-5").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_of_version_2_opens_with_its_users_and_amqp_messages() -> Result<()> {
    let (cluster, _folder) = opens_whole("format-6/sled").await?;
    serves_the_amqp_sample(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_is_raised_to_format_7_with_version_3_and_keeps_the_bodies_of_both_formats()
-> Result<()> {
    let folder = unpacked("format-6/sled")?;
    let builder = Cluster::builder(1)
        .data_dir(folder.path())
        .setting_of(0, HOLD, "2");
    let mut cluster = AmqpCluster::of(builder, 1).await?;
    let identity = cluster.nodes.node_dir(0).join("IDENTITY");
    let has_format = |line: &str| fs::read_to_string(&identity).is_ok_and(|text| text.contains(line));
    // Format 7 keeps the first under its key, the second in a slot, and the third in a file.
    let bodies = |letter: &str| [100, 10_000, 1_000_000].map(|len| letter.repeat(len));

    let (_connection, channel) = cluster.channel(0).await?;
    program::run(&cluster.nodes, &["queue", "declare", "sizes"])?.exits(0)?;
    for body in bodies("6") {
        amqp::publish(&channel, "sizes", &body, table([])).await?;
    }
    assert!(has_format("format 6\n"), "0.2.0 must still open it");

    cluster.nodes.set_setting(0, HOLD, NEWEST.to_string());
    cluster.nodes.restart(0).await?;
    let is_raised = async || has_format("format 7\n").then_some(());
    cluster.nodes.wait_until("format 7", is_raised).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for body in bodies("7") {
        amqp::publish(&channel, "sizes", &body, table([])).await?;
    }

    cluster.nodes.restart(0).await?;
    cluster.nodes.ready().await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for body in [bodies("6"), bodies("7")].concat() {
        let got = channel.basic_get("sizes".into(), BasicGetOptions { no_ack: true });
        let data = got.await?.context("a message is missing")?.delivery.data;
        ensure!(
            data == body.as_bytes(),
            "the body of {} bytes differs",
            body.len()
        );
    }
    serves_the_amqp_sample(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segments_directory_of_version_2_opens_with_its_users_and_amqp_messages() -> Result<()> {
    let (cluster, _folder) = opens_whole("format-6/segments").await?;
    serves_the_amqp_sample(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_version_2_restores_with_its_users_and_amqp_messages() -> Result<()> {
    let mut cluster = AmqpCluster::start(1).await?;
    let nodes = &mut cluster.nodes;
    nodes.kill(0).await?;
    nodes.wipe(0)?;
    let backup = sample("format-6/sled").join("backup").display().to_string();
    nodes.start_with(0, &["--restore", &backup]).await?;
    holds_the_sample(nodes, "format-6/sled").await?;
    serves_the_amqp_sample(&cluster).await
}

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("samples").join(name)
}

/// Starts a node on a copy of a sample's data directory.
async fn opens_whole(name: &str) -> Result<(AmqpCluster, TempDir)> {
    let folder = unpacked(name)?;
    let mut cluster = AmqpCluster::of(Cluster::builder(1).data_dir(folder.path()), 1).await?;
    holds_the_sample(&mut cluster.nodes, name).await?;
    Ok((cluster, folder))
}

fn unpacked(name: &str) -> Result<TempDir> {
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("node-0");
    fs::create_dir(&data)?;
    let mut tar = Command::new("tar");
    tar.arg("-xzf")
        .arg(sample(name).join("data.tar.gz"))
        .arg("-C")
        .arg(&data);
    ensure!(tar.status()?.success(), "{tar:?} failed");
    Ok(folder)
}

async fn holds_the_sample(cluster: &mut Cluster, name: &str) -> Result<()> {
    let answers = fs::read_to_string(sample(name).join("answers.tsv"))?;
    wait_for_version(cluster, NEWEST).await?;
    answers_as_recorded(cluster, &answers).context("from the released data")?;

    program::run(cluster, &["cluster", "snapshot"])?.exits(0)?;
    cluster.restart(0).await?;
    cluster.ready().await?;
    answers_as_recorded(cluster, &answers).context("from a snapshot of the newest version")?;
    alive::serves(&cluster.client().await?).await
}

/// The parts of `samples/format-6` that the command line does not show: passwords, dedup ids and typed properties.
async fn serves_the_amqp_sample(cluster: &AmqpCluster) -> Result<()> {
    for name in ["snapshot", "tail"] {
        let wrong = cluster.connect(0, &format!("{name}:wrong"), name).await;
        ensure!(wrong.is_err(), "{name} has lost its password");
        let connection = cluster
            .connect(0, &format!("{name}:password%20of%20{name}"), name)
            .await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(Default::default()).await?;
        let take = async |queue: &str, body: &str| {
            let got = channel
                .basic_get(queue.into(), BasicGetOptions { no_ack: true })
                .await?;
            let delivery = got
                .with_context(|| format!("{name}: {body} is missing"))?
                .delivery;
            assert_eq!(String::from_utf8_lossy(&delivery.data), body, "{name}");
            anyhow::Ok(delivery)
        };

        amqp::publish(
            &channel,
            "jobs",
            "twice",
            table([("x-dedup-id", text("order-1"))]),
        )
        .await?;
        assert_eq!(take("jobs", "urgent").await?.properties, every_property(name));
        take("jobs", "once").await?;
        // It has a group of its own, and groups take turns.
        take("jobs", "native").await?;
        assert!(take("jobs", "requeued").await?.redelivered);
        assert!(
            channel
                .basic_get("jobs".into(), Default::default())
                .await?
                .is_none()
        );
        assert_eq!(take("tagged", "by header").await?.exchange.as_str(), "tags");

        let letter = take("failed", "to be rejected").await?;
        assert_eq!(letter.routing_key.as_str(), "rejected");
        let headers = letter
            .properties
            .headers()
            .as_ref()
            .context("no headers")?
            .inner();
        assert_eq!(headers["trace"], text("a1"));
        let deaths = headers["x-death"].as_array().context("no array")?.as_slice();
        let death = deaths[0].as_field_table().context("no table")?.inner();
        assert_eq!(
            (deaths.len(), &death["queue"], &death["reason"], &death["count"]),
            (1, &text("jobs"), &text("rejected"), &AMQPValue::LongLongInt(1))
        );
    }
    Ok(())
}

fn every_property(user: &str) -> BasicProperties {
    let headers = table([
        ("région", text("été")),
        ("flag", true.into()),
        ("count", AMQPValue::LongInt(5)),
        ("large", AMQPValue::LongLongInt(1 << 40)),
        (
            "price",
            AMQPValue::DecimalValue(DecimalValue { scale: 2, value: 125 }),
        ),
        ("none", AMQPValue::Void),
        ("at", AMQPValue::Timestamp(1_700_000_000)),
        ("raw", AMQPValue::ByteArray(vec![0, 0xff].into())),
        (
            "list",
            AMQPValue::FieldArray(vec![AMQPValue::LongInt(1), text("a")].into()),
        ),
        ("table", table([("inner", text("b"))]).into()),
    ]);
    BasicProperties::default()
        .with_content_type("text/plain".into())
        .with_content_encoding("utf-8".into())
        .with_headers(headers)
        .with_delivery_mode(2)
        .with_priority(200)
        .with_correlation_id("c-1".into())
        .with_reply_to("replies".into())
        .with_expiration("311040000000".into())
        .with_message_id("m-1".into())
        .with_timestamp(1_700_000_000)
        .with_type("order".into())
        .with_user_id(user.into())
        .with_app_id("shop".into())
}

/// Each recorded command prints as many objects as it did, with every field that they had.
fn answers_as_recorded(cluster: &Cluster, answers: &str) -> Result<()> {
    let mut recorded: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for line in answers.lines() {
        let (command, json) = line.split_once('\t').context("a line without a tab")?;
        let mut value: Value = serde_json::from_str(json)?;
        // It grows with the log.
        value
            .as_object_mut()
            .context("not an object")?
            .remove("read_index");
        recorded.entry(command).or_default().push(value);
    }
    ensure!(recorded.len() > 10, "the sample is incomplete");
    for (command, expected) in recorded {
        let arguments: Vec<_> = command.split(' ').chain(["--json"]).collect();
        let printed = program::run(cluster, &arguments)?.exits(0)?.json()?;
        assert_eq!(printed.len(), expected.len(), "{command}");
        for (printed, expected) in printed.iter().zip(&expected) {
            assert!(
                includes(printed, expected),
                "{command}:\n{printed}\nwas\n{expected}"
            );
        }
    }
    Ok(())
}

/// Equal, but for fields that objects have gained.
fn includes(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => then
            .iter()
            .all(|(key, then)| now.get(key).is_some_and(|now| includes(now, then))),
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| includes(now, then))
        }
        _ => now == then,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_starts_at_the_newest_version() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let status = &program::run(&cluster, &["cluster", "status", "--json"])?.json()?[0];
    assert_eq!(status["machine_version"], NEWEST);
    for node in 0..3 {
        assert_eq!(status["nodes"][node]["machine_version"], NEWEST, "{status}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_version_waits_for_a_member_that_is_held_back_or_silent() -> Result<()> {
    let builder = small_snapshots(3)
        .setting_of(1, HOLD, "1")
        .setting_of(2, HOLD, "1");
    let mut trial = Trial::on(builder.start().await?, seed("the_version_waits")).await?;
    trial.progress().await?;
    wait_for_log(&trial.cluster, "node node-2 (", "supports versions up to 1").await?;
    let status = program::run(&trial.cluster, &["cluster", "status"])?.exits(0)?;
    let line = format!("{} supports versions up to 1", trial.cluster.endpoint(2));
    assert!(status.output.contains(&line), "{}", status.output);

    // Node 1 is the last one that is held back when it stops.
    let cluster = &mut trial.cluster;
    cluster.set_setting(2, HOLD, NEWEST.to_string());
    cluster.restart(2).await?;
    cluster.ready().await?;
    cluster.kill(1).await?;
    wait_for_log(cluster, "node node-1 (", "does not answer").await?;
    assert_eq!(versions(cluster).await, [1, 1]);

    cluster.set_setting(1, HOLD, NEWEST.to_string());
    cluster.restart(1).await?;
    wait_for_version(cluster, NEWEST).await?;
    trial.progress().await?;
    trial.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_too_old_is_not_added() -> Result<()> {
    let mut cluster = Cluster::builder(3).setting_of(3, HOLD, "1").start().await?;
    let spare = cluster.start_spare().await?;
    is_refused_as_too_old(&cluster, spare, 1).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_released_binary_is_upgraded_under_load_and_can_come_back_until_the_last_node() -> Result<()> {
    let (old, new) = (released()?, program::path()?);
    let cluster = small_snapshots(3).binary(&old).start().await?;
    let mut trial = Trial::on(cluster, seed("the_released_binary_is_upgraded")).await?;
    trial.progress().await?;
    let version = trial
        .cluster
        .details(trial.cluster.leader().await?)
        .await?
        .machine_version;
    for (node, binary) in [
        (0, &new),
        (1, &new),
        (0, &old),
        (1, &old),
        (2, &new),
        (1, &new),
        (0, &new),
    ] {
        trial.progress().await?;
        wait_for_version(&trial.cluster, version).await?;
        ensure!(trial.cluster.terminate(node).await?.success());
        trial.cluster.set_binary(node, binary);
        trial.restart_together(&[node]).await?;
        // Each release writes entries and snapshots that the other one reads.
        harm::lead(&trial.cluster, &trial.cluster.client().await?, node).await?;
    }
    wait_for_version(&trial.cluster, NEWEST).await?;
    trial.progress().await?;
    let (_, mut cluster) = trial.finish().await?;
    let client = placements::place(&cluster, "placed", 2).await?;
    placements::spread(&client, "placed", 8).await?;

    if version == NEWEST {
        // The version was not raised, so a rollback stays possible.
        return Ok(());
    }

    let spare = cluster.start_spare().await?;
    is_refused_as_too_old(&cluster, spare, version).await?;

    // Too late for a rollback: the old binary refuses the data, and the new one still opens it.
    program::run(&cluster, &["cluster", "snapshot", &cluster.endpoint(0)])?.exits(0)?;
    cluster.set_binary(0, &old);
    let refused = cluster
        .restart(0)
        .await
        .expect_err("it cannot read the newest version");
    assert!(refused.to_string().contains("exit status: 11"), "{refused}");
    cluster.set_binary(0, &new);
    cluster.restart(0).await?;
    ensure!(client.describe_queue("placed").await?.counts.ready == 8);
    alive::serves(&cluster.client().await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_commands_of_the_released_binary_work_against_a_new_cluster() -> Result<()> {
    run_released_commands(&Cluster::start(3).await?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs QUORATE_BIN_OLD"]
async fn the_commands_of_the_released_binary_work_against_placed_queues() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let client = placements::place(&cluster, "all", 3).await?;
    program::run(&cluster, &["placement", "default", "all"])?.exits(0)?;
    run_released_commands(&cluster).await?;

    // It drops a delivery whose fence it has seen, and its bench checks that every message arrives.
    placements::spread(&client, "all", 30).await?;
    let endpoints = cluster.endpoints().join(",");
    program::of(&released()?, &endpoints, &["consume", "all", "--count", "30"])?.exits(0)?;
    let bench = [
        "bench",
        "--endpoint",
        &endpoints,
        "--count",
        "3000",
        "--publishers",
        "8",
    ];
    program::of(&released()?, &endpoints, &bench)?.exits(0).map(drop)
}

async fn run_released_commands(cluster: &Cluster) -> Result<()> {
    let (old, follower) = (released()?, cluster.endpoint((cluster.leader().await? + 1) % 3));
    let run = |command: &str, code: i32, prints: &str| {
        let arguments: Vec<_> = command.split(' ').collect();
        let told = program::of(&old, &follower, &arguments)?.exits(code)?;
        ensure!(
            format!("{}{}", told.output, told.error).contains(prints),
            "{command}: {told:?}"
        );
        Ok(told)
    };
    run("cluster status", 0, "leader")?;
    run("queue declare jobs --max-deliveries 1 --lease 45s", 0, "jobs")?;
    run("queue declare jobs --lease 1s --json", 1, "QUEUE_CONFLICT")?;
    run("queue update jobs --max-length 500", 0, "jobs")?;
    run("exchange declare orders --kind topic", 0, "orders")?;
    run("bind orders jobs --key order.*", 0, "jobs")?;
    run(
        "publish --exchange orders --routing-key order.placed --body chairs --dedup-id a",
        0,
        "",
    )?;
    run("consume jobs --count 1 --exec false", 0, "")?;
    run("browse jobs --state dead --body", 0, "chairs")?;
    run("redrive jobs", 0, "1")?;
    let leased = run("lease jobs --json", 0, "chairs")?.json()?;
    let ack = format!("ack {}", leased[0]["token"].as_str().context("no token")?);
    run(&ack, 0, "")?;
    run(&ack, 1, "STALE_LEASE")?;
    run("trace --dedup-id a", 0, "acked")?;
    run("publish jobs --count 100", 0, "100")?;
    run("cluster transfer-leader", 0, "lead")?;
    run("consume jobs --count 100", 0, "")?;
    run("queue show jobs --json", 0, r#""acked":101"#)?;
    run("queue delete jobs", 0, "jobs").map(drop)
}

fn released() -> Result<PathBuf> {
    let path = std::env::var_os("QUORATE_BIN_OLD").context("QUORATE_BIN_OLD must name a released binary")?;
    Ok(path.into())
}

async fn is_refused_as_too_old(cluster: &Cluster, spare: usize, version: u32) -> Result<()> {
    let address = format!("127.0.0.1:{}", cluster.ports(spare).peer);
    let told = program::run(cluster, &["cluster", "add", &address])?.exits(1)?;
    assert!(
        told.error
            .contains(&format!("supports machine versions 1 to {version}")),
        "{told:?}"
    );
    assert_eq!(cluster.status(cluster.leader().await?).await?.members.len(), 3);
    Ok(())
}

/// Of the nodes that answer.
async fn versions(cluster: &Cluster) -> Vec<u32> {
    let mut versions = Vec::new();
    for node in 0..cluster.node_count() {
        versions.extend(cluster.details(node).await.map(|node| node.machine_version));
    }
    versions
}

async fn wait_for_version(cluster: &Cluster, version: u32) -> Result<()> {
    let everywhere = vec![version; cluster.node_count()];
    let reached = async || (versions(cluster).await == everywhere).then_some(());
    cluster.wait_until("the machine version", reached).await
}

/// Waits until a leader has said why the version stays.
async fn wait_for_log(cluster: &Cluster, node: &str, reason: &str) -> Result<()> {
    let says = |line: &str| {
        line.split("; ")
            .any(|part| part.contains(node) && part.contains(reason))
    };
    let logs =
        || (0..cluster.node_count()).filter_map(|node| fs::read_to_string(cluster.log_file(node)).ok());
    let logged = async || logs().any(|log| log.lines().any(says)).then_some(());
    cluster.wait_until(reason, logged).await
}
