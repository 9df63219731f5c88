//! The line protocol.

use anyhow::Result;
use tokio::io::AsyncWriteExt as _;

use super::Nodes;

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_answered_in_order_and_what_is_not_acked_comes_again() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes
        .cluster()
        .client()
        .await?
        .declare_queue("small")
        .max_length(1)
        .send()
        .await?;
    let mut publisher = nodes.connect(0, "line").await?;
    publisher.send("publish orders 42 5\r\nhello\r\n\nPUBLISH orders 42 5\nagain\nwhat\nPUBLISH small a 0\n\nPUBLISH small b 0\n\nPING\n").await?;
    publisher.0.shutdown().await?;
    let answers = publisher.rest().await?;
    let starts = [
        "OK 42",
        "OK 42",
        "ERR INVALID_ARGUMENT",
        "OK a",
        "ERR QUEUE_FULL",
        "OK",
    ];
    assert!(
        answers.lines().count() == starts.len()
            && answers
                .lines()
                .zip(starts)
                .all(|(line, start)| line.starts_with(start)),
        "{answers}"
    );

    let delivery = "MESSAGE orders 42 5\nhello\n";
    let mut first = nodes.connect(0, "line").await?;
    first.ask("SUBSCRIBE orders worker-1", "OK").await?;
    first.expect(delivery).await?;
    let mut second = nodes.connect(0, "line").await?;
    second.ask("SUBSCRIBE orders worker-2", "OK").await?;
    second.ask("ACK 42", "ERR INVALID_ARGUMENT").await?;
    drop(first);
    second.expect(delivery).await?;
    second.ask("ACK 42", "OK 42").await?;
    second.ask("QUIT", "OK").await?;
    let counts = nodes
        .cluster()
        .client()
        .await?
        .describe_queue("orders")
        .await?
        .counts;
    assert_eq!((counts.published, counts.acked), (1, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_is_answered_without_a_newline_after_its_body() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let mut publisher = nodes.connect(0, "line").await?;
    for id in 1..=2 {
        publisher.send(format!("PUBLISH orders {id} 4\nship")).await?;
        publisher.expect(format!("OK {id}\n")).await?;
    }
    publisher.ask("ping", "ERR INVALID_ARGUMENT").await?;
    assert_eq!(publisher.rest().await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_change_is_a_pause() -> Result<()> {
    let mut nodes = Nodes::start(3).await?;
    let leader = nodes.cluster().leader().await?;
    let follower = (leader + 1) % 3;
    let mut worker = nodes.connect(follower, "line").await?;
    worker.ask("SUBSCRIBE jobs worker", "OK").await?;
    assert_eq!(
        nodes
            .http(follower, "POST /topics/jobs\nIdempotency-Key: 1", "a")
            .await?
            .status,
        201
    );
    worker.expect("MESSAGE jobs 1 1\na\n").await?;
    nodes.amqp.nodes.kill(leader).await?;
    worker.send("ACK 1\n").await?;
    let published = nodes
        .http(follower, "POST /topics/jobs\nIdempotency-Key: 2", "b")
        .await?;
    assert_eq!(published.status, 201);
    // The next message may come before the answer to the ack.
    let mut lines = [worker.line().await?, worker.line().await?, worker.line().await?];
    lines.sort();
    assert_eq!(lines, ["MESSAGE jobs 2 1", "OK 1", "b"]);
    Ok(())
}
