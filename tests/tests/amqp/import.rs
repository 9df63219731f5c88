//! Messages that `quorate migrate` imports, as AMQP consumers see them.

use anyhow::{Context as _, Result};
use lapin::options::BasicRejectOptions;
use quorate_client::{Binding, Destination, ImportedMessage, Reason};
use quorate_proto::v1;
use quorate_tests::raw;

use super::{AmqpCluster, consume, declare, next, table, text};

fn message(exchange: &str, routing_key: &str) -> ImportedMessage {
    let mut message = ImportedMessage::default();
    (message.exchange, message.routing_key) = (exchange.to_owned(), routing_key.to_owned());
    // The headers {x-dedup-id: a}, and the `user_id` b.
    message.amqp_properties = b"\x20\x10\0\0\0\x11\x0ax-dedup-idS\0\0\0\x01a\x01b"
        .to_vec()
        .into();
    message.body = "body".into();
    message
}

#[tokio::test(flavor = "multi_thread")]
async fn an_imported_message_keeps_its_route_also_as_a_dead_letter() -> Result<()> {
    let nodes = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (nodes.nodes.client().await?, nodes.channel(0).await?);
    declare(&channel, "failed", table([])).await?;
    declare(
        &channel,
        "jobs",
        table([("x-dead-letter-exchange", text("amq.direct"))]),
    )
    .await?;
    let routes = [("gone", ""), ("amq.direct", "eu"), ("", "jobs")];
    for (_, key) in routes {
        let binding = Binding::new("amq.direct", Destination::queue("failed"));
        client.bind(binding.routing_key(key)).await?;
    }
    let messages = routes.map(|(exchange, key)| message(exchange, key));
    client.import_messages("jobs", messages.to_vec()).await?;
    assert_eq!(client.describe_queue("failed").await?.counts.published, 0);

    let (mut jobs, mut failed) = (
        consume(&channel, "jobs").await?,
        consume(&channel, "failed").await?,
    );
    for (exchange, key) in routes {
        let delivery = next(&mut jobs).await?;
        assert_eq!(
            (delivery.exchange.as_str(), delivery.routing_key.as_str()),
            (exchange, key)
        );
        assert_eq!(*delivery.properties.user_id(), Some("b".into()));
        delivery.reject(BasicRejectOptions { requeue: false }).await?;
        let letter = next(&mut failed).await?;
        let headers = letter
            .properties
            .headers()
            .as_ref()
            .context("no headers")?
            .inner();
        assert_eq!(letter.routing_key.as_str(), key);
        assert_eq!(headers["x-first-death-exchange"], text(exchange));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_refuses_an_import_instead_of_dropping_its_head() -> Result<()> {
    let nodes = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (nodes.nodes.client().await?, nodes.channel(0).await?);
    for (limit, value) in [("x-max-length", 3), ("x-max-length-bytes", 12)] {
        declare(&channel, limit, table([(limit, i32::into(value))])).await?;
        let import = async |count| client.import_messages(limit, vec![message("", ""); count]).await;
        import(2).await?;
        assert_eq!(import(2).await.unwrap_err().reason(), Some(Reason::QueueFull));
        import(1).await?;
        let counts = client.describe_queue(limit).await?.counts;
        assert_eq!((counts.ready, counts.dropped), (3, 0));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_retry_of_an_import_that_has_filled_its_queue_succeeds() -> Result<()> {
    let nodes = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (nodes.nodes.client().await?, nodes.channel(0).await?);
    declare(&channel, "jobs", table([("x-max-length", i32::into(1))])).await?;
    let request = v1::ImportMessagesRequest {
        request_id: Some(v1::RequestId {
            client: 7,
            sequence: 1,
            oldest_unanswered: 1,
        }),
        queue: "jobs".to_owned(),
        messages: vec![v1::ImportedMessage {
            amqp_properties: vec![0, 0].into(),
            ..Default::default()
        }],
    };
    let mut broker = raw::broker(&nodes.nodes.endpoint(0)).await?;
    for _ in 0..2 {
        broker.import_messages(request.clone()).await?;
    }
    assert_eq!(client.describe_queue("jobs").await?.counts.published, 1);
    Ok(())
}

/// With several partitions, each of the imports would see room for itself.
#[tokio::test(flavor = "multi_thread")]
async fn imports_at_the_same_time_share_the_room_of_a_queue() -> Result<()> {
    let nodes = AmqpCluster::start(1).await?;
    let (client, (_connection, channel)) = (nodes.nodes.client().await?, nodes.channel(0).await?);
    declare(&channel, "jobs", table([("x-max-length", i32::into(3))])).await?;
    let imports = (0..8).map(|_| client.import_messages("jobs", vec![message("", ""); 2]));
    let results = futures_util::future::join_all(imports).await;
    assert_eq!(results.iter().flatten().count(), 1);
    Ok(())
}
