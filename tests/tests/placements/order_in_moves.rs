//! A client's commands keep their order while their queue is moved. Each test requeues messages during the pause of a move, and
//! sends its next command without waiting.

use anyhow::{Context as _, Result, bail, ensure};
use lapin::Channel;
use lapin::options::BasicNackOptions;
use quorate_client::{Client, Message};
use quorate_proto::v1;
use quorate_proto::v1::consume_request::Request;
use quorate_proto::v1::consume_response::Response;
use quorate_proto::v1::settlement::Verdict;
use quorate_test_cluster::Cluster;
use quorate_tests::raw;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::queue_moves::finish;
use super::settled;
use crate::amqp::{self, AmqpCluster, PATIENCE};

/// Enough for the copy to outlast a few calls.
const BACKLOG: u32 = 2_000;
/// Out of the root, between placements, and back.
const TARGETS: [&str; 3] = ["one", "other", "root"];
const REQUEUE: BasicNackOptions = BasicNackOptions {
    requeue: true,
    multiple: false,
};

/// One node with several threads, and the empty queue `jobs` in the root.
async fn start() -> Result<(AmqpCluster, Client)> {
    let builder = Cluster::builder(1).setting("threads", "8");
    let cluster = AmqpCluster::of(builder, 1).await?;
    let client = cluster.nodes.client().await?.with_timeout(PATIENCE);
    client.cluster().create_placement("one", 1).await?;
    client.cluster().create_placement("other", 1).await?;
    settled(&cluster.nodes).await?;
    // A queue that AMQP declares has no limit of deliveries.
    let (_connection, channel) = cluster.channel(0).await?;
    amqp::declare(&channel, "jobs", amqp::table([])).await?;
    Ok((cluster, client))
}

async fn fill(client: &Client) -> Result<()> {
    let bodies = (0..BACKLOG).map(|number| Message::new(number.to_string()));
    Ok(client.publish_all("jobs", bodies).await.map(drop)?)
}

/// Returns the id of the move once its source is sealed.
async fn begin_move(client: &Client, to: &str) -> Result<Option<u64>> {
    let id = client.move_queues(to).queue("jobs").start().await?.id;
    while (client.move_status().await?.running).is_some_and(|it| it.copied.unwrap_or(0) == 0) {}
    Ok(id)
}

async fn get_first(channel: &Channel) -> Result<lapin::message::Delivery> {
    let got = channel.basic_get("jobs".into(), Default::default()).await?;
    let delivery = got.context("the queue is empty")?.delivery;
    ensure!(delivery.data == b"0", "a get has returned {:?}", delivery.data);
    Ok(delivery)
}

/// Runs `next` on the channel that has just requeued the first message, twice for each kind of move.
async fn after_a_nack(next: impl AsyncFn(&Channel, &Client) -> Result<()>) -> Result<()> {
    let (cluster, client) = start().await?;
    fill(&client).await?;
    for to in TARGETS.repeat(2) {
        let (connection, channel) = cluster.channel(0).await?;
        channel.basic_qos(1, Default::default()).await?;
        let first = get_first(&channel).await?;
        let id = begin_move(&client, to).await?;
        first.nack(REQUEUE).await?;
        let result = next(&channel, &client).await;
        result.with_context(|| format!("in the move to {to}"))?;
        finish(&client, id).await?;
        connection.close(200, "".into()).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consume_does_not_overtake_a_nack() -> Result<()> {
    after_a_nack(async |channel, _| {
        let first = amqp::next(&mut amqp::consume(channel, "jobs").await?).await?;
        ensure!(first.data == b"0", "the consumer got {:?} first", first.data);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_get_does_not_overtake_a_nack() -> Result<()> {
    after_a_nack(async |channel, _| get_first(channel).await.map(drop)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_does_not_overtake_a_nack() -> Result<()> {
    after_a_nack(async |channel, client| {
        let count = channel.queue_purge("jobs".into(), Default::default()).await?;
        ensure!(count == BACKLOG, "{count} messages were purged");
        fill(client).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declare_counts_the_message_of_a_nack() -> Result<()> {
    after_a_nack(async |channel, _| {
        let count = amqp::declare(channel, "jobs", amqp::table([])).await?;
        ensure!(count == BACKLOG, "{count} messages were counted");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_nack_after_the_move_does_not_overtake_those_of_the_pause() -> Result<()> {
    let (cluster, client) = start().await?;
    fill(&client).await?;
    for to in TARGETS {
        let (connection, channel) = cluster.channel(0).await?;
        let mut consumer = amqp::consume(&channel, "jobs").await?;
        let mut held = Vec::new();
        for _ in 0..BACKLOG {
            held.push(amqp::next(&mut consumer).await?);
        }
        let id = begin_move(&client, to).await?;
        let mut is_moving = true;
        for (number, delivery) in held.iter().enumerate() {
            delivery.nack(REQUEUE).await?;
            // Spreads the nacks over the pause and its end.
            if is_moving && number % 4 == 0 {
                is_moving = client.move_status().await?.running.is_some();
            }
        }
        for expected in &held {
            let again = amqp::next(&mut consumer).await?.data;
            ensure!(
                again == expected.data,
                "{to}: {again:?} came before {:?}",
                expected.data
            );
        }
        finish(&client, id).await?;
        connection.close(200, "".into()).await?;
    }
    Ok(())
}

async fn next_delivery(responses: &mut Streaming<v1::ConsumeResponse>) -> Result<v1::Delivery> {
    loop {
        let response = tokio::time::timeout(PATIENCE, responses.message()).await??;
        match response.and_then(|it| it.response) {
            Some(Response::Deliveries(mut all)) => return Ok(all.deliveries.remove(0)),
            Some(Response::Opened(_) | Response::Settled(_)) => {}
            ended => bail!("the stream has ended: {ended:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_prefetch_does_not_overtake_a_release_on_a_native_stream() -> Result<()> {
    let (cluster, client) = start().await?;
    fill(&client).await?;
    let mut broker = raw::broker(&cluster.nodes.endpoint(0)).await?;
    for (session, to) in (1..).zip(TARGETS.repeat(2)) {
        let (requests, mut sent) = mpsc::unbounded_channel();
        let send = |request| {
            let request = Some(request);
            requests.send(v1::ConsumeRequest { request })
        };
        send(Request::Open(v1::ConsumeOpen {
            session,
            queue: "jobs".to_owned(),
            credit: 1,
            lease_ms: 3_600_000,
            ..Default::default()
        }))?;
        let sent = futures_util::stream::poll_fn(move |context| sent.poll_recv(context));
        let mut responses = broker.consume(sent).await?.into_inner();
        let first = next_delivery(&mut responses).await?;

        let id = begin_move(&client, to).await?;
        let release = raw::settle(&first.token, Verdict::Release(v1::Release {}));
        send(Request::Settle(release))?;
        send(Request::Credit(v1::ConsumeCredit { credit: 5 }))?;
        let next = next_delivery(&mut responses).await?;
        ensure!(next.body == first.body, "{to}: {next:?} came before {first:?}");
        finish(&client, id).await?;

        drop((requests, responses));
        let are_released = async || {
            let counts = client.describe_queue("jobs").await.ok()?.counts;
            (counts.consumers == 0 && counts.leased == 0).then_some(())
        };
        cluster
            .nodes
            .wait_until("the session to end", are_released)
            .await?;
    }
    Ok(())
}
