//! Streams and histories in the HTTP API, and the protocols that refuse a stream.

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::{Reason, Role};
use serde_json::{Value, json};

use super::{Nodes, Socket};
use crate::provider::{ALL_SCOPES, HOUR, Provider};

const LOG: &str = "/api/v1/queues/log";

impl Nodes {
    async fn succeed(&self, node: usize, request: &str, body: Value) -> Result<Value> {
        let response = self.http(node, request, body.to_string()).await?;
        ensure!(response.status < 300, "{request}: {}", response.json);
        Ok(response.json)
    }

    async fn publish_all(&self, queue: &str, messages: Value) -> Result<Value> {
        let publish = json!({ "queue": queue, "messages": messages });
        self.succeed(0, "POST /api/v1/publish", publish).await
    }

    /// Asks as an `EventSource` does. HTTP/1.0 has no chunks.
    async fn read_log(&self, node: usize, query: &str, last_id: &str) -> Result<Socket> {
        let mut socket = self.connect(node, "web").await?;
        let headers = format!("Accept: text/event-stream\r\nLast-Event-ID: {last_id}\r\n");
        socket
            .send(format!("GET {LOG}/read?{query} HTTP/1.0\r\n{headers}\r\n"))
            .await?;
        let head = socket.headers().await?;
        ensure!(head.starts_with("http/1.0 200"), "{head}");
        Ok(socket)
    }
}

impl Socket {
    /// Checks the type of the next event and the offset in its id, and returns its data. Empty text stands for a missing field.
    async fn expect_event(&mut self, kind: &str, id: &str) -> Result<Value> {
        let mut event = self.paragraph().await?;
        while event.starts_with(':') {
            event = self.paragraph().await?;
        }
        let field = |name| event.lines().find_map(|line| line.strip_prefix(name));
        let found = ["event: ", "id: "].map(|name| {
            field(name)
                .and_then(|text| text.split('@').next())
                .unwrap_or_default()
        });
        ensure!(found == [kind, id], "expected {kind:?} with id {id:?}: {event}");
        Ok(serde_json::from_str(field("data: ").unwrap_or("null"))?)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_resumes_on_any_node_and_is_told_what_it_has_missed() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let declare = async || {
        nodes
            .succeed(0, &format!("PUT {LOG}"), json!({ "type": "stream" }))
            .await
    };
    declare().await?;
    let mut live = nodes.read_log(1, "name=live", "").await?;
    let stream_id = live.expect_event("start", "-1").await?["stream_id"].take();
    let messages = json!([
        { "body": "two\r\n\nlines", "properties": { "type": "note" } },
        { "body_base64": "/w==", "headers": { "x-stream-filter-value": "eu" } },
        { "body": "", "headers": { "x-stream-filter-value": "us" } },
    ]);
    nodes.publish_all("log", messages).await?;
    let first = live.expect_event("", "0").await?;
    assert_eq!(
        (&first["body"], &first["properties"]["type"]),
        (&json!("two\r\n\nlines"), &json!("note"))
    );
    assert_eq!(live.expect_event("", "1").await?["body_base64"], "/w==");
    assert_eq!(live.expect_event("", "2").await?["offset"], 2);
    let info = nodes.succeed(2, &format!("GET {LOG}/stream"), json!({})).await?;
    assert_eq!(
        (&info["next_offset"], &info["readers"][0]["name"]),
        (&json!(3), &json!("live"))
    );

    for (query, last_id, start, next) in [
        ("from=last", "0", "0", "1"),
        ("", "-1", "-1", "0"),
        ("from=LAST", "", "1", "2"),
        ("from=1", "", "0", "1"),
        ("from=1h", "", "-1", "0"),
        ("from=2020-01-01T00:00:00Z", "", "-1", "0"),
        ("from=first&filter=us&filter=asia", "", "-1", "2"),
        ("from=first&filter=us&match_unfiltered=true", "", "-1", "0"),
    ] {
        let mut reader = nodes.read_log(2, query, last_id).await?;
        reader.expect_event("start", start).await.context(query)?;
        reader.expect_event("", next).await.context(query)?;
    }
    let mut filtered = nodes.read_log(0, "from=first&filter=eu", "").await?;
    filtered.expect_event("start", "-1").await?;
    filtered.expect_event("", "1").await?;
    assert_eq!(filtered.expect_event("", "2").await?, Value::Null);

    let trimmed = nodes
        .succeed(1, &format!("POST {LOG}/trim"), json!({ "before": 2 }))
        .await?;
    assert_eq!(trimmed["trimmed"], 2);
    let mut late = nodes.read_log(2, "", "0").await?;
    late.expect_event("start", "0").await?;
    assert_eq!(
        late.expect_event("gap", "1").await?,
        json!({ "first_offset": 1, "next_offset": 2 })
    );
    late.expect_event("", "2").await?;

    nodes.succeed(0, &format!("DELETE {LOG}"), json!({})).await?;
    assert_eq!(
        live.expect_event("problem", "").await?["reason"],
        "QUEUE_NOT_FOUND"
    );
    declare().await?;
    let mut again = nodes.read_log(1, "", "2").await?;
    let start = again.expect_event("start", "-1").await?;
    assert!(
        start["restarted"] == true && start["stream_id"] != stream_id,
        "{start}"
    );

    let process = nodes.cluster().signaller(1)?.process_id();
    kill(Pid::from_raw(process.try_into()?), Signal::SIGTERM)?;
    assert_eq!(again.expect_event("problem", "").await?["retryable"], true);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_of_an_earlier_stream_skips_no_message_of_a_new_one() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let fill = async || {
        nodes
            .succeed(0, &format!("PUT {LOG}"), json!({ "type": "stream" }))
            .await?;
        nodes
            .publish_all("log", json!([{ "body": "a" }, { "body": "b" }]))
            .await
    };
    fill().await?;
    let start = nodes.read_log(0, "from=1", "").await?.paragraph().await?;
    let id = start
        .lines()
        .find_map(|line| line.strip_prefix("id: "))
        .context("no id")?;
    let resumes = async |id: &str, is_restarted: bool| {
        for (query, header) in [(String::new(), id), (format!("last_event_id={id}"), "")] {
            let mut reader = nodes.read_log(0, &query, header).await?;
            let start = reader
                .expect_event("start", if is_restarted { "-1" } else { "0" })
                .await?;
            assert_eq!(start["restarted"], is_restarted);
        }
        anyhow::Ok(())
    };
    resumes(id, false).await?;
    let (in_cluster, _) = id.split_once('.').context("no cluster")?;
    resumes(&format!("{in_cluster}.00000000"), true).await?;
    let client = nodes.cluster().client().await?;
    let stream_id = client.read_stream("log").open().await?.stream_id();
    assert_eq!(
        client
            .read_stream("log")
            .resume(stream_id, 1)
            .open()
            .await?
            .offset(),
        1
    );
    let page = nodes
        .succeed(0, &format!("GET {LOG}/messages?limit=1"), json!({}))
        .await?;
    let queue_id = page["queue_id"].as_str().context("no id")?;
    let next_page = format!("GET {LOG}/messages?from={}&queue_id={queue_id}", page["next"]);
    nodes.succeed(0, &next_page, json!({})).await?;

    nodes.succeed(0, &format!("DELETE {LOG}"), json!({})).await?;
    fill().await?;
    resumes(id, true).await?;
    let resumed = client.read_stream("log").resume(stream_id, 1).open().await;
    assert_eq!(
        resumed.expect_err("it is another stream").reason(),
        Some(Reason::QueueNotFound)
    );
    assert_eq!(
        nodes.http(0, &next_page, "").await?.json["reason"],
        "QUEUE_NOT_FOUND"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_is_only_read_and_a_reader_is_refused_as_an_event_source_needs_it() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes
        .succeed(0, &format!("PUT {LOG}"), json!({ "type": "stream" }))
        .await?;
    nodes.succeed(0, "PUT /api/v1/queues/jobs", json!({})).await?;
    nodes.publish_all("log", json!([{ "body": "a" }])).await?;
    let overview = nodes.succeed(0, "GET /api/v1/overview", json!({})).await?;
    assert_eq!(
        (&overview["counts"]["ready"], &overview["stream_messages"]),
        (&json!(0), &json!(1))
    );

    let mut line = nodes.connect(0, "line").await?;
    line.ask("SUBSCRIBE log worker", "ERR WRONG_QUEUE_TYPE").await?;
    line.ask("SUBSCRIBE log worker 0", "ERR INVALID_ARGUMENT").await?;
    let subscribe = json!({ "op": "subscribe", "queue": "log" });
    let answer = nodes.websocket(0).await?.ask(subscribe).await?;
    assert_eq!(answer["problem"]["reason"], "WRONG_QUEUE_TYPE");
    for (request, reason) in [
        ("POST log/lease", "WRONG_QUEUE_TYPE"),
        ("GET log/events", "WRONG_QUEUE_TYPE"),
        ("GET jobs/read", "WRONG_QUEUE_TYPE"),
        ("GET none/read\nAccept: text/event-stream", "QUEUE_NOT_FOUND"),
        ("GET log/read?from=-1", "INVALID_ARGUMENT"),
        ("GET log/read?from=", "INVALID_ARGUMENT"),
        ("GET log/read?from=18446744073709551616", "INVALID_ARGUMENT"),
        ("GET log/read?match_unfiltered=true", "INVALID_ARGUMENT"),
        ("GET log/read\nLast-Event-ID: -2", "INVALID_ARGUMENT"),
        ("GET log/read\nLast-Event-ID: 1@", "INVALID_ARGUMENT"),
        ("GET log/read?last_event_id=1@2", "INVALID_ARGUMENT"),
        ("POST log/trim", "INVALID_ARGUMENT"),
    ] {
        let response = nodes
            .http(0, &request.replacen(' ', " /api/v1/queues/", 1), "")
            .await?;
        assert_eq!(response.json["reason"], reason, "{request}");
    }

    let set_quota = async |quota| nodes.succeed(0, "PUT /api/v1/vhosts/%2F/quota", quota).await;
    set_quota(json!({ "connections": 0 })).await?;
    let problem = nodes
        .read_log(0, "", "7")
        .await?
        .expect_event("problem", "7")
        .await?;
    let plain = nodes.http(0, &format!("GET {LOG}/read"), "").await?;
    assert!(
        plain.status >= 400 && plain.json["reason"] == problem["reason"],
        "{problem}"
    );
    set_quota(json!({})).await?;

    let client = nodes.cluster().client().await?;
    client.add_user("root", Some("pw"), Role::Admin).await?;
    let all = json!({ "configure": ".*", "write": ".*", "read": ".*" });
    nodes
        .succeed(0, "PUT /api/v1/vhosts/%2F/permissions/root", all)
        .await?;
    let token = nodes
        .succeed(0, "POST /api/v1/users/root/tokens/page", json!({}))
        .await?;
    let root = quorate_client::Client::builder().password("root", "pw");
    let root = root.endpoints(nodes.cluster().endpoints()).connect().await?;
    root.set_auth_enabled(true).await?;
    for query in ["", "access_token=wrong"] {
        assert_eq!(
            nodes
                .http(0, &format!("GET {LOG}/read?{query}"), "")
                .await?
                .status,
            401
        );
    }
    let token = token["token"].as_str().context("no token")?;
    long_queries_are_answered_and_no_token_is_quoted(&nodes, &root, token).await?;
    let query = format!("from=first&access_token={token}");
    let mut reader = nodes.read_log(0, &query, "").await?;
    reader.expect_event("start", "-1").await?;
    reader.expect_event("", "0").await?;
    root.revoke_token("root", "page").await?;
    assert_eq!(
        reader.expect_event("problem", "").await?["reason"],
        "LOGIN_REFUSED"
    );
    Ok(())
}

/// Each request is the first of its connection, which therefore has no login yet.
async fn long_queries_are_answered_and_no_token_is_quoted(
    nodes: &Nodes,
    root: &quorate_client::Client,
    api_token: &str,
) -> Result<()> {
    let provider = Provider::of(root).await?;
    let mut claims = provider.claims("ann", ALL_SCOPES, HOUR);
    claims["groups"] = "g".repeat(7_000).into();
    let long_token = provider.key.sign(&claims);
    let filters = String::from_iter((0..100).map(|number| format!("&filter={number:0200}")));
    let mut reader = nodes
        .read_log(0, &format!("from=first&access_token={long_token}{filters}"), "")
        .await?;
    reader.expect_event("start", "-1").await?;

    let login = format!("\nAuthorization: Bearer {api_token}");
    for (request, status) in [
        (format!("HEAD {LOG}/read?from=first{filters}{login}"), 200),
        (format!("GET {LOG}/read?from=first{filters}"), 401),
        (
            format!("GET {LOG}/read?access_token={long_token}{long_token}"),
            401,
        ),
    ] {
        assert_eq!(nodes.http(0, &request, "").await?.status, status);
    }
    let mut endless = nodes.connect(0, "web").await?;
    endless.send(format!("{:x<65535}x", "GET /?")).await?;
    assert!(endless.line().await?.starts_with("HTTP/1.1 431"));

    for token in [api_token, &long_token] {
        for request in [
            format!("GET {LOG}/read?access_token%3D{token}"),
            format!("GET {LOG}/read?from=first?access_token={token}"),
            format!("GET /api/v1/ws?{token}"),
            format!("DELETE /api/v1/policies/none?vhost=/?access_token={token}"),
        ] {
            let response = nodes.http(0, &(request + &login), "").await?;
            let problem = response.json.to_string();
            assert!(
                response.status >= 400 && !problem.contains(&token[..40]),
                "{problem}"
            );
        }
    }
    let audited = async || {
        let log = std::fs::read_to_string(nodes.cluster().log_file(0)).ok()?;
        (log.matches("DELETE /api/v1/policies/none").count() == 2).then_some(log)
    };
    let log = nodes.cluster().wait_until("the audit lines", audited).await?;
    assert!(
        !log.contains(api_token) && !log.contains(&long_token[..40]),
        "{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replay_takes_steps_from_a_cursor() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let call = async |request: &str, body| {
        let request = request.replacen(' ', " /api/v1/", 1);
        nodes.succeed(0, &request, body).await
    };
    call(
        "PUT queues/jobs",
        json!({ "keep_acked_ms": 3_600_000, "keep_bytes": 1_000_000 }),
    )
    .await?;
    let messages = ["a", "b", "a", "a"].map(|it| json!({ "body": it, "headers": { "tenant": it } }));
    let id = nodes.publish_all("jobs", json!(messages)).await?["message_ids"][1].take();
    let leased = call("POST queues/jobs/lease", json!({ "max": 4 })).await?;
    let tokens = Vec::from_iter((0..4).map(|place| &leased["deliveries"][place]["token"]));
    call("POST ack", json!({ "tokens": tokens })).await?;
    let acked = call("GET queues/jobs/messages?state=acked&header=tenant=b", json!({})).await?;
    assert!(
        acked["messages"][0]["message_id"] == id && acked["messages"][0]["acked_at_ms"].is_u64(),
        "{acked}"
    );
    let trace = format!("GET trace?message_id={}", id.as_str().context("no id")?);
    let traced = async || call(&trace, json!({})).await.ok()?["kept"].get(0).cloned();
    assert_eq!(
        nodes.cluster().wait_until("the ack's event", traced).await?["body"],
        "b"
    );

    let (mut steps, mut cursor) = (Vec::new(), Value::Null);
    while steps.is_empty() || !cursor.is_null() {
        let step = json!({ "filter": { "headers": { "tenant": "a" } }, "max": 2, "cursor": cursor });
        let mut step = call("POST queues/jobs/replay", step).await?;
        steps.push(step["replayed"].take());
        cursor = step["cursor"].take();
    }
    assert_eq!(steps, [0, 2, 1]);
    assert_eq!(call("GET queues/jobs", json!({})).await?["counts"]["ready"], 3);
    for bad in [
        r#"{"max":0}"#,
        r#"{"rate":0}"#,
        r#"{"rate":"10/h"}"#,
        r#"{"cursor":""}"#,
        r#"{"cursor":"1.2"}"#,
    ] {
        let response = nodes.http(0, "POST /api/v1/queues/jobs/replay", bad).await?;
        assert_eq!(response.status, 400, "{bad}");
    }
    assert_eq!(
        call("POST queues/jobs/trim", json!({ "before": "next" })).await?["trimmed"],
        4
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_reader_stores_its_offset_until_another_takes_over() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes
        .succeed(0, &format!("PUT {LOG}"), json!({ "type": "stream" }))
        .await?;
    nodes
        .publish_all("log", json!([{ "body": "a" }, { "body": "b" }]))
        .await?;
    let (query, store) = (
        "reader=billing&from=first",
        format!("POST {LOG}/readers/billing/offset"),
    );
    let mut first = nodes.read_log(0, query, "1").await?;
    first.expect_event("start", "-1").await?;
    let token = first.expect_event("active", "-1").await?["token"].clone();
    first.expect_event("", "0").await?;
    nodes
        .succeed(0, &store, json!({ "token": token, "offset": 1 }))
        .await?;

    let mut second = nodes.read_log(0, query, "").await?;
    second.expect_event("start", "1").await?;
    second.expect_event("waiting", "1").await?;
    drop(first);
    second.expect_event("active", "0").await?;
    assert_eq!(second.expect_event("", "1").await?["body"], "b");
    for (offset, reason) in [(2, "STALE_READER"), (3, "INVALID_ARGUMENT")] {
        let refused = nodes
            .http(0, &store, json!({ "token": token, "offset": offset }).to_string())
            .await?;
        assert_eq!(refused.json["reason"], reason);
    }
    Ok(())
}
