//! Scripts of requests to the management API, sent to a follower.

use anyhow::{Context as _, Result, ensure};
use lapin::types::AMQPValue;
use serde_json::{Value, json};

use super::Nodes;
use crate::amqp::{consume, declare, next, publish, table};

/// `guest:guest` and `ann:right`.
const GUEST: &str = "Z3Vlc3Q6Z3Vlc3Q=";
const ANN: &str = "YW5uOnJpZ2h0";

struct Api {
    nodes: Nodes,
    follower: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_answers_as_rabbitmq_4_2_does() -> Result<()> {
    Api::start()
        .await?
        .run(GUEST, include_str!("topology.txt"))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_with_a_misspelt_condition_is_refused() -> Result<()> {
    let script = "PUT queues/%2F/q => 201
        DELETE queues/%2F/q?if_empty=true => 400
        DELETE queues/%2F/q?if-empty=1 => 400
        DELETE queues/%2F/q/contents?state=dead => 400
        DELETE queues/%2F/q?if-empty=true&if-unused=false => 204";
    Api::start().await?.run(GUEST, script).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_without_a_password_keeps_it_and_an_empty_one_removes_it() -> Result<()> {
    let api = Api::start().await?;
    let script = r#"PUT users/ann {"password":"right","tags":""} => 201
        PUT users/ann {"tags":"monitoring"} => 204"#;
    api.run(GUEST, script).await?;
    api.run(ANN, r#"GET whoami => 200 {"tags":["monitoring"]}"#)
        .await?;
    let script = r#"PUT users/ann {"password_hash":"","tags":""} => 204
        GET users/ann => 200 {"password_hash":""}"#;
    api.run(GUEST, script).await?;
    api.run(ANN, "GET whoami => 401").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_reach_a_get_and_an_amqp_consumer_unchanged() -> Result<()> {
    let api = Api::start().await?;
    let properties = json!({
        "content_type": "a", "content_encoding": "b", "delivery_mode": 2, "priority": 3, "correlation_id": "c",
        "reply_to": "d", "expiration": "600000", "message_id": "e", "timestamp": 1_700_000_000, "type": "f",
        "user_id": "another", "app_id": "g", "cluster_id": "h", "headers": { "n": 5, "t": { "list": [true, "ü", 1.5] } },
    });
    let publish = r#"POST exchanges/%2F//publish {"routing_key":"q","payload":"","payload_encoding":"string","properties""#;
    let script = format!(
        r#"PUT queues/%2F/q => 201
        {publish}:{{"priority":256}}}} => 400
        {publish}:{{"type":"{long}"}}}} => 400
        {publish}:{properties}}} => 400
        PUT users/guest {{"tags":"impersonator"}} => 204
        {publish}:{properties}}} => 200
        POST queues/%2F/q/get {{"count":1,"ackmode":"ack_requeue_true","encoding":"auto"}} => 200"#,
        long = "x".repeat(256)
    );
    assert_eq!(api.run(GUEST, &script).await?[0]["properties"], properties);

    let (_connection, channel) = api.nodes.amqp.channel(0).await?;
    let received = next(&mut consume(&channel, "q").await?).await?.properties;
    assert_eq!(
        (received.timestamp(), received.app_id()),
        (&Some(1_700_000_000), &Some("g".into()))
    );
    assert_eq!(
        received.headers().as_ref().context("no headers")?.inner()["n"],
        AMQPValue::LongLongInt(5)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_read_has_rates_and_a_connection_of_another_node_can_be_closed() -> Result<()> {
    let api = Api::start().await?;
    let (connection, channel) = api.nodes.amqp.channel((api.follower + 1) % 3).await?;
    declare(&channel, "busy", table([])).await?;
    declare(&channel, "idle", table([])).await?;
    let mut consumer = consume(&channel, "busy").await?;
    publish(&channel, "busy", "", table([])).await?;
    next(&mut consumer).await?;
    let script =
        r#"GET queues?sort=message_stats.publish_details.rate => 200 [{"name":"idle"},{"name":"busy"}]"#;
    let queues = api.run(GUEST, script).await?;
    let has_rate =
        |queue: usize, name: &str| queues[queue]["message_stats"][name]["rate"].as_f64() > Some(0.0);
    assert!(
        has_rate(1, "publish_details") && has_rate(1, "deliver_get_details"),
        "{queues}"
    );
    assert!(
        !has_rate(1, "ack_details") && !has_rate(0, "publish_details"),
        "{queues}"
    );

    let script = r#"GET nodes => 200 [{"running":true},{"running":true},{"running":true}]
        GET consumers => 200 [{"queue":{"name":"busy"},"prefetch_count":0,"channel_details":{"number":1}}]
        GET channels => 200 [{"confirm":true,"consumer_count":1,"messages_unacknowledged":1}]"#;
    let channels = api.run(GUEST, script).await?;
    let name = channels[0]["connection_details"]["name"]
        .as_str()
        .context("no name")?;
    let path = format!("connections/{}", name.replace(" -> ", "%20-%3E%20"));
    api.run(
        GUEST,
        &format!("GET {path} => 200\nDELETE {path} => 204\nGET {path} => 404"),
    )
    .await?;
    let is_closed = async || (!connection.status().connected()).then_some(());
    api.nodes
        .cluster()
        .wait_until("the connection to close", is_closed)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_can_do_only_what_its_permissions_allow() -> Result<()> {
    let api = Api::start().await?;
    let setup = r#"PUT users/root {"password":"secret","tags":"administrator"} => 201
        PUT users/ann {"password":"right","tags":"management"} => 201
        PUT vhosts/v => 201
        PUT permissions/v/ann {"configure":"^own","write":"^own","read":"^own"} => 201
        PUT queues/v/payroll => 201
        PUT global-parameters/secret {"value":1} => 201
        POST bindings/v/e/amq.fanout/q/payroll => 201"#;
    api.run(GUEST, setup).await?;
    api.nodes.cluster().client().await?.set_auth_enabled(true).await?;
    let _of_root = api.nodes.amqp.connect(api.follower, "root:secret", "v").await?;

    let script = r#"GET whoami => 200 {"name":"ann","tags":["management"]}
        PUT queues/v/own => 201
        POST exchanges/v//publish {"routing_key":"own","payload":"a","payload_encoding":"string"} => 200
        POST queues/v/own/get {"count":1,"ackmode":"ack_requeue_false","encoding":"auto"} => 200 [{"payload":"a"}]
        GET vhosts => 200 [{"name":"v"}]
        GET bindings => 200 [{"destination":"own"}]
        GET connections => 200 []
        GET global-parameters => 200 []
        GET queues/v/payroll => 401 {"error":"not_authorised"}
        PUT queues/v/other => 401 {"error":"not_authorised"}
        PUT queues/%2F/own => 401
        PUT exchanges/v/other => 401
        DELETE queues/v/payroll => 401
        DELETE queues/v/payroll/contents => 401
        POST queues/v/payroll/get {"count":1,"ackmode":"ack_requeue_true","encoding":"auto"} => 401
        POST exchanges/v//publish {"routing_key":"payroll","payload":"","payload_encoding":"string"} => 401
        POST bindings/v/e/amq.fanout/q/own => 401
        PUT policies/v/p {"pattern":"","definition":{"max-length":1}} => 401
        PUT users/ann {"tags":"administrator"} => 401
        POST users/bulk-delete {"users":["root"]} => 401
        PUT permissions/v/ann {"configure":".*","write":".*","read":".*"} => 401
        PUT vhost-limits/v/max-queues {"value":1} => 401
        PUT cluster-name {"name":"mine"} => 401
        PUT vhosts/w => 401
        DELETE vhosts/v => 401
        GET users => 401
        GET nodes => 401
        GET definitions/v => 401
        POST definitions/v => 401"#;
    api.run(ANN, script).await?;
    api.run(GUEST, r#"GET feature-flags => 401 {"error":"not_authorized"}"#)
        .await
        .map(drop)
}

impl Api {
    async fn start() -> Result<Self> {
        let nodes = Nodes::start(3).await?;
        let follower = (nodes.cluster().leader().await? + 1) % 3;
        Ok(Self { nodes, follower })
    }

    /// Runs lines of the form `METHOD PATH [BODY] => STATUS [PART OF THE ANSWER]`, and returns the last answer.
    async fn run(&self, login: &str, script: &str) -> Result<Value> {
        let mut last = Value::Null;
        for line in script
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let (request, expected) = line.split_once(" => ").context("no expectation")?;
            let (method, request) = request.split_once(' ').context("no path")?;
            let (path, body) = request.split_once(' ').unwrap_or((request, ""));
            let (status, part) = expected.split_at(3);
            let request = format!("{method} /api/{path}\nAuthorization: Basic {login}");
            let response = self.nodes.http(self.follower, &request, body).await?;
            last = response.json;
            ensure!(
                response.status.to_string() == status && (part.is_empty() || contains(&last, &part.parse()?)),
                "{line}\ngot {} {last}",
                response.status
            );
        }
        Ok(last)
    }
}

/// Objects may have further fields. Lists must have the same length.
fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, part)| contains(&whole[name], part))
        }
        (Value::Array(items), Value::Array(parts)) => {
            items.len() == parts.len() && items.iter().zip(parts).all(|(item, part)| contains(item, part))
        }
        _ => whole == part,
    }
}
