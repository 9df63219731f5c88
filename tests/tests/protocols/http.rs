//! The HTTP API.

use std::future::poll_fn;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tonic::codegen::{Service as _, http};
use tonic::transport::Endpoint;

use super::Nodes;
use crate::amqp::PATIENCE;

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
async fn a_redrive_reports_its_progress_when_the_node_shuts_down() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let ring = json!({ "max_length": 1, "overflow": "drop-head", "dead_letter_queue": "dead" });
    for (queue, settings) in [("dead", json!({})), ("target", json!({})), ("ring", ring)] {
        nodes
            .http(0, &format!("PUT /api/v1/queues/{queue}"), settings.to_string())
            .await?;
    }
    for _ in 0..60 {
        nodes.http(0, "POST /topics/ring", "a").await?;
    }
    let redrive = nodes.http(
        0,
        "POST /api/v1/queues/dead/redrive",
        r#"{"rate": 1, "to": "target"}"#,
    );
    let shut_down = async {
        let has_begun = async || {
            let target = nodes.http(0, "GET /api/v1/queues/target", "").await.ok()?;
            target.json["counts"]["ready"].as_u64().filter(|ready| *ready > 1)
        };
        nodes.cluster().wait_until("two batches", has_begun).await?;
        let process = nodes.cluster().signaller(0)?.process_id();
        Ok(kill(Pid::from_raw(process.try_into()?), Signal::SIGTERM)?)
    };
    let done = tokio::try_join!(redrive, shut_down)?.0.json;
    assert!(
        done["redriven"].as_u64() > Some(0) && done["redrive"].is_u64(),
        "{done}"
    );
    assert_eq!(done["stopped"]["retryable"], true, "{done}");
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

#[tokio::test(flavor = "multi_thread")]
async fn long_polls_do_not_starve_a_lease() -> Result<()> {
    const POLLS: usize = 1_010;
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard.min(1 << 16), hard)?;
    let nodes = Nodes::start(1).await?;
    nodes.http(0, "PUT /api/v1/queues/idle", "{}").await?;
    let mut polls = Vec::new();
    for _ in 0..POLLS {
        let mut poll = nodes.connect(0, "web").await?;
        poll.send("POST /api/v1/queues/idle/lease HTTP/1.1\r\nContent-Length: 17\r\n\r\n{\"wait_ms\":60000}")
            .await?;
        polls.push(poll);
    }
    let waiting = async || {
        let (_, metrics) = nodes.cluster().http(0, "/metrics").await.ok()?;
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("quorate_waiting_leases "))?;
        (count.parse::<usize>().ok()? >= 1_000).then_some(())
    };
    nodes.cluster().wait_until("the polls to wait", waiting).await?;
    let published = nodes.http(0, "POST /topics/busy", "a").await?;
    assert_eq!(published.status, 201, "{}", published.json);
    let leased = nodes
        .http(0, "POST /api/v1/queues/busy/lease", r#"{"wait_ms":1000}"#)
        .await?
        .json;
    assert_eq!(leased["deliveries"][0]["body"], "a", "{leased}");
    let client = nodes.cluster().client().await?;
    client.publish_all("idle", vec!["a".into(); POLLS]).await?;
    for mut poll in polls {
        assert_eq!(poll.line().await?, "HTTP/1.1 200 OK");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn head_on_an_event_stream_leases_nothing() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes.http(0, "POST /topics/jobs", "a").await?;
    nodes.http(0, "HEAD /api/v1/queues/jobs/events", "").await?;
    let leased = nodes
        .http(0, "POST /api/v1/queues/jobs/lease", r#"{"wait_ms":50000}"#)
        .await?;
    let delivery = &leased.json["deliveries"][0];
    assert_eq!(
        (&delivery["attempt"], &delivery["redelivered"]),
        (&json!(1), &json!(false))
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_stream_tells_proxies_not_to_buffer() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes.http(0, "PUT /api/v1/queues/jobs", "{}").await?;
    let mut events = nodes.connect(0, "web").await?;
    events
        .ask("GET /api/v1/queues/jobs/events HTTP/1.1\r\n", "HTTP/1.1 200")
        .await?;
    let head = events.headers().await?;
    assert!(head.contains("x-accel-buffering: no\n"), "{head}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_that_is_failed_gets_a_close_code() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let text = |text: Vec<u8>| [super::text_frame_head(text.len()), text].concat();
    for (frame, code) in [
        (text(vec![b'x'; (24 << 20) + 1]), 1009),
        (
            b"\x01\x81\0\0\0\0x\x80\xff\0\0\0\0\x01\x80\0\0\0\0\0\0".to_vec(),
            1009,
        ), // with its first fragment
        (
            b"\x01\x81\0\0\0\0x\x80\xff\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0".to_vec(),
            1009,
        ),
        (text(vec![0xff, 0xfe]), 1007),
        (b"\x81\x02{}".to_vec(), 1002),                       // unmasked
        (b"\xc1\x80\0\0\0\0".to_vec(), 1002),                 // a reserved bit
        (b"\x83\x80\0\0\0\0".to_vec(), 1002),                 // a reserved opcode
        (b"\x80\x80\0\0\0\0".to_vec(), 1002),                 // a continuation of nothing
        (b"\x01\x80\0\0\0\0\x81\x80\0\0\0\0".to_vec(), 1002), // a message within a message
        (b"\x09\x80\0\0\0\0".to_vec(), 1002),                 // a fragmented ping
        (b"\x89\xfe\0\x7e\0\0\0\0".to_vec(), 1002),           // a long ping
        (b"\x88\x81\0\0\0\0\x03".to_vec(), 1002),             // half a close code
        (b"\x88\x82\0\0\0\0\x03\xed".to_vec(), 1002),         // a reserved close code
        (b"\x88\x82\0\0\0\0\x0f\xa0".to_vec(), 4000),
    ] {
        let mut websocket = nodes.websocket(0).await?.0;
        // The node may close before it has read everything.
        let _ = timeout(PATIENCE, websocket.get_mut().write_all(&frame)).await?;
        loop {
            match timeout(PATIENCE, websocket.next()).await? {
                Some(Ok(Message::Ping(_))) => {}
                Some(Ok(Message::Close(Some(close)))) if u16::from(close.code) == code => break,
                other => bail!("expected the close code {code}, got {other:?}"),
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_message_may_come_in_fragments_with_pings_between_them() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let mut websocket = nodes.websocket(0).await?;
    let request = Bytes::from(json!({ "op": "none", "id": "été" }).to_string());
    for (index, byte) in request.chunks(1).enumerate() {
        let kind = if index == 0 { Data::Text } else { Data::Continue };
        websocket.0.send(Message::Ping(request.clone())).await?;
        while timeout(PATIENCE, websocket.0.try_next())
            .await??
            .context("it was closed")?
            != Message::Pong(request.clone())
        {}
        let fragment = Frame::message(byte.to_vec(), OpCode::Data(kind), index + 1 == request.len());
        websocket.0.send(Message::Frame(fragment)).await?;
    }
    assert_eq!(websocket.next().await?["id"], "été");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cleartext_http2_does_not_bypass_the_host_check() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let mut channel = Endpoint::from_shared(format!("http://127.0.0.1:{}", nodes.port(0, "web")))?
        .origin("http://other.example".parse()?)
        .connect_lazy();
    poll_fn(|context| channel.poll_ready(context)).await?;
    let request = http::Request::get("/api/v1/queues").body(Default::default())?;
    // An error means that the port does not speak HTTP/2.
    if let Ok(response) = timeout(PATIENCE, channel.call(request)).await? {
        assert_eq!(response.status(), 403);
    }
    assert_eq!(nodes.http(0, "GET /api/v1/queues", "").await?.status, 200);
    Ok(())
}
