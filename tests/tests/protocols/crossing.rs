//! A message published through one protocol can be consumed through every other.

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt as _;
use quorate_client::{Binding, Destination, Message, Target};
use serde_json::{Value, json};

use super::{Nodes, resp, subscribe};
use crate::amqp::PATIENCE;

const PUBLISHERS: [&str; 7] = ["grpc", "amqp", "http", "websocket", "redis", "zeromq", "line"];
const QUEUES: [&str; 6] = ["grpc", "amqp", "http", "events", "websocket", "line"];

pub(super) fn body_of(delivery: &Value) -> Result<Vec<u8>> {
    Ok(STANDARD.decode(
        delivery["body_base64"]
            .as_str()
            .with_context(|| delivery.to_string())?,
    )?)
}

/// All publish to the channel `news`, to which a queue of each consumer is bound. The line protocol knows only queues,
/// so it publishes to each of those.
#[tokio::test(flavor = "multi_thread")]
async fn bodies_cross_all_protocols_byte_for_byte() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let client = nodes.cluster().client().await?;
    for queue in QUEUES {
        client.declare_queue(queue).send().await?;
        client
            .bind(Binding::new("amq.pubsub", Destination::Queue(queue.to_owned())).routing_key("news"))
            .await?;
    }
    let mut redis = nodes.connect(1, "redis").await?;
    subscribe(&mut redis, "news").await?;
    let mut zeromq = nodes.zeromq(2, "SUB").await?;
    let mut line = nodes.connect(2, "line").await?;
    line.ask("SUBSCRIBE line worker 10", "OK").await?;
    let mut websocket = nodes.websocket(1).await?;
    websocket
        .ask(json!({ "op": "subscribe", "queue": "websocket", "prefetch": 10, "lease_ms": 600_000 }))
        .await?;
    let mut events = nodes.connect(2, "web").await?;
    events
        .ask(
            "GET /api/v1/queues/events/events?prefetch=10&lease_ms=600000 HTTP/1.0\r\n",
            "HTTP/1.0 200",
        )
        .await?;
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    let mut amqp = channel
        .basic_consume("amqp".into(), "".into(), Default::default(), Default::default())
        .await?;

    for (number, publisher) in PUBLISHERS.into_iter().enumerate() {
        eprintln!("published through {publisher}");
        let (node, body) = (number % 3, [b"\0\xff\r\n ", publisher.as_bytes(), b"\n"].concat());
        let frames = [b"\x01\x04news\0", &[body.len() as u8][..], &body].concat();
        let publish =
            json!({ "exchange": "amq.pubsub", "routing_key": "news", "body_base64": STANDARD.encode(&body) });
        match publisher {
            "grpc" => drop(
                client
                    .publish(
                        Target::exchange("amq.pubsub"),
                        Message::new(body.clone()).routing_key("news"),
                    )
                    .await?,
            ),
            "amqp" => drop(
                channel
                    .basic_publish(
                        "amq.pubsub".into(),
                        "news".into(),
                        Default::default(),
                        &body,
                        Default::default(),
                    )
                    .await?
                    .await?,
            ),
            "http" => assert_eq!(
                nodes
                    .http(node, "POST /api/v1/publish", publish.to_string())
                    .await?
                    .status,
                201
            ),
            "websocket" => {
                let mut request = publish;
                request["op"] = "publish".into();
                assert!(nodes.websocket(node).await?.ask(request).await?["result"].is_object());
            }
            "redis" => {
                let mut socket = nodes.connect(node, "redis").await?;
                socket.send(resp(&[b"PUBLISH", b"news", &body])).await?;
                socket.expect(":").await?;
            }
            "zeromq" => nodes.zeromq(node, "PUB").await?.send(&frames).await?,
            _ => {
                let mut socket = nodes.connect(node, "line").await?;
                for queue in QUEUES {
                    socket
                        .send([format!("PUBLISH {queue} - {}\n", body.len()).as_bytes(), &body].concat())
                        .await?;
                    socket.ask("", "OK").await?;
                }
            }
        }
        if publisher != "line" {
            redis.expect(resp(&[b"message", b"news", &body])).await?;
            zeromq.expect(&frames).await?;
        }
        let leased = client
            .lease("grpc")
            .wait(PATIENCE)
            .send()
            .await?
            .pop()
            .context("nothing came")?;
        assert_eq!(leased.body()[..], body);
        leased.ack().await?;
        assert_eq!(
            tokio::time::timeout(PATIENCE, amqp.next())
                .await?
                .context("it has ended")??
                .data,
            body
        );
        let leased = nodes
            .http(
                node,
                "POST /api/v1/queues/http/lease",
                r#"{"wait_ms": 50000, "lease_ms": 600000}"#,
            )
            .await?;
        assert_eq!(body_of(&leased.json["deliveries"][0])?, body);
        for delivery in [websocket.next().await?["delivery"].take(), events.event().await?] {
            assert_eq!(body_of(&delivery)?, body);
            let acked = websocket
                .ask(json!({ "op": "ack", "token": delivery["token"] }))
                .await?;
            assert_eq!(acked["result"]["results"][0]["result"], "acked");
        }
        assert!(line.line().await?.starts_with("MESSAGE line "));
        line.expect([&body[..], b"\n"].concat()).await?;
    }
    Ok(())
}
