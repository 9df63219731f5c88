//! The things that a client can create or hold. A new one needs a row here.

use std::convert::Infallible;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, basic, channel, tx};
use anyhow::{Result, bail, ensure};
use quorate_amqp_client::v1::types::messaging::{DeliveryState, Modified};
use quorate_amqp_client::{Connection, Url, v1};
use quorate_client::schedule::Schedule;
use quorate_client::{
    Binding, Client, Destination, ExchangeKind, HeaderMatch, IssuerSettings, Message, Permissions, Policy,
    Role, StreamStart, Target, TopicPermissions,
};
use serde_json::json;
use tokio::io::AsyncReadExt as _;
use tokio::task::JoinSet;

use super::{Held, Row, Scene, VHOST};
use crate::amqp::{table, text};
use crate::amqp1::next_delivery;

/// An ordinary queue that every row has.
pub(super) const QUEUE: &str = "jobs";
const STREAM: &str = "events";
const EXCHANGE: &str = "news";
/// The messages of one publish.
const BATCH: usize = 2_000;
/// The lease calls that are sent together.
const WAITS: usize = 500;
const DAY: Duration = Duration::from_hours(24);

/// A row whose things are made by a function of the same name.
macro_rules! row {
    ($make:ident, $count:expr, $at_a_time:expr, $reaches_limit:expr, $limits:expr) => {
        Row {
            name: stringify!($make),
            limits: &$limits,
            count: $count,
            at_a_time: $at_a_time,
            reaches_limit: $reaches_limit,
            make: |scene, number| Box::pin(async move { Ok(Box::new($make(scene, number).await?) as Held) }),
        }
    };
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    // Things, their count, how many are made at a time, whether that is a limit of the cluster or the node, and the limits.
    row!(idle_queues, 99_990, 256, true, ["Queues"]),
    row!(queues_with_weights, 20_000, 16, false, ["Groups with a weight"]),
    row!(tiny_histories, 5_000, 64, false, []),
    row!(tiny_streams, 1_000, 16, false, []),
    row!(exchanges, 9_900, 256, true, ["Exchanges"]),
    row!(bindings, 100_000, 256, true, ["Bindings of all"]),
    row!(bindings_with_headers, 100_000, 16, true, ["Headers in one binding"]),
    row!(schedules, 100_000, 256, true, ["Schedules of all"]),
    row!(batches_of_tiny_messages, 1_000, 2, false, []),
    row!(batches_in_rate_limited_groups, 500, 2, false, ["Empty groups"]),
    row!(batches_of_replacements, 500, 2, false, []),
    row!(batches_of_cancels, 500, 2, false, []),
    row!(batches_that_stay_leased, 500, 1, false, ["Prefetch of a", "Prefetch over", "Leased messages of a consumer", "Leased messages of a channel", "Leased messages of a line"]),
    row!(messages_with_annotations, 500, 2, false, ["Annotations that"]),
    row!(clients_that_have_left, 100_000, 256, false, ["Remembered client ids", "Outcomes that"]),
    row!(sets_of_waiting_leases, 100_000 / WAITS, 1, true, ["Waiting `Lease` calls", "Concurrent calls"]),
    row!(idle_consumers, 100_000, 128, true, ["Sessions in the", "Consumers on one queue"]),
    row!(idle_readers, 100_000, 128, true, ["Readers on one node"]),
    row!(readers_with_filters, 10_000, 16, true, ["Values of a reader's"]),
    row!(stored_offsets, 10_000, 256, true, ["Stored offsets"]),
    row!(named_readers, 10_000, 64, false, []),
    row!(slow_readers, 10_000, 32, true, []),
    row!(links_that_never_settle, 40, 4, false, ["Unsettled deliveries of a stream"]),
    row!(idle_connections, 10_000, 64, false, ["Client connections", "HTTP connections"]),
    row!(connections_full_of_channels, 500, 2, false, ["Open channels"]),
    row!(connections_full_of_consumers, 100, 2, false, ["Consumers of a connection"]),
    row!(connections_full_of_links, 100, 4, false, ["Links of a connection", "Deferral tokens"]),
    row!(open_transactions, 20, 2, false, ["Messages and settlements of a transaction"]),
    row!(websockets_full_of_subscriptions, 200, 8, false, ["Subscriptions of a WebSocket"]),
    row!(line_connections_full_of_subscriptions, 200, 2, false, ["Subscriptions of a line"]),
    row!(redis_connections_full_of_subscriptions, 200, 2, false, ["Pub/sub subscriptions"]),
    row!(policies, 10_000, 64, true, ["Policies"]),
    row!(users_with_permissions, 9_990, 64, true, ["Users", "Pairs of a user", "Topic permissions"]),
    row!(api_tokens, 5_000, 64, true, ["API tokens,"]),
    row!(global_parameters, 990, 16, true, ["Global parameters"]),
    row!(issuers_full_of_mappings, 16, 16, true, ["[Issuers]"]),
    row!(vhosts, 990, 64, true, ["Vhosts"]),
    row!(placements, 16, 1, false, ["Partitions of a placement", "Replicas that new"]),
];

// ---------------------------------------------------------------- definitions

async fn idle_queues(scene: &Scene, number: usize) -> Result<()> {
    scene
        .client
        .declare_queue(format!("idle.{number}"))
        .send()
        .await?;
    Ok(())
}

async fn queues_with_weights(scene: &Scene, number: usize) -> Result<()> {
    let weights = (0..1_000).map(|group| (format!("tenant-{group}"), 2));
    let declare = scene.client.declare_queue(format!("weighted.{number}"));
    declare.group_weights(weights).send().await?;
    Ok(())
}

async fn exchanges(scene: &Scene, number: usize) -> Result<()> {
    let declare = scene
        .client
        .declare_exchange(format!("topic.{number}"), ExchangeKind::Topic);
    declare.send().await?;
    Ok(())
}

async fn bindings(scene: &Scene, number: usize) -> Result<()> {
    let binding = Binding::new(EXCHANGE, Destination::queue(QUEUE)).routing_key(format!("orders.{number}.*"));
    bind(scene, number, ExchangeKind::Topic, binding).await
}

async fn bindings_with_headers(scene: &Scene, number: usize) -> Result<()> {
    let headers = (0..64).fold(HeaderMatch::all(), |all, header| {
        all.header(format!("h{header}"), format!("{number:500}"))
    });
    let binding = Binding::new(EXCHANGE, Destination::queue(QUEUE)).headers(headers);
    bind(scene, number, ExchangeKind::Headers, binding).await
}

async fn bind(scene: &Scene, number: usize, kind: ExchangeKind, binding: Binding) -> Result<()> {
    if number == 0 {
        scene.client.declare_exchange(EXCHANGE, kind).send().await?;
    }
    scene.client.bind(binding).await?;
    Ok(())
}

async fn schedules(scene: &Scene, number: usize) -> Result<()> {
    let schedule = Schedule::new(format!("daily.{number}"), QUEUE, "x").every(DAY);
    scene.client.set_schedule(schedule).await?;
    Ok(())
}

async fn policies(scene: &Scene, number: usize) -> Result<()> {
    let policy = Policy::new(
        format!("limit.{number}"),
        format!("^tenant-{number}\\."),
        r#"{"max-length":10}"#,
    );
    scene.client.set_policy(policy).await?;
    Ok(())
}

async fn users_with_permissions(scene: &Scene, number: usize) -> Result<()> {
    let (client, user, own) = (&scene.other, format!("user.{number}"), || {
        format!("^tenant-{number}\\.")
    });
    client.add_user(&user, None, Role::User).await?;
    let (configure, write, read) = (own(), own(), own());
    client
        .set_permissions(
            &user,
            VHOST,
            Some(Permissions {
                configure,
                write,
                read,
            }),
        )
        .await?;
    let topics = TopicPermissions {
        write: own(),
        read: own(),
    };
    client
        .set_topic_permissions(&user, VHOST, EXCHANGE, Some(topics))
        .await?;
    Ok(())
}

async fn api_tokens(scene: &Scene, number: usize) -> Result<()> {
    if number == 0 {
        scene.other.add_user("robot", None, Role::User).await?;
    }
    scene
        .other
        .create_token("robot", &format!("token.{number}"), None)
        .await?;
    Ok(())
}

async fn global_parameters(scene: &Scene, number: usize) -> Result<()> {
    let request = format!(
        "PUT /api/global-parameters/p{number}\nContent-Type: application/json\nAuthorization: Basic Z3Vlc3Q6Z3Vlc3Q="
    );
    let answer = scene
        .nodes
        .http(0, &request, json!({ "value": "x".repeat(4_000) }).to_string())
        .await?;
    ensure!(answer.status == 201, "{}", answer.json);
    Ok(())
}

async fn issuers_full_of_mappings(scene: &Scene, number: usize) -> Result<()> {
    let (client, name, user) = (
        &scene.other,
        format!("issuer-{number}"),
        format!("mapped.{number}"),
    );
    let key = rcgen::generate_simple_self_signed([name.clone()])?.cert.pem();
    let mut settings = IssuerSettings::default();
    settings.keys.insert("key".to_owned(), key);
    settings.audience = "quorate".to_owned();
    client.set_issuer(&name, settings, false).await?;
    client.add_user(&user, None, Role::User).await?;
    for subject in 0..if number < super::FEW { 10 } else { 1_000 } {
        client
            .map_issuer_claim(&name, "sub", &subject.to_string(), Some(&user))
            .await?;
    }
    Ok(())
}

async fn vhosts(scene: &Scene, number: usize) -> Result<()> {
    scene.other.declare_vhost(format!("tenant.{number}")).await?;
    Ok(())
}

async fn placements(scene: &Scene, number: usize) -> Result<()> {
    let (client, name) = (&scene.client, format!("placed-{number}"));
    client.cluster().create_placement(&name, 1).await?;
    client.declare_queue(&name).placement(&name).send().await?;
    client.publish_all(&name, tiny(BATCH)).await?;
    Ok(())
}

// ------------------------------------------------------------------- messages

fn tiny(count: usize) -> impl Iterator<Item = Message> {
    (0..count).map(|_| Message::new("tiny"))
}

async fn tiny_histories(scene: &Scene, number: usize) -> Result<()> {
    let (client, name) = (&scene.client, format!("kept.{number}"));
    client
        .declare_queue(&name)
        .keep_acked(DAY)
        .keep_bytes(1 << 30)
        .send()
        .await?;
    client.publish_all(&name, tiny(20)).await?;
    let deliveries = client.lease(&name).max(20).send().await?;
    futures_util::future::try_join_all(deliveries.into_iter().map(quorate_client::Delivery::ack)).await?;
    Ok(())
}

/// A consumer of AMQP 1.0 returns each tiny message with nearly the largest annotations.
async fn messages_with_annotations(scene: &Scene, number: usize) -> Result<()> {
    const COUNT: u32 = 100;
    let queue = format!("annotated.{number}");
    scene.client.declare_queue(&queue).send().await?;
    scene.client.publish_all(&queue, tiny(COUNT as usize)).await?;
    let mut connection = v1::Connection::open(&url(scene)).await?;
    let link = connection.attach_receiver(&v1::queue_address(&queue)).await?;
    connection.flow(link, COUNT, false);
    for _ in 0..COUNT {
        let id = next_delivery(&mut connection).await?.id;
        let annotations = (0..64).map(|entry| (format!("x-opt-{entry}").into(), format!("{id:200}").into()));
        let modified = Modified {
            delivery_failed: None,
            undeliverable_here: None,
            message_annotations: Some(annotations.collect()),
        };
        connection.settle(id..=id, DeliveryState::Modified(modified));
    }
    ensure!(connection.close().await, "the node did not answer the close");
    Ok(())
}

/// Each stays smaller than a block. The last one fills all of them through an exchange.
async fn tiny_streams(scene: &Scene, number: usize) -> Result<()> {
    let (client, name) = (&scene.client, format!("inbox.{number}"));
    client.declare_queue(&name).queue_type("stream").send().await?;
    bind(
        scene,
        number,
        ExchangeKind::Fanout,
        Binding::new(EXCHANGE, Destination::queue(name)),
    )
    .await?;
    for _ in 0..if number == 999 { 300 } else { 0 } {
        client.publish_all(Target::exchange(EXCHANGE), tiny(20)).await?;
    }
    Ok(())
}

async fn batches_of_tiny_messages(scene: &Scene, _: usize) -> Result<()> {
    scene.client.publish_all(QUEUE, tiny(BATCH)).await?;
    Ok(())
}

/// Each batch has the ids of an earlier one, once there are 100,000.
async fn batches_of_replacements(scene: &Scene, number: usize) -> Result<()> {
    let client = &scene.client;
    client
        .declare_queue("latest")
        .dedup_mode("replace")
        .send()
        .await?;
    let ids = (number % 50 * BATCH..).map(|id| format!("article-{id}"));
    let messages = tiny(BATCH)
        .zip(ids)
        .map(|(message, id)| message.dedup_id(id).delay(DAY));
    client.publish_all("latest", messages).await?;
    Ok(())
}

/// Each cancel has a new key, which the queue remembers.
async fn batches_of_cancels(scene: &Scene, number: usize) -> Result<()> {
    let client = &scene.client;
    client
        .declare_queue("cancelled")
        .dedup_mode("replace")
        .send()
        .await?;
    let ids = (number * BATCH..).map(|id| format!("{id:0255}"));
    let cancels =
        (tiny(BATCH).zip(ids)).map(|(message, id)| message.dedup_id(id).header("x-dedup-cancel", "true"));
    client.publish_all("cancelled", cancels).await?;
    Ok(())
}

/// Each message leaves a group whose bucket refills for a day.
async fn batches_in_rate_limited_groups(scene: &Scene, number: usize) -> Result<()> {
    let client = &scene.client;
    client
        .declare_queue("limited")
        .group_rate_limit("1/d")
        .send()
        .await?;
    let messages = tiny(BATCH)
        .zip(number * BATCH..)
        .map(|(message, group)| message.group(group.to_string()));
    client.publish_all("limited", messages).await?;
    for _ in 0..BATCH / 1_000 {
        let deliveries = client.lease("limited").max(1_000).send().await?;
        futures_util::future::try_join_all(deliveries.into_iter().map(quorate_client::Delivery::ack)).await?;
    }
    Ok(())
}

/// The first also starts a consumer without a prefetch, which reads and never acks.
async fn batches_that_stay_leased(scene: &Scene, number: usize) -> Result<JoinSet<Result<()>>> {
    let mut worker = JoinSet::new();
    if number == 0 {
        let mut connection = amqp(scene).await?;
        connection.call(consume(QUEUE, "worker")).await?;
        worker.spawn(async move { connection.reply().await.map(drop) });
    }
    batches_of_tiny_messages(scene, number).await?;
    Ok(worker)
}

/// Each request has a client id of its own, whose outcome the broker remembers.
async fn clients_that_have_left(scene: &Scene, number: usize) -> Result<()> {
    let request_id = Some(quorate_proto::v1::RequestId {
        client: number as u64 + 1,
        sequence: 1,
        oldest_unanswered: 1,
    });
    let resume = quorate_proto::v1::PauseQueueRequest {
        request_id,
        name: "through".to_owned(),
        paused: false,
    };
    scene.raw.clone().pause_queue(resume).await?;
    Ok(())
}

// ------------------------------------------------------ what connections hold

async fn sets_of_waiting_leases(scene: &Scene, number: usize) -> Result<JoinSet<Result<()>>> {
    let mut waits = JoinSet::new();
    let client = Client::builder()
        .endpoints(scene.cluster().endpoints())
        .vhost(VHOST)
        .connect()
        .await?;
    for _ in 0..WAITS {
        let client = client.clone();
        waits.spawn(async move {
            loop {
                client.lease(QUEUE).wait(Duration::from_mins(1)).send().await?;
            }
        });
    }
    let are_waiting = async || {
        let (_, metrics) = scene.cluster().http(0, "/metrics").await.ok()?;
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_waiting_leases "))?;
        (count.parse::<usize>().ok()? >= (number + 1) * WAITS).then_some(())
    };
    tokio::select! {
        Some(ended) = waits.join_next() => ended??,
        waiting = scene.cluster().wait_until("the calls to wait", are_waiting) => waiting?,
    }
    Ok(waits)
}

/// Declares the queue for this number, which has 10,000 consumers or readers.
async fn one_of_ten(client: &Client, number: usize, queue_type: &str) -> Result<String> {
    for queue in 0..if number == 0 { 10 } else { 0 } {
        client
            .declare_queue(queue.to_string())
            .queue_type(queue_type)
            .send()
            .await?;
    }
    Ok((number % 10).to_string())
}

async fn idle_consumers(scene: &Scene, number: usize) -> Result<impl Sized + use<>> {
    let queue = one_of_ten(&scene.client, number, "classic").await?;
    Ok(scene.client.consume(queue).open().await?)
}

async fn idle_readers(scene: &Scene, number: usize) -> Result<impl Sized + use<>> {
    let stream = one_of_ten(&scene.client, number, "stream").await?;
    Ok(scene.client.read_stream(stream).open().await?)
}

/// Each stream gets the most that it may have, with the longest names.
async fn stored_offsets(scene: &Scene, number: usize) -> Result<()> {
    let client = &scene.client;
    for stream in 0..if number == 0 { 10 } else { 0 } {
        client
            .declare_queue(stream.to_string())
            .queue_type("stream")
            .send()
            .await?;
    }
    let (stream, name) = ((number % 10).to_string(), format!("{number:0255}"));
    client.reset_reader(stream, name, StreamStart::First).await?;
    Ok(())
}

/// Two share each name, so one of them waits.
async fn named_readers(scene: &Scene, number: usize) -> Result<impl Sized + use<>> {
    let stream = one_of_ten(&scene.client, number, "stream").await?;
    let name = format!("reader-{}", number / 20);
    Ok(scene.client.read_stream(stream).reader(name).open().await?)
}

async fn readers_with_filters(scene: &Scene, _: usize) -> Result<impl Sized + use<>> {
    scene
        .client
        .declare_queue(STREAM)
        .queue_type("stream")
        .send()
        .await?;
    let values = (0..1_024).map(|value| format!("{value:064}"));
    Ok(scene.client.read_stream(STREAM).filter(values).open().await?)
}

/// Each takes ten of many small messages, and acks none.
async fn fill_stream(scene: &Scene, batches: usize) -> Result<()> {
    let stream = scene.client.declare_queue(STREAM).queue_type("stream");
    stream.send().await?;
    for _ in 0..batches {
        scene.client.publish_all(STREAM, tiny(BATCH)).await?;
    }
    Ok(())
}

async fn slow_readers(scene: &Scene, number: usize) -> Result<Connection> {
    if number == 0 {
        fill_stream(scene, 10).await?;
    }
    let mut connection = amqp(scene).await?;
    let qos = basic::Qos {
        prefetch_count: 10,
        global: false,
    };
    connection
        .call(AMQPClass::Basic(basic::AMQPMethod::Qos(qos)))
        .await?;
    let consume = basic::Consume {
        queue: STREAM.into(),
        arguments: table([("x-stream-offset", text("first"))]),
        ..basic::Consume::default()
    };
    connection
        .call(AMQPClass::Basic(basic::AMQPMethod::Consume(consume)))
        .await?;
    Ok(connection)
}

/// A reader of AMQP 1.0 takes every message of a stream, with unlimited credit.
async fn links_that_never_settle(scene: &Scene, number: usize) -> Result<JoinSet<Result<()>>> {
    if number == 0 {
        fill_stream(scene, 1).await?;
    }
    let mut connection = v1::Connection::open(&url(scene)).await?;
    let link = connection.attach_receiver(&v1::queue_address(STREAM)).await?;
    connection.flow(link, u32::MAX, false);
    let mut reader = JoinSet::new();
    reader.spawn(async move {
        loop {
            connection.next_event().await?;
        }
    });
    fill_stream(scene, if number < super::FEW { 1 } else { 5 }).await?;
    Ok(reader)
}

async fn idle_connections(scene: &Scene, _: usize) -> Result<Connection> {
    amqp(scene).await
}

async fn connections_full_of_channels(scene: &Scene, _: usize) -> Result<Connection> {
    let mut connection = amqp(scene).await?;
    for number in 2..=2_047 {
        connection
            .on_channel(number)
            .send(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
    }
    for _ in 2..=2_047 {
        connection.reply().await?;
    }
    Ok(connection)
}

async fn connections_full_of_consumers(scene: &Scene, number: usize) -> Result<Connection> {
    let (mut connection, queue) = (amqp(scene).await?, format!("consumed.{number}"));
    scene.client.declare_queue(&queue).send().await?;
    let count = if number < super::FEW { 10 } else { 4_096 };
    // A channel waits for each of its consumers.
    for number in 2..=256 {
        connection
            .on_channel(number)
            .call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})))
            .await?;
    }
    for tag in 0..count {
        connection
            .on_channel(1 + tag % 256)
            .send(consume(&queue, &tag.to_string()));
    }
    for _ in 0..count {
        connection.reply().await?;
    }
    Ok(connection)
}

/// Receivers of AMQP 1.0, each with link credit.
async fn connections_full_of_links(scene: &Scene, number: usize) -> Result<JoinSet<Infallible>> {
    let queue = format!("linked.{number}");
    scene.client.declare_queue(&queue).send().await?;
    let mut connection = v1::Connection::open(&url(scene)).await?;
    for _ in 0..if number < super::FEW { 10 } else { 4_096 } {
        let link = connection.attach_receiver(&v1::queue_address(&queue)).await?;
        // Without credit the claim stays open.
        connection.claim(
            link,
            if link.0 % 2 == 0 { 1_000 } else { 0 },
            &format!("{:256}", link.0),
        );
    }
    // It must send heartbeats.
    let mut sender = JoinSet::new();
    sender.spawn(async move { connection.keep_alive().await });
    Ok(sender)
}

/// The node may stop reading it, so nothing waits for an answer.
async fn open_transactions(scene: &Scene, number: usize) -> Result<JoinSet<Infallible>> {
    let mut connection = amqp(scene).await?;
    connection
        .call(AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})))
        .await?;
    for _ in 0..if number < super::FEW { 10 } else { 65_536 } {
        connection.publish(
            basic::Publish {
                routing_key: QUEUE.into(),
                ..basic::Publish::default()
            },
            b"tiny",
        );
    }
    let mut sender = JoinSet::new();
    sender.spawn(async move { connection.keep_alive().await });
    Ok(sender)
}

async fn websockets_full_of_subscriptions(scene: &Scene, number: usize) -> Result<impl Sized + use<>> {
    let mut websocket = scene.nodes.websocket(0).await?;
    for queue in 0..100 {
        let queue = format!("web.{queue}");
        if number == 0 {
            scene.other.declare_queue(&queue).send().await?;
        }
        let answer = websocket
            .ask(json!({ "op": "subscribe", "queue": queue }))
            .await?;
        ensure!(answer["op"] != "error", "{answer}");
    }
    // It must answer pings.
    let mut reader = JoinSet::new();
    reader.spawn(async move { while futures_util::StreamExt::next(&mut websocket.0).await.is_some() {} });
    Ok(reader)
}

async fn line_connections_full_of_subscriptions(scene: &Scene, number: usize) -> Result<impl Sized + use<>> {
    let mut socket = scene.nodes.connect(0, "line").await?;
    for queue in 0..if number < super::FEW { 10 } else { 1_000 } {
        socket
            .ask(&format!("SUBSCRIBE line.{queue} worker"), "OK")
            .await?;
    }
    Ok(socket)
}

async fn redis_connections_full_of_subscriptions(scene: &Scene, number: usize) -> Result<impl Sized + use<>> {
    let mut socket = scene.nodes.connect(0, "redis").await?;
    for first in (0..10_000).step_by(100) {
        let channels = (first..first + 100).map(|channel| format!(" user.{number}.{channel}"));
        socket
            .send(format!("SUBSCRIBE{}\r\n", String::from_iter(channels)))
            .await?;
        let (mut replies, last) = (Vec::new(), format!(":{}\r\n", first + 100));
        while !replies.ends_with(last.as_bytes()) {
            if socket.0.read_buf(&mut replies).await? == 0 || replies.contains(&b'-') {
                bail!(
                    "refused: {}",
                    String::from_utf8_lossy(&replies[replies.len().saturating_sub(200)..])
                );
            }
        }
    }
    Ok(socket)
}

async fn amqp(scene: &Scene) -> Result<Connection> {
    Connection::open(&url(scene)).await
}

fn url(scene: &Scene) -> Url {
    Url::new("127.0.0.1", scene.nodes.amqp.ports[0], "guest", "guest", VHOST)
}

fn consume(queue: &str, tag: &str) -> AMQPClass {
    AMQPClass::Basic(basic::AMQPMethod::Consume(basic::Consume {
        queue: queue.into(),
        consumer_tag: tag.into(),
        ..basic::Consume::default()
    }))
}
