//! Identity providers in the HTTP API.

use anyhow::Result;
use quorate_client::Role;
use serde_json::{Value, json};

use super::Nodes;
use crate::provider::{AUDIENCE, HOUR, Key, after};

#[tokio::test(flavor = "multi_thread")]
async fn an_issuer_is_added_mapped_explained_and_removed() -> Result<()> {
    let nodes = Nodes::start(1).await?;
    nodes
        .cluster()
        .client()
        .await?
        .add_user("shop", None, Role::Monitor)
        .await?;
    let call = async |status: u16, request: &str, body: &Value| {
        let response = nodes.http(0, request, body.to_string()).await?;
        assert_eq!(response.status, status, "{request}: {}", response.json);
        anyhow::Ok(response.json)
    };
    let (key, none) = (Key::new("main")?, json!({}));
    let token = json!({ "token": key.sign(&json!({ "aud": AUDIENCE, "sub": "ann", "exp": after(HOUR) })) });
    let explain = async |status| call(status, "POST /api/v1/explain-token", &token).await;
    assert!(explain(400).await?["detail"].to_string().contains("no issuer"));

    let mut settings = json!({ "audience": AUDIENCE, "keys": { "main": key.public_pem } });
    assert_eq!(
        call(200, "PUT /api/v1/issuers/ci", &settings).await?["key_ids"],
        json!(["main"])
    );
    assert_eq!(explain(200).await?["user"], "ci:ann");
    settings["check_at_login_only"] = true.into();
    call(400, "PUT /api/v1/issuers/ci", &settings).await?;
    call(200, "PUT /api/v1/issuers/ci?replace=true", &settings).await?;

    let mapping = "/api/v1/issuers/ci/mappings?claim=sub&value=ann";
    call(200, &format!("PUT {mapping}"), &json!({ "user": "shop" })).await?;
    call(400, &format!("PUT {mapping}"), &json!({ "user": "" })).await?;
    assert_eq!(explain(200).await?["role"], "monitor");
    let listed = &call(200, "GET /api/v1/issuers", &none).await?["issuers"][0];
    assert_eq!(listed["check_at_login_only"], true);
    assert_eq!(
        listed["mappings"],
        json!([{ "claim": "sub", "value": "ann", "user": "shop" }])
    );

    call(200, &format!("DELETE {mapping}"), &none).await?;
    assert_eq!(explain(200).await?["user"], "ci:ann");
    call(200, "DELETE /api/v1/issuers/ci", &none).await?;
    assert_eq!(
        call(200, "GET /api/v1/issuers", &none).await?["issuers"],
        json!([])
    );
    Ok(())
}
