//! A message that crashes its worker takes no message of another partition with it.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use lapin::options::BasicQosOptions;
use quorate_client::{Message, MessageFilter, MessageState};
use quorate_test_cluster::free_port;
use tokio::net::{TcpListener, TcpStream};

use super::place;
use crate::amqp::{self, AmqpCluster};

/// Takes a moment for each message, and breaks its connection at the poison.
async fn work_until_the_crash(port: u16) -> Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", free_port()?)).await?;
    let url = format!("amqp://guest:guest@{}/%2f", listener.local_addr()?);
    let relay = async {
        let (mut worker, mut node) = (
            listener.accept().await?.0,
            TcpStream::connect(("127.0.0.1", port)).await?,
        );
        tokio::io::copy_bidirectional(&mut worker, &mut node).await?;
        Ok(())
    };
    let mut connection = None;
    let work = async {
        let connection = connection.insert(lapin::Connection::connect(&url, Default::default()).await?);
        let channel = connection.create_channel().await?;
        channel.basic_qos(30, BasicQosOptions::default()).await?;
        let mut consumer = amqp::consume(&channel, "orders").await?;
        while let Some(delivery) = consumer.next().await.transpose()? {
            if delivery.data == b"poison" {
                tokio::time::sleep(Duration::from_millis(200)).await;
                break;
            }
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                delivery.ack(Default::default()).await
            });
        }
        Ok(())
    };
    tokio::select! {
        ended = relay => ended,
        crashed = work => crashed,
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn only_the_poison_becomes_a_dead_letter() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let client = place(&cluster.nodes, "orders", 3).await?;
    client.update_queue("orders").max_deliveries(2).send().await?;
    // Each partition gets one message, so each takes it for the only one that the worker holds.
    let mut shards = Vec::new();
    for (group, body) in (0..).map(|group| (group.to_string(), ["poison", "good", "good"])) {
        let published = client
            .publish("orders", Message::new(body[shards.len()]).group(group))
            .await?;
        let shard = super::shard_of(published.message_id()).to_owned();
        if shards.contains(&shard) {
            client.delete_messages("orders", [published.message_id()]).await?;
        } else {
            shards.push(shard);
        }
        if shards.len() == 3 {
            break;
        }
    }
    let work = async {
        loop {
            work_until_the_crash(cluster.ports[0]).await?;
        }
    };
    let is_drained = async || {
        let counts = client.describe_queue("orders").await.ok()?.counts;
        (counts.ready + counts.leased + counts.delayed == 0).then_some(())
    };
    tokio::select! {
        failed = work => return failed,
        drained = cluster.nodes.wait_until("an empty queue", is_drained) => drained?,
    }
    let dead: Vec<_> = client
        .browse("orders")
        .filter(MessageFilter::new().state(MessageState::Dead))
        .messages()
        .try_collect()
        .await?;
    ensure!(
        dead.len() == 1 && dead[0].message_id.starts_with(&shards[0]),
        "{dead:?}"
    );
    Ok(())
}
