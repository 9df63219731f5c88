//! AMQP against real nodes, through lapin and through raw frames. `tests/interop` runs the suites of other clients.

mod access;
mod auto_acks;
mod bench;
mod channels;
mod extensions;
mod failover;
pub(crate) mod frames;
mod import;
mod late_routing;
mod like_rabbitmq;
mod named_readers;
mod outages;
mod replace;
mod runs;
mod slow_workers;
mod streams;
mod transactions;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, Consumer};
use quorate_test_cluster::{Builder, Cluster, free_port};

use crate::placements::{place_all, same_behaviour};

/// Nothing waits that long when all is well.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct AmqpCluster {
    pub(crate) nodes: Cluster,
    pub(crate) ports: Vec<u16>,
}

impl AmqpCluster {
    pub(crate) async fn start(count: usize) -> Result<Self> {
        Self::of(Cluster::builder(count), count).await
    }

    pub(crate) async fn of(mut builder: Builder, count: usize) -> Result<Self> {
        let ports = (0..count).map(|_| free_port()).collect::<Result<Vec<_>>>()?;
        for (node, port) in ports.iter().enumerate() {
            builder = builder.setting_of(node, "amqp-port", port.to_string());
        }
        let nodes = builder.start().await?;
        if let Some(partitions) = same_behaviour::partitions() {
            place_all(&nodes, partitions).await?;
        }
        Ok(Self { nodes, ports })
    }

    /// `login` is `user:password`.
    pub(crate) async fn connect(&self, node: usize, login: &str, vhost: &str) -> lapin::Result<Connection> {
        let url = format!("amqp://{login}@127.0.0.1:{}/{vhost}", self.ports[node]);
        Connection::connect(&url, ConnectionProperties::default()).await
    }

    /// A channel with confirms, on a connection of its own.
    pub(crate) async fn channel(&self, node: usize) -> Result<(Connection, Channel)> {
        let connection = self.connect(node, "guest:guest", "%2f").await?;
        let channel = connection.create_channel().await?;
        channel.confirm_select(Default::default()).await?;
        Ok((connection, channel))
    }

    pub(crate) async fn follower(&self) -> Result<usize> {
        Ok((self.nodes.leader().await? + 1) % self.ports.len())
    }
}

pub(crate) fn table<const N: usize>(fields: [(&str, AMQPValue); N]) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in fields {
        table.insert(name.into(), value);
    }
    table
}

pub(crate) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

pub(crate) async fn declare(channel: &Channel, queue: &str, arguments: FieldTable) -> lapin::Result<u32> {
    let declared = channel
        .queue_declare(queue.into(), QueueDeclareOptions::durable(), arguments)
        .await?;
    Ok(declared.message_count())
}

/// Through the default exchange; does not wait for the confirm.
pub(crate) async fn send(
    channel: &Channel,
    queue: &str,
    body: &str,
) -> lapin::Result<lapin::PublisherConfirm> {
    let (options, properties) = Default::default();
    channel
        .basic_publish("".into(), queue.into(), options, body.as_bytes(), properties)
        .await
}

/// Through the default exchange; waits for the confirm.
pub(crate) async fn publish(channel: &Channel, queue: &str, body: &str, headers: FieldTable) -> Result<()> {
    let properties = BasicProperties::default().with_headers(headers);
    let confirm = channel
        .basic_publish(
            "".into(),
            queue.into(),
            Default::default(),
            body.as_bytes(),
            properties,
        )
        .await?;
    ensure!(confirm.await?.is_ack(), "{body} was not acked");
    Ok(())
}

pub(crate) async fn consume(channel: &Channel, queue: &str) -> lapin::Result<Consumer> {
    channel
        .basic_consume(queue.into(), "".into(), Default::default(), FieldTable::default())
        .await
}

pub(crate) async fn next(consumer: &mut Consumer) -> Result<Delivery> {
    Ok(tokio::time::timeout(PATIENCE, consumer.next())
        .await?
        .context("the consumer was cancelled")??)
}
