//! Users, vhosts and the listing of connections, from the command line.

use anyhow::{Context, Result};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use quorate_tests::program;

use super::{AmqpCluster, consume, declare, next, publish, table, text};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_works_in_a_vhost_until_it_is_deleted() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let follower = cluster.follower().await?;
    let run =
        |code, line: &str| program::run(&cluster.nodes, &line.split(' ').collect::<Vec<_>>())?.exits(code);
    run(0, "vhost add shop")?;
    run(0, "user add ann --password right")?;
    run(1, "user add ann --password other")?;
    run(0, "permission set ann --vhost shop --all .*")?;
    for (login, vhost, code) in [
        ("ann:wrong", "shop", "ACCESS_REFUSED"),
        ("bob:right", "shop", "ACCESS_REFUSED"),
        ("ann:right", "mall", "NOT_ALLOWED"),
    ] {
        let refused = cluster
            .connect(follower, login, vhost)
            .await
            .err()
            .context(login)?;
        assert!(refused.to_string().contains(code), "{login}: {refused}");
    }

    let connection = cluster.connect(follower, "ann:right", "shop").await?;
    let channel = connection.create_channel().await?;
    channel.confirm_select(Default::default()).await?;
    declare(&channel, "jobs", table([])).await?;
    publish(&channel, "jobs", "of the shop", FieldTable::default()).await?;
    run(1, "queue show jobs")?;
    assert!(
        run(0, "browse jobs --vhost shop --body")?
            .output
            .contains("of the shop")
    );
    run(1, "vhost delete shop")?;
    let (_, metrics) = cluster
        .nodes
        .http(cluster.nodes.leader().await?, "/metrics")
        .await?;
    assert!(
        metrics.contains(r#"quorate_queue_published_total{queue="jobs",vhost="shop"} 1"#),
        "{metrics}"
    );

    let mut consumer = consume(&channel, "jobs").await?;
    next(&mut consumer).await?;
    let listed = run(0, "connections")?.output;
    assert!(
        ["amqp", "ann", "shop"].iter().all(|word| listed.contains(word)),
        "{listed}"
    );

    run(0, "user delete ann")?;
    let closed = next(&mut consumer).await.err().context("a delivery came")?;
    assert!(closed.to_string().contains("ann"), "{closed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_permissions_restrict_bindings_and_every_key_of_a_publish() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    for line in [
        "user add root --role admin --password right",
        "user add a.n --password right",
        "permission set a.n --all ^(?!private)",
        r"permission set-topic a.n amq.topic --write ^{username}$ --read ^public\.",
        "auth enable",
    ] {
        program::run(&cluster.nodes, &line.split(' ').collect::<Vec<_>>())?.exits(0)?;
    }
    let connection = cluster.connect(0, "a.n:right", "%2f").await?;
    for (queue, is_allowed) in [("jobs", true), ("private", false)] {
        let declared = declare(&connection.create_channel().await?, queue, table([])).await;
        assert_eq!(declared.is_ok(), is_allowed, "{queue}");
    }
    for (key, is_allowed) in [("public.#", true), ("#", false)] {
        let channel = connection.create_channel().await?;
        let bound = channel.queue_bind(
            "jobs".into(),
            "amq.topic".into(),
            key.into(),
            Default::default(),
            table([]),
        );
        assert_eq!(bound.await.is_ok(), is_allowed, "{key}");
    }
    for (key, copy, is_allowed) in [("a.n", "a.n", true), ("ann", "a.n", false), ("a.n", "bob", false)] {
        let connection = cluster.connect(0, "a.n:right", "%2f").await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(Default::default()).await?;
        let properties = BasicProperties::default()
            .with_headers(table([("BCC", AMQPValue::FieldArray(vec![text(copy)].into()))]));
        let confirmed = async {
            channel
                .basic_publish(
                    "amq.topic".into(),
                    key.into(),
                    Default::default(),
                    b"",
                    properties,
                )
                .await?
                .await
        };
        assert_eq!(confirmed.await.is_ok(), is_allowed, "{key} {copy}");
    }
    Ok(())
}
