//! Every response fits a gRPC client's default limit of 4 MiB.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use futures_util::{StreamExt as _, stream};
use quorate_proto::v1;
use quorate_proto::v1::broker_client::BrokerClient;
use quorate_test_cluster::Cluster;
use quorate_tests::raw;

#[tokio::test(flavor = "multi_thread")]
async fn large_headers_are_browsed_and_delivered_in_parts() -> Result<()> {
    const MESSAGES: usize = 100;
    let cluster = Cluster::start(1).await?;
    cluster.client().await?.declare_queue("jobs").send().await?;
    let mut broker = BrokerClient::new(raw::channel(&cluster.endpoint(0)).await?);
    let mut publish = raw::publish("jobs", "");
    publish.messages[0].headers = BTreeMap::from([("h".to_owned(), "x".repeat(65_500))]);
    publish.messages = vec![publish.messages[0].clone(); MESSAGES];
    broker.publish(publish).await?;

    let mut browse = v1::BrowseRequest {
        queue: "jobs".to_owned(),
        with_content: true,
        page_size: 1_000,
        ..Default::default()
    };
    let mut positions = Vec::new();
    while positions.is_empty() || browse.from != 0 {
        let page = broker.browse(browse.clone()).await?.into_inner();
        positions.extend(page.messages.iter().map(|message| message.position));
        browse.from = page.next;
    }
    assert_eq!(positions, (0..).take(MESSAGES).collect::<Vec<u64>>());

    let open = v1::ConsumeOpen {
        session: 1,
        queue: "jobs".to_owned(),
        credit: 1_000,
        ..Default::default()
    };
    let request = Some(v1::consume_request::Request::Open(open));
    let requests = stream::iter([v1::ConsumeRequest { request }]).chain(stream::pending());
    let mut answers = broker.consume(requests).await?.into_inner();
    let mut delivered = 0;
    while delivered < MESSAGES {
        let answer = answers.message().await?.context("the stream has ended")?;
        if let Some(v1::consume_response::Response::Deliveries(part)) = answer.response {
            delivered += part.deliveries.len();
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_with_large_settings_are_listed_in_parts() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let mut broker = BrokerClient::new(raw::channel(&cluster.endpoint(0)).await?);
    let client = cluster.client().await?;
    let names: Vec<_> = (10..30).map(|number| format!("q{number}")).collect();
    for name in &names {
        let weights = (0..1_000).map(|group| (format!("{group:0250}"), 2));
        client.declare_queue(name).group_weights(weights).send().await?;
    }

    let (mut list, mut listed) = (v1::ListQueuesRequest::default(), Vec::new());
    while listed.is_empty() || !list.after.is_empty() {
        let page = broker.list_queues(list.clone()).await?.into_inner();
        listed.extend(page.queues.into_iter().map(|queue| queue.name));
        list.after = page.next;
    }
    assert_eq!(listed, names);
    Ok(())
}
