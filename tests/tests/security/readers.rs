//! The name of a stream's reader belongs to its first user.

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::join_all;
use lapin::options::BasicConsumeOptions;
use quorate_amqp_client::Url;
use quorate_amqp_client::v1::types::definitions::Role;
use quorate_amqp_client::v1::types::primitives::Symbol;
use quorate_amqp_client::v1::{Connection, Refusal, Value, queue_address};
use quorate_client::{Client, Message, Reason, StreamItem, StreamReader, StreamStart};
use quorate_test_cluster::Cluster;
use quorate_tests::{faults, program};

use super::issuers::with_token;
use super::{PASSWORD, logged, permissions, reason, secured, user};
use crate::amqp::{AmqpCluster, declare, table, text};
use crate::placements::queue_moves::{create_targets, move_queue};
use crate::placements::settled;
use crate::provider::{AUDIENCE, HOUR, Provider};
use crate::upgrade::{HOLD, NEWEST, wait_for_version};

const READ: [&str; 3] = ["", "", "^orders$"];
const CONFIGURE: [&str; 3] = ["^orders$", "", "^orders$"];

/// With the stream `orders`, which has ten messages.
async fn with_stream(builder: quorate_test_cluster::Builder, count: usize) -> Result<(AmqpCluster, Client)> {
    let (cluster, root) = secured(builder, count).await?;
    let connection = cluster
        .connect(cluster.nodes.leader().await?, &format!("root:{PASSWORD}"), "%2f")
        .await?;
    let channel = connection.create_channel().await?;
    declare(&channel, "orders", table([("x-queue-type", text("stream"))])).await?;
    let messages = (0..10).map(|number| Message::new(number.to_string()));
    root.publish_all("orders", messages).await?;
    Ok((cluster, root))
}

async fn open(client: &Client, name: &str) -> quorate_client::Result<StreamReader> {
    client
        .read_stream("orders")
        .reader(name)
        .from(StreamStart::First)
        .open()
        .await
}

/// Reads and acks one message, and returns its offset once the name is free again.
async fn read_one(cluster: &Cluster, client: &Client, name: &str) -> Result<u64> {
    let mut reader = open(client, name).await?;
    let StreamItem::Message(message) = reader.next().await.context("the reader has ended")?? else {
        bail!("it has missed messages");
    };
    reader.ack(message.offset);
    reader.close().await?;
    wait_until_free(cluster, client).await?;
    Ok(message.offset)
}

async fn wait_until_free(cluster: &Cluster, client: &Client) -> Result<()> {
    let is_free = async || {
        let readers = client.stream_info("orders").await?.named_readers;
        ensure!(readers.iter().all(|reader| !reader.is_active), "{readers:?}");
        Ok(())
    };
    cluster.wait_until_ok("free names", is_free).await
}

async fn owner(root: &Client, name: &str) -> Result<Option<String>> {
    let mut readers = root.stream_info("orders").await?.named_readers.into_iter();
    Ok(readers
        .find(|reader| reader.name == name)
        .context("no such name")?
        .owner)
}

async fn cannot_reset_or_delete(client: &Client, name: &str) -> Result<()> {
    let reset = client.reset_reader("orders", name, StreamStart::Next).await;
    assert_eq!(reason(reset)?, Reason::AccessRefused);
    assert_eq!(
        reason(client.delete_reader("orders", name).await)?,
        Reason::AccessRefused
    );
    Ok(())
}

async fn cannot_use(client: &Client, name: &str) -> Result<()> {
    assert_eq!(reason(open(client, name).await)?, Reason::AccessRefused);
    cannot_reset_or_delete(client, name).await
}

/// The user `intern` and the name `billing`.
async fn cannot_claim_over_amqp(cluster: &AmqpCluster) -> Result<()> {
    let connection = cluster.connect(0, &format!("intern:{PASSWORD}"), "%2f").await?;
    let channel = connection.create_channel().await?;
    channel.basic_qos(1, Default::default()).await?;
    let arguments = table([("x-stream-reader", text("billing"))]);
    let consumer = channel.basic_consume(
        "orders".into(),
        "".into(),
        BasicConsumeOptions::default(),
        arguments,
    );
    let refused = consumer
        .await
        .err()
        .context("AMQP 0-9-1 has the name")?
        .to_string();
    ensure!(
        refused.contains("ACCESS_REFUSED") && refused.contains("does not own"),
        "{refused}"
    );

    let mut connection =
        Connection::open(&Url::new("127.0.0.1", cluster.ports[0], "intern", PASSWORD, "/")).await?;
    let property = (Symbol::from("x-stream-reader"), Value::String("billing".into()));
    let address = queue_address("orders");
    let attached = connection.attach(Role::Receiver, &address, |attach| {
        attach.properties = Some([property].into_iter().collect());
    });
    let refusal: Refusal = attached
        .await
        .err()
        .context("AMQP 1.0 has the name")?
        .downcast()?;
    assert_eq!(refusal.condition, "amqp:unauthorized-access");
    ensure!(refusal.text.contains("does not own"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_user_needs_the_permission_to_configure_and_a_reset_is_audited() -> Result<()> {
    let (cluster, root) = with_stream(Cluster::builder(1), 1).await?;
    let nodes = &cluster.nodes;
    let billing = user(nodes, &root, "billing", READ).await?;
    let intern = user(nodes, &root, "intern", READ).await?;
    let keeper = user(nodes, &root, "keeper", CONFIGURE).await?;

    // A stranger neither waits for an active name, nor gets a free one.
    let active = open(&billing, "billing").await?;
    cannot_use(&intern, "billing").await?;
    active.close().await?;
    assert_eq!(read_one(nodes, &billing, "billing").await?, 0);
    cannot_use(&intern, "billing").await?;
    cannot_claim_over_amqp(&cluster).await?;
    assert_eq!(read_one(nodes, &intern, "own").await?, 0);

    billing
        .reset_reader("orders", "billing", StreamStart::Offset(3))
        .await?;
    let name = "reader 'billing' of stream 'orders' in vhost '/'";
    logged(nodes, 0, &format!("reset {name} to offset 3 (former offset: 1)")).await?;
    keeper
        .reset_reader("orders", "billing", StreamStart::Offset(5))
        .await?;
    assert_eq!(read_one(nodes, &keeper, "billing").await?, 5);
    assert_eq!(read_one(nodes, &billing, "billing").await?, 6);

    // It holds another user's name only while it has the permission.
    let mut borrowed = open(&keeper, "billing").await?;
    root.set_permissions("keeper", "/", Some(permissions(READ)))
        .await?;
    let ended = loop {
        if let Err(error) = borrowed.next().await.context("it has ended without an error")? {
            break error;
        }
    };
    assert_eq!(ended.reason(), Some(Reason::AccessRefused));
    wait_until_free(nodes, &root).await?;

    // A later user of the same name is another user.
    root.delete_user("billing").await?;
    let later = user(nodes, &root, "billing", READ).await?;
    cannot_use(&later, "billing").await?;
    root.delete_reader("orders", "billing").await?;
    logged(nodes, 0, &format!("delete {name} (former offset: 7)")).await?;
    later
        .reset_reader("orders", "billing", StreamStart::Offset(7))
        .await?;
    cannot_use(&intern, "billing").await?;
    assert_eq!(read_one(nodes, &later, "billing").await?, 7);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_subject_of_a_provider_owns_a_name_with_each_of_its_tokens() -> Result<()> {
    let (cluster, root) = with_stream(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    let log_in = async |subject, valid_for| {
        let token = provider.token(subject, &format!("{AUDIENCE}.read:*/orders"), valid_for);
        with_token(&cluster, &token).await
    };
    for (valid_for, offset) in [(HOUR, 0), (2 * HOUR, 1)] {
        let ann = log_in("ann", valid_for).await?;
        assert_eq!(read_one(&cluster.nodes, &ann, "billing").await?, offset);
    }
    cannot_use(&log_in("bob", HOUR).await?, "billing").await?;
    cannot_use(&user(&cluster.nodes, &root, "ann", READ).await?, "billing").await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_first_users_gets_a_name() -> Result<()> {
    let (cluster, root) = with_stream(Cluster::builder(1), 1).await?;
    let ann = user(&cluster.nodes, &root, "ann", READ).await?;
    let bob = user(&cluster.nodes, &root, "bob", READ).await?;
    for round in 0..10 {
        let name = format!("reader-{round}");
        let opened = join_all([&ann, &bob].map(|client| open(client, &name))).await;
        let winner = owner(&root, &name).await?.context("no owner")?;
        for (user, opened) in ["ann", "bob"].into_iter().zip(opened) {
            match user == winner {
                true => ensure!(!opened?.is_waiting()),
                false => assert_eq!(first_refusal(opened).await?, Reason::AccessRefused),
            }
        }
    }
    Ok(())
}

/// The loser of a race may have begun to wait for the name.
async fn first_refusal(opened: quorate_client::Result<StreamReader>) -> Result<Reason> {
    match opened {
        Ok(mut reader) => reason(reader.next().await.context("it has ended without an error")?),
        refused => reason(refused),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_owner_stays_through_a_move_a_snapshot_and_a_backup() -> Result<()> {
    let (mut cluster, root) = with_stream(Cluster::builder(1), 1).await?;
    let nodes = &mut cluster.nodes;
    let billing = user(nodes, &root, "billing", READ).await?;
    let intern = user(nodes, &root, "intern", READ).await?;
    assert_eq!(read_one(nodes, &billing, "billing").await?, 0);
    create_targets(nodes).await?;
    move_queue(&root, "orders", "one").await?;
    cannot_use(&intern, "billing").await?;
    assert_eq!(read_one(nodes, &billing, "billing").await?, 1);

    let folder = tempfile::tempdir()?;
    let backup = folder.path().join("backup").display().to_string();
    program::run(
        nodes,
        &[
            "cluster",
            "backup",
            &backup,
            "--user",
            "root",
            "--password",
            PASSWORD,
        ],
    )?
    .exits(0)?;
    nodes.kill(0).await?;
    nodes.wipe(0)?;
    nodes.start_with(0, &["--restore", &backup]).await?;
    nodes.ready().await?;
    settled(nodes).await?;
    cannot_use(
        &super::login("intern")
            .endpoints(nodes.endpoints())
            .connect()
            .await?,
        "billing",
    )
    .await?;
    let billing = super::login("billing")
        .endpoints(nodes.endpoints())
        .connect()
        .await?;
    assert_eq!(read_one(nodes, &billing, "billing").await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_of_version_6_goes_to_its_active_reader_or_to_the_next() -> Result<()> {
    let (mut cluster, root) = with_stream(Cluster::builder(3).setting_of(2, HOLD, "6"), 3).await?;
    wait_for_version(&cluster.nodes, 6).await?;
    faults::lead(&cluster.nodes, &root, 0).await?;
    let billing = user(&cluster.nodes, &root, "billing", READ).await?;
    let intern = user(&cluster.nodes, &root, "intern", READ).await?;
    assert_eq!(read_one(&cluster.nodes, &billing, "away").await?, 0);
    billing
        .reset_reader("orders", "away", StreamStart::Offset(4))
        .await?;
    logged(&cluster.nodes, 0, "to offset 4 (former offset: 1)").await?;

    // It acks nothing, and its node keeps running.
    let connection = cluster.connect(0, &format!("billing:{PASSWORD}"), "%2f").await?;
    let channel = connection.create_channel().await?;
    channel.basic_qos(1, Default::default()).await?;
    let arguments = table([("x-stream-reader", text("billing"))]);
    let _active = channel
        .basic_consume(
            "orders".into(),
            "".into(),
            BasicConsumeOptions::default(),
            arguments,
        )
        .await?;
    assert_eq!(owner(&root, "billing").await?, None);

    cluster.nodes.set_setting(2, HOLD, NEWEST.to_string());
    cluster.nodes.restart(2).await?;
    wait_for_version(&cluster.nodes, NEWEST).await?;
    let has_owner = async || owner(&root, "billing").await?.context("no owner");
    assert_eq!(
        cluster.nodes.wait_until_ok("an owner", has_owner).await?,
        "billing"
    );
    connection.close(200, "done".into()).await?;
    cannot_use(&intern, "billing").await?;

    cannot_reset_or_delete(&intern, "away").await?;
    root.reset_reader("orders", "away", StreamStart::Offset(5))
        .await?;
    assert_eq!(read_one(&cluster.nodes, &billing, "away").await?, 5);
    cannot_use(&intern, "away").await
}
