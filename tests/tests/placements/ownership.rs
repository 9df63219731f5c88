//! A Raft group answers only for what it owns, and its outage affects only the requests that need it.

use anyhow::{Context, Result, ensure};
use lapin::options::{BasicQosOptions, QueueDeclareOptions, QueueDeleteOptions};
use lapin::{BasicProperties, Channel, ExchangeKind};
use quorate_client::{Binding, Client, Destination, Message};

use super::queue_moves::move_queue;
use super::{nodes_of, place, settled};
use crate::amqp::{self, AmqpCluster, table, text};

/// More than the sockets between two nodes buffer, so that a paused node needs a while to catch up.
async fn fill_the_root(client: &Client) -> Result<()> {
    for _ in 0..4 {
        client.publish("bulk", Message::new(vec![0; 1 << 20])).await?;
    }
    client.purge_queue("bulk").send().await?;
    Ok(())
}

/// The paused node leads the exchange's old shard, and has the publish in its socket before it has the bind in its root.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_publish_follows_a_bind_that_has_moved_its_exchange() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let (nodes, client) = (&cluster.nodes, place(&cluster.nodes, "one", 1).await?);
    place(nodes, "two", 1).await?;
    client.declare_queue("bulk").send().await?;
    let (leader, shards) = (nodes.leader().await?, settled(nodes).await?);
    let (old, new, lagging) = match nodes_of(&shards[0])?[0] {
        node if node != leader => ("one", "two", node),
        _ => ("two", "one", (leader + 1) % 3),
    };
    quorate_tests::program::run(nodes, &["placement", "default", old])?.exits(0)?;
    let ((_admin, admin), (_publisher, publisher)) =
        (cluster.channel(leader).await?, cluster.channel(lagging).await?);
    admin
        .exchange_declare(
            "orders".into(),
            ExchangeKind::Fanout,
            Default::default(),
            table([]),
        )
        .await?;
    let publish = async || {
        let (options, properties) = (Default::default(), BasicProperties::default());
        (publisher.basic_publish("orders".into(), "".into(), options, b"", properties)).await
    };
    publish().await?.await?;

    nodes.pause(lagging)?;
    let client = Client::connect([nodes.endpoint(leader)]).await?;
    fill_the_root(&client).await?;
    admin
        .queue_bind(
            new.into(),
            "orders".into(),
            "".into(),
            Default::default(),
            table([]),
        )
        .await?;
    let confirm = publish().await?;
    nodes.resume(lagging)?;
    ensure!(confirm.await?.is_ack());
    ensure!(client.describe_queue(new).await?.counts.ready == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_ack_follows_its_queue_through_two_moves_out_of_a_deleted_placement() -> Result<()> {
    let builder = quorate_test_cluster::Cluster::builder(3).setting("node-down-after", "1h");
    let cluster = AmqpCluster::of(builder, 3).await?;
    let (nodes, client) = (&cluster.nodes, place(&cluster.nodes, "old", 1).await?);
    place(nodes, "new", 2).await?;
    for body in ["first", "second"] {
        client.publish("old", Message::new(body)).await?;
    }
    let (leader, lagging) = (nodes.leader().await?, cluster.follower().await?);
    let (_connection, channel) = cluster.channel(lagging).await?;
    channel.basic_qos(1, BasicQosOptions::default()).await?;
    let mut consumer = amqp::consume(&channel, "old").await?;
    let first = amqp::next(&mut consumer).await?;

    nodes.pause(lagging)?;
    first.ack(Default::default()).await?;
    let client = Client::connect([nodes.endpoint(leader)]).await?;
    for to in ["root", "new"] {
        let moved = async || move_queue(&client, "old", to).await.ok();
        nodes.wait_until("the move", moved).await?;
    }
    client.cluster().delete_placement("old").await?;
    nodes.resume(lagging)?;
    ensure!(amqp::next(&mut consumer).await?.data == b"second");
    let is_acked = async || (client.describe_queue("old").await.ok()?.counts.acked == 1).then_some(());
    nodes.wait_until("the ack", is_acked).await
}

/// Five nodes, the queue `jobs` in a shard of its own, and the queue `healthy` in the root.
struct Outage {
    cluster: AmqpCluster,
    client: Client,
    /// It has no replica of the shard.
    origin: usize,
    /// A majority of the shard.
    failing: Vec<usize>,
}

impl Outage {
    async fn prepare() -> Result<Self> {
        let cluster = AmqpCluster::start(5).await?;
        let client = place(&cluster.nodes, "jobs", 1).await?;
        client.declare_queue("healthy").send().await?;
        let (mut failing, leader) = (
            nodes_of(&settled(&cluster.nodes).await?[0])?,
            cluster.nodes.leader().await?,
        );
        let origin = (0..5)
            .find(|node| !failing.contains(node))
            .context("every node has a replica")?;
        failing.retain(|node| *node != leader);
        failing.truncate(2);
        Ok(Self {
            cluster,
            client,
            origin,
            failing,
        })
    }

    async fn begin(&mut self) -> Result<()> {
        self.cluster.nodes.kill_together(&self.failing).await?;
        self.wait_until_unavailable().await
    }

    async fn wait_until_unavailable(&self) -> Result<()> {
        let is_down = async || {
            let all = self.client.cluster().placements().await.ok()?;
            all.shards()
                .any(|shard| shard.state == "unavailable")
                .then_some(())
        };
        self.cluster.nodes.wait_until("the outage", is_down).await
    }

    async fn end(&mut self) -> Result<()> {
        for node in &self.failing {
            self.cluster.nodes.restart(*node).await?;
        }
        Ok(())
    }
}

/// The consumer's node is still sending it the first messages, so it does not know all leases.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_channel_that_closes_in_an_outage_gives_back_all_its_messages() -> Result<()> {
    let mut outage = Outage::prepare().await?;
    let (_connection, channel) = outage.cluster.channel(outage.origin).await?;
    let _consumer = amqp::consume(&channel, "jobs").await?;
    outage.cluster.nodes.pause(outage.origin)?;
    let others = (0..5).filter(|node| *node != outage.origin);
    outage.client = Client::connect(others.map(|node| outage.cluster.nodes.endpoint(node))).await?;
    for _ in 0..20 {
        outage
            .client
            .publish("jobs", Message::new(vec![0; 200_000]))
            .await?;
    }
    outage.cluster.nodes.kill_together(&outage.failing).await?;
    outage.cluster.nodes.resume(outage.origin)?;
    channel.close(200, "".into()).await?;
    outage.end().await?;
    let is_ready =
        async || (outage.client.describe_queue("jobs").await.ok()?.counts.ready == 20).then_some(());
    outage
        .cluster
        .nodes
        .wait_until("all messages to be ready", is_ready)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_channel_that_fails_while_its_publish_waits_holds_up_no_other() -> Result<()> {
    let mut outage = Outage::prepare().await?;
    let (connection, healthy) = outage.cluster.channel(outage.origin).await?;
    amqp::publish(&healthy, "healthy", "", table([])).await?;
    let failing = connection.create_channel().await?;
    outage.begin().await?;
    for exchange in ["", "missing"] {
        let (options, properties) = (Default::default(), BasicProperties::default());
        failing
            .basic_publish(exchange.into(), "jobs".into(), options, b"", properties)
            .await?;
    }
    let is_closed = async || (!failing.status().connected()).then_some(());
    outage
        .cluster
        .nodes
        .wait_until("the channel to close", is_closed)
        .await?;
    amqp::publish(&healthy, "healthy", "", table([])).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn no_method_that_needs_an_unavailable_shard_closes_its_connection() -> Result<()> {
    let mut outage = Outage::prepare().await?;
    outage
        .client
        .declare_queue("doomed")
        .placement("jobs")
        .send()
        .await?;
    let (connection, healthy) = outage.cluster.channel(outage.origin).await?;
    amqp::publish(&healthy, "healthy", "", table([])).await?;
    outage.begin().await?;

    let (passive, if_empty) = (
        QueueDeclareOptions {
            passive: true,
            ..Default::default()
        },
        QueueDeleteOptions {
            if_empty: true,
            ..Default::default()
        },
    );
    let call = async |method, channel: &Channel| match method {
        "declare" => amqp::declare(channel, "new", table([("x-placement", text("jobs"))]))
            .await
            .map(drop),
        "passive declare" => channel
            .queue_declare("jobs".into(), passive, table([]))
            .await
            .map(drop),
        "bind" => {
            (channel.queue_bind(
                "jobs".into(),
                "amq.direct".into(),
                "".into(),
                Default::default(),
                table([]),
            ))
            .await
        }
        "purge" => channel
            .queue_purge("jobs".into(), Default::default())
            .await
            .map(drop),
        "delete" => channel.queue_delete("jobs".into(), if_empty).await.map(drop),
        _ => amqp::consume(channel, "jobs").await.map(drop),
    };
    for method in ["declare", "passive declare", "bind", "purge", "delete", "consume"] {
        let error = call(method, &connection.create_channel().await?).await.err();
        let error = error.with_context(|| format!("{method} has succeeded"))?;
        ensure!(error.to_string().contains("RESOURCE_LOCKED"), "{method}: {error}");
    }

    let (waiting, failing) = (
        connection.create_channel().await?,
        connection.create_channel().await?,
    );
    waiting.confirm_select(Default::default()).await?;
    let confirm = amqp::send(&waiting, "jobs", "").await?;
    amqp::send(&failing, "doomed", "").await?;
    amqp::publish(&healthy, "healthy", "", table([])).await?;
    outage.client.delete_queue("doomed").send().await?;
    let is_closed = async || (!failing.status().connected()).then_some(());
    outage
        .cluster
        .nodes
        .wait_until("the end of the channel", is_closed)
        .await?;
    amqp::publish(&healthy, "healthy", "", table([])).await?;
    outage.end().await?;
    ensure!(confirm.await?.is_ack());
    Ok(())
}

/// The nodes that return lack the bind, and the others cannot tell them of it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_shard_that_returns_without_the_root_calls_no_message_unroutable() -> Result<()> {
    let mut outage = Outage::prepare().await?;
    let (cluster, failing) = (&outage.cluster, &outage.failing);
    let others = Vec::from_iter((0..5).filter(|node| !failing.contains(node)));
    let admin = Client::connect(others.iter().map(|node| cluster.nodes.endpoint(*node))).await?;
    admin.declare_queue("bulk").send().await?;
    // A queue that has held a message stays where it is, so the bind moves the exchange.
    admin.publish("healthy", Message::new("")).await?;
    admin.cluster().set_default_placement("/", "jobs").await?;
    let fanout = quorate_client::ExchangeKind::Fanout;
    admin.declare_exchange("orders", fanout).send().await?;
    let ((_first, to_exchange), (_second, to_queue)) = (
        cluster.channel(failing[0]).await?,
        cluster.channel(failing[0]).await?,
    );
    let publish = async || {
        let (options, properties) = (Default::default(), BasicProperties::default());
        (to_exchange.basic_publish("orders".into(), "".into(), options, b"", properties)).await
    };
    publish().await?.await?;
    amqp::publish(&to_queue, "jobs", "", table([])).await?;

    failing.iter().try_for_each(|node| cluster.nodes.pause(*node))?;
    fill_the_root(&admin).await?;
    outage.client = admin;
    outage.wait_until_unavailable().await?;
    let binding = Binding::new("orders", Destination::queue("healthy"));
    outage.client.bind(binding).await?;
    let nodes = &mut outage.cluster.nodes;
    nodes.kill_together(&others).await?;
    outage.failing.iter().try_for_each(|node| nodes.resume(*node))?;

    let confirm = publish().await?;
    amqp::publish(&to_queue, "jobs", "", table([])).await?;
    for node in others {
        nodes.restart(node).await?;
    }
    // The root has ended the sessions of the paused nodes, so the connection may close first.
    if confirm.await.is_ok_and(|confirm| confirm.is_ack()) {
        ensure!(outage.client.describe_queue("healthy").await?.counts.ready == 2);
    }
    Ok(())
}
