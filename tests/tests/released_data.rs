//! The data directories and backups that each release wrote, in `tests/samples/format-*`, still open.
//!
//! The samples have delays, TTLs and schedules. So the nodes' clocks start one day after a sample was written, whatever the date.

mod clusters;
mod version_4;
mod version_5;
mod version_6;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use lapin::BasicProperties;
use lapin::options::BasicGetOptions;
use lapin::types::{AMQPValue, DecimalValue};
use quorate_test_cluster::{Builder, Cluster};
use quorate_tests::wrong_clock::{Clock, FILE_VARIABLE, WrongClock};
use quorate_tests::{alive, program};
use serde_json::Value;
use tempfile::TempDir;

use crate::amqp::{self, AmqpCluster, table, text};
use crate::placements;
use crate::upgrade::{NEWEST, wait_for_version};

/// Fields of the recorded answers that change with the log or with time.
const NOT_STORED: [&str; 4] = ["read_index", "in_per_second", "out_per_second", "drain_ms"];
const DAY_MS: i64 = 86_400_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_format_5_opens_with_every_message_and_setting() -> Result<()> {
    opens_whole("format-5").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_of_version_2_opens_with_its_users_and_amqp_messages() -> Result<()> {
    let (cluster, _sample) = opens_whole("format-6/sled").await?;
    serves_the_amqp_sample(&cluster, 3_600).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_is_raised_to_format_8_and_takes_bodies_of_every_size() -> Result<()> {
    let sample = Sample::named("format-6/sled")?;
    sample.unpack("data.tar.gz", 0)?;
    let mut cluster = AmqpCluster::of(sample.builder(), 1).await?;
    let identity = cluster.nodes.node_dir(0).join("IDENTITY");
    let has_format = |line: &str| fs::read_to_string(&identity).is_ok_and(|text| text.contains(line));
    // The first two stay in sled, and the third lies beside it.
    let bodies = [100, 10_000, 1_000_000].map(|len| "7".repeat(len));

    program::run(&cluster.nodes, &["queue", "declare", "sizes"])?.exits(0)?;
    let is_raised = async || has_format("format 8\n").then_some(());
    cluster.nodes.wait_until("format 8", is_raised).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for body in &bodies {
        amqp::publish(&channel, "sizes", body, table([])).await?;
    }

    cluster.nodes.restart(0).await?;
    cluster.nodes.ready().await?;
    let (_connection, channel) = cluster.channel(0).await?;
    for body in bodies {
        let got = channel.basic_get("sizes".into(), BasicGetOptions { no_ack: true });
        let data = got.await?.context("a message is missing")?.delivery.data;
        ensure!(
            data == body.as_bytes(),
            "the body of {} bytes differs",
            body.len()
        );
    }
    serves_the_amqp_sample(&cluster, 3_600).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segments_directory_of_version_2_opens_with_its_users_and_amqp_messages() -> Result<()> {
    let (cluster, _sample) = opens_whole("format-6/segments").await?;
    serves_the_amqp_sample(&cluster, 3_600).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_version_2_restores_with_its_users_and_amqp_messages() -> Result<()> {
    let (cluster, _sample) = restores_whole("format-6/sled").await?;
    serves_the_amqp_sample(&cluster, 3_600).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sled_directory_of_version_3_opens_with_its_shards_and_large_bodies() -> Result<()> {
    opens_with_version_3("format-7/sled").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_segments_directory_of_version_3_opens_with_its_shards_and_large_bodies() -> Result<()> {
    opens_with_version_3("format-7/segments").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_backup_of_version_3_restores_with_its_shards() -> Result<()> {
    let (cluster, _sample) = restores_whole("format-7/sled").await?;
    serves_the_sample_of_version_3(&cluster).await
}

async fn opens_with_version_3(name: &str) -> Result<()> {
    let (cluster, _sample) = opens_whole(name).await?;
    serves_the_directory_of_version_3(&cluster).await
}

/// A directory also has the large bodies and the journal, which a backup lacks.
async fn serves_the_directory_of_version_3(cluster: &AmqpCluster) -> Result<()> {
    let bodies = [10_000, 100_000].map(|len| "7".repeat(len));
    ensure!(
        consume(&cluster.nodes, "/", "sizes", 2)? == bodies,
        "the large bodies differ"
    );
    let trace = [
        "trace",
        "--dedup-id",
        "unroutable-snapshot",
        "--vhost",
        "snapshot",
    ];
    let told = program::run(&cluster.nodes, &trace)?.exits(0)?;
    ensure!(told.output.contains("eu.lost"), "the journal: {told:?}");
    serves_the_sample_of_version_3(cluster).await
}

/// A folder of `tests/samples`, and the directory and the clock of the nodes that open it.
struct Sample {
    source: PathBuf,
    answers: String,
    folder: TempDir,
    library: WrongClock,
    clock: Clock,
}

impl Sample {
    fn named(name: &str) -> Result<Self> {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples").join(name);
        let folder = tempfile::tempdir()?;
        let sample = Self {
            answers: fs::read_to_string(source.join("answers.tsv"))?,
            source,
            library: WrongClock::build()?,
            clock: Clock::create(&folder.path().join("clock"))?,
            folder,
        };
        sample.set_age(1)?;
        Ok(sample)
    }

    /// Sets the nodes' clocks to so many days after the sample's first message.
    fn set_age(&self, days: i64) -> Result<()> {
        let (_, rest) = self
            .answers
            .split_once(r#""published_at_ms":"#)
            .context("no message")?;
        let written_ms: i64 = rest.split([',', '}']).next().unwrap_or_default().parse()?;
        let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
        self.clock.set_wall(written_ms + days * DAY_MS - now_ms)
    }

    /// A cluster of one. Node 1 is for a standby.
    fn builder(&self) -> Builder {
        let builder = Cluster::builder(1).data_dir(self.folder.path());
        [0, 1].into_iter().fold(builder, |builder, node| {
            builder.env_of(node, "LD_PRELOAD", self.library.library()).env_of(
                node,
                FILE_VARIABLE,
                self.clock.path(),
            )
        })
    }

    fn unpack(&self, archive: &str, node: usize) -> Result<()> {
        self.unpack_as(archive, &format!("node-{node}")).map(drop)
    }

    fn unpack_as(&self, archive: &str, name: &str) -> Result<PathBuf> {
        let data = self.folder.path().join(name);
        fs::create_dir(&data)?;
        let mut tar = Command::new("tar");
        tar.arg("-xzf")
            .arg(self.source.join(archive))
            .arg("-C")
            .arg(&data);
        ensure!(tar.status()?.success(), "{tar:?} failed");
        Ok(data)
    }

    /// A backup with large bodies is compressed.
    fn backup(&self) -> Result<PathBuf> {
        let folder = match self.source.join("backup").exists() {
            true => self.source.clone(),
            false => self.unpack_as("backup.tar.gz", "backup")?,
        };
        Ok(folder.join("backup"))
    }
}

/// Starts a node on a copy of a sample's data directory.
async fn opens_whole(name: &str) -> Result<(AmqpCluster, Sample)> {
    let sample = Sample::named(name)?;
    sample.unpack("data.tar.gz", 0)?;
    let mut cluster = AmqpCluster::of(sample.builder(), 1).await?;
    holds_the_sample(&mut cluster.nodes, &sample).await?;
    Ok((cluster, sample))
}

async fn restores_whole(name: &str) -> Result<(AmqpCluster, Sample)> {
    let sample = Sample::named(name)?;
    let mut cluster = AmqpCluster::of(sample.builder(), 1).await?;
    let nodes = &mut cluster.nodes;
    nodes.kill(0).await?;
    nodes.wipe(0)?;
    let backup = sample.backup()?.display().to_string();
    nodes.start_with(0, &["--restore", &backup]).await?;
    holds_the_sample(nodes, &sample).await?;
    Ok((cluster, sample))
}

async fn holds_the_sample(cluster: &mut Cluster, sample: &Sample) -> Result<()> {
    wait_for_version(cluster, NEWEST).await?;
    placements::settled(cluster).await?;
    answers_as_recorded(cluster, &sample.answers).context("from the released data")?;

    program::run(cluster, &["cluster", "snapshot", &cluster.endpoint(0)])?.exits(0)?;
    cluster.restart(0).await?;
    serving(cluster, 0).await?;
    answers_as_recorded(cluster, &sample.answers).context("from a snapshot of the newest version")?;
    alive::serves(&cluster.client().await?).await
}

/// Waits for one node and its shards. `Cluster::ready` would also wait for a standby, which is never ready.
async fn serving(cluster: &Cluster, node: usize) -> Result<()> {
    let is_ready = async || {
        cluster
            .http(node, "/readyz")
            .await
            .ok()
            .filter(|(status, _)| *status == 200)
    };
    cluster.wait_until("the voter to be ready", is_ready).await?;
    placements::settled(cluster).await.map(drop)
}

/// Uses what `samples/format-7` adds: placed queues, default placements, schedules and policies.
async fn serves_the_sample_of_version_3(cluster: &AmqpCluster) -> Result<()> {
    for vhost in ["snapshot", "tail"] {
        let run = |command: &str, code: i32, prints: &str| {
            let arguments = Vec::from_iter(command.split(' ').chain(["--vhost", vhost, "--json"]));
            let told = program::run(&cluster.nodes, &arguments)?.exits(code)?;
            ensure!(
                told.output.contains(prints) || told.error.contains(prints),
                "{command}: {told:?}"
            );
            Ok(())
        };
        run("publish --exchange depot --group group-0 --body new", 0, "")?;
        let mut bodies = consume(&cluster.nodes, vhost, "parcels", 7)?;
        bodies.sort();
        let published = (0..6).map(|number| format!("{vhost} {number}"));
        assert_eq!(
            bodies,
            Vec::from_iter(["new".to_owned()].into_iter().chain(published))
        );
        run("queue show drained", 0, r#""acked":2,"bytes":0"#)?;

        run("queue declare new", 0, "")?;
        run("queue show new", 0, r#""placement":"parcels""#)?;
        run("queue show new", 0, r#""policy":"retries""#)?;
        run("cron run paused", 1, "QUEUE_FULL")?;
        assert_eq!(consume(&cluster.nodes, vhost, "limited", 1)?, ["paused"]);
        run("cron run leap", 0, "published")?;
        assert_eq!(consume(&cluster.nodes, vhost, "limited", 1)?, ["leap"]);
    }
    serves_the_amqp_sample(cluster, 3_653).await
}

/// The bodies of the next messages.
fn consume(cluster: &Cluster, vhost: &str, queue: &str, count: usize) -> Result<Vec<String>> {
    let command = format!("consume {queue} --vhost {vhost} --count {count} --idle-exit 60s");
    let told = program::run(cluster, &Vec::from_iter(command.split(' ')))?.exits(0)?;
    Ok(told.output.lines().map(str::to_owned).collect())
}

/// The parts of a sample that the command line does not show: passwords, dedup ids and typed properties.
async fn serves_the_amqp_sample(cluster: &AmqpCluster, ttl_days: u64) -> Result<()> {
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
        assert_eq!(
            take("jobs", "urgent").await?.properties,
            every_property(name, ttl_days)
        );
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

fn every_property(user: &str, ttl_days: u64) -> BasicProperties {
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
        .with_expiration((ttl_days * 86_400_000).to_string().into())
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
        let fields = value.as_object_mut().context("not an object")?;
        fields.retain(|name, _| !NOT_STORED.contains(&name.as_str()));
        // A restore skips offsets.
        if let Some(stream) = fields.get_mut("stream").and_then(Value::as_object_mut) {
            stream.remove("next_offset");
        }
        recorded.entry(command).or_default().push(value);
    }
    ensure!(recorded.len() > 10, "the sample is incomplete");
    for (command, expected) in recorded {
        let arguments: Vec<_> = command.split(' ').chain(["--json"]).collect();
        let mut printed = program::run(cluster, &arguments)?.exits(0)?.json()?;
        // A reader is told the offsets that a restore has skipped.
        printed.retain(|line| line.get("missed").is_none());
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

/// The samples have these times of the message with the highest priority. The oldest one was published just before it.
const TIMES_OF_THE_HEAD: [&str; 2] = ["oldest_ready_published_at_ms", "oldest_due_at_ms"];

/// Equal, but for fields that objects have gained, and for the [`TIMES_OF_THE_HEAD`].
fn includes(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => then.iter().all(|(key, then)| {
            now.get(key)
                .is_some_and(|now| match (now.as_u64(), then.as_u64()) {
                    (Some(now), Some(then)) if TIMES_OF_THE_HEAD.contains(&key.as_str()) => {
                        (then.saturating_sub(1_000)..=then).contains(&now)
                    }
                    _ => includes(now, then),
                })
        }),
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| includes(now, then))
        }
        _ => now == then,
    }
}
