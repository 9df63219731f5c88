//! Queues move between placements under load. The clients of every protocol stay connected, and notice only a pause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::{LocalBoxFuture, try_join_all};
use futures_util::{FutureExt as _, SinkExt as _};
use lapin::BasicProperties;
use quorate_client::{Binding, Client, Destination, ExchangeKind, Message};
use serde_json::json;
use tokio::time::sleep;

use super::Nodes;
use crate::amqp::{self, table, text};
use crate::placements::queue_moves::{TARGETS, create_targets, move_all};

const GROUPS: &[&str] = &["a", "b", "c", "d"];
const NO_GROUP: &[&str] = &[""];
const PREFETCH: u16 = 8;
/// A publisher waits while its consumer is this many messages behind.
const BACKLOG_MAX: usize = 24;
const ROUND_EVERY: Duration = Duration::from_millis(25);
/// The queue to which transactions publish.
const RESULTS: &str = "results";

/// One publisher and one consumer of a queue. A body is its group and its number there.
struct Flow {
    queue: &'static str,
    groups: &'static [&'static str],
    sent: Cell<usize>,
    sent_max: Cell<usize>,
    received: RefCell<BTreeSet<(String, u64)>>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn connected_clients_get_every_message_once_and_no_error() -> Result<()> {
    // Each shard leaves out one node.
    let nodes = &Nodes::start(4).await?;
    let client = &create_targets(nodes.cluster()).await?;
    let flows = [
        ("streams", GROUPS),
        ("calls", GROUPS),
        ("transactions", GROUPS),
        ("amqp", GROUPS),
        ("amqp-transactions", GROUPS),
        ("amqp-gets", NO_GROUP),
        ("line", NO_GROUP),
        ("websocket", GROUPS),
        ("events", NO_GROUP),
    ]
    .map(|(queue, groups)| Flow {
        queue,
        groups,
        sent: Cell::default(),
        sent_max: Cell::default(),
        received: RefCell::default(),
    });
    for queue in flows.iter().map(|flow| flow.queue).chain([RESULTS]) {
        let queue = client.declare_queue(queue).group_concurrency(PREFETCH.into());
        queue.lease(amqp::PATIENCE).send().await?;
    }
    let clients: [LocalBoxFuture<'_, _>; 9] = [
        Box::pin(flows[0].streams(client)),
        Box::pin(flows[1].calls(client)),
        Box::pin(flows[2].transactions(client)),
        Box::pin(flows[3].amqp(nodes, client)),
        Box::pin(flows[4].amqp_transactions(nodes)),
        Box::pin(flows[5].amqp_gets(nodes)),
        Box::pin(flows[6].line(nodes)),
        Box::pin(flows[7].websocket(nodes)),
        Box::pin(flows[8].events(nodes)),
    ];
    let named =
        (clients.into_iter().zip(&flows)).map(|(run, flow)| run.map(|ended| ended.context(flow.queue)));
    tokio::select! {
        ended = try_join_all(named) => ended.map(drop).with_context(|| nodes.cluster().logs()),
        moved = Box::pin(operate(nodes, client, &flows)) => moved,
    }
}

async fn operate(nodes: &Nodes, client: &Client, flows: &[Flow]) -> Result<()> {
    let receive_more = async |step: &str| {
        (flows.iter()).for_each(|flow| flow.sent_max.set(flow.sent.get() + usize::from(PREFETCH)));
        for flow in flows {
            let has_received = async || (flow.received.borrow().len() == flow.sent_max.get()).then_some(());
            let what = format!("the messages of {} after {step}", flow.queue);
            nodes.cluster().wait_until(&what, has_received).await?;
        }
        anyhow::Ok(())
    };
    receive_more("the start").await?;
    for _ in 0..quorate_tests::rounds(1) {
        for to in TARGETS {
            flows.iter().for_each(|flow| flow.sent_max.set(usize::MAX));
            let count = flows[0].sent.get() + usize::from(PREFETCH);
            let is_busy = async || (flows[0].sent.get() >= count).then_some(());
            nodes.cluster().wait_until("the load", is_busy).await?;
            move_all(client, to).await?;
            receive_more(&format!("the move to {to}")).await?;
        }
    }
    for placement in ["one", "three"] {
        client.cluster().delete_placement(placement).await?;
    }
    receive_more("the delete of the placements").await?;

    let mut results = 0;
    for flow in flows {
        let (queue, sent) = (flow.queue, flow.sent.get() as u64);
        let acked =
            async || Some(client.describe_queue(queue).await.ok()?.counts).filter(|it| it.acked >= sent);
        let counts = (nodes.cluster().wait_until(&format!("the acks of {queue}"), acked)).await?;
        ensure!(
            (counts.published, counts.redelivered, counts.bytes) == (sent, 0, 0),
            "{queue} was sent {sent}: {counts:?}"
        );
        results += if queue.ends_with("transactions") { sent } else { 0 };
    }
    ensure!(client.describe_queue(RESULTS).await?.counts.ready == results);
    Ok(())
}

impl Flow {
    /// Returns only with an error. `publish` gets one body for each group, and `receive` returns one that it has acked.
    async fn run(
        &self,
        mut publish: impl AsyncFnMut(Vec<String>) -> Result<()>,
        mut receive: impl AsyncFnMut() -> Result<Vec<u8>>,
    ) -> Result<()> {
        let publishing = async {
            let mut round = 0;
            loop {
                let unreceived = self.sent.get().saturating_sub(self.received.borrow().len());
                if self.sent.get() < self.sent_max.get() && unreceived < BACKLOG_MAX {
                    self.sent.set(self.sent.get() + self.groups.len());
                    let bodies = self.groups.iter().map(|group| format!("{group}:{round}"));
                    publish(bodies.collect()).await.context("publish")?;
                    round += 1;
                }
                sleep(ROUND_EVERY * self.groups.len() as u32).await;
            }
        };
        let receiving = async {
            loop {
                let body = String::from_utf8(receive().await.context("receive")?)?;
                let (group, number) = body.split_once(':').context("no number")?;
                let (number, mut received) = (number.parse::<u64>()?, self.received.borrow_mut());
                ensure!(received.insert((group.to_owned(), number)), "{body} came again");
                ensure!(
                    group.is_empty() || number == 0 || received.contains(&(group.to_owned(), number - 1)),
                    "{body} came too early"
                );
            }
        };
        tokio::select! {
            failed = publishing => failed,
            failed = receiving => failed,
        }
    }

    async fn streams(&self, client: &Client) -> Result<()> {
        let publisher = client.publisher(self.queue).start();
        let mut consumer = client
            .consume(self.queue)
            .prefetch(PREFETCH.into())
            .open()
            .await?;
        let publish = async |bodies: Vec<String>| {
            let mut confirms = Vec::new();
            for body in bodies {
                confirms.push(publisher.send(grouped(body)).await);
            }
            Ok(try_join_all(confirms).await.map(drop)?)
        };
        let receive = async || {
            let delivery = consumer.next().await.context("the consumer has ended")??;
            let body = delivery.body().to_vec();
            delivery.ack().await?;
            Ok(body)
        };
        self.run(publish, receive).await
    }

    async fn calls(&self, client: &Client) -> Result<()> {
        let publish = async |bodies: Vec<String>| {
            let calls = bodies
                .into_iter()
                .map(|it| client.publish(self.queue, grouped(it)));
            Ok(try_join_all(calls).await.map(drop)?)
        };
        let receive = async || loop {
            let lease = client.lease(self.queue).wait(Duration::from_secs(5));
            if let Some(delivery) = lease.send().await?.pop() {
                let body = delivery.body().to_vec();
                delivery.ack().await?;
                return Ok(body);
            }
        };
        self.run(publish, receive).await
    }

    async fn transactions(&self, client: &Client) -> Result<()> {
        let mut consumer = client
            .consume(self.queue)
            .prefetch(PREFETCH.into())
            .open()
            .await?;
        let publish = async |bodies: Vec<String>| {
            let commit = |body| client.transaction().publish(self.queue, grouped(body)).commit();
            Ok(try_join_all(bodies.into_iter().map(commit)).await.map(drop)?)
        };
        let receive = async || {
            let mut delivery = consumer.next().await.context("the consumer has ended")??;
            delivery.ack_and().publish(RESULTS, "done").commit().await?;
            Ok(delivery.body().to_vec())
        };
        self.run(publish, receive).await
    }

    async fn amqp(&self, nodes: &Nodes, client: &Client) -> Result<()> {
        (client.declare_exchange("orders", ExchangeKind::Fanout).send()).await?;
        (client.bind(Binding::new("orders", Destination::queue(self.queue)))).await?;
        let (_connection, channel) = nodes.amqp.channel(0).await?;
        channel.basic_qos(PREFETCH, Default::default()).await?;
        let mut consumer = amqp::consume(&channel, self.queue).await?;
        let publish = async |bodies: Vec<String>| {
            let mut confirms = Vec::new();
            for body in bodies {
                confirms.push(send_grouped(&channel, "orders", "", &body).await?);
            }
            let confirms = try_join_all(confirms).await?;
            ensure!(confirms.iter().all(lapin::Confirmation::is_ack));
            Ok(())
        };
        let receive = async || {
            let delivery = amqp::next(&mut consumer).await?;
            delivery.ack(Default::default()).await?;
            Ok(delivery.data)
        };
        self.run(publish, receive).await
    }

    async fn amqp_transactions(&self, nodes: &Nodes) -> Result<()> {
        let connection = nodes.amqp.connect(1, "guest:guest", "%2f").await?;
        let (publisher, worker) = tokio::try_join!(connection.create_channel(), connection.create_channel())?;
        tokio::try_join!(publisher.tx_select(), worker.tx_select())?;
        worker.basic_qos(PREFETCH, Default::default()).await?;
        let mut consumer = amqp::consume(&worker, self.queue).await?;
        let publish = async |bodies: Vec<String>| {
            for body in bodies {
                send_grouped(&publisher, "", self.queue, &body).await?;
                publisher.tx_commit().await?;
            }
            Ok(())
        };
        let receive = async || {
            let delivery = amqp::next(&mut consumer).await?;
            delivery.ack(Default::default()).await?;
            amqp::send(&worker, RESULTS, "done").await?;
            worker.tx_commit().await?;
            Ok(delivery.data)
        };
        self.run(publish, receive).await
    }

    async fn amqp_gets(&self, nodes: &Nodes) -> Result<()> {
        let (_publishing, publisher) = nodes.amqp.channel(2).await?;
        let (_working, worker) = nodes.amqp.channel(3).await?;
        let publish =
            async |bodies: Vec<String>| amqp::publish(&publisher, self.queue, &bodies[0], table([])).await;
        let receive = async || loop {
            if let Some(got) = worker.basic_get(self.queue.into(), Default::default()).await? {
                got.ack(Default::default()).await?;
                return Ok(got.delivery.data);
            }
            sleep(ROUND_EVERY).await;
        };
        self.run(publish, receive).await
    }

    async fn line(&self, nodes: &Nodes) -> Result<()> {
        let (mut publisher, mut worker) = (nodes.connect(0, "line").await?, nodes.connect(1, "line").await?);
        let queue = self.queue;
        (worker.ask(&format!("SUBSCRIBE {queue} worker {PREFETCH}"), "OK")).await?;
        let publish = async |bodies: Vec<String>| {
            let (body, bytes) = (&bodies[0], bodies[0].len());
            (publisher.ask(&format!("PUBLISH {queue} {body} {bytes}\n{body}"), "OK")).await
        };
        let receive = async || loop {
            let line = worker.line().await?;
            if line.starts_with("MESSAGE") {
                let body = worker.line().await?;
                worker.send(format!("ACK {body}\n")).await?;
                return Ok(body.into());
            }
            ensure!(line.starts_with("OK"), "{line}");
        };
        self.run(publish, receive).await
    }

    async fn websocket(&self, nodes: &Nodes) -> Result<()> {
        let (mut publisher, mut worker) = (nodes.websocket(2).await?, nodes.websocket(3).await?);
        let subscribe = json!({ "op": "subscribe", "queue": self.queue, "prefetch": PREFETCH });
        worker.0.send(subscribe.to_string().into()).await?;
        let publish = async |bodies: Vec<String>| {
            for body in bodies {
                let request =
                    json!({ "op": "publish", "queue": self.queue, "group": body[..1], "body": body });
                let answer = publisher.ask(request).await?;
                ensure!(answer["problem"].is_null(), "{answer}");
            }
            Ok(())
        };
        let receive = async || loop {
            let message = worker.next().await?;
            ensure!(message["problem"].is_null(), "{message}");
            if let Some(body) = message["delivery"]["body"].as_str() {
                let ack = json!({ "op": "ack", "token": message["delivery"]["token"] });
                worker.0.send(ack.to_string().into()).await?;
                return Ok(body.into());
            }
        };
        self.run(publish, receive).await
    }

    async fn events(&self, nodes: &Nodes) -> Result<()> {
        let (mut events, queue) = (nodes.connect(0, "web").await?, self.queue);
        let request = format!("GET /api/v1/queues/{queue}/events?prefetch={PREFETCH} HTTP/1.1\r\n\r\n");
        events.send(request).await?;
        let post = async |node, path: &str, body: &str| {
            let response = nodes.http(node, &format!("POST {path}"), body).await?;
            ensure!(response.status < 300, "{}", response.json);
            Ok(())
        };
        let publish = async |bodies: Vec<String>| post(1, &format!("/topics/{queue}"), &bodies[0]).await;
        let receive = async || {
            let event = events.event().await?;
            let body = event["body"].as_str().with_context(|| event.to_string())?;
            post(2, "/api/v1/ack", &json!({ "token": event["token"] }).to_string()).await?;
            Ok(body.into())
        };
        self.run(publish, receive).await
    }
}

fn grouped(body: String) -> Message {
    let group = body[..1].to_owned();
    Message::new(body).group(group)
}

async fn send_grouped(
    channel: &lapin::Channel,
    exchange: &str,
    key: &str,
    body: &str,
) -> lapin::Result<lapin::PublisherConfirm> {
    let properties = BasicProperties::default().with_headers(table([("x-group", text(&body[..1]))]));
    let (exchange, key, body) = (exchange.into(), key.into(), body.as_bytes());
    (channel.basic_publish(exchange, key, Default::default(), body, properties)).await
}
