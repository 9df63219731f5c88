//! Which Raft group a node sends a publish to, also by an outdated copy of the root.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use super::{place, settled};
use crate::amqp::{self, AmqpCluster, table};

/// Enough that the node catches up while it reads them.
const BURST: usize = 2_000;

/// The paused node has the publishes in its socket before it has the new declare in its root.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn publishes_follow_a_queue_that_was_declared_again_elsewhere_in_order() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let (nodes, client) = (&cluster.nodes, place(&cluster.nodes, "one", 1).await?);
    place(nodes, "other", 1).await?;
    client.declare_queue("jobs").send().await?;
    for placement in ["one", "other", "root"] {
        settled(nodes).await?;
        let leader = nodes.leader().await?;
        let lagging = (leader + 1) % 3;
        let (_connection, channel) = cluster.channel(lagging).await?;
        amqp::publish(&channel, "jobs", "before", table([])).await?;
        nodes.pause(lagging)?;
        let client = quorate_client::Client::connect([nodes.endpoint(leader)]).await?;
        client.delete_queue("jobs").send().await?;
        client.declare_queue("jobs").placement(placement).send().await?;
        let mut confirms = Vec::new();
        for number in 0..BURST {
            confirms.push(amqp::send(&channel, "jobs", &number.to_string()).await?);
            // The socket's buffer holds this many.
            if number == BURST / 4 {
                nodes.resume(lagging)?;
            }
        }

        let confirms = try_join_all(confirms).await?;
        ensure!(
            confirms.iter().all(lapin::Confirmation::is_ack),
            "{placement}: a publish was refused"
        );
        let mut consumer = amqp::consume(&channel, "jobs").await?;
        for number in 0..BURST {
            let body = String::from_utf8(amqp::next(&mut consumer).await?.data)?;
            ensure!(
                body == number.to_string(),
                "{placement}: {body} is in place {number}"
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transactions_of_a_channel_go_to_the_partition_of_its_other_publishes() -> Result<()> {
    let cluster = AmqpCluster::start(3).await?;
    let client = place(&cluster.nodes, "jobs", 3).await?;
    let connection = cluster.connect(0, "guest:guest", "%2f").await?;
    let channel = connection.create_channel().await?;
    amqp::send(&channel, "jobs", "first").await?;
    channel.tx_select().await?;
    amqp::send(&channel, "jobs", "second").await?;
    channel.tx_commit().await?;

    let leased = client.lease("jobs").max(2).send().await?;
    ensure!(
        leased
            .iter()
            .map(quorate_client::Delivery::body)
            .eq(["first", "second"])
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_delete_of_a_vhost_counts_its_placed_messages() -> Result<()> {
    let nodes = quorate_test_cluster::Cluster::start(3).await?;
    let client = place(&nodes, "jobs", 3).await?;
    for command in [
        "vhost add shop",
        "queue declare placed --placement jobs --vhost shop",
        "queue declare unplaced --vhost shop",
        "publish placed --count 5 --vhost shop",
        "publish unplaced --count 2 --vhost shop",
    ] {
        quorate_tests::program::run(&nodes, &Vec::from_iter(command.split(' ')))?.exits(0)?;
    }
    let (deleted, partial) = client.delete_vhost("shop").force().send_with_partial().await?;
    assert_eq!((deleted.count, partial), (7, None));
    Ok(())
}
