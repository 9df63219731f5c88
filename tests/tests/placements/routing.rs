//! Requests that a node routes by an outdated copy of the root.

use anyhow::{Result, ensure};

use super::{place, settled};
use crate::amqp::{self, AmqpCluster, table};

/// The paused node has the publish in its socket before it has the new declare in its root.
#[tokio::test(flavor = "multi_thread")]
async fn a_publish_follows_a_queue_that_was_declared_again_elsewhere() -> Result<()> {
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
        let publish = channel.basic_publish(
            "".into(),
            "jobs".into(),
            Default::default(),
            b"",
            Default::default(),
        );
        let confirm = publish.await?;
        let client = quorate_client::Client::connect([nodes.endpoint(leader)]).await?;
        client.delete_queue("jobs").send().await?;
        client.declare_queue("jobs").placement(placement).send().await?;
        nodes.resume(lagging)?;

        ensure!(confirm.await?.is_ack(), "{placement}: the publish was refused");
        let ready = client.describe_queue("jobs").await?.counts.ready;
        ensure!(
            ready == 1,
            "{placement}: the confirmed message is not in the queue"
        );
    }
    Ok(())
}
