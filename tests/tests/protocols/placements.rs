//! Placements through the HTTP API, the management API, AMQP arguments and definitions files.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::Nodes;
use super::schedules::call;

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_is_a_setting_an_argument_and_a_policy_key() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let send = async |request: &str, body| call(&nodes, 0, request, body).await;
    let http = async |request: &str| send(request, Value::Null).await;
    let is_ready = async || {
        let created = send("PUT /api/v1/placements/shop", json!({ "partitions": 2 }))
            .await
            .ok()?;
        (created["ready"] == true).then_some(())
    };
    nodes.cluster().wait_until("the placement", is_ready).await?;

    let argument = json!({ "durable": true, "arguments": { "x-placement": "shop" } });
    let policy = json!({ "pattern": "^by-policy$", "definition": { "placement": "shop" } });
    send("PUT /api/policies/%2F/place", policy).await?;
    for (kind, native) in [
        ("queues", json!({ "placement": "shop" })),
        ("exchanges", json!({ "kind": "direct", "placement": "shop" })),
    ] {
        send(&format!("PUT /api/v1/{kind}/native"), native).await?;
        send(&format!("PUT /api/{kind}/%2F/rabbit"), argument.clone()).await?;
        send(
            &format!("PUT /api/{kind}/%2F/by-policy"),
            json!({ "durable": true }),
        )
        .await?;
        send(&format!("PUT /api/{kind}/%2F/by-policy"), argument.clone()).await?;
        for name in ["native", "rabbit", "by-policy"] {
            let path = format!("/api/v1/{kind}/{name}");
            let settings = http(&format!("GET {path}")).await?["settings"].take();
            assert_eq!(settings["placement"], "shop", "{path}");
            send(&format!("PATCH {path}"), settings).await?;
        }
    }

    let id = http("POST /topics/native").await?["message_ids"][0].take();
    let id = id.as_str().context("no id")?;
    assert_eq!(
        http(&format!("GET /api/v1/queues/native/messages/{id}")).await?["message_id"],
        id
    );
    assert_eq!(
        http(&format!("GET /api/v1/trace?message_id={id}")).await?["events"][0]["message_id"],
        id
    );

    let file = http("GET /api/v1/definitions").await?;
    for item in ["queues", "exchanges"]
        .iter()
        .filter_map(|kind| file[kind].as_array())
        .flatten()
    {
        assert_eq!(item["arguments"]["x-placement"], "shop", "{item}");
    }
    let file = json!({ "queues": [
        { "name": "new", "arguments": { "x-placement": "other" } },
        { "name": "rabbit", "durable": true, "arguments": { "x-placement": "root" } },
    ] });
    for query in ["?dry_run=true", ""] {
        let report = send(&format!("POST /api/v1/definitions{query}"), file.clone())
            .await?
            .to_string();
        for problem in ["there is no placement other", "placement: is shop, asked root"] {
            assert!(report.contains(problem), "{report}");
        }
    }

    send(
        "PUT /api/v1/vhosts/%2F/default-placement",
        json!({ "placement": "shop" }),
    )
    .await?;
    assert_eq!(
        http("GET /api/v1/placements/shop").await?["default_of"],
        json!(["/"])
    );
    assert_eq!(http("POST /api/v1/cluster/rebalance").await?["moves_left"], 0);
    let other = r#"{"durable":true,"arguments":{"x-placement":"root"}}"#;
    for (request, body, status) in [
        ("GET /api/v1/placements/other", "", 404),
        ("PUT /api/v1/placements/root", "", 400),
        ("PUT /api/v1/placements/shop", r#"{"partitions":3}"#, 409),
        ("DELETE /api/v1/placements/shop", "", 409),
        ("PUT /api/v1/queues/new", r#"{"placement":"other"}"#, 404),
        ("PUT /api/queues/%2F/rabbit", other, 400),
    ] {
        let response = nodes.http(0, request, body).await?;
        assert_eq!(response.status, status, "{request}: {}", response.json);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn arguments_and_definitions_name_the_placement_after_a_move() -> Result<()> {
    let (nodes, fresh) = (Nodes::start(1).await?, Nodes::start(1).await?);
    let client = nodes.cluster().client().await?;
    let http = async |nodes: &Nodes, request: &str, body: &str| {
        let response = nodes.http(0, request, body).await?;
        assert!(response.status < 300, "{request}: {}", response.json);
        anyhow::Ok(response.json)
    };
    let paths = ["/api/queues/%2F/jobs", "/api/exchanges/%2F/in"];
    http(&nodes, "PUT /api/v1/placements/old", "").await?;
    http(&nodes, "PUT /api/v1/placements/new", "").await?;
    for path in paths {
        let declare = r#"{"type":"fanout","durable":true,"arguments":{"x-placement":"old"}}"#;
        http(&nodes, &format!("PUT {path}"), declare).await?;
    }
    let before = http(&nodes, "GET /api/definitions", "").await?.to_string();
    for to in ["new", "root"] {
        let request = json!({ "queues": ["jobs"], "exchanges": ["in"], "to": to }).to_string();
        let id = http(&nodes, "POST /api/v1/placement-move", &request).await?["id"].as_u64();
        client.wait_for_move(id.context("no id")?).await?;
        let last = http(&nodes, "GET /api/v1/placement-move", "").await?["last"].take();
        assert!(last["id"].as_u64() == id && last["undone"].is_null(), "{last}");
        for path in paths {
            let shown = http(&nodes, &format!("GET {path}"), "").await?;
            assert_eq!(shown["arguments"]["x-placement"], to, "{shown}");
        }
    }
    assert_eq!(
        http(&nodes, "DELETE /api/v1/placement-move", "").await?["cancelled"],
        false
    );
    http(&nodes, "POST /api/definitions", &before).await?;

    http(&nodes, "DELETE /api/v1/placements/old", "").await?;
    let after = http(&nodes, "GET /api/definitions", "").await?.to_string();
    http(&fresh, "POST /api/definitions", &after).await?;
    for path in paths {
        assert!(http(&fresh, &format!("GET {path}"), "").await?["placement"].is_null());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_posts_of_one_host_stay_in_order() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let client = crate::placements::place(nodes.cluster(), "jobs", 3).await?;
    for number in 0..12 {
        let managed = json!({ "properties": {}, "routing_key": "jobs", "payload": number.to_string(), "payload_encoding": "string" });
        let (request, body) = match number % 2 {
            0 => ("POST /topics/jobs", number.to_string()),
            _ => ("POST /api/exchanges/%2F/amq.default/publish", managed.to_string()),
        };
        let status = nodes.http(number % 3, request, &body).await?.status;
        assert!((200..300).contains(&status), "{request}: {status}");
    }
    let leased = client.lease("jobs").max(12).send().await?;
    let bodies = leased
        .iter()
        .map(|it| String::from_utf8_lossy(it.body()).into_owned());
    assert_eq!(
        Vec::from_iter(bodies),
        Vec::from_iter((0..12).map(|number| number.to_string()))
    );
    Ok(())
}
