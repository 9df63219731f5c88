//! The requests that a WebSocket's client sends without waiting for their answers.

use anyhow::Result;
use futures_util::SinkExt as _;
use serde_json::{Value, json};

use super::{Nodes, WebSocket};
use crate::placements::{nodes_of, place, settled};

impl WebSocket {
    /// Sends the requests in one write, with their numbers as ids, and returns their answers.
    async fn ask_together(&mut self, requests: impl IntoIterator<Item = Value>) -> Result<Vec<Value>> {
        let mut count = 0;
        for mut request in requests {
            request["id"] = count.into();
            self.0.feed(request.to_string().into()).await?;
            count += 1;
        }
        self.0.flush().await?;
        let mut answers = Vec::new();
        for id in 0..count {
            let answer = self.next().await?;
            assert_eq!(answer["id"], id, "{answer}");
            answers.push(answer);
        }
        Ok(answers)
    }
}

fn publish(queue: &str, number: usize) -> Value {
    json!({ "op": "publish", "queue": queue, "body": number.to_string() })
}

async fn lease_all(nodes: &Nodes) -> Result<Vec<Value>> {
    let response = nodes
        .http(0, "POST /api/v1/queues/jobs/lease", r#"{"max":500}"#)
        .await?;
    Ok(serde_json::from_value(response.json["deliveries"].clone())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn publishes_share_commits_and_keep_their_order_around_a_refused_one() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    nodes.http(0, "PUT /api/v1/queues/jobs", "{}").await?;
    for node in 0..3 {
        let requests = (0..100).map(|number| publish(if number == 50 { "missing" } else { "jobs" }, number));
        let mut answers = nodes.websocket(node).await?.ask_together(requests).await?;
        assert_eq!(answers.remove(50)["problem"]["reason"], "QUEUE_NOT_FOUND");
        let index = |answer: &Value| answer["result"]["log_index"].as_u64().unwrap();
        let indexes = Vec::from_iter(answers.iter().map(index));
        assert!(indexes.is_sorted() && indexes.array_windows().any(|[one, next]| one == next));

        let leased = lease_all(&nodes).await?;
        let bodies = leased
            .iter()
            .map(|delivery| delivery["body"].as_str().unwrap().to_owned());
        assert!(
            bodies.eq((0..100)
                .filter(|number| *number != 50)
                .map(|number| number.to_string()))
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_settlement_has_its_own_answer() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes.http(0, "PUT /api/v1/queues/jobs", "{}").await?;
    let mut socket = nodes.websocket(0).await?;
    socket
        .ask_together((0..3).map(|number| publish("jobs", number)))
        .await?;
    let leased = lease_all(&nodes).await?;
    let settle = |op, place: usize| json!({ "op": op, "token": leased[place]["token"] });

    let requests = [
        settle("extend", 0),
        settle("ack", 0),
        settle("ack", 0),
        json!({ "op": "ack", "token": "none" }),
        settle("release", 1),
        publish("jobs", 3),
        settle("ack", 2),
    ];
    let answers = socket.ask_together(requests).await?;
    let outcome = |answer: &Value| {
        let result = answer["result"]["results"][0]["result"].as_str();
        result
            .or(answer["problem"]["reason"].as_str())
            .unwrap_or("published")
            .to_owned()
    };
    let expected = [
        "extended",
        "acked",
        "STALE_LEASE",
        "INVALID_ARGUMENT",
        "released",
        "published",
        "acked",
    ];
    assert_eq!(Vec::from_iter(answers.iter().map(outcome)), expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ack_for_several_queues_overtakes_no_release() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    let mut tokens = Vec::new();
    for queue in ["jobs", "mails"] {
        client.declare_queue(queue).send().await?;
        client.publish(queue, "x").await?;
        tokens.push(client.lease(queue).send().await?[0].token().to_owned());
    }
    let requests = [
        json!({ "op": "release", "token": tokens[1] }),
        json!({ "op": "ack", "tokens": tokens }),
    ];
    let answers = nodes.websocket(0).await?.ask_together(requests).await?;
    assert_eq!(
        answers[0]["result"]["results"][0]["result"], "released",
        "{answers:?}"
    );
    assert_eq!(
        answers[1]["result"]["results"][0]["result"], "acked",
        "{answers:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_outage_of_a_shard_fails_no_ack_of_another_queue() -> Result<()> {
    let nodes = Nodes::start(5).await?;
    let client = place(nodes.cluster(), "placed", 1).await?;
    client.declare_queue("jobs").send().await?;
    let mut acks = Vec::new();
    for queue in ["jobs", "placed"] {
        client.publish(queue, "x").await?;
        let leased = client.lease(queue).send().await?;
        acks.push(json!({ "op": "ack", "token": leased[0].token() }));
    }
    let leader = nodes.cluster().leader().await?;
    let mut socket = nodes.websocket(leader).await?;
    let replicas = nodes_of(&settled(nodes.cluster()).await?[0])?;
    for node in replicas.into_iter().filter(|node| *node != leader).take(2) {
        nodes.cluster().pause(node)?;
    }

    let answers = socket.ask_together(acks).await?;
    assert_eq!(
        answers[0]["result"]["results"][0]["result"], "acked",
        "{answers:?}"
    );
    assert!(answers[1]["problem"].is_object(), "{answers:?}");
    Ok(())
}
