//! The channels of one connection, with several methods in flight.

use amq_protocol::protocol::basic::AMQPMethod as Basic;
use amq_protocol::protocol::{AMQPClass, basic, channel, exchange, queue, tx};
use anyhow::{Context, Result, ensure};
use quorate_amqp_client::{Connection, Received};
use quorate_test_cluster::Cluster;
use tokio::time::timeout;

use super::frames::{exchange, frame, method, opening, short};
use super::{AmqpCluster, PATIENCE};
use crate::placements::{nodes_of, place, settled};

const COMMIT: AMQPClass = AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {}));

/// With the channels 1 to `channels`.
async fn connect(cluster: &AmqpCluster, node: usize, channels: u16) -> Result<Connection> {
    let url = format!("127.0.0.1:{}", cluster.ports[node]).parse();
    let mut connection = Connection::open(&url.map_err(anyhow::Error::msg)?).await?;
    for number in 2..=channels {
        let open = AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}));
        connection.on_channel(number).call(open).await?;
    }
    Ok(connection)
}

async fn select_transactions(connection: &mut Connection, channels: u16) -> Result<()> {
    for number in 1..=channels {
        let select = AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}));
        connection.on_channel(number).call(select).await?;
    }
    Ok(())
}

fn to(queue: &str) -> basic::Publish {
    basic::Publish {
        routing_key: queue.into(),
        ..basic::Publish::default()
    }
}

fn get(queue: &str) -> AMQPClass {
    AMQPClass::Basic(Basic::Get(basic::Get {
        queue: queue.into(),
        no_ack: true,
    }))
}

async fn next(connection: &mut Connection) -> Result<Received> {
    loop {
        match connection.take()? {
            Some(received) => return Ok(received),
            None => timeout(PATIENCE, connection.exchange()).await??,
        }
    }
}

async fn next_body(connection: &mut Connection) -> Result<String> {
    match next(connection).await? {
        Received::Delivery(delivery) => Ok(String::from_utf8(delivery.body.to_vec())?),
        Received::Method(method) => anyhow::bail!("{method:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commits_and_gets_of_many_channels_share_entries_in_the_order_of_their_frames() -> Result<()> {
    const CHANNELS: u16 = 300;
    let cluster = AmqpCluster::start(3).await?;
    let client = cluster.nodes.client().await?;
    client.declare_queue("jobs").placement("root").send().await?;
    let mut connection = connect(&cluster, cluster.follower().await?, CHANNELS).await?;
    select_transactions(&mut connection, CHANNELS).await?;
    let before = client.cluster().status().await?.last_log_index;
    for number in (1..=CHANNELS).rev() {
        connection
            .on_channel(number)
            .publish(to("jobs"), number.to_string().as_bytes());
        connection.send(COMMIT);
    }
    for _ in 0..CHANNELS {
        next(&mut connection).await?;
    }
    let page = client
        .browse("jobs")
        .with_content()
        .page_size(1_000)
        .page()
        .await?;
    let stored = page.messages.iter().map(|it| {
        String::from_utf8_lossy(it.body.as_deref().unwrap_or_default())
            .parse()
            .ok()
    });
    ensure!(stored.eq((1..=CHANNELS).rev().map(Some)));

    (1..=CHANNELS).for_each(|number| connection.on_channel(number).send(get("jobs")));
    let mut bodies = std::collections::BTreeSet::new();
    for _ in 0..CHANNELS {
        ensure!(bodies.insert(next_body(&mut connection).await?));
    }
    let entries = client.cluster().status().await?.last_log_index - before;
    ensure!(entries < u64::from(CHANNELS) / 2, "{entries} entries");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_method_that_waits_for_a_shard_holds_up_only_its_channel() -> Result<()> {
    let cluster = AmqpCluster::start(5).await?;
    let client = place(&cluster.nodes, "placed", 1).await?;
    client.declare_queue("plain").placement("root").send().await?;
    for (queue, body) in [("placed", "slow"), ("plain", "first"), ("plain", "second")] {
        client.publish(queue, body).await?;
    }
    let replicas = nodes_of(&settled(&cluster.nodes).await?[0])?;
    let node = (0..5)
        .find(|node| !replicas.contains(node))
        .context("no node is left")?;
    quorate_tests::faults::lead(&cluster.nodes, &client, node).await?;
    let mut connection = connect(&cluster, node, 2).await?;

    replicas[..2]
        .iter()
        .try_for_each(|node| cluster.nodes.pause(*node))?;
    connection.on_channel(1).send(get("placed"));
    connection.send(get("plain"));
    connection.on_channel(2).send(get("plain"));
    ensure!(next_body(&mut connection).await? == "first");
    replicas[..2]
        .iter()
        .try_for_each(|node| cluster.nodes.resume(*node))?;
    for body in ["slow", "second"] {
        ensure!(next_body(&mut connection).await? == body);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_get_from_a_shard_without_a_leader_strands_no_message() -> Result<()> {
    let cluster = AmqpCluster::start(5).await?;
    let client = place(&cluster.nodes, "placed", 1).await?;
    client.declare_queue("plain").placement("root").send().await?;
    for queue in ["placed", "placed", "placed", "plain"] {
        client.publish(queue, queue).await?;
    }
    let replicas = nodes_of(&settled(&cluster.nodes).await?[0])?;
    let node = (0..5)
        .find(|node| !replicas.contains(node))
        .context("no node is left")?;
    quorate_tests::faults::lead(&cluster.nodes, &client, node).await?;
    let mut worker = connect(&cluster, node, 1).await?;
    for queue in ["placed", "plain"] {
        let (queue, no_ack) = (queue.into(), false);
        worker.send(AMQPClass::Basic(Basic::Get(basic::Get { queue, no_ack })));
        next_body(&mut worker).await?;
    }

    replicas[..2]
        .iter()
        .try_for_each(|node| cluster.nodes.pause(*node))?;
    worker.on_channel(1).send(get("placed"));
    // The answer on another channel shows that the node has read the get.
    let open = AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}));
    worker.on_channel(2).send(open);
    next(&mut worker).await?;
    drop(worker);
    let is_requeued = async || (client.describe_queue("plain").await.ok()?.counts.ready == 1).then_some(());
    cluster
        .nodes
        .wait_until("the message of the worker that has left", is_requeued)
        .await?;

    // The queue has messages, so a get waits for the shard instead of calling the queue empty.
    let mut other = connect(&cluster, node, 1).await?;
    other.send(get("placed"));
    let open = AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}));
    other.on_channel(2).send(open);
    next(&mut other).await?;
    replicas[..2]
        .iter()
        .try_for_each(|node| cluster.nodes.resume(*node))?;
    next_body(&mut other).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_frame_overtakes_a_method_with_nowait() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let mut connection = connect(&cluster, 0, 2).await?;
    let (name, nowait) = ("jobs", true);
    connection
        .on_channel(1)
        .send(AMQPClass::Exchange(exchange::AMQPMethod::Declare(
            exchange::Declare {
                exchange: name.into(),
                kind: "fanout".into(),
                nowait,
                ..Default::default()
            },
        )));
    connection.send(AMQPClass::Queue(queue::AMQPMethod::Declare(queue::Declare {
        queue: name.into(),
        nowait,
        ..Default::default()
    })));
    connection.send(AMQPClass::Queue(queue::AMQPMethod::Bind(queue::Bind {
        queue: name.into(),
        exchange: name.into(),
        nowait,
        ..Default::default()
    })));
    let publish = basic::Publish {
        exchange: name.into(),
        ..Default::default()
    };
    connection.on_channel(2).publish(publish, b"routed");
    connection.send(get(name));
    ensure!(next_body(&mut connection).await? == "routed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_that_start_together_get_every_message_after_their_answer() -> Result<()> {
    const CHANNELS: u16 = 40;
    let cluster = AmqpCluster::start(3).await?;
    let client = place(&cluster.nodes, "placed", 2).await?;
    let mut connection = connect(&cluster, cluster.follower().await?, CHANNELS).await?;
    for number in 1..=CHANNELS {
        let (queue, placement) = (number.to_string(), ["root", "placed"][usize::from(number % 2)]);
        client.declare_queue(&queue).placement(placement).send().await?;
        client.publish(&queue, queue.clone()).await?;
        connection
            .on_channel(number)
            .send(AMQPClass::Basic(Basic::Consume(basic::Consume {
                queue: queue.as_str().into(),
                consumer_tag: queue.as_str().into(),
                ..Default::default()
            })));
    }
    let mut started = Vec::new();
    for _ in 0..2 * CHANNELS {
        match next(&mut connection).await? {
            Received::Method(AMQPClass::Basic(Basic::ConsumeOk(ok))) => {
                started.push(ok.consumer_tag.to_string());
            }
            Received::Delivery(delivery) => {
                ensure!(started.iter().any(|tag| tag.as_bytes() == delivery.body));
            }
            Received::Method(method) => anyhow::bail!("{method:?}"),
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_in_flight_wait_at_the_limit_of_a_connections_messages() -> Result<()> {
    const CHANNELS: u16 = 10;
    let cluster = AmqpCluster::of(Cluster::builder(1), 1).await?;
    let client = cluster.nodes.client().await?;
    client.declare_queue("jobs").send().await?;
    let (mut connection, body) = (connect(&cluster, 0, CHANNELS).await?, vec![0; 8 << 20]);
    select_transactions(&mut connection, CHANNELS).await?;
    for number in 1..=CHANNELS {
        connection.on_channel(number).publish(to("jobs"), &body);
        connection.send(COMMIT);
    }
    for _ in 0..CHANNELS {
        next(&mut connection).await?;
    }
    ensure!(client.describe_queue("jobs").await?.counts.ready == u64::from(CHANNELS));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_behind_a_method_are_handled_after_the_end_of_the_input() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let name = [&[0, 0][..], &short("jobs")].concat();
    let declare = method(1, (50, 10), &[&name[..], &[2, 0, 0, 0, 0]].concat());
    let publish = [
        method(1, (60, 40), &[&[0, 0, 0][..], &short("jobs"), &[0]].concat()),
        frame(2, 1, &[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0]),
        frame(3, 1, b"last"),
    ];
    let get = method(1, (60, 70), &[&name[..], &[1]].concat());
    let answer = exchange(
        cluster.ports[0],
        &[opening(), declare, publish.concat(), get].concat(),
    )
    .await?;
    ensure!(answer.contains("last"), "{answer:?}");
    Ok(())
}
