//! Clients on a second network, which reach the nodes by their aliases only.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, stream};
use quorate_client::Client;
use quorate_proto::v1;
use quorate_proto::v1::broker_client::BrokerClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::consume_request::Request;
use quorate_proto::v1::consume_response::Response;
use quorate_test_cluster::{Cluster, Ports};
use quorate_tests::{alive, raw};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

const NODES: usize = 3;

fn alias(node: usize) -> String {
    format!("node-{node}.invalid:7400")
}

async fn start() -> Result<Cluster> {
    let ports = (0..NODES).map(|_| Ports::free()).collect::<Result<Vec<_>>>()?;
    let pairs: Vec<_> = (0..NODES)
        .map(|node| format!("127.0.0.1:{}={}", ports[node].client, alias(node)))
        .collect();
    let builder = Cluster::builder(NODES).ports(ports);
    // A busy machine must not move the leadership under the assertions.
    let builder = builder
        .setting("election-timeout-min", "1s")
        .setting("election-timeout-max", "1500ms");
    builder.setting("client-alias", pairs.join(",")).start().await
}

/// A connection to a node whose calls have its alias as their authority.
async fn channel(cluster: &Cluster, node: usize) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.endpoint(node)))?;
    let origin = format!("http://{}", alias(node)).parse()?;
    Ok(endpoint.origin(origin).connect().await?)
}

fn open(session: u64) -> impl stream::Stream<Item = v1::ConsumeRequest> {
    let request = Some(Request::Open(v1::ConsumeOpen {
        session,
        queue: "jobs".to_owned(),
        credit: 1,
        ..Default::default()
    }));
    stream::iter([v1::ConsumeRequest { request }]).chain(stream::pending())
}

#[track_caller]
fn assert_redirect(detail: &v1::ErrorDetail, address: &str) {
    let leader = detail
        .leader
        .as_ref()
        .map(|leader| leader.client_address.as_str());
    assert_eq!(leader, Some(address), "{detail:?}");
    assert!(detail.message.contains(address), "{detail:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_names_nodes_as_the_caller_reaches_them() -> Result<()> {
    let cluster = start().await?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % NODES;
    let aliases: Vec<_> = (0..NODES).map(alias).collect();
    for (channel, addresses) in [
        (channel(&cluster, follower).await?, aliases),
        (
            raw::channel(&cluster.endpoint(follower)).await?,
            cluster.endpoints(),
        ),
    ] {
        let mut broker = BrokerClient::new(channel.clone());
        let mut members = ClusterClient::new(channel);

        let status = members.status(v1::StatusRequest {}).await?.into_inner();
        assert_eq!(
            status.leader.context("no leader")?.client_address,
            addresses[leader]
        );
        let told: BTreeSet<_> = status
            .members
            .iter()
            .map(|member| &member.client_address)
            .collect();
        assert_eq!(told, addresses.iter().collect());

        let mut published = broker.publish_stream(stream::pending()).await?.into_inner();
        let mut consumed = broker.consume(open(1)).await?.into_inner();
        let transfer = v1::TransferLeaderRequest::default();
        for refused in [
            broker.publish(raw::publish("jobs", "job")).await.unwrap_err(),
            published.message().await.unwrap_err(),
            consumed.message().await.unwrap_err(),
            members.transfer_leader(transfer).await.unwrap_err(),
        ] {
            assert_redirect(&raw::detail(&refused), &addresses[leader]);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_hands_over_names_the_alias_of_the_next() -> Result<()> {
    let cluster = start().await?;
    cluster.client().await?.declare_queue("jobs").send().await?;
    let leader = cluster.leader().await?;
    let next = (leader + 1) % NODES;
    let channel = channel(&cluster, leader).await?;
    let mut consumed = BrokerClient::new(channel.clone())
        .consume(open(1))
        .await?
        .into_inner();
    consumed.message().await?.context("the consumer is not opened")?;

    let to = cluster.status(next).await?.node_id;
    let transfer = v1::TransferLeaderRequest { to };
    let answer = ClusterClient::new(channel).transfer_leader(transfer).await?;
    let named = answer.into_inner().leader.context("no leader is named")?;
    assert_eq!(named.client_address, alias(next));
    match consumed.message().await?.and_then(|answer| answer.response) {
        Some(Response::Ended(detail)) => assert_redirect(&detail, &alias(next)),
        other => panic!("the stream does not end: {other:?}"),
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_alias_is_enough_for_a_client_also_after_a_failover() -> Result<()> {
    let mut cluster = start().await?;
    let leader = cluster.leader().await?;
    let routes: BTreeMap<_, _> = (0..NODES).map(alias).zip(cluster.endpoints()).collect();
    let connect = move |address: String| {
        let route = routes.get(&address).cloned();
        async move { TcpStream::connect(route.ok_or(io::ErrorKind::HostUnreachable)?).await }
    };
    let mut clients = Vec::new();
    for node in 0..NODES {
        let builder = Client::builder().endpoint(alias(node)).connector(connect.clone());
        let client = builder.connect().await?;
        alive::serves(&client).await?;
        clients.push(client);
    }
    cluster.kill(leader).await?;
    for client in &clients {
        alive::serves(client).await?;
    }
    Ok(())
}
