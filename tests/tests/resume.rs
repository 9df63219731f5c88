//! A gRPC consumer keeps its leases if an attempt to resume its session fails.

use anyhow::{Result, ensure};
use futures_util::{StreamExt as _, stream};
use quorate_proto::v1;
use quorate_proto::v1::consume_response::Response;
use quorate_test_cluster::Cluster;
use quorate_tests::raw;
use tonic::{Code, Streaming};

type Responses = Streaming<v1::ConsumeResponse>;

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_on_a_node_without_a_majority_keeps_the_leases() -> Result<()> {
    let mut cluster = Cluster::start(3).await?;
    let (node, mut first) = hold_a_lease(&cluster).await?;
    let others = [(node + 1) % 3, (node + 2) % 3];
    for other in others {
        cluster.kill(other).await?;
    }
    let mut broker = raw::broker(&cluster.endpoint(node)).await?;
    let refuses = async || {
        let error = broker.publish(raw::publish("missing", "")).await.err();
        error.filter(|it| it.code() == Code::Unavailable)
    };
    cluster.wait_until("the node to stop leading", refuses).await?;

    ensure!(open(&cluster, node, "jobs").await.is_err());
    while first.message().await?.is_some() {}
    cluster.restart(others[0]).await?;
    check_lease_is_kept(&cluster).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_that_cannot_subscribe_keeps_the_leases() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let (node, _first) = hold_a_lease(&cluster).await?;
    ensure!(open(&cluster, node, "missing").await.is_err());
    check_lease_is_kept(&cluster).await
}

/// Opens or resumes session 1.
async fn open(cluster: &Cluster, node: usize, queue: &str) -> Result<Responses> {
    let request = Some(v1::consume_request::Request::Open(v1::ConsumeOpen {
        session: 1,
        queue: queue.to_owned(),
        credit: 1,
        lease_ms: 3_600_000,
        ..Default::default()
    }));
    let requests = stream::iter([v1::ConsumeRequest { request }]).chain(stream::pending());
    let mut broker = raw::broker(&cluster.endpoint(node)).await?;
    let mut responses = broker.consume(requests).await?.into_inner();
    let first = responses.message().await?.and_then(|it| it.response);
    ensure!(matches!(first, Some(Response::Opened(_))), "{first:?}");
    Ok(responses)
}

async fn open_on_leader(cluster: &Cluster) -> Result<(usize, Responses)> {
    let opened = async || {
        let node = cluster.leader_now().await?;
        Some((node, open(cluster, node, "jobs").await.ok()?))
    };
    cluster.wait_until("a stream on the leader", opened).await
}

async fn hold_a_lease(cluster: &Cluster) -> Result<(usize, Responses)> {
    let client = cluster.client().await?;
    client.declare_queue("jobs").send().await?;
    client.publish("jobs", "held").await?;
    open_on_leader(cluster).await
}

async fn check_lease_is_kept(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    // Lets the node commit the end of the earlier stream first.
    client.publish("jobs", "later").await?;
    let _stream = open_on_leader(cluster).await?;
    let counts = client.describe_queue("jobs").await?.counts;
    ensure!((counts.leased, counts.redelivered) == (1, 0), "{counts:?}");
    Ok(())
}
