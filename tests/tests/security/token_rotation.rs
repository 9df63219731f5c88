//! Clients that change their API token while they run.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_client::{Client, Reason};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::{program, raw};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use super::{reason, secured, user};
use crate::amqp::PATIENCE;
use crate::placements::settled;

/// The file that has the current token of `ann`.
struct TokenFile {
    root: Client,
    file: NamedTempFile,
    generation: u32,
}

impl TokenFile {
    async fn new(cluster: &Cluster, root: &Client) -> Result<Self> {
        user(cluster, root, "ann", [".*"; 3]).await?;
        let created = Self {
            root: root.clone(),
            file: NamedTempFile::new()?,
            generation: 0,
        };
        created.write().await?;
        Ok(created)
    }

    async fn write(&self) -> Result<()> {
        let name = format!("t{}", self.generation);
        let token = self.root.create_token("ann", &name, None).await?;
        Ok(std::fs::write(&self.file, format!("{token}\r\n"))?)
    }

    /// Writes the next token, and revokes the previous one.
    async fn rotate(&mut self) -> Result<()> {
        let previous = format!("t{}", self.generation);
        self.generation += 1;
        self.write().await?;
        self.root.revoke_token("ann", &previous).await?;
        Ok(())
    }
}

fn with_token<T>(token: &str, message: T) -> Result<tonic::Request<T>> {
    let mut request = tonic::Request::new(message);
    let header = format!("Bearer {token}").parse()?;
    request.metadata_mut().insert("authorization", header);
    Ok(request)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_end_of_one_token_leaves_the_streams_of_another_on_its_connection() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    root.declare_queue("jobs").send().await?;
    let old = root.create_token("root", "old", None).await?;
    let new = root.create_token("root", "new", None).await?;
    let mut broker = raw::broker(&cluster.nodes.endpoint(0)).await?;
    broker
        .publish(with_token(&old, raw::publish("jobs", "a"))?)
        .await?;
    let (frames, mut receiver) = tokio::sync::mpsc::channel(1);
    let sent = futures_util::stream::poll_fn(move |context| receiver.poll_recv(context));
    let stream = broker.publish_stream(with_token(&new, sent)?);
    let mut confirms = stream.await?.into_inner();

    root.revoke_token("root", "old").await?;
    // A connection closes within a second, and nothing shows that it will not.
    let early = timeout(Duration::from_secs(2), confirms.message()).await;
    assert!(early.is_err(), "{early:?}");
    let refused = broker.publish(with_token(&old, raw::publish("jobs", "b"))?).await;
    assert_eq!(refused.unwrap_err().code(), tonic::Code::Unauthenticated);
    let request_id = Some(v1::RequestId {
        client: 1,
        sequence: 1,
        oldest_unanswered: 1,
    });
    let publishes = vec![v1::PublishRequest {
        request_id,
        ..raw::publish("jobs", "c")
    }];
    frames.send(v1::PublishStreamRequest { publishes }).await?;
    let answer = confirms.message().await?.context("the stream has ended")?;
    assert!(
        matches!(
            answer.confirms[0].outcome,
            Some(v1::confirm::Outcome::Confirmed(_))
        ),
        "{answer:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_rotation_keeps_the_leases_and_the_order_of_publishes() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(3), 3).await?;
    root.cluster().create_placement("own", 1).await?;
    settled(&cluster.nodes).await?;
    root.declare_queue("unplaced").send().await?;
    root.declare_queue("placed").placement("own").send().await?;
    let mut token = TokenFile::new(&cluster.nodes, &root).await?;
    let builder = Client::builder().token_file(token.file.path());
    let ann = builder.endpoints(cluster.nodes.endpoints()).connect().await?;

    for queue in ["unplaced", "placed"] {
        let mut consumer = ann.consume(queue).lease(Duration::from_secs(600)).open().await?;
        let mut next = async || anyhow::Ok(timeout(PATIENCE, consumer.next()).await?.context("it ended")??);
        let publisher = ann.publisher(queue).start();
        for _ in 0..3 {
            publisher.send("held").await.await?;
            let held = next().await?;
            let publish = async {
                let mut confirms = Vec::new();
                for number in 0..100 {
                    confirms.push(publisher.send(number.to_string()).await);
                    tokio::task::yield_now().await;
                }
                futures_util::future::try_join_all(confirms).await
            };
            let (rotated, published) = tokio::join!(token.rotate(), publish);
            rotated.and(published.map_err(Into::into))?;
            publisher.send("100").await.await?;
            for number in 0..=100 {
                let delivery = next().await?;
                assert_eq!(delivery.body(), number.to_string().as_bytes(), "{queue}");
                assert!(!delivery.redelivered(), "{queue}: {number}");
                delivery.ack().await?;
            }
            held.ack().await?;
        }
    }
    token.rotate().await?;
    ann.publish("placed", "by a call").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_ends_if_its_token_has_no_successor() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    root.declare_queue("jobs").send().await?;
    let token = TokenFile::new(&cluster.nodes, &root).await?;
    let builder = Client::builder().token_file(token.file.path());
    let ann = builder.endpoints(cluster.nodes.endpoints()).connect().await?;
    let mut consumer = ann.consume("jobs").open().await?;
    root.revoke_token("ann", "t0").await?;
    let ended = timeout(PATIENCE, consumer.next()).await?;
    assert_eq!(reason(ended.context("no reason")?)?, Reason::LoginRefused);

    token.write().await?;
    ann.publish("jobs", "with the late token").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_callback_is_repeated_after_an_error_but_not_after_a_wrong_token() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let builder = Client::builder().endpoints(cluster.nodes.endpoints());

    let token = root.create_token("root", "late", None).await?;
    let has_failed = AtomicBool::new(false);
    let fails_once = move || {
        std::future::ready(match has_failed.swap(true, Ordering::Relaxed) {
            true => Ok(token.clone()),
            false => Err(io::Error::other("the vault is sealed")),
        })
    };
    builder.clone().token_callback(fails_once).connect().await?;

    let missing = builder.clone().token_file("no-such-token-file");
    let failed = missing.timeout(Duration::from_secs(2)).connect().await;
    let error = failed.err().context("it connected")?.to_string();
    assert!(error.contains("no-such-token-file"), "{error}");

    let calls = Arc::new(AtomicUsize::new(0));
    let counted = calls.clone();
    let always_wrong = move || {
        let number = counted.fetch_add(1, Ordering::Relaxed);
        std::future::ready(Ok(format!("qrt_wrong{number}")))
    };
    let refused = builder.token_callback(always_wrong).connect().await;
    assert_eq!(reason(refused)?, Reason::LoginRefused);
    // Finding the leader and connecting to it may each ask once.
    assert!(calls.load(Ordering::Relaxed) <= 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_follows_its_token_file() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    root.declare_queue("jobs").send().await?;
    let mut token = TokenFile::new(&cluster.nodes, &root).await?;
    let mut consume = tokio::process::Command::new(program::path()?)
        .arg("--token-file")
        .arg(token.file.path())
        .args(["consume", "jobs", "--json", "--count=2"])
        .env("QUORATE_ENDPOINT", cluster.nodes.endpoint(0))
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(consume.stdout.take().context("no output")?).lines();
    for body in ["before-rotation", "after-rotation"] {
        root.publish("jobs", body).await?;
        let line = timeout(PATIENCE, lines.next_line()).await??;
        assert!(line.as_ref().is_some_and(|line| line.contains(body)), "{line:?}");
        if token.generation == 0 {
            token.rotate().await?;
        }
    }
    assert!(timeout(PATIENCE, consume.wait()).await??.success());
    Ok(())
}
