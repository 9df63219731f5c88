//! Redis pub/sub.

use anyhow::Result;

use super::{Nodes, resp, subscribe};

#[tokio::test(flavor = "multi_thread")]
async fn pubsub_crosses_nodes_without_a_leader() -> Result<()> {
    let mut nodes = Nodes::start(5).await?;
    let mut subscriber = nodes.connect(0, "redis").await?;
    subscribe(&mut subscriber, "news").await?;
    subscriber
        .ask("PUBLISH news a", "-ERR Can't execute 'publish'")
        .await?;
    nodes.amqp.nodes.kill_together(&[2, 3, 4]).await?;
    let mut publisher = nodes.connect(1, "redis").await?;
    publisher
        .ask(
            "GET news",
            "-ERR unknown command 'get': Quorate serves only the pub/sub",
        )
        .await?;
    publisher.ask("SPUBLISH news sharded", ":0").await?;
    for number in 0..100 {
        publisher.ask(&format!("PUBLISH news {number}"), ":0").await?;
    }
    for number in 0..100 {
        subscriber
            .expect(resp(&[b"message", b"news", number.to_string().as_bytes()]))
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_that_never_reads_is_dropped_and_others_go_on() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let (mut stalled, mut reading) = (nodes.connect(0, "redis").await?, nodes.connect(0, "redis").await?);
    subscribe(&mut stalled, "news").await?;
    subscribe(&mut reading, "news").await?;
    let (mut publisher, body) = (nodes.connect(0, "redis").await?, vec![7; 1 << 20]);
    for _ in 0..200 {
        publisher.send(resp(&[b"PUBLISH", b"news", &body])).await?;
        reading.expect(resp(&[b"message", b"news", &body])).await?;
        if publisher.line().await? == ":1" {
            return Ok(());
        }
    }
    anyhow::bail!("200 MiB wait for the subscriber")
}
