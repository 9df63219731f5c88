//! The token of an identity provider logs in over every protocol that can carry one.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{SinkExt as _, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::Secured;
use super::drivers::{Body, Caller, Driver};
use crate::amqp::PATIENCE;
use crate::provider::{ALL_SCOPES, HOUR, Provider};

const SMALL: Body = Body::Bytes(1);

#[tokio::test(flavor = "multi_thread")]
async fn of_an_identity_provider() -> Result<()> {
    let cluster = Secured::start(1).await?;
    let provider = Provider::of(&cluster.root).await?;
    check!(token_has_its_scopes_until_it_expires(&cluster, &provider)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_acks_after_the_expiry() -> Result<()> {
    let cluster = Secured::start(1).await?;
    let provider = Provider::of(&cluster.root).await?;
    let caller = cluster.user().await?;
    cluster.send(&caller, 1).await?;
    let token = provider.token("ann", ALL_SCOPES, Duration::from_secs(10));
    let address = format!("127.0.0.1:{}", caller.ports["web"]);
    let socket = TcpStream::connect(&address).await?;
    let (mut socket, _) =
        tokio_tungstenite::client_async(format!("ws://{address}/api/v1/ws"), socket).await?;
    let mut ask = async |request: Value, wanted: &str| {
        socket.send(request.to_string().into()).await?;
        loop {
            let frame = timeout(PATIENCE, socket.next())
                .await?
                .context("it was closed")??;
            let answer: Value = serde_json::from_slice(&frame.into_data()).unwrap_or_default();
            ensure!(answer["problem"].is_null(), "{answer}");
            if !answer[wanted].is_null() && (wanted == "delivery" || answer["id"] == request["id"]) {
                return Ok(answer[wanted].clone());
            }
        }
    };
    ask(json!({ "op": "login", "id": 1, "token": token }), "result").await?;
    let delivery = ask(
        json!({ "op": "subscribe", "id": 2, "queue": caller.queue }),
        "delivery",
    )
    .await?;
    let has_expired = async || cluster.root.explain_token(&token).await.ok()?.err();
    cluster
        .nodes
        .cluster()
        .wait_until("the expiry", has_expired)
        .await?;
    ask(
        json!({ "op": "ack", "id": 3, "token": delivery["token"] }),
        "result",
    )
    .await?;
    ensure!(cluster.root.describe_queue(&caller.queue).await?.counts.acked == 1);
    Ok(())
}

async fn token_has_its_scopes_until_it_expires<D: Driver>(
    cluster: &Secured,
    provider: &Provider,
) -> Result<()> {
    // The stored user of this name has all permissions.
    let stored = cluster.user().await?;
    let with_token = |scopes, valid_for| {
        let mut claims = provider.claims(&stored.user, scopes, valid_for);
        claims["groups"] = "g".repeat(2_000).into();
        Caller {
            secret: Some(provider.key.sign(&claims)),
            ..stored.clone()
        }
    };
    let limited = with_token("mq.write:*/other", HOUR);
    ensure!(
        D::publisher(&limited, SMALL).await.is_err(),
        "it has published without a scope"
    );

    let caller = with_token(ALL_SCOPES, HOUR);
    let mut consumer = D::consumer(&caller).await?;
    D::publisher(&caller, SMALL).await?;
    consumer.receive(&caller).await?;

    let caller = with_token(ALL_SCOPES, Duration::from_secs(10));
    let mut publisher = D::publisher(&caller, SMALL).await?;
    let until_refused = async {
        while publisher.publish(&caller, SMALL).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    Ok(timeout(PATIENCE, until_refused).await?)
}
