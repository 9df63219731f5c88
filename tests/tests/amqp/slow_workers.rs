//! Workers that are busy or hung cost no message.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use lapin::options::QueueDeclareOptions;
use lapin::types::AMQPValue;
use quorate_test_cluster::Cluster;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::frames::{method, opening, short, sized};
use super::{AmqpCluster, PATIENCE, consume, declare, next, publish, table};

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_has_timed_out_gets_nothing_until_it_settles() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let arguments = [("x-consumer-timeout", 2_000), ("x-delivery-limit", 1)];
    declare(
        &channel,
        "jobs",
        table(arguments.map(|(name, it)| (name, AMQPValue::LongInt(it)))),
    )
    .await?;
    for number in 0..5 {
        publish(&channel, "jobs", &number.to_string(), table([])).await?;
    }
    channel.basic_qos(1, Default::default()).await?;
    let mut consumer = consume(&channel, "jobs").await?;
    let first = next(&mut consumer).await?;

    let client = cluster.nodes.client().await?;
    let is_stopped = async || {
        let log = std::fs::read_to_string(cluster.nodes.log_file(0)).ok()?;
        let counts = client.describe_queue("jobs").await.ok()?.counts;
        (log.contains("a consumer has timed out") && counts.ready == 5).then_some(())
    };
    cluster
        .nodes
        .wait_until("the consumer to be stopped", is_stopped)
        .await?;
    first.ack(Default::default()).await?;
    for number in 0..5 {
        let delivery = next(&mut consumer).await?;
        assert_eq!(
            (delivery.delivery_tag, &delivery.data[..]),
            (number + 2, number.to_string().as_bytes())
        );
        delivery.ack(Default::default()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_that_time_out_return_in_order_with_one_earlier_delivery() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let (connection, hung) = cluster.channel(0).await?;
    declare(&hung, "jobs", table([])).await?;
    for number in 0..10 {
        publish(&hung, "jobs", &number.to_string(), table([])).await?;
    }
    let arguments = table([("x-consumer-timeout", AMQPValue::LongInt(2_000))]);
    let mut held = hung
        .basic_consume("jobs".into(), "".into(), Default::default(), arguments)
        .await?;
    for _ in 0..10 {
        next(&mut held).await?;
    }
    let healthy = connection.create_channel().await?;
    let mut consumer = consume(&healthy, "jobs").await?;
    for number in 0..10 {
        let delivery = next(&mut consumer).await?;
        assert_eq!(delivery.data, number.to_string().as_bytes());
        let expected =
            table(["x-acquired-count", "x-delivery-count"].map(|name| (name, AMQPValue::LongLongInt(1))));
        assert_eq!(delivery.properties.headers(), &Some(expected));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_that_do_not_read_large_deliveries_stay_connected_while_memory_is_short() -> Result<()> {
    // Their deliveries are twice the budget of all connections.
    const WORKERS: usize = 16;
    let cluster = AmqpCluster::of(Cluster::builder(1).setting("memory-max", "384MiB"), 1).await?;
    let (_connection, channel) = cluster.channel(0).await?;
    let mut workers = Vec::new();
    for queue in (0..WORKERS).map(|number| format!("jobs.{number}")) {
        declare(&channel, &queue, table([])).await?;
        let (name, (options, arguments)) = (|| queue.as_str().into(), Default::default());
        (channel.queue_bind(name(), "amq.fanout".into(), "".into(), options, arguments)).await?;
        let mut worker = TcpStream::connect(("127.0.0.1", cluster.ports[0])).await?;
        let no_ack = [vec![0, 0], short(&queue), short("tag"), vec![0b10], sized(&[])].concat();
        worker
            .write_all(&[opening(), method(1, (60, 20), &no_ack)].concat())
            .await?;
        workers.push(worker);
        let consumes = async || {
            let passive = QueueDeclareOptions {
                passive: true,
                ..Default::default()
            };
            let declared = channel.queue_declare(name(), passive, table([])).await.ok()?;
            (declared.consumer_count() == 1).then_some(())
        };
        cluster.nodes.wait_until("a consumer", consumes).await?;
    }
    let body = Vec::from_iter((0..12 << 20).map(|number: u32| (number % 251) as u8));
    let (options, properties) = Default::default();
    (channel
        .basic_publish("amq.fanout".into(), "".into(), options, &body, properties)
        .await?)
        .await?;
    let has_spilled = async || {
        let log = std::fs::read_to_string(cluster.nodes.log_file(0)).ok()?;
        log.contains("unread output moves to disk").then_some(())
    };
    cluster.nodes.wait_until("output in a file", has_spilled).await?;

    let reads = workers.iter_mut().map(async |worker| {
        ensure!(read_body(worker, body.len()).await? == body);
        Ok(())
    });
    timeout(PATIENCE, try_join_all(reads)).await??;
    Ok(())
}

/// Joins the body frames, and skips all others.
async fn read_body(socket: &mut TcpStream, bytes: usize) -> Result<Vec<u8>> {
    let mut body = Vec::new();
    while body.len() < bytes {
        let (kind, _channel) = (socket.read_u8().await?, socket.read_u16().await?);
        let mut payload = vec![0; socket.read_u32().await? as usize];
        socket.read_exact(&mut payload).await?;
        ensure!(socket.read_u8().await? == 0xce);
        if kind == 3 {
            body.append(&mut payload);
        }
    }
    Ok(body)
}
