//! RabbitMQ's management API, and the dashboard's files and summaries.

mod requests;

use std::time::Duration;

use anyhow::Result;
use quorate_client::{Message, Permissions, Role};
use serde_json::{Value, json};

use super::Nodes;

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reports_queue_lengths_as_rabbitmq_does() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let client = nodes.cluster().client().await?;
    client.declare_vhost("shop").await?;
    nodes.http(0, "PUT /api/v1/queues/orders?vhost=shop", "").await?;
    client.declare_queue("eu/jobs").send().await?;
    let delayed = Message::new("later").delay(Duration::from_secs(3_600));
    client
        .publish_all("eu/jobs", ["a".into(), "b".into(), "c".into(), delayed])
        .await?;
    nodes.http(0, "POST /api/v1/queues/eu%2Fjobs/lease", "").await?;

    let lengths =
        json!({ "messages": 4, "messages_ready": 2, "messages_unacknowledged": 1, "messages_delayed": 1 });
    for node in 0..3 {
        let get = async |path: &str| nodes.http(node, &format!("GET /api/{path}"), "").await;
        let queue = get("queues/%2F/eu%2Fjobs?lengths_age=60").await?.json;
        assert!(
            lengths
                .as_object()
                .into_iter()
                .flatten()
                .all(|(field, count)| queue[field] == *count),
            "{queue}"
        );
        assert_eq!((&queue["consumers"], &queue["vhost"]), (&json!(0), &json!("/")));
        let listed = json!([{ "name": "eu/jobs", "messages": 4 }]);
        assert_eq!(get("queues/%2f?columns=name,messages").await?.json, listed);
        assert_eq!(get("queues").await?.json.as_array().map(Vec::len), Some(2));
        assert_eq!(
            get("queues?page=1&use_regex=true&name=%5Eeu.*s$&columns=name,messages")
                .await?
                .json["items"],
            listed
        );
        let mut totals = get("overview").await?.json["queue_totals"].take();
        let details = totals
            .as_object_mut()
            .and_then(|it| it.remove("messages_details"));
        assert!(details.is_some_and(|it| it["rate"].is_number()));
        assert_eq!(totals, lengths);
        assert_eq!(get("health/checks/alarms").await?.json, json!({ "status": "ok" }));
        for (path, status) in [
            ("queues/%2F/orders", 404),
            ("queues/mall", 404),
            ("queues?page=0", 400),
        ] {
            assert_eq!(get(path).await?.status, status, "{path}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_of_many_keeps_their_order_and_leaves_those_beyond_its_size() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client.declare_queue("q").send().await?;
    // The many small ones hide the size of the first ones.
    for _ in 0..2 {
        client.publish("q", vec![b'x'; 9 << 20]).await?;
    }
    let bodies = Vec::from_iter((0..300).map(|number| number.to_string()));
    client
        .publish_all("q", bodies.iter().cloned().map(Message::new))
        .await?;
    let get = async || {
        let body = r#"{"count":500,"ackmode":"ack_requeue_false","encoding":"auto"}"#;
        let response = nodes.http(0, "POST /api/queues/%2F/q/get", body).await?;
        anyhow::Ok(serde_json::from_value::<Vec<Value>>(response.json)?)
    };
    assert_eq!(get().await?.len(), 2);

    let got = get().await?;
    assert!(got.iter().all(|message| message["redelivered"] == false));
    let got = got
        .iter()
        .map(|message| json!([message["payload"], message["message_count"]]));
    let expected = bodies.iter().zip((0..300).rev()).map(|pair| json!(pair));
    assert_eq!(Vec::from_iter(got), Vec::from_iter(expected));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_that_finds_fewer_than_are_ready_counts_as_one_empty_get() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client.declare_queue("q").send().await?;
    let one_group = (0..20).map(|_| Message::new("x").group("g"));
    client.publish_all("q", one_group).await?;
    let body = r#"{"count":20,"ackmode":"ack_requeue_true","encoding":"auto"}"#;
    let got = nodes.http(0, "POST /api/queues/%2F/q/get", body).await?.json;
    assert_eq!(got.as_array().map(Vec::len), Some(1));

    let empty_gets = async || {
        let queue = nodes.http(0, "GET /api/queues/%2F/q", "").await.ok()?.json;
        (queue["message_stats"]["get_empty"].as_u64()).filter(|count| *count > 0)
    };
    assert_eq!(nodes.cluster().wait_until("the count", empty_gets).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_takes_all_messages_of_uneven_partitions() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = crate::placements::place(nodes.cluster(), "q", 4).await?;
    client.publish_all("q", ["x"; 40].map(Message::new)).await?;
    for group in 0..12 {
        client
            .publish("q", Message::new("x").group(group.to_string()))
            .await?;
    }
    let body = r#"{"count":100,"ackmode":"ack_requeue_true","encoding":"auto"}"#;
    let got = nodes.http(0, "POST /api/queues/%2F/q/get", body).await?.json;
    assert_eq!(got.as_array().map(Vec::len), Some(52));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_removes_its_messages_only_if_its_response_is_sent() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client.declare_queue("q").send().await?;
    // More than a client's kernel takes unread.
    client.publish("q", vec![b'x'; 1 << 20]).await?;
    let request = "POST /api/queues/%2F/q/get";
    let body = r#"{"count":1,"ackmode":"ack_requeue_false","encoding":"auto"}"#;
    let reaches = async |ready, acked| {
        let has_counts = async || {
            let counts = client.describe_queue("q").await.ok()?.counts;
            ((counts.ready, counts.acked) == (ready, acked)).then_some(())
        };
        nodes
            .cluster()
            .wait_until("the end of the lease", has_counts)
            .await
    };
    for version in ["1.0", "1.1"] {
        let mut socket = nodes.connect(0, "web").await?;
        let head = format!(
            "{request} HTTP/{version}\r\nHost: localhost\r\nContent-Length: {}",
            body.len()
        );
        socket.send(format!("{head}\r\n\r\n{body}")).await?;
        assert!(socket.line().await?.ends_with("200 OK"));
        drop(socket);
        reaches(1, 0).await?;
    }
    assert_eq!(
        nodes.http(0, request, body).await?.json[0]["payload_bytes"],
        1 << 20
    );
    reaches(0, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_quorum_critical_once_another_is_down_and_never_alone() -> Result<()> {
    let answers = async |nodes: &Nodes, expected: u16| {
        let check = async || {
            let request = "GET /api/health/checks/node-is-quorum-critical";
            (nodes.http(0, request, "").await.ok()?.status == expected).then_some(())
        };
        nodes
            .cluster()
            .wait_until(&format!("status {expected}"), check)
            .await
    };
    answers(&Nodes::start(1).await?, 200).await?;
    let mut nodes = Nodes::start(3).await?;
    answers(&nodes, 200).await?;
    nodes.amqp.nodes.kill(2).await?;
    answers(&nodes, 503).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_alarm_fails_the_health_check() -> Result<()> {
    let nodes = Nodes::of(
        quorate_test_cluster::Cluster::builder(1).setting("disk-free-min", "1000000GiB"),
        1,
    )
    .await?;
    let failed = async {
        loop {
            let response = nodes.http(0, "GET /api/health/checks/alarms", "").await?;
            if response.status == 503 {
                return anyhow::Ok(response.json);
            }
        }
    };
    assert_eq!(
        tokio::time::timeout(crate::amqp::PATIENCE, failed).await??["status"],
        "failed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_sees_only_permitted_queues_and_no_definitions() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client
        .declare_exchange("own.all", quorate_client::ExchangeKind::Fanout)
        .send()
        .await?;
    for queue in ["own.jobs", "payroll"] {
        client.declare_queue(queue).send().await?;
        client
            .bind(quorate_client::Binding::new("own.all", queue))
            .await?;
    }
    client
        .publish(quorate_client::Target::exchange("own.all"), "x")
        .await?;
    client.add_user("root", Some("secret"), Role::Admin).await?;
    client.add_user("ann", Some("right"), Role::User).await?;
    client
        .set_permissions(
            "ann",
            "/",
            Some(Permissions {
                read: "^own".to_owned(),
                ..Permissions::default()
            }),
        )
        .await?;
    client.set_auth_enabled(true).await?;

    let as_ann = async |request: &str| {
        nodes
            .http(0, &format!("{request}\nAuthorization: Basic YW5uOnJpZ2h0"), "{}")
            .await
    };
    for path in [
        "queues",
        "v1/overview",
        "v1/queue-summaries?sort=-ready",
        "v1/exchanges/own.all/route",
    ] {
        let seen = as_ann(&format!("GET /api/{path}")).await?.json.to_string();
        assert!(
            seen.contains("own.jobs") && !seen.contains("payroll"),
            "{path}: {seen}"
        );
        assert_eq!(
            nodes.http(0, &format!("GET /api/{path}"), "").await?.status,
            401,
            "{path}"
        );
    }
    assert_eq!(
        as_ann("GET /api/overview").await?.json["queue_totals"]["messages"],
        1
    );
    let refused = as_ann("GET /api/queues/%2F/payroll").await?;
    assert_eq!(refused.status, 401);
    assert_eq!(refused.json["error"], "not_authorised");
    for request in ["GET /api/v1/definitions", "POST /api/v1/definitions?dry_run=true"] {
        assert_eq!(as_ann(request).await?.status, 403, "{request}");
    }
    let page = nodes.http(0, "GET /", "").await?;
    assert!(
        page.status == 200 && page.head.contains("content-security-policy: default-src 'none'"),
        "{}",
        page.head
    );
    Ok(())
}
