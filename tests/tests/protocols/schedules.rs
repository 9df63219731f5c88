//! Schedules and delivery limits through the HTTP API, the management API and the metrics.

use anyhow::{Context as _, Result};
use quorate_client::{Permissions, Role};
use serde_json::{Value, json};

use super::Nodes;

/// A request that must succeed. `Value::Null` is no body.
pub(super) async fn call(nodes: &Nodes, node: usize, request: &str, body: Value) -> Result<Value> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let response = nodes.http(node, request, body).await?;
    assert!(response.status < 300, "{request}: {}", response.json);
    Ok(response.json)
}

fn yearly(queue: &str) -> Value {
    json!({ "queue": queue, "every_ms": 365 * 86_400_000_u64, "message": { "body": "x" } })
}

fn names(page: &Value) -> Vec<&str> {
    let schedules = page["schedules"].as_array().into_iter().flatten();
    schedules.filter_map(|it| it["name"].as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_is_managed_through_a_follower_and_its_message_equals_a_publish() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let follower = (nodes.cluster().leader().await? + 1) % 3;
    let send = async |request: &str, body| call(&nodes, follower, request, body).await;
    let http = async |request: &str| send(request, Value::Null).await;
    http("PUT /api/v1/queues/reports").await?;
    let mut message = json!({
        "body_base64": "/w==", "headers": { "tenant": "a" }, "priority": 3, "group": "g", "ttl_ms": 3_600_000,
        "properties": { "correlation_id": "c", "headers": { "n": 1 } },
    });
    let input =
        json!({ "queue": "reports", "cron": "30 2 29 2 *", "zone": "Asia/Tokyo", "message": message });
    let path = "/api/v1/schedules/eu%2Fleap";
    for is_new in [true, false] {
        let set = send(&format!("PUT {path}"), input.clone()).await?;
        assert_eq!(set["created"], is_new);
        let times = set["schedule"]["next_local"].as_array().context("no times")?;
        assert_eq!(times.len(), 3);
        for time in times.iter().filter_map(Value::as_str) {
            assert!(
                time.contains("-02-29T02:30:00") && time.ends_with("+09:00"),
                "{time}"
            );
        }
    }

    let shown = &http(&format!("GET {path}")).await?["message"];
    for field in ["body_base64", "priority", "group", "ttl_ms"] {
        assert_eq!(shown[field], message[field], "{field}");
    }
    let mut again = input.clone();
    again["skip_if_pending"] = true.into();
    let conflict = nodes
        .http(follower, &format!("PUT {path}"), again.to_string())
        .await?;
    assert_eq!(
        (conflict.status, &conflict.json["reason"]),
        (409, &json!("SCHEDULE_CONFLICT"))
    );
    send(&format!("PUT {path}?replace=true"), again).await?;

    assert_eq!(
        http(&format!("POST {path}/pause")).await?["schedule"]["next_ms"],
        json!([])
    );
    for result in ["published", "pending"] {
        assert_eq!(
            http(&format!("POST {path}/run")).await?["occurrence"]["result"],
            result
        );
    }
    let resumed = &http(&format!("POST {path}/resume")).await?["schedule"];
    assert_eq!(resumed["paused"], false);
    assert_eq!(
        resumed["counts"],
        json!({ "published": 1, "skipped": 1, "unroutable": 0, "refused": 0, "missed": 0 })
    );

    message["queue"] = "reports".into();
    send("POST /api/v1/publish", message).await?;
    let take = async || -> Result<Value> {
        let delivery = http("POST /api/v1/queues/reports/lease").await?["deliveries"][0].take();
        send("POST /api/v1/ack", json!({ "token": delivery["token"] })).await?;
        Ok(delivery)
    };
    let (scheduled, published) = (take().await?, take().await?);
    assert_eq!(scheduled["headers"]["x-schedule"], "eu/leap");
    for field in [
        "/body_base64",
        "/priority",
        "/group",
        "/headers/tenant",
        "/properties/correlation_id",
        "/properties/headers/n",
    ] {
        assert_eq!(
            scheduled.pointer(field).context(field)?,
            published.pointer(field).context(field)?
        );
    }

    assert_eq!(http(&format!("DELETE {path}")).await?["schedule"], "eu/leap");
    for request in [
        "GET {}",
        "DELETE {}",
        "POST {}/pause",
        "POST {}/resume",
        "POST {}/run",
    ] {
        let gone = nodes.http(follower, &request.replace("{}", path), "").await?;
        assert_eq!(
            (gone.status, &gone.json["reason"]),
            (404, &json!("SCHEDULE_NOT_FOUND"))
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_schedule_is_refused_with_its_cause() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    call(&nodes, 0, "PUT /api/v1/queues/jobs", Value::Null).await?;
    let cron = |text| json!({ "every_ms": null, "cron": text });
    let message = |name: &str, value: Value| json!({ "message": { "body": "", name: value } });
    for (change, status, cause) in [
        (json!({ "queue": null }), 400, "a queue or an exchange"),
        (json!({ "exchange": "amq.topic" }), 400, "a queue or an exchange"),
        (json!({ "queue": "missing" }), 404, "missing"),
        (json!({ "every_ms": null }), 400, "cron"),
        (json!({ "cron": "@daily" }), 400, "cron"),
        (json!({ "every_ms": 0 }), 400, "100"),
        (json!({ "every_ms": u64::MAX }), 400, "every"),
        (json!({ "every_ms": "1s" }), 400, "every_ms"),
        (cron("61 * * * *"), 400, "cron"),
        (cron("0 0 30 2 *"), 400, "never"),
        (
            json!({ "every_ms": null, "cron": "@daily", "zone": "Mars/Olympus" }),
            400,
            "Mars/Olympus",
        ),
        (
            json!({ "body": "x" }),
            400,
            "put `message.body` into the JSON body",
        ),
        (json!({ "replace": true }), 400, "put `replace` into the query"),
        (json!({ "message": {} }), 400, "a body or a body_base64"),
        (message("deliver_at_ms", 1.into()), 400, "deliver_at"),
        (message("priority", 10.into()), 400, "priority"),
        (
            message("properties", json!({ "headers": { "CC": ["a"] } })),
            400,
            "CC",
        ),
        (message("body", "o".repeat(2 << 20).into()), 400, "at most"),
    ] {
        let mut input = yearly("jobs");
        for (name, value) in change.as_object().context("no object")? {
            input[name] = value.clone();
        }
        let problem = nodes
            .http(0, "PUT /api/v1/schedules/s", input.to_string())
            .await?
            .json;
        let says_why = problem["detail"]
            .as_str()
            .is_some_and(|text| text.contains(cause));
        assert!(
            problem["status"] == status && says_why,
            "{status} {cause}: {problem}"
        );
    }
    let listed = call(&nodes, 0, "GET /api/v1/schedules", Value::Null).await?;
    assert_eq!(listed, json!({ "schedules": [], "next": null }));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_is_paged_and_the_list_and_the_metrics_name_a_refused_schedule() -> Result<()> {
    let builder = quorate_test_cluster::Cluster::builder(1).setting_of(0, "metrics-queues-max", "2");
    let nodes = Nodes::of(builder, 1).await?;
    let send = async |request: &str, body| call(&nodes, 0, request, body).await;
    let http = async |request: &str| send(request, Value::Null).await;
    http("PUT /api/v1/vhosts/shop").await?;
    http("PUT /api/v1/queues/jobs").await?;
    send("PUT /api/v1/queues/full?vhost=shop", json!({ "max_length": 1 })).await?;
    for name in ["a", "ab", "b"] {
        send(&format!("PUT /api/v1/schedules/{name}"), yearly("jobs")).await?;
    }
    http("POST /api/v1/schedules/a/run").await?;
    http("POST /api/v1/schedules/b/pause").await?;
    let mut poll = yearly("full");
    poll["every_ms"] = 100.into();
    send("PUT /api/v1/schedules/poll?vhost=shop", poll).await?;

    for (query, expected, next) in [
        ("limit=2", &["a", "ab"][..], json!("b")),
        ("limit=1&from=b", &["b"], Value::Null),
        ("search=B", &["ab", "b"], Value::Null),
        ("refused=true", &[], Value::Null),
    ] {
        let page = http(&format!("GET /api/v1/schedules?{query}")).await?;
        assert_eq!((&names(&page)[..], &page["next"]), (expected, &next), "{query}");
    }
    let is_refused = async || {
        let page = http("GET /api/v1/schedules?vhost=shop&refused=true").await.ok()?;
        page["schedules"].get(0).cloned()
    };
    let refused = nodes.cluster().wait_until("a refusal", is_refused).await?;
    assert_eq!(refused["last"]["reason"], "QUEUE_FULL");
    let run = nodes
        .http(0, "POST /api/v1/schedules/poll/run?vhost=shop", "")
        .await?;
    assert_eq!(run.status, 429);

    let (_, metrics) = nodes.cluster().http(0, "/metrics").await?;
    for line in [
        r#"quorate_schedules{state="active"} 3"#,
        r#"quorate_schedules{state="paused"} 1"#,
        "quorate_schedules_without_series 2",
        r#"quorate_schedule_occurrences_total{schedule="a",result="published"} 1"#,
        r#"quorate_schedule_refused{schedule="poll",vhost="shop",reason="QUEUE_FULL"} 1"#,
    ] {
        assert!(metrics.lines().any(|it| it == line), "{line}");
    }
    assert_eq!(
        metrics.matches("quorate_schedule_occurrences_total{").count(),
        2 * 5
    );
    http("POST /api/v1/schedules/poll/pause?vhost=shop").await?;
    let (_, metrics) = nodes.cluster().http(0, "/metrics").await?;
    assert!(!metrics.contains("quorate_schedule_refused{"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_acts_with_the_permissions_of_its_login() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for queue in ["own", "other"] {
        call(&nodes, 0, &format!("PUT /api/v1/queues/{queue}"), Value::Null).await?;
        call(
            &nodes,
            0,
            &format!("PUT /api/v1/schedules/{queue}"),
            yearly(queue),
        )
        .await?;
    }
    let client = nodes.cluster().client().await?;
    let login = async |user, role| -> Result<String> {
        client.add_user(user, Some("secret"), role).await?;
        let token = client.create_token(user, "test", None).await?;
        Ok(format!("Authorization: Bearer {token}"))
    };
    let (root, shop) = (
        login("root", Role::Admin).await?,
        login("shop", Role::User).await?,
    );
    let permissions = Permissions {
        configure: String::new(),
        write: ".*".to_owned(),
        read: String::new(),
    };
    client.set_permissions("shop", "/", Some(permissions)).await?;
    call(
        &nodes,
        0,
        &format!("PUT /api/v1/auth\n{root}"),
        json!({ "enabled": true }),
    )
    .await?;

    assert_eq!(nodes.http(0, "GET /api/v1/schedules", "").await?.status, 401);
    let send = async |request: &str, body| call(&nodes, 0, &format!("{request}\n{shop}"), body).await;
    let added = send("PUT /api/v1/schedules/mine", yearly("own")).await?;
    assert_eq!(added["schedule"]["owner"], "shop");
    for (name, body) in [("mine", json!("x")), ("other", Value::Null)] {
        let shown = send(&format!("GET /api/v1/schedules/{name}"), Value::Null).await?;
        assert_eq!(shown["message"]["body"], body);
    }
    let delete = format!("DELETE /api/v1/schedules/other\n{shop}");
    assert_eq!(nodes.http(0, &delete, "").await?.status, 403);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_limits_are_settings_arguments_and_policy_keys() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let send = async |request: &str, body| call(&nodes, 0, request, body).await;
    let http = async |request: &str| send(request, Value::Null).await;
    let limits = json!({
        "rate_limit": "20/s", "rate_burst": 5, "group_rate_limit": "100/min", "group_rate_burst": 2, "max_leased": 8,
    });
    let arguments = json!({
        "x-rate-limit": "20/s", "x-rate-burst": 5, "x-group-rate-limit": "100/min", "x-group-rate-burst": 2,
        "x-max-leased": 8,
    });
    send("PUT /api/v1/queues/native", limits.clone()).await?;
    send(
        "PUT /api/queues/%2F/rabbit",
        json!({ "durable": true, "arguments": arguments }),
    )
    .await?;
    for queue in ["native", "rabbit"] {
        let settings = &http(&format!("GET /api/v1/queues/{queue}")).await?["settings"];
        for (name, value) in limits.as_object().context("no object")? {
            assert_eq!(&settings[name], value, "{name} of {queue}");
        }
    }
    let malformed = nodes
        .http(0, "PATCH /api/v1/queues/native", r#"{"rate_limit":"fast"}"#)
        .await?;
    assert_eq!(malformed.status, 400, "{}", malformed.json);

    let definition = json!({ "rate-limit": "1/min", "max-leased": 3 });
    send(
        "PUT /api/policies/%2F/slow",
        json!({ "pattern": "^rabbit$", "definition": definition }),
    )
    .await?;
    assert_eq!(
        http("GET /api/policies/%2F/slow").await?["definition"],
        definition
    );
    let queue = http("GET /api/queues/%2F/rabbit").await?;
    assert_eq!(queue["effective_policy_definition"], definition);
    assert_eq!(queue["arguments"], arguments);
    let updated = send(
        "PATCH /api/v1/queues/rabbit",
        json!({ "rate_limit": "30 per second" }),
    )
    .await?;
    assert_eq!(updated["overridden"], json!({ "rate_limit": "policy" }));
    let updated = send(
        "PATCH /api/v1/queues/rabbit",
        json!({ "rate_limit": "1 per hour" }),
    )
    .await?;
    assert_eq!(updated["overridden"], json!({}));

    send(
        "PATCH /api/v1/queues/native",
        json!({ "rate_limit": "none", "max_leased": 0 }),
    )
    .await?;
    let settings = &http("GET /api/v1/queues/native").await?["settings"];
    assert_eq!(settings.get("rate_limit"), Some(&Value::Null), "{settings}");
    assert_eq!(settings["max_leased"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_occurrence_waits_for_room_in_its_queue() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let (cluster, client) = (nodes.cluster(), nodes.cluster().client().await?);
    client.declare_queue("full").max_length(1).send().await?;
    client.publish("full", "in the way").await?;
    let schedule = json!({ "queue": "full", "every_ms": 12_000, "message": { "body": "x" } });
    call(&nodes, 0, "PUT /api/v1/schedules/bill", schedule).await?;

    let overdue = async || client.get_schedule("bill").await.ok().filter(|it| it.overdue);
    let planned = cluster
        .wait_until("an overdue occurrence", overdue)
        .await?
        .next_ms[0];
    client.purge_queue("full").send().await?;
    let last = async || client.get_schedule("bill").await.ok()?.last;
    let last = cluster.wait_until("the occurrence", last).await?;
    assert_eq!((&*last.result, last.planned_ms), ("published", planned));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn schedules_that_share_a_limited_queue_take_turns_also_through_an_exchange() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let (cluster, client) = (nodes.cluster(), nodes.cluster().client().await?);
    client.declare_queue("narrow").max_length(1).send().await?;
    client.publish("narrow", "in the way").await?;
    call(
        &nodes,
        0,
        "POST /api/bindings/%2F/e/amq.fanout/q/narrow",
        json!({}),
    )
    .await?;
    let names = ["first", "second"];
    for name in names {
        let schedule = json!({ "exchange": "amq.fanout", "every_ms": 15_000, "message": { "body": name } });
        call(&nodes, 0, &format!("PUT /api/v1/schedules/{name}"), schedule).await?;
    }
    for name in names {
        let overdue = async || client.get_schedule(name).await.ok().filter(|it| it.overdue);
        cluster.wait_until("an overdue occurrence", overdue).await?;
    }
    for published in [2, 3] {
        client.purge_queue("narrow").send().await?;
        let counts = async || client.describe_queue("narrow").await.ok();
        let is_next = async || counts().await.filter(|it| it.counts.published == published);
        cluster.wait_until("the next occurrence", is_next).await?;
    }
    for name in names {
        let last = client.get_schedule(name).await?.last.context("it has occurred")?;
        assert_eq!(&*last.result, "published", "{name}");
    }
    Ok(())
}
