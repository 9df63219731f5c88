//! AMQP 1.0 against real nodes, where the suites of `tests/interop` cannot reach. `security::amqp1` has the logins.

pub(crate) mod raw;
mod workers;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use quorate_amqp_client::Url;
use quorate_amqp_client::v1::types::performatives::Transfer;
use quorate_amqp_client::v1::{Connection, Delivery, Event, Link, Message, queue_address};
use quorate_client::{Client, ImportedMessage};
use quorate_tests::program;
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::raw::{
    AMQP, ATTACH, FLOW, FRAME_BYTES_MIN, NULL, Raw, SASL, SASL_INIT, TRANSFER, compound, frame, list, uint,
};
use crate::amqp::{AmqpCluster, PATIENCE};
use crate::placements::queue_moves::{TARGETS, create_targets, move_queue};
use crate::placements::{place, spread};

const QUEUE: &str = "orders";

#[tokio::test(flavor = "multi_thread")]
async fn credit_of_one_and_a_drain_reach_every_partition() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let client = place(&cluster.nodes, QUEUE, 3).await?;
    let (mut connection, link) = receiver(&cluster).await?;
    let ids = spread(&client, QUEUE, 12).await?;
    let shards = BTreeSet::from_iter(ids.iter().map(|id| id.split(':').next()));
    ensure!(shards.len() == 3, "{ids:?}");
    for taken in 1..=12 {
        connection.flow(link, 1, false);
        let id = next_delivery(&mut connection).await?.id;
        assert_eq!(counts(&client).await?, [12 - taken, 1, taken - 1]);
        accept(&cluster, &mut connection, id, taken).await?;
    }

    // The credit waits in an empty queue, and the message may come to any partition.
    for number in 0..12 {
        connection.flow(link, 1, false);
        connection.flush().await?;
        let message = quorate_client::Message::new("x").group(format!("group-{number}"));
        client.publish(QUEUE, message).await?;
        let id = next_delivery(&mut connection).await?.id;
        accept(&cluster, &mut connection, id, 13 + number).await?;
    }

    spread(&client, QUEUE, 12).await?;
    assert_eq!(drain(&mut connection, link, 5).await?, 5);
    assert_eq!(counts(&client).await?, [7, 5, 24]);
    assert_eq!(drain(&mut connection, link, 100).await?, 7);
    assert_eq!(drain(&mut connection, link, 1).await?, 0);
    // A drain leaves no credit in any partition.
    spread(&client, QUEUE, 12).await?;
    assert_eq!(counts(&client).await?, [12, 12, 24]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_keeps_the_credit_and_the_deliveries_of_a_link() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let client = create_targets(&cluster.nodes).await?;
    client.declare_queue(QUEUE).send().await?;
    let (mut connection, link) = receiver(&cluster).await?;
    connection.flow(link, 5, false);
    client.publish(QUEUE, "before").await?;
    let first = next_delivery(&mut connection).await?.id;
    for to in TARGETS {
        move_queue(&client, QUEUE, to).await?;
        client.publish(QUEUE, to).await?;
        let body = next_delivery(&mut connection).await?.body();
        assert_eq!(body.as_deref(), Some(to.as_bytes()));
    }
    spread(&client, QUEUE, 3).await?;
    let last = next_delivery(&mut connection).await?.id;
    assert_eq!(counts(&client).await?, [2, 5, 0]);
    connection.accept(first..=last);
    assert_eq!(drain(&mut connection, link, 10).await?, 2);
    wait_for_acks(&cluster, 5).await?;
    assert_eq!(client.describe_queue(QUEUE).await?.counts.redelivered, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_window_of_one_passes_a_message_frame_by_frame() -> Result<()> {
    let (cluster, client) = with_queue().await?;
    let body = String::from_iter((0..1_000).map(|number| format!("{number},")));
    client
        .publish(QUEUE, quorate_client::Message::new(body.clone()))
        .await?;
    let (mut raw, _) = Raw::greet(socket(&cluster).await?).await?;
    assert_eq!(raw.log_in("ANONYMOUS", "").await?, 0);
    raw.begin(FRAME_BYTES_MIN, 1).await?;
    raw.attach(true, &queue_address(QUEUE), NULL).await?;
    let mut message = Vec::new();
    while !message.ends_with(body.as_bytes()) {
        raw.grant(1, 1).await?;
        let payload = raw.expect(TRANSFER).await?.payload;
        assert!(payload.len() < FRAME_BYTES_MIN as usize);
        message.extend(payload);
        // A transfer beyond the window would precede the answer.
        raw.echo().await?;
        raw.expect(FLOW).await?;
    }
    wait_for_acks(&cluster, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn dispositions_are_read_while_a_disk_alarm_blocks_publishes() -> Result<()> {
    let (mut cluster, client) = with_queue().await?;
    spread(&client, QUEUE, 2).await?;
    cluster.nodes.set_setting(0, "disk-free-min", "1000000GiB");
    cluster.nodes.restart(0).await?;
    cluster.nodes.leader().await?;
    let client = cluster.nodes.client().await?;
    client.declare_queue("probe").send().await?;
    let is_refused = async || client.publish("probe", "x").await.err();
    cluster.nodes.wait_until("the alarm", is_refused).await?;

    let (mut connection, link) = receiver(&cluster).await?;
    let sender = connection.attach_sender(&queue_address(QUEUE)).await?;
    // It has no credit, and stands for a transfer that was under way when the alarm began.
    connection.send_performative(&first_transfer(sender, false), b"\0\x53\x75\xa0\x01x");
    for acked in 1..=2 {
        connection.flow(link, 1, false);
        let id = next_delivery(&mut connection).await?.id;
        accept(&cluster, &mut connection, id, acked).await?;
    }
    assert_eq!(connection.credit(sender), 0);
    assert_eq!(counts(&client).await?, [0, 0, 2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_frame_closes_only_its_connection() -> Result<()> {
    let (cluster, _) = with_queue().await?;
    let (mut other, link) = receiver(&cluster).await?;
    for (what, bytes, _) in malformed(SASL, SASL_INIT) {
        let (mut raw, _) = Raw::greet(socket(&cluster).await?).await?;
        raw.send(&bytes).await?;
        raw.expect_end_of_input().await.context(what)?;
    }
    let unattached = frame(AMQP, &list(TRANSFER, &[&uint(7), &uint(0)]));
    let unattached = ("an unknown handle", unattached, "amqp:session:unattached-handle");
    for (what, bytes, condition) in malformed(AMQP, ATTACH).into_iter().chain([unattached]) {
        let mut raw = Raw::open(socket(&cluster).await?, "guest", "guest").await?;
        raw.send(&bytes).await?;
        raw.expect_close(condition).await.context(what)?;
        raw.expect_end_of_input().await.context(what)?;
    }
    let sender = other.attach_sender(&queue_address(QUEUE)).await?;
    other.send(sender, &Message::new(b"x"));
    other.flow(link, 1, false);
    next_delivery(&mut other).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_message_is_delivered_as_it_was_and_is_readable() -> Result<()> {
    let (cluster, client) = with_queue().await?;
    let annotations = b"\0\x53\x72\xc1\x15\x02\xa3\x10x-delivery-count\x55\x03";
    // A subject, and a string as the body.
    let bare = b"\0\x53\x73\xc0\x0c\x04\x40\x40\x40\xa1\x06placed\0\x53\x77\xa1\x02hi";
    let mut message = ImportedMessage::default();
    (message.exchange, message.has_delivery_count) = ("shop".to_owned(), true);
    message.amqp1_sections = [&annotations[..], bare].concat().into();
    client.import_messages(QUEUE, vec![message]).await?;

    let shown = program::run(&cluster.nodes, &["browse", QUEUE, "--body", "--json"])?
        .exits(0)?
        .json()?;
    assert_eq!(shown[0]["amqp1_properties"]["subject"], "placed");
    assert_eq!(shown[0]["amqp1_text"], "hi");

    let (mut connection, link) = receiver(&cluster).await?;
    connection.flow(link, 1, false);
    let delivery = next_delivery(&mut connection).await?;
    assert!(delivery.sections.ends_with(bare));
    assert_eq!(delivery.annotation("x-exchange"), Some("shop".into()));
    assert_eq!(delivery.annotation("x-delivery-count"), None);
    Ok(())
}

/// Malformed frames of this type and performative, each with its description and with its error condition after a login.
#[rustfmt::skip]
fn malformed(kind: u8, descriptor: u8) -> [(&'static str, Vec<u8>, &'static str); 10] {
    const FRAMING: &str = "amqp:connection:framing-error";
    const DECODING: &str = "amqp:decode-error";
    let described = |value: &[u8]| frame(kind, &[&[0, 0x53, descriptor], value].concat());
    let nested = (0..1_000).fold(NULL.to_vec(), |inner, _| compound(0xd0, &[&inner]));
    [
        ("a size below the header's", vec![0, 0, 0, 4, 2, kind, 0, 0], FRAMING),
        ("a size of 4 GiB", vec![255, 255, 255, 255, 2, kind, 0, 0], FRAMING),
        ("a body outside the frame", vec![0, 0, 0, 8, 3, kind, 0, 0], FRAMING),
        ("the other type", frame(1 - kind, &list(descriptor, &[])), FRAMING),
        ("an unknown performative", frame(kind, &list(0x7f, &[])), DECODING),
        ("an unknown format code", described(&[0x1f]), DECODING),
        ("a missing field", described(&[0x45]), DECODING),
        ("a list longer than the frame", described(b"\xd0\xff\xff\xff\xff\0\0\0\x01\x40"), DECODING),
        ("an array of 4 billion nulls", described(&compound(0xd0, &[b"\xf0\0\0\0\x05\xff\xff\xff\xff\x40"])), DECODING),
        ("deep nesting", described(&nested), DECODING),
    ]
}

/// The first transfer of a connection, for [`Connection::send_performative`].
pub(crate) fn first_transfer(link: Link, more: bool) -> Transfer {
    Transfer {
        handle: link.0.into(),
        delivery_id: Some(0),
        delivery_tag: Some(vec![0].into()),
        message_format: Some(0),
        settled: Some(false),
        more,
        rcv_settle_mode: None,
        state: None,
        resume: false,
        aborted: false,
        batchable: false,
    }
}

/// The end of a link or of the connection is a [`Refusal`].
pub(crate) async fn next_event(connection: &mut Connection) -> Result<Event> {
    match timeout(PATIENCE, connection.next_event()).await?? {
        Event::Detached { error, .. } | Event::Closed(error) => bail!(error.unwrap_or_default()),
        event => Ok(event),
    }
}

pub(crate) async fn next_delivery(connection: &mut Connection) -> Result<Delivery> {
    loop {
        if let Event::Delivery(delivery) = next_event(connection).await? {
            return Ok(delivery);
        }
    }
}

/// Returns the number of deliveries before the flow that ends the drain.
async fn drain(connection: &mut Connection, link: Link, credit: u32) -> Result<u32> {
    connection.flow(link, credit, true);
    let mut deliveries = 0;
    loop {
        match next_event(connection).await? {
            Event::Delivery(_) => deliveries += 1,
            Event::Flow {
                credit: 0,
                drain: true,
                ..
            } => return Ok(deliveries),
            other => bail!("{other:?} during a drain"),
        }
    }
}

/// Accepts a delivery, and waits until the queue has this many acks.
async fn accept(cluster: &AmqpCluster, connection: &mut Connection, id: u32, acked: u64) -> Result<()> {
    connection.accept(id..=id);
    connection.flush().await?;
    wait_for_acks(cluster, acked).await
}

async fn wait_for_acks(cluster: &AmqpCluster, acked: u64) -> Result<()> {
    let client = cluster.nodes.client().await?;
    let are_counted = async || {
        let counts = client.describe_queue(QUEUE).await?.counts;
        ensure!(counts.acked == acked, "{counts:?}");
        Ok(())
    };
    cluster.nodes.wait_until_ok("the acks", are_counted).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_source_may_have_a_timestamp_as_a_key() -> Result<()> {
    const MAP: u8 = 0xd1;
    const MODIFIED: u8 = 0x27;
    let cluster = AmqpCluster::start(1).await?;
    let mut raw = Raw::open(socket(&cluster).await?, "guest", "guest").await?;
    let by_time = compound(MAP, &[b"\x83\0\0\0\0\0\0\0\x01", b"\xa1\x01v"]);
    let fields = compound(MAP, &[b"\xa3\x01k", &by_time]);
    let outcome = list(MODIFIED, &[NULL, NULL, &fields]);
    // The properties of a dynamic node, the filters, and the default outcome.
    for (place, value) in [(5, &fields), (7, &fields), (8, &outcome)] {
        let mut source = vec![NULL; place];
        source.push(value);
        raw.attach_with_source(place.try_into()?, &source).await?;
    }
    Ok(())
}

/// The ready, the leased and the acked messages.
async fn counts(client: &Client) -> Result<[u64; 3]> {
    let counts = client.describe_queue(QUEUE).await?.counts;
    Ok([counts.ready, counts.leased, counts.acked])
}

async fn with_queue() -> Result<(AmqpCluster, Client)> {
    let cluster = AmqpCluster::start(1).await?;
    let client = cluster.nodes.client().await?;
    client.declare_queue(QUEUE).send().await?;
    Ok((cluster, client))
}

async fn receiver(cluster: &AmqpCluster) -> Result<(Connection, Link)> {
    let mut connection = connect(cluster).await?;
    let link = connection.attach_receiver(&queue_address(QUEUE)).await?;
    Ok((connection, link))
}

async fn connect(cluster: &AmqpCluster) -> Result<Connection> {
    Connection::open(&Url::new("127.0.0.1", cluster.ports[0], "guest", "guest", "/")).await
}

pub(crate) async fn socket(cluster: &AmqpCluster) -> Result<TcpStream> {
    Ok(TcpStream::connect(("127.0.0.1", cluster.ports[0])).await?)
}
