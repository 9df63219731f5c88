//! A node that has no replica of a queue serves it over every protocol.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::Nodes;
use super::crossing::body_of;
use crate::placements::{nodes_of, place, settled};

#[tokio::test(flavor = "multi_thread")]
async fn the_line_protocol_http_and_websockets_reach_a_placed_queue() -> Result<()> {
    let nodes = Nodes::start(4).await?;
    let client = place(nodes.cluster(), "far", 1).await?;
    let replicas = nodes_of(&settled(nodes.cluster()).await?[0])?;
    let node = (0..4)
        .find(|node| !replicas.contains(node))
        .context("every node has a replica")?;
    for queue in ["line", "websocket", "events"] {
        client.declare_queue(queue).placement("far").send().await?;
    }
    let (mut publisher, mut line) = (
        nodes.connect(node, "line").await?,
        nodes.connect(node, "line").await?,
    );
    line.ask("SUBSCRIBE line worker 10", "OK").await?;
    let mut websocket = nodes.websocket(node).await?;
    websocket
        .ask(json!({ "op": "subscribe", "queue": "websocket", "prefetch": 10 }))
        .await?;
    let mut events = nodes.connect(node, "web").await?;
    events
        .ask(
            "GET /api/v1/queues/events/events?prefetch=10 HTTP/1.0\r\n",
            "HTTP/1.0 200",
        )
        .await?;

    for queue in ["line", "far"] {
        publisher.ask(&format!("PUBLISH {queue} - 2\nhi"), "OK").await?;
    }
    let publish = json!({ "queue": "websocket", "body": "hi" });
    ensure!(
        nodes
            .http(node, "POST /api/v1/publish", publish.to_string())
            .await?
            .status
            == 201
    );
    let publish = json!({ "op": "publish", "queue": "events", "body": "hi" });
    ensure!(nodes.websocket(node).await?.ask(publish).await?["result"].is_object());

    ensure!(line.line().await?.starts_with("MESSAGE line "));
    line.expect("hi\n").await?;
    let mut leased = nodes
        .http(node, "POST /api/v1/queues/far/lease", r#"{"wait_ms": 50000}"#)
        .await?;
    let deliveries = [
        leased.json["deliveries"][0].take(),
        websocket.next().await?["delivery"].take(),
        events.event().await?,
    ];
    for delivery in deliveries {
        ensure!(
            delivery["body"] == "hi" || body_of(&delivery)? == b"hi",
            "{delivery}"
        );
        let acked = websocket
            .ask(json!({ "op": "ack", "token": delivery["token"] }))
            .await?;
        ensure!(acked["result"]["results"][0]["result"] == "acked", "{acked}");
    }
    Ok(())
}
