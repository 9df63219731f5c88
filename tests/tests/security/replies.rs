//! Only a user who gets a request learns where to send its direct reply.

use anyhow::{Context as _, Result};
use futures_util::TryStreamExt as _;
use lapin::BasicProperties;
use lapin::options::BasicConsumeOptions;
use quorate_client::{Reason, Role};
use quorate_test_cluster::Cluster;

use super::{PASSWORD, metrics, reason, secured, user};
use crate::amqp::{self, table};

const REPLY_TO: &str = "amq.rabbitmq.reply-to";

#[tokio::test(flavor = "multi_thread")]
async fn nothing_shows_the_name_of_a_reply_queue() -> Result<()> {
    let (cluster, root) = secured(Cluster::builder(1), 1).await?;
    let server = user(&cluster.nodes, &root, "server", ["", "", "^rpc$"]).await?;
    let reader = user(&cluster.nodes, &root, "reader", ["", "", "^(?!rpc$)"]).await?;
    let monitor = user(&cluster.nodes, &root, "monitor", ["^$"; 3]).await?;
    root.set_role("monitor", Role::Monitor).await?;
    root.declare_queue("rpc").send().await?;

    let connection = cluster.connect(0, &format!("root:{PASSWORD}"), "%2f").await?;
    let channel = connection.create_channel().await?;
    let no_ack = BasicConsumeOptions {
        no_ack: true,
        ..Default::default()
    };
    let mut replies = channel
        .basic_consume(REPLY_TO.into(), "".into(), no_ack, table([]))
        .await?;
    let request = BasicProperties::default().with_reply_to(REPLY_TO.into());
    channel
        .basic_publish("".into(), "rpc".into(), Default::default(), b"", request)
        .await?;
    let request = amqp::next(&mut amqp::consume(&channel, "rpc").await?).await?;
    let name = request.properties.reply_to().clone().context("no reply-to")?;
    let name = name.as_str();

    assert_eq!(
        reason(monitor.publish(name, "forged").await)?,
        Reason::AccessRefused
    );
    let reply = server.publish(name, "answer").await?;
    assert_eq!(amqp::next(&mut replies).await?.data, b"answer");

    let mut shown = metrics(&cluster.nodes).await?;
    for client in [&monitor, &reader, &root] {
        let queues: Vec<_> = client.list_queues().try_collect().await?;
        let (activity, findings) = (client.queue_activity(None).await?, client.findings().await?);
        let connections = client.list_connection_details().await?;
        let trace = client.search_trace(&reply.message_ids[0]).await?;
        shown += &format!("{queues:?}{activity:?}{findings:?}{connections:?}{trace:?}");
    }
    assert!(shown.contains(REPLY_TO), "the consumer is listed");
    assert!(!shown.contains(name), "{shown}");
    Ok(())
}
