//! The HTTP API refuses or honours all input, and its document describes all answers.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::Nodes;

/// Each operation with its request line, in which every name is `x`.
pub(super) fn operations(document: &Value) -> Vec<(String, &Value)> {
    let mut all = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let parts: Vec<_> = path
            .split('/')
            .map(|part| if part.starts_with('{') { "x" } else { part })
            .collect();
        for (method, operation) in methods.as_object().unwrap() {
            all.push((
                format!("{} {}", method.to_uppercase(), parts.join("/")),
                operation,
            ));
        }
    }
    assert!(all.len() > 60);
    all
}

fn referred<'a>(document: &'a Value, schema: &Value) -> Option<&'a Value> {
    let pointer = &schema["$ref"].as_str()?[1..];
    Some(document.pointer(pointer).expect(pointer))
}

/// A body for each object in the schema, which has an unknown field there.
fn bodies_with_a_surprise(document: &Value, schema: &Value) -> Vec<Value> {
    let of = |schema| bodies_with_a_surprise(document, schema);
    let alternatives = schema["oneOf"].as_array().into_iter().flatten();
    let mut bodies: Vec<_> = alternatives
        .chain(referred(document, schema))
        .flat_map(of)
        .collect();
    bodies.extend(
        schema
            .get("items")
            .into_iter()
            .flat_map(of)
            .map(|item| json!([item])),
    );
    if let Some(properties) = schema["properties"].as_object() {
        bodies.push(json!({ "surprise": 1 }));
        for (name, schema) in properties {
            bodies.extend(of(schema).into_iter().map(|value| json!({ name: value })));
        }
    }
    bodies
}

async fn assert_refused(nodes: &Nodes, request: &str, body: &str, detail: &str) -> Result<()> {
    let problem = nodes.http(0, request, body).await?.json;
    let says_why = problem["detail"]
        .as_str()
        .is_some_and(|text| text.contains(detail));
    assert!(
        problem["status"] == 400 && says_why,
        "{request} {body}: {problem}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_refuses_unknown_input_and_describes_its_answer() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let document = nodes.http(0, "GET /openapi.json", "").await?.json;
    for (request, operation) in operations(&document) {
        assert_refused(&nodes, &format!("{request}?surprise=1"), "", "`surprise`").await?;
        assert_refused(&nodes, &format!("{request}?vhost=a&%76host=b"), "", "`vhost`").await?;
        let bodies = match operation.get("requestBody") {
            Some(body) => bodies_with_a_surprise(&document, &body["content"]["application/json"]["schema"]),
            None => vec![json!({ "surprise": 1 })],
        };
        let request = match request.ends_with("/mappings") {
            true => request + "?claim=a&value=b",
            false => request,
        };
        for body in bodies {
            assert_refused(&nodes, &request, &body.to_string(), "`surprise`").await?;
        }

        assert!(operation["tags"][0].is_string(), "{request}");
        let success = ["101", "200", "201"]
            .iter()
            .find_map(|status| operation["responses"].get(status));
        if let Some(json) = success.context(request.clone())?["content"].get("application/json") {
            let schema = referred(&document, &json["schema"]).context(request.clone())?;
            assert!(
                schema["properties"].is_object() || schema["allOf"].is_array(),
                "{request}"
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misplaced_option_changes_nothing_and_the_error_says_where_it_belongs() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes.http(0, "POST /topics/a", "kept").await?;
    for (request, body, detail) in [
        (
            "POST /api/v1/queues/a/purge?state=dead",
            "",
            "put `states` into the JSON body",
        ),
        (
            "POST /api/v1/queues/a/purge",
            r#"{"vhost":"eu"}"#,
            "put `vhost` into the query",
        ),
        ("POST /api/v1/queues/a/purge", r#"{"states":[]}"#, "at least one"),
        (
            "DELETE /api/v1/queues/a",
            r#"{"if_empty":true}"#,
            "put `if_empty` into the query",
        ),
        ("DELETE /api/v1/queues/a", "if_empty=true", "takes no body"),
        ("DELETE /api/v1/queues/a?if_empty", "", "write if_empty=true"),
        ("DELETE /api/v1/queues/a?if_empty=yes", "", "if_empty: "),
        (
            "POST /api/v1/queues/a/redrive",
            r#"{"group":"g"}"#,
            "`filter.group`",
        ),
        (
            "POST /api/v1/release",
            r#"{"token":"t","delay_ms":5}"#,
            "only for nack",
        ),
        ("POST /api/v1/publish", r#"{"headers":{"n":[1]}}"#, "headers.n: "),
        (
            "POST /api/v1/publish",
            r#"{"queue":"a","ttl_ms":1,"messages":[]}"#,
            "each of `messages`",
        ),
        ("POST /topics/a/b?delay=1", "", "`delay_ms`"),
        ("POST /topics/a?header=n=1&header=n=2", "", "two values"),
        ("POST /api/v1/queues/a/purge?_=1", "", "`_`"),
        (
            "DELETE /api/v1/queues/a\nX-Quorate-Path: /api/v1/queues/%2Fa",
            "",
            "a proxy",
        ),
    ] {
        assert_refused(&nodes, request, body, detail).await?;
    }
    let frame = json!({ "op": "unsubscribe", "queue": "a", "requeue": false });
    let answer = nodes.websocket(0).await?.ask(frame).await?;
    assert_eq!(answer["problem"]["context"]["field"], "requeue");
    assert_eq!(
        nodes.http(0, "GET /api/v1/queues/a", "").await?.json["counts"]["ready"],
        1
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn redundant_input_is_accepted_and_a_vhost_filters_a_list() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for (request, body) in [
        ("PUT /api/v1/vhosts/eu?vhost=eu", " { }\n"),
        ("PUT /api/v1/vhosts/us?vhost=%2F&", "null"),
        ("PUT /api/v1/vhosts/eu/quota", r#"{"queues":5}"#),
        ("PUT /api/v1/queues/a?vhost=eu", ""),
        (
            "GET /api/v1/queues/a/messages?%76host=eu&state=ready&state=dead",
            "",
        ),
        ("GET /api/v1/cluster?vhost=eu", ""),
        ("GET /readyz", ""),
    ] {
        let response = nodes.http(0, request, body).await?;
        assert_eq!(response.status, 200, "{request}: {}", response.json);
    }
    for (query, count) in [("", 1), ("?vhost=eu", 1), ("?vhost=us", 0)] {
        let list = nodes
            .http(0, &format!("GET /api/v1/quotas{query}"), "")
            .await?
            .json;
        assert_eq!(list["quotas"].as_array().map(Vec::len), Some(count), "{query}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vhost_is_refused_only_where_an_operation_would_act_on_more() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for (request, body) in [
        ("PUT /api/v1/vhosts/shop", ""),
        ("PUT /api/v1/vhosts/eu", ""),
        ("POST /api/v1/users/ann", "{}"),
        ("PATCH /api/v1/users/ann", r#"{"role":"monitor"}"#),
        ("POST /api/v1/users/ann/tokens/ci", "{}"),
        ("DELETE /api/v1/users/ann/tokens/ci", ""),
        ("PUT /api/v1/vhosts/eu/permissions/ann", "{}"),
        ("DELETE /api/v1/vhosts/eu/permissions/ann", ""),
        ("PUT /api/v1/vhosts/eu/quota", r#"{"queues":5}"#),
        ("DELETE /api/v1/vhosts/eu", ""),
        ("POST /api/v1/cluster/backup", ""),
    ] {
        let response = nodes.http(0, &format!("{request}?vhost=shop"), body).await?;
        assert_eq!(response.status, 200, "{request}: {}", response.json);
    }
    let vhosts = nodes.http(0, "GET /api/v1/vhosts", "").await?.json;
    assert_eq!(vhosts["vhosts"], json!([{ "name": "/" }, { "name": "shop" }]));

    let document = nodes.http(0, "GET /openapi.json", "").await?.json;
    let mut refusing = Vec::new();
    for (request, operation) in operations(&document) {
        let parameters = operation["parameters"].as_array().context("no parameters")?;
        if parameters.iter().all(|it| it["name"] != "vhost") {
            assert_refused(&nodes, &format!("{request}?vhost=shop"), "", "acts on all vhosts").await?;
            refusing.push(request);
        }
    }
    refusing.sort();
    assert_eq!(
        refusing,
        [
            "DELETE /api/v1/issuers/x",
            "DELETE /api/v1/issuers/x/mappings",
            "DELETE /api/v1/placement-move",
            "DELETE /api/v1/users/x",
            "GET /api/v1/definitions",
            "POST /api/v1/definitions",
            "PUT /api/v1/auth",
            "PUT /api/v1/issuers/x",
            "PUT /api/v1/issuers/x/mappings",
            "PUT /api/v1/users/x/quota",
        ]
    );
    let default = nodes.http(0, "DELETE /api/v1/users/ann?vhost=%2F", "").await?;
    assert_eq!(default.status, 200, "{}", default.json);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_ignores_the_cache_buster() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    for request in [
        "GET /api/v1/cluster?_=1700000000000",
        "HEAD /api/v1/cluster?_=1",
        "GET /api/v1/connections?details=true&_=1",
        "GET /api/v1/connections?%5F",
    ] {
        let response = nodes.http(0, request, "").await?;
        assert_eq!(response.status, 200, "{request}: {}", response.json);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_delete_that_stops_names_the_deleted_users() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    let client = nodes.cluster().client().await?;
    client
        .add_user("root", Some("secret"), quorate_client::Role::Admin)
        .await?;
    client.add_user("shop", None, quorate_client::Role::User).await?;
    let login = format!(
        "Authorization: Bearer {}",
        client.create_token("root", "test", None).await?
    );
    nodes
        .http(0, &format!("PUT /api/v1/auth\n{login}"), r#"{"enabled":true}"#)
        .await?;
    // The last administrator cannot be deleted.
    let answer = nodes
        .http(
            0,
            &format!("POST /api/users/bulk-delete\n{login}"),
            r#"{"users":["shop","root"]}"#,
        )
        .await?
        .json;
    assert!(
        answer.to_string().contains("deleted before this error: shop"),
        "{answer}"
    );
    Ok(())
}
