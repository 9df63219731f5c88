//! Each quota limit, per vhost and per user.

use anyhow::Result;
use futures_util::future::try_join_all;
use quorate_client::{Quota, QuotaOwner, Reason};
use quorate_test_cluster::Cluster;

use super::{PASSWORD, login, reason, secured, user};
use crate::amqp::AmqpCluster;

#[tokio::test(flavor = "multi_thread")]
async fn queues_bytes_connections_and_channels_stop_at_their_quotas() -> Result<()> {
    for owner in [
        QuotaOwner::Vhost("/".to_owned()),
        QuotaOwner::User("ann".to_owned()),
    ] {
        let (cluster, root) = secured(Cluster::builder(1), 1).await?;
        let ann = user(&cluster.nodes, &root, "ann", [".*"; 3]).await?;
        let quota = Quota {
            connections: Some(2),
            channels: Some(1),
            queues: Some(2),
            bytes: Some(2_500),
        };
        root.set_quota(owner.clone(), quota).await?;

        for queue in ["one", "two", "two"] {
            ann.declare_queue(queue).send().await?;
        }
        assert_eq!(
            reason(ann.declare_queue("three").send().await)?,
            Reason::LimitExceeded
        );
        ann.publish("one", vec![0; 1_000]).await?;
        ann.publish("two", vec![0; 1_000]).await?;
        assert_eq!(
            reason(ann.publish("one", vec![0; 1_000]).await)?,
            Reason::QueueFull
        );
        // A stage of a pipeline frees what it takes.
        let mut leased = ann.lease("one").send().await?.remove(0);
        leased.ack_and().publish("two", vec![0; 1_000]).commit().await?;
        ann.purge_queue("two").send().await?;
        ann.publish("one", vec![0; 2_000]).await?;

        let credentials = format!("ann:{PASSWORD}");
        let connection = cluster.connect(0, &credentials, "%2f").await?;
        let refused = cluster
            .connect(0, &credentials, "%2f")
            .await
            .unwrap_err()
            .to_string();
        assert!(refused.contains("2 connections"), "{refused}");
        let third = login("ann")
            .endpoints(cluster.nodes.endpoints())
            .connect()
            .await?;
        assert_eq!(reason(third.describe_queue("one").await)?, Reason::LimitExceeded);
        connection.create_channel().await?.close(200, "".into()).await?;
        let _channel = connection.create_channel().await?;
        let refused = connection.create_channel().await.unwrap_err().to_string();
        assert!(refused.contains("1 channels"), "{refused}");

        root.set_quota(owner, Quota::default()).await?;
        third.declare_queue("three").send().await?;
        root.declare_queue("three").send().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn publishes_in_a_row_are_confirmed_until_a_byte_quota_is_reached() -> Result<()> {
    let cluster = AmqpCluster::start(1).await?;
    let client = cluster.nodes.client().await?;
    client.declare_queue("jobs").send().await?;
    let quota = Quota {
        bytes: Some(50_500),
        ..Quota::default()
    };
    client.set_quota(QuotaOwner::Vhost("/".to_owned()), quota).await?;

    let (_connection, channel) = cluster.channel(0).await?;
    let publish = || {
        channel.basic_publish(
            "".into(),
            "jobs".into(),
            Default::default(),
            &[0; 10_000],
            Default::default(),
        )
    };
    let confirms = try_join_all((0..40).map(|_| publish())).await?;
    let confirms = try_join_all(confirms).await?;
    assert_eq!(confirms.iter().filter(|confirm| confirm.is_ack()).count(), 5);
    Ok(())
}
