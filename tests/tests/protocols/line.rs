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
    publisher.send("publish orders 42 5\r\nhello\r\n\nPUBLISH orders 42 5\nhello\nwhat\nPUBLISH small a 0\n\nPUBLISH small b 0\n\nPING\n").await?;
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
async fn only_the_same_body_under_a_used_id_is_a_duplicate() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    let mut line = nodes.connect(0, "line").await?;
    line.ask("VERBOSE", "OK").await?;
    // The second round comes after the acks.
    for answer in ["OK 1\n", "OK 1 DUPLICATE\n"] {
        for body in ["a", "b"] {
            line.send(format!("PUBLISH orders 1 1\n{body}\n")).await?;
            line.expect(answer).await?;
        }
        for delivery in client.lease("orders").max(2).send().await? {
            assert_eq!(delivery.dedup_id(), Some("1"));
            delivery.ack().await?;
        }
    }
    assert_eq!(client.describe_queue("orders").await?.counts.acked, 2);
    let traced = async || {
        let trace = nodes.http(0, "GET /api/v1/trace?dedup_id=1", "").await.ok()?.json;
        trace.to_string().contains(r#""change":"acked""#).then_some(())
    };
    nodes.cluster().wait_until("a trace by the id", traced).await?;

    nodes
        .http(0, "PUT /api/v1/queues/edits", r#"{"dedup_mode":"replace"}"#)
        .await?;
    line.send("PUBLISH edits 1 1\na\nPUBLISH edits 1 1\nb\n").await?;
    line.expect("OK 1\nOK 1\n").await?;
    assert_eq!(client.describe_queue("edits").await?.counts.ready, 1);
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
