//! Batches, dropped messages and AMQP properties in the HTTP API.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::Nodes;

async fn call(nodes: &Nodes, request: &str, body: Value) -> Result<Value> {
    let response = nodes.http(0, request, body.to_string()).await?;
    ensure!(response.status < 300, "{request}: {}", response.json);
    Ok(response.json)
}

async fn lease(nodes: &Nodes, queue: &str) -> Result<Value> {
    Ok(call(nodes, &format!("POST /api/v1/queues/{queue}/lease"), json!({})).await?["deliveries"][0].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_atomic_ordered_and_safe_to_repeat() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, "PUT /api/v1/queues/a", json!({ "max_length": 3 })).await?;
    let batch = json!({ "queue": "a", "messages": [{ "body": "one" }, { "body_base64": "/w==" }] });
    let request = "POST /api/v1/publish\nIdempotency-Key: k";
    let first = call(&nodes, request, batch.clone()).await?;
    let again = call(&nodes, request, batch.clone()).await?;
    assert_eq!(first["message_ids"], again["message_ids"]);
    assert_eq!(again["duplicates"][1]["place"], 1);
    assert_eq!(
        nodes
            .http(0, "POST /api/v1/publish", batch.to_string())
            .await?
            .status,
        429
    );
    assert_eq!(lease(&nodes, "a").await?["body"], "one");
    assert_eq!(lease(&nodes, "a").await?["body_base64"], "/w==");
    assert_eq!(lease(&nodes, "a").await?, Value::Null);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_publish_reports_a_dropped_message() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, "PUT /api/v1/exchanges/x", json!({ "kind": "direct" })).await?;
    let mut line = nodes.connect(0, "line").await?;
    line.send("PUBLISH a k 1\nx\nPUBLISH a k 1\nx\nVERBOSE\nPUBLISH a k 1\nx\nPUBLISH a new 1\nx\n")
        .await?;
    line.expect("OK k\nOK k\nOK\nOK k DUPLICATE\nOK new\n").await?;

    let at = |place: usize| json!([{ "place": place, "state": "ready" }]);
    call(&nodes, "POST /topics/a\nIdempotency-Key: k", json!({})).await?;
    let topic = call(&nodes, "POST /topics/a\nIdempotency-Key: k", json!({})).await?;
    assert_eq!(topic["duplicates"], at(0));
    let frame = json!({ "op": "publish", "exchange": "x", "body": "", "mandatory": false });
    assert_eq!(
        nodes.websocket(0).await?.ask(frame).await?["result"]["unroutable"],
        json!([0])
    );
    let parts = json!({ "publish": [
        { "queue": "a", "messages": [{ "body": "" }, { "body": "" }] },
        { "exchange": "x", "body": "", "mandatory": false },
        { "queue": "a", "body": "", "dedup_id": "k" },
    ] });
    let done = call(&nodes, "POST /api/v1/transact", parts).await?;
    assert_eq!((&done["unroutable"], &done["duplicates"]), (&json!([2]), &at(3)));
    let managed = json!({
        "routing_key": "a", "payload": "", "payload_encoding": "string",
        "properties": { "headers": { "x-dedup-id": "k" } },
    });
    assert_eq!(
        call(&nodes, "POST /api/exchanges/%2F/amq.default/publish", managed).await?["duplicate"],
        true
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_nobody_would_get_is_refused() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let reason = async |request: &str, body: Value| {
        anyhow::Ok(nodes.http(0, request, body.to_string()).await?.json["reason"].take())
    };
    call(&nodes, "PUT /api/v1/exchanges/x", json!({ "kind": "direct" })).await?;
    let lost = json!({ "exchange": "x", "body": "" });
    assert_eq!(reason("POST /api/v1/publish", lost.clone()).await?, "UNROUTABLE");
    let frame = json!({ "op": "publish", "exchange": "x", "body": "" });
    assert_eq!(
        nodes.websocket(0).await?.ask(frame).await?["problem"]["reason"],
        "UNROUTABLE"
    );
    call(
        &nodes,
        "POST /api/v1/publish",
        json!({ "exchange": "amq.pubsub", "body": "" }),
    )
    .await?;

    call(&nodes, "POST /topics/a", json!("input")).await?;
    let token = lease(&nodes, "a").await?["token"].take();
    let transaction = json!({ "ack": [token], "publish": [lost] });
    assert_eq!(
        reason("POST /api/v1/transact", transaction).await?,
        "TRANSACTION_REFUSED"
    );
    call(&nodes, "POST /api/v1/ack", json!({ "token": token })).await?;

    let mut schedule = json!({ "exchange": "x", "every_ms": 3_600_000, "message": { "body": "" } });
    let unspecified = schedule.clone();
    schedule["mandatory"] = false.into();
    for (query, body, is_mandatory) in [
        ("", &schedule, false),
        ("", &unspecified, false),
        ("?replace=true", &unspecified, true),
    ] {
        let set = call(&nodes, &format!("PUT /api/v1/schedules/s{query}"), body.clone()).await?;
        assert_eq!(set["schedule"]["mandatory"], is_mandatory);
    }

    let mut line = nodes.connect(0, "line").await?;
    line.ask("PUBLISH x 1 0\n", "ERR INVALID_ARGUMENT").await?;
    line.ask("SUBSCRIBE x worker", "ERR INVALID_ARGUMENT").await?;
    assert_eq!(reason("POST /topics/x", json!(1)).await?, "INVALID_ARGUMENT");
    assert_eq!(
        reason("GET /api/v1/queues/x", json!({})).await?,
        "QUEUE_NOT_FOUND"
    );
    call(&nodes, "PUT /api/v1/queues/x", json!({})).await?;
    call(&nodes, "POST /topics/x", json!(1)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_are_set_and_delivered_with_the_deaths() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, "PUT /api/v1/queues/failed", json!({})).await?;
    call(
        &nodes,
        "PUT /api/v1/queues/a",
        json!({ "dead_letter_queue": "failed" }),
    )
    .await?;
    let message = json!({ "queue": "a", "body": "", "properties": { "reply_to": "answers" } });
    call(&nodes, "POST /api/v1/publish", message).await?;
    let delivery = lease(&nodes, "a").await?;
    assert_eq!(delivery["properties"]["reply_to"], "answers");
    call(
        &nodes,
        "POST /api/v1/dead-letter",
        json!({ "token": delivery["token"] }),
    )
    .await?;
    assert_eq!(
        lease(&nodes, "failed").await?["properties"]["headers"]["x-death"][0]["queue"],
        "a"
    );

    for (given, kept) in [
        ("text/csv", Some("text/csv")),
        ("application/x-www-form-urlencoded", None),
    ] {
        // These headers have a meaning in AMQP, and none here.
        let request = format!("POST /topics/a?header=CC=bob&header=x-delay=60000\nContent-Type: {given}");
        call(&nodes, &request, json!(1)).await?;
        let delivery = lease(&nodes, "a").await?;
        assert_eq!(delivery["headers"]["CC"], "bob");
        assert_eq!(delivery["properties"]["content_type"].as_str(), kept);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_copies_the_trace_context_into_a_message_without_its_own() -> Result<()> {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let nodes = Nodes::start(1).await?;
    let (copied, own) = (
        json!({ "traceparent": PARENT, "tracestate": "a=1" }),
        json!({ "traceparent": "own" }),
    );
    let batch = json!({ "queue": "a", "messages": [
        { "body": "", "properties": { "type": "t" } },
        { "body": "", "headers": own },
        { "body": "", "properties": { "headers": own } },
    ] });
    let managed = |properties| json!({ "routing_key": "a", "payload": "", "payload_encoding": "string", "properties": properties });
    for (path, body, expected) in [
        ("topics/a", json!(1), vec![&copied]),
        ("topics/a?header=traceparent=own", json!(1), vec![&own]),
        (
            "api/v1/publish",
            json!({ "queue": "a", "body": "" }),
            vec![&copied],
        ),
        ("api/v1/publish", batch.clone(), vec![&copied, &own, &own]),
        (
            "api/v1/transact",
            json!({ "publish": [batch] }),
            vec![&copied, &own, &own],
        ),
        ("api/exchanges/%2F//publish", managed(json!({})), vec![&copied]),
        (
            "api/exchanges/%2F//publish",
            managed(json!({ "headers": own })),
            vec![&own],
        ),
    ] {
        call(
            &nodes,
            &format!("POST /{path}\ntraceparent: {PARENT}\ntracestate: a=1"),
            body,
        )
        .await?;
        for headers in expected {
            assert_eq!(lease(&nodes, "a").await?["headers"], *headers, "{path}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_json_body_and_numbers_are_published_as_they_are_written() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, "PUT /api/v1/queues/a", json!({})).await?;
    let body = r#"{"z": 1.10, "a": [123456789012345678901234567890]}"#;
    let request = format!(
        r#"{{"queue": "a", "body": {body}, "headers": {{"n": 1.50, "b": true, "s": "\u00e9"}}, "group": 7, "dedup_id": 8}}"#
    );
    assert_eq!(nodes.http(0, "POST /api/v1/publish", request).await?.status, 201);
    let delivery = lease(&nodes, "a").await?;
    assert_eq!(
        (&delivery["body"], &delivery["group"]),
        (&json!(body), &json!("7"))
    );
    let origin = &delivery["headers"]["x-dedup-origin"];
    assert_eq!(
        delivery["headers"],
        json!({ "n": "1.50", "b": "true", "s": "é", "x-dedup-origin": origin })
    );

    let mut socket = nodes.websocket(0).await?;
    let again = json!({ "op": "publish", "queue": "a", "body": "", "dedup_id": "8" });
    assert_eq!(socket.ask(again).await?["result"]["duplicates"][0]["place"], 0);
    socket
        .ask(json!({ "op": "publish", "queue": "a", "body": [1] }))
        .await?;
    assert_eq!(lease(&nodes, "a").await?["body"], "[1]");

    call(
        &nodes,
        "POST /api/v1/queues/a/redrive",
        json!({ "rate": 0, "filter": { "group": 7 } }),
    )
    .await?;
    call(
        &nodes,
        "POST /api/v1/publish",
        json!({ "queue": "a", "body": "", "dedup_id": 9 }),
    )
    .await?;
    call(
        &nodes,
        "POST /api/v1/queues/a/delete-messages",
        json!({ "dedup_ids": [9] }),
    )
    .await?;
    assert_eq!(lease(&nodes, "a").await?, Value::Null);

    for (field, value) in [
        ("group", json!({})),
        ("headers", json!({ "a": null })),
        ("body", Value::Null),
    ] {
        let mut request = json!({ "queue": "a", "body": "" });
        request[field] = value;
        let problem = nodes
            .http(0, "POST /api/v1/publish", request.to_string())
            .await?
            .json;
        assert!(
            problem["status"] == 400 && problem["detail"].to_string().contains(field),
            "{problem}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delivery_time_in_seconds_is_refused() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, "PUT /api/v1/queues/a", json!({})).await?;
    for (request, body) in [
        ("POST /topics/a?deliver_at_ms=1900000000", ""),
        (
            "POST /api/v1/publish",
            r#"{"queue": "a", "body": "", "deliver_at_ms": 1900000000}"#,
        ),
        (
            "POST /api/v1/queues/a/reschedule-messages",
            r#"{"dedup_ids": ["x"], "deliver_at_ms": 1900000000}"#,
        ),
    ] {
        let problem = nodes.http(0, request, body).await?.json;
        assert!(
            problem["detail"].to_string().contains("such as 1900000000000"),
            "{problem}"
        );
    }
    assert_eq!(lease(&nodes, "a").await?, Value::Null);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_workers_retry_does_not_replace_a_newer_message() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, "PUT /api/v1/queues/a", json!({ "dedup_mode": "replace" })).await?;
    let publish = async |body: &str, headers: &Value| {
        let message = json!({ "queue": "a", "body": body, "dedup_id": "article", "headers": headers });
        call(&nodes, "POST /api/v1/publish", message).await
    };
    publish("old", &json!({})).await?;
    let failed = lease(&nodes, "a").await?;
    publish("new", &json!({})).await?;
    publish("old", &failed["headers"]).await?;
    assert_eq!(lease(&nodes, "a").await?["body"], "new");
    assert_eq!(lease(&nodes, "a").await?, Value::Null);
    Ok(())
}
