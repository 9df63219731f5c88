//! Logins over AMQP 1.0 with a client certificate, and with an identity provider's token.

use std::time::Duration;

use anyhow::Result;
use quorate_client::Role;
use quorate_test_cluster::Cluster;

use super::tls::Files;
use super::{permissions, secured};
use crate::amqp::AmqpCluster;
use crate::amqp1::raw::{NULL, Raw, binary};
use crate::amqp1::socket;
use crate::provider::{ALL_SCOPES, HOUR, Provider};

/// A token must outlast its login or its renewal, also on a busy machine.
const SHORT: Duration = Duration::from_secs(10);
const UNAUTHORIZED: &str = "amqp:unauthorized-access";

#[tokio::test(flavor = "multi_thread")]
async fn external_logs_in_as_the_user_of_the_client_certificate() -> Result<()> {
    let files = Files::new()?;
    let cluster = AmqpCluster::of(files.cluster(1), 1).await?;
    let port = cluster.ports[0];
    let anonymous = cluster.nodes.client().await?;
    anonymous.add_user("root", Some("unused"), Role::Admin).await?;
    anonymous.add_user("ann", None, Role::User).await?;
    anonymous
        .set_permissions("ann", "/", Some(permissions(["^own$"; 3])))
        .await?;
    anonymous.set_auth_enabled(true).await?;

    let (mut ann, mechanisms) = Raw::greet(files.connect(port, Some("client-ann")).await?).await?;
    assert!(mechanisms.contains("EXTERNAL"), "{mechanisms}");
    // The response cannot choose another user.
    assert_eq!(ann.log_in("EXTERNAL", "root").await?, 0);
    ann.begin(4_096, 100).await?;
    assert_eq!(ann.request("PUT", "/queues/own", NULL).await?.0, 201);
    assert_eq!(ann.request("PUT", "/queues/other", NULL).await?.0, 403);

    // No user has the name in the node's own certificate.
    for identity in [Some("localhost"), None] {
        let (mut raw, mechanisms) = Raw::greet(files.connect(port, identity).await?).await?;
        assert!(!mechanisms.contains("EXTERNAL"), "{mechanisms}");
        assert_eq!(raw.log_in("EXTERNAL", "ann").await?, 1, "{identity:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn external_is_not_offered_to_a_user_who_has_a_password() -> Result<()> {
    let files = Files::new()?;
    let cluster = AmqpCluster::of(files.cluster(1), 1).await?;
    let anonymous = cluster.nodes.client().await?;
    anonymous.add_user("root", Some("secret"), Role::Admin).await?;
    anonymous.add_user("ann", Some("unused"), Role::User).await?;
    for (user, pattern) in [("root", ".*"), ("ann", "^own$")] {
        anonymous
            .set_permissions(user, "/", Some(permissions([pattern; 3])))
            .await?;
    }
    anonymous.set_auth_enabled(true).await?;
    for (mechanism, response, status) in [
        ("ANONYMOUS", "", 403),
        ("EXTERNAL", "", 403),
        ("PLAIN", "\0root\0secret", 201),
    ] {
        let (mut raw, mechanisms) =
            Raw::greet(files.connect(cluster.ports[0], Some("client-ann")).await?).await?;
        assert!(!mechanisms.contains("EXTERNAL"), "{mechanisms}");
        assert_eq!(raw.log_in(mechanism, response).await?, 0);
        raw.begin(4_096, 100).await?;
        assert_eq!(
            raw.request("PUT", "/queues/other", NULL).await?.0,
            status,
            "{mechanism}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_closes_when_its_token_expires_unless_it_is_renewed() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let provider = Provider::of(&root).await?;
    let token = provider.token("ann", ALL_SCOPES, SHORT);
    let mut renewed = Raw::open(socket(&cluster).await?, "", &token).await?;
    let mut expiring = Raw::open(socket(&cluster).await?, "", &token).await?;
    let renewal = binary(&provider.token("ann", ALL_SCOPES, HOUR));
    assert_eq!(renewed.request("PUT", "/auth/tokens", &renewal).await?.0, 204);

    expiring.expect_close(UNAUTHORIZED).await?;
    assert_eq!(renewed.request("PUT", "/queues/orders", NULL).await?.0, 201);

    let foreign = binary(&provider.token("bob", ALL_SCOPES, HOUR));
    let refused = renewed
        .request("PUT", "/auth/tokens", &foreign)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains(UNAUTHORIZED), "{refused}");
    Ok(())
}
