//! One client cannot stop the cluster for the others.

use anyhow::{Context, Result};
use quorate_proto::v1;
use quorate_test_cluster::Cluster;
use quorate_tests::{alive, raw};
use tonic::Code;

#[tokio::test(flavor = "multi_thread")]
async fn a_small_frame_that_would_make_a_huge_entry_is_refused() -> Result<()> {
    let cluster = Cluster::start(3).await?;
    let mut broker = raw::broker(&cluster.endpoint(cluster.leader().await?)).await?;
    // Each empty message is stored with the name of its exchange.
    let publish = |sequence| v1::PublishRequest {
        request_id: Some(v1::RequestId {
            client_id: 77,
            sequence,
            oldest_unanswered: 1,
        }),
        exchange: "x".repeat(255),
        messages: vec![v1::OutgoingMessage::default(); 4_096],
        ..v1::PublishRequest::default()
    };
    let publishes = (1..=60).map(publish).collect();
    let frames = futures_util::stream::iter([v1::PublishStreamRequest { publishes }]);
    let mut answers = broker.publish_stream(frames).await?.into_inner();
    let refused = answers.message().await.err().context("the frame was accepted")?;
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(!raw::detail(&refused).may_have_applied);
    alive::serves(&cluster.client().await?).await
}
