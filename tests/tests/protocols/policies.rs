//! Policies and topic permissions through the Rust client and the HTTP API.

use anyhow::{Context as _, Result};
use quorate_client::{ExchangeKind, Policy, PolicyKind, Reason, SettingSource};
use serde_json::json;

use super::Nodes;
use crate::amqp::{consume, declare, next, publish, table};

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_is_set_shown_and_cleared_through_a_follower() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let follower = (nodes.cluster().leader().await? + 1) % 3;
    let http = async |request: &str, body: &str| nodes.http(follower, request, body).await;
    http("PUT /api/v1/queues/jobs", r#"{"max_ready":50}"#).await?;
    let cap = r#"{"pattern":"^jobs$","priority":-1,"definition":{"max-length":10}}"#;
    for is_new in [true, false] {
        assert_eq!(
            http("PUT /api/v1/policies/cap?operator=true", cap).await?.json["created"],
            is_new
        );
    }
    let listed = json!([{
        "name": "cap", "operator": true, "pattern": "^jobs$", "apply_to": "all", "priority": -1,
        "definition": { "max-length": 10 },
    }]);
    assert_eq!(http("GET /api/v1/policies", "").await?.json["policies"], listed);

    for (max, overridden) in [(5, json!({})), (20, json!({ "max_ready": "operator_policy" }))] {
        let updated = http(
            "PATCH /api/v1/queues/jobs",
            &json!({ "max_ready": max }).to_string(),
        )
        .await?;
        assert_eq!(updated.json["overridden"], overridden);
    }
    let queue = http("GET /api/v1/queues/jobs", "").await?.json;
    assert_eq!(queue["operator_policy"], "cap");
    assert_eq!(queue["settings"]["max_ready"], 10);
    assert_eq!(queue["declared_settings"]["max_ready"], 20);

    for (path, existed) in [("cap", false), ("cap?operator=true", true)] {
        assert_eq!(
            http(&format!("DELETE /api/v1/policies/{path}"), "").await?.json["existed"],
            existed
        );
    }
    let queue = &http("GET /api/v1/queues", "").await?.json["queues"][0];
    assert_eq!(queue["settings"]["max_ready"], 20);
    assert_eq!(queue["setting_sources"], json!({ "max_ready": "declared" }));

    let topics = "/api/v1/vhosts/%2F/topic-permissions/guest/orders";
    let granted = json!({ "user": "guest", "vhost": "/", "exchange": "orders", "write": "^eu", "read": "" });
    for (method, body, expected) in [
        ("PUT", r#"{"write":"^eu"}"#, json!([granted])),
        ("DELETE", "", json!([])),
    ] {
        assert_eq!(http(&format!("{method} {topics}"), body).await?.status, 200);
        assert_eq!(
            http("GET /api/v1/topic-permissions", "").await?.json["topic_permissions"],
            expected
        );
    }
    assert_eq!(
        http(&format!("PUT {topics}"), r#"{"write":"("}"#).await?.status,
        400
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exchange_shows_its_policy_and_a_malformed_policy_changes_nothing() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    let definition = r#"{"alternate-exchange":"spare"}"#;
    let policy = Policy::new("p", "^orders$", definition);
    client.set_policy(policy.clone()).await?;
    for malformed in [
        Policy::new("", "", definition),
        Policy::new("p", "(", definition),
        Policy::new("p", "", "[]"),
        Policy::new("p", "", r#"{"max-lenght":1}"#),
        Policy::new("p", "", r#"{"lease_ms":1}"#),
        Policy::new("p", "", " ".repeat(1 << 16) + definition),
        policy.clone().apply_to("users"),
    ] {
        let error = client.set_policy(malformed.clone()).await.err();
        assert_eq!(
            error.and_then(|error| error.reason()),
            Some(Reason::InvalidArgument),
            "{malformed:?}"
        );
    }
    assert_eq!(client.list_policies().await?, [policy]);

    client
        .declare_exchange("orders", ExchangeKind::Topic)
        .send()
        .await?;
    let orders = client.exchange_details("orders").await?;
    assert_eq!(orders.info.settings.alternate_exchange.as_deref(), Some("spare"));
    assert_eq!(
        orders.policies.sources["alternate_exchange"],
        SettingSource::Policy
    );
    assert_eq!(
        nodes.http(0, "GET /api/v1/exchanges/orders", "").await?.json["policy"],
        "p"
    );
    client.clear_policy("p", PolicyKind::Regular).await?;
    assert_eq!(
        client.exchange_details("orders").await?.policies,
        Default::default()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_smaller_consumer_timeout_of_policy_and_argument_applies_or_else_the_nodes() -> Result<()> {
    let builder = quorate_test_cluster::Cluster::builder(1).setting("amqp-consumer-timeout", "200s");
    let nodes = Nodes::of(builder, 1).await?;
    let client = nodes.cluster().client().await?;
    client
        .set_policy(Policy::new("p", "er$", r#"{"consumer-timeout":600000}"#))
        .await?;
    let (_connection, channel) = nodes.amqp.channel(0).await?;
    let timeout = |millis: i32| table([("x-consumer-timeout", millis.into())]);
    for (queue, arguments, expected) in [
        ("longer", timeout(900_000), 600_000),
        ("shorter", timeout(300_000), 300_000),
        ("none", table([]), 200_000),
    ] {
        declare(&channel, queue, arguments).await?;
        publish(&channel, queue, "x", table([])).await?;
        let mut consumer = consume(&channel, queue).await?;
        next(&mut consumer).await?;
        let listed = nodes
            .http(0, &format!("GET /api/v1/queues/{queue}/messages"), "")
            .await?
            .json;
        let at = |field: &str| listed["messages"][0]["lease"][field].as_u64().context("no lease");
        assert_eq!(at("until_ms")? - at("since_ms")?, expected);
    }
    Ok(())
}
