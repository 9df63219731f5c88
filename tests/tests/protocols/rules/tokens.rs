//! The token of an identity provider logs in over every protocol that can carry one.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{SinkExt as _, StreamExt as _};
use quorate_client::IssuerSettings;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::drivers::{Body, Caller, Driver, Operation};
use super::{Secured, all};
use crate::amqp::PATIENCE;
use crate::provider::{ALL_SCOPES, HOUR, Key, Provider, after};

const SMALL: Body = Body::Bytes(1);

/// A change of an issuer that takes a token's rights.
#[derive(Clone, Copy, Debug)]
enum Withdrawal {
    Alias,
    Audience,
    Key,
    Mapping,
    Issuer,
}

#[tokio::test(flavor = "multi_thread")]
async fn of_an_identity_provider() -> Result<()> {
    let cluster = Secured::start(1).await?;
    let provider = Provider::of(&cluster.root).await?;
    let outcomes = tokio::join!(
        check!(token_has_its_scopes_until_it_expires(&cluster, &provider)),
        check!(token_follows_its_issuer(&cluster)),
    );
    all("\n", <[_; 2]>::from(outcomes))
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

/// Each protocol has an issuer of its own, named after its user.
async fn token_follows_its_issuer<D: Driver>(cluster: &Secured) -> Result<()> {
    let (stored, narrow) = (cluster.user().await?, cluster.user().await?);
    cluster.permit(&narrow.user, "^other$").await?;
    let (root, issuer) = (&cluster.root, stored.user.as_str());
    let (key, other_key) = (Key::new("main")?, Key::new("main")?);
    let set_issuer = async |audience: &str, key: &Key, scopes: &str| {
        let mut settings = IssuerSettings::default();
        (settings.audience, settings.scope_prefix) = (audience.to_owned(), Some("mq.".to_owned()));
        settings.keys.insert(key.id.clone(), key.public_pem.clone());
        settings.scope_aliases.insert("ops".to_owned(), scopes.to_owned());
        root.set_issuer(issuer, settings, true).await.map(drop)
    };
    let case = async |withdrawal: Withdrawal| {
        let subject = format!("{withdrawal:?}");
        let claims = json!({ "aud": issuer, "sub": subject, "scope": "ops", "exp": after(HOUR) });
        let caller = Caller {
            secret: Some(key.sign(&claims)),
            ..stored.clone()
        };
        // A wider alias ends nothing.
        set_issuer(issuer, &key, ALL_SCOPES).await?;
        let mut consumer = D::consumer(&caller).await?;
        set_issuer(issuer, &key, &format!("{ALL_SCOPES} mq.tag:monitoring")).await?;
        let mut publisher = D::publisher(&caller, SMALL).await?;
        consumer.receive(&caller).await.context("after a wider alias")?;
        let can_manage = D::manage(&caller, Operation::Change).await.is_ok();

        match withdrawal {
            Withdrawal::Alias => set_issuer(issuer, &key, "mq.read:*/other").await?,
            Withdrawal::Audience => set_issuer("other", &key, ALL_SCOPES).await?,
            Withdrawal::Key => set_issuer(issuer, &other_key, ALL_SCOPES).await?,
            Withdrawal::Mapping => drop(
                root.map_issuer_claim(issuer, "sub", &subject, Some(&narrow.user))
                    .await?,
            ),
            Withdrawal::Issuer => drop(root.delete_issuer(issuer).await?),
        }
        ensure!(
            D::publisher(&caller, SMALL).await.is_err(),
            "a new connection has published"
        );
        ensure!(
            publisher.publish(&caller, SMALL).await.is_err(),
            "an open connection has published"
        );
        // The HTTP API relays such a call through a client that its connections share.
        ensure!(
            !can_manage || D::manage(&caller, Operation::Change).await.is_err(),
            "it has changed its queue"
        );
        // Shorter than the driver's own time limit, whose error would look like an end.
        let received = timeout(PATIENCE / 2, consumer.receive(&caller)).await;
        ensure!(
            received.context("the consumer did not end")?.is_err(),
            "it got a message"
        );
        // The next case must not get the message of this one.
        root.delete_queue(&caller.queue).send().await?;
        cluster.declare(&caller).await
    };
    for withdrawal in [
        Withdrawal::Alias,
        Withdrawal::Audience,
        Withdrawal::Key,
        Withdrawal::Mapping,
        Withdrawal::Issuer,
    ] {
        case(withdrawal).await.context(format!("{withdrawal:?}"))?;
    }
    Ok(())
}
