//! Logins and permissions on each protocol's port.

use anyhow::Result;
use quorate_client::{Client, Permissions, Role};
use serde_json::json;

use super::{Nodes, resp, subscribe};

#[tokio::test(flavor = "multi_thread")]
async fn every_port_obeys_logins_and_permissions() -> Result<()> {
    let nodes = Nodes::start(3).await?;
    let node = (nodes.cluster().leader().await? + 1) % 3;
    let anonymous = nodes.cluster().client().await?;
    anonymous.add_user("root", Some("secret"), Role::Admin).await?;
    anonymous.add_user("shop", Some("secret"), Role::User).await?;
    anonymous.declare_vhost("eu").await?;
    let own = || "^orders$".to_owned();
    let permissions = Permissions {
        configure: own(),
        write: own(),
        read: "^(orders|amq.pubsub)$".to_owned(),
    };
    anonymous.set_permissions("shop", "eu", Some(permissions)).await?;
    let token = anonymous.create_token("shop", "web", None).await?;
    let mut earlier = nodes.zeromq(node, "SUB").await?;
    let root = Client::builder()
        .password("root", "secret")
        .endpoints(nodes.cluster().endpoints())
        .connect()
        .await?;
    root.set_auth_enabled(true).await?;
    assert_eq!(earlier.rest().await?, "");
    assert!(nodes.zeromq(node, "PUB").await.is_err());

    let bearer = format!("Authorization: Bearer {token}");
    for (request, status) in [
        ("POST /topics/orders?vhost=eu".to_owned(), 401),
        (format!("POST /topics/orders?vhost=eu\n{bearer}x"), 401),
        (format!("POST /topics/orders?vhost=eu\n{bearer}"), 201),
        (format!("POST /topics/other?vhost=eu\n{bearer}"), 403),
        (format!("POST /topics/orders\n{bearer}"), 403),
        (format!("POST /api/v1/users/mine\n{bearer}"), 403),
    ] {
        assert_eq!(nodes.http(node, &request, "").await?.status, status, "{request}");
    }
    let mut websocket = nodes.websocket(node).await?;
    let publish = json!({ "op": "publish", "queue": "orders", "body": "" });
    assert_eq!(
        websocket.ask(publish.clone()).await?["problem"]["reason"],
        "LOGIN_REFUSED"
    );
    assert_eq!(
        websocket
            .ask(json!({ "op": "login", "token": token, "id": 1 }))
            .await?,
        json!({ "id": 1, "result": {} })
    );
    assert_eq!(
        websocket.ask(publish).await?["problem"]["reason"],
        "ACCESS_REFUSED"
    );

    let mut line = nodes.connect(node, "line").await?;
    line.ask("SUBSCRIBE orders", "ERR LOGIN_REFUSED").await?;
    line.ask("AUTH eu:shop wrong", "ERR LOGIN_REFUSED").await?;
    line.ask("AUTH shop secret", "ERR ACCESS_REFUSED").await?;
    line.ask("AUTH eu:shop secret", "OK").await?;
    line.ask("PUBLISH other - 0\n", "ERR ACCESS_REFUSED").await?;
    line.ask("PUBLISH orders 1 0\n", "OK 1").await?;

    let mut redis = nodes.connect(node, "redis").await?;
    redis.ask("SUBSCRIBE news", "-NOAUTH").await?;
    redis.ask("AUTH eu:shop wrong", "-WRONGPASS").await?;
    redis.ask("AUTH eu:shop secret", "+OK").await?;
    redis.ask("PUBLISH news a", "-NOPERM").await?;
    subscribe(&mut redis, "news").await?;
    let mut publisher = nodes.connect(node, "redis").await?;
    for (user, receivers) in [("root", ":0"), ("eu:root", ":1")] {
        publisher.ask(&format!("AUTH {user} secret"), "+OK").await?;
        publisher.ask(&format!("PUBLISH news {user}"), receivers).await?;
    }
    redis.expect(resp(&[b"message", b"news", b"eu:root"])).await?;

    root.delete_user("shop").await?;
    for mut socket in [line, redis] {
        assert!(socket.rest().await?.contains("the user was deleted"));
    }
    Ok(())
}
