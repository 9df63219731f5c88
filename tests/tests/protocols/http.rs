//! The HTTP API.

use anyhow::Result;
use quorate_test_cluster::Cluster;
use serde_json::{Value, json};

use super::Nodes;

#[tokio::test(flavor = "multi_thread")]
async fn a_message_goes_through_its_life_on_any_node() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let queue = "/api/v1/queues/a%2Fb%20%C3%BC";
    let first = nodes
        .http(0, "POST /topics/a/b%20%C3%BC\nIdempotency-Key: \"k\"", "{}")
        .await?;
    assert_eq!(
        (first.status, &first.json["queue"]),
        (201, &json!("a/b ü")),
        "{}",
        first.json
    );
    let id = &first.json["message_id"];
    assert_eq!(
        &nodes
            .http(1, "POST /topics/a%2Fb%20%C3%BC\nIdempotency-Key: k", "{}")
            .await?
            .json["message_id"],
        id
    );

    let ok = async |node, request: &str, body: Value| {
        let response = nodes.http(node, request, body.to_string()).await?;
        anyhow::ensure!(response.status == 200, "{request}: {}", response.json);
        Ok(response.json)
    };
    ok(2, &format!("PATCH {queue}"), json!({ "max_length": 1 })).await?;
    let full = nodes.http(2, "POST /topics/a/b%20%C3%BC", "").await?;
    assert_eq!((full.status, &full.json["reason"]), (429, &json!("QUEUE_FULL")));
    assert!(full.head.contains("retry-after: 1") && full.head.contains("application/problem+json"));

    let lease = format!("POST {queue}/lease");
    let token = ok(0, &lease, json!({})).await?["deliveries"][0]["token"].take();
    ok(1, "POST /api/v1/extend", json!({ "token": token })).await?;
    ok(
        2,
        "POST /api/v1/dead-letter",
        json!({ "token": token, "reason": "broken" }),
    )
    .await?;
    assert_eq!(
        nodes
            .http(0, "POST /api/v1/ack", json!({ "token": token }).to_string())
            .await?
            .json["reason"],
        "STALE_LEASE"
    );
    assert_eq!(
        ok(1, &format!("GET {queue}/messages?state=dead"), json!({})).await?["messages"][0]["last_error"],
        "broken"
    );
    assert_eq!(
        ok(2, &format!("POST {queue}/redrive"), json!({})).await?["redriven"],
        1
    );
    let token = ok(0, &lease, json!({})).await?["deliveries"][0]["token"].take();
    assert_eq!(
        ok(1, "POST /api/v1/ack", json!({ "tokens": [token] })).await?["results"][0]["result"],
        "acked"
    );
    assert_eq!(
        ok(2, &format!("GET {queue}"), json!({})).await?["counts"]["acked"],
        1
    );
    assert_eq!(
        &ok(0, "GET /api/v1/trace?dedup_id=k", json!({})).await?["events"][0]["message_id"],
        id
    );
    assert_eq!(
        ok(1, "GET /api/v1/cluster", json!({})).await?["nodes"]
            .as_array()
            .map(Vec::len),
        Some(3)
    );

    for (request, body, status) in [
        ("GET /api/v1/queues/none", "", 404),
        ("GET /api/v1/queues?vhost=none", "", 404),
        ("GET /api/v1/nothing", "", 404),
        ("GET /topics/a", "", 405),
        ("GET /api/v1/queues/%FF", "", 400),
        ("PUT /api/v1/queues/a", r#"{"max_lenght": 1}"#, 400),
        ("DELETE /api/v1/queues/a?if_emtpy=true", "", 400),
    ] {
        let problem = nodes.http(0, request, body).await?.json;
        assert_eq!(problem["status"], status, "{request}: {problem}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_of_another_origin_gets_nothing() -> Result<()> {
    let nodes = Nodes::of(
        Cluster::builder(1).setting("web-origin", "https://app.example"),
        1,
    )
    .await?;
    for (request, status) in [
        ("POST /topics/a\nOrigin: http://localhost", 201),
        ("POST /topics/a\nOrigin: https://app.example", 201),
        ("OPTIONS /topics/a\nOrigin: https://app.example", 204),
        ("POST /topics/a\nOrigin: https://other.example", 403),
        ("POST /topics/a\nOrigin: null", 403),
        ("OPTIONS /topics/a\nOrigin: https://other.example", 403),
        ("GET /api/v1/ws\nOrigin: https://other.example", 403),
        ("GET /api/v1/queues\nHost: other.example", 403),
        (
            "GET /api/v1/queues/a/events\nUser-Agent: Mozilla/5.0\nAccept: text/event-stream",
            403,
        ),
    ] {
        let response = nodes.http(0, request, "").await?;
        assert_eq!(
            (response.status, response.head.contains("allow-origin")),
            (status, status != 403),
            "{request}"
        );
    }
    for port in ["line", "redis"] {
        let mut socket = nodes.connect(0, port).await?;
        socket
            .send("POST / HTTP/1.1\r\nHost: localhost\r\n\r\nPUBLISH a - 1\nx\n")
            .await?;
        assert!(
            socket
                .rest()
                .await?
                .trim_end()
                .ends_with("this is HTTP; use the web port")
        );
    }
    assert_eq!(
        nodes.http(0, "GET /api/v1/queues/a", "").await?.json["counts"]["published"],
        2
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_breaks_uses_up_an_attempt_and_one_that_is_closed_does_not() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let follower = (nodes.cluster().leader().await? + 1) % 3;
    nodes.http(follower, "POST /topics/jobs", "a").await?;
    let subscribe = json!({ "op": "subscribe", "queue": "jobs", "lease_ms": 600_000 });
    let mut closed = nodes.websocket(follower).await?;
    closed.ask(subscribe.clone()).await?;
    closed.next().await?;
    closed.0.close(None).await?;
    let take_and_break = async |attempt| {
        if attempt < 2 {
            let mut websocket = nodes.websocket(follower).await?;
            websocket.ask(subscribe.clone()).await?;
            return Ok(websocket.next().await?["delivery"].take());
        }
        let mut events = nodes.connect(follower, "web").await?;
        events
            .send("GET /api/v1/queues/jobs/events?lease_ms=600000 HTTP/1.1\r\n\r\n")
            .await?;
        events.event().await
    };
    assert_eq!(take_and_break(0).await?["attempt"], 1);
    // The WebSocket has to cause the second attempt, and only a stream can cause the fourth. A node that has just stood
    // still does not count a break, so one may need repeating.
    let mut attempt = 1;
    let counted = nodes.cluster().wait_until("four attempts", async || {
        attempt = take_and_break(attempt).await.ok()?["attempt"].as_u64()?;
        (attempt >= 4).then_some(())
    });
    counted.await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_queue_setting_is_read_written_and_described() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let call = async |request, body: &str| nodes.http(0, request, body).await;
    call(
        "PUT /api/v1/queues/a",
        r#"{"max_ready":0,"max_priority":255,"idle_ttl_ms":3600000}"#,
    )
    .await?;
    let settings = call("GET /api/v1/queues/a", "").await?.json["settings"].take();
    assert_eq!(
        (&settings["max_ready"], &settings["max_priority"]),
        (&json!(0), &json!(255))
    );
    call("PUT /api/v1/queues/b", &settings.to_string()).await?;
    assert_eq!(
        call("GET /api/v1/queues", "").await?.json["queues"][1]["settings"],
        settings
    );

    call(
        "PATCH /api/v1/queues/a",
        r#"{"max_ready":null,"max_priority":null}"#,
    )
    .await?;
    let patched = call("GET /api/v1/queues/a", "").await?.json["settings"].take();
    assert_eq!(
        (&patched["max_ready"], &patched["max_priority"]),
        (&Value::Null, &json!(255))
    );
    for bad in [
        r#"{"max_priority":256}"#,
        r#"{"max_deliveries":4294967296}"#,
        r#"{"max_ready":-1}"#,
        r#"{"max_redy":1}"#,
        r#"{"max_ready":1,"max_ready":2}"#,
    ] {
        assert_eq!(call("PATCH /api/v1/queues/a", bad).await?.status, 400, "{bad}");
    }

    let schemas = call("GET /openapi.json", "").await?.json["components"]["schemas"].take();
    let form = call("GET /dashboard/settings.json", "").await?.json;
    for name in settings.as_object().unwrap().keys() {
        assert!(
            schemas["QueueSettingsInput"]["properties"][name].is_object(),
            "{name}"
        );
        assert!(
            form.as_array()
                .unwrap()
                .iter()
                .any(|field| field["name"] == **name),
            "{name}"
        );
    }
    Ok(())
}
