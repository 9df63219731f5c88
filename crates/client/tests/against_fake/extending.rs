//! Lease expiry in a consumer's buffer, and automatic extension.

use std::assert_matches;
use std::time::Duration;

use quorate_client::{Client, Consumer, Error};
use quorate_proto::v1;
use quorate_proto::v1::consume_response::Response;
use quorate_proto::v1::settled::Outcome;
use quorate_proto::v1::settlement::Verdict;

use crate::consuming::{fence, open};
use crate::fake::{ConsumeStream, Node, Replicated, Started, builder, client, delivery, detail};

/// Cluster time, decades from the wall clock.
const NOW_MS: u64 = 1_000;
const HOUR_MS: u64 = 3_600_000;

fn commit() -> v1::Commit {
    v1::Commit {
        cluster_time_ms: NOW_MS,
        ..Default::default()
    }
}

impl ConsumeStream {
    /// Delivers leases, each a fence and the milliseconds that remain of it.
    pub(crate) async fn lease(&self, leases: &[(u64, u64)]) {
        let deliveries = leases.iter().map(|&(fence, remaining_ms)| v1::Delivery {
            leased_until_ms: NOW_MS + remaining_ms,
            commit: Some(commit()),
            ..delivery(fence)
        });
        let deliveries = deliveries.collect();
        self.answer(Response::Deliveries(v1::Deliveries { deliveries }))
            .await;
    }

    /// Expects one request that extends these leases.
    async fn extension(&mut self, tokens: &[&str]) -> v1::SettleRequest {
        let settle = self.settle().await;
        let asked: Vec<_> = settle.settlements.iter().map(|one| one.token.as_str()).collect();
        assert_eq!(asked, tokens);
        for one in &settle.settlements {
            assert!(matches!(one.verdict, Some(Verdict::Extend(_))), "{one:?}");
        }
        settle
    }

    /// Answers with the milliseconds that remain of each lease; None is stale.
    async fn extended(&self, settle: &v1::SettleRequest, remaining_ms: &[Option<u64>]) {
        let results = remaining_ms.iter().map(|remaining_ms| v1::SettleResult {
            error: remaining_ms.is_none().then(|| detail(v1::Reason::StaleLease)),
            leased_until_ms: remaining_ms.map_or(0, |span| NOW_MS + span),
        });
        let response = v1::SettleResponse {
            commit: Some(commit()),
            results: results.collect(),
        };
        self.settled_with(settle, Outcome::Response(response)).await;
    }
}

async fn open_extending(started: &mut Started, client: Client) -> (Consumer, ConsumeStream) {
    let opening = tokio::spawn(client.consume("jobs").auto_extend(Duration::MAX).open());
    let mut stream = started.consume_streams.recv().await.unwrap();
    stream.open(false).await;
    (opening.await.unwrap().unwrap(), stream)
}

#[tokio::test]
async fn a_delivery_that_ran_out_while_it_waited_is_released_and_skipped() {
    let mut a = Node::start(&Replicated::default()).await;
    let client = client(&[&a.node.address]);
    let (mut consumer, mut stream, _) = open(&mut a, client).await;
    stream.lease(&[(1, HOUR_MS), (2, 20), (3, HOUR_MS)]).await;
    assert_eq!(fence(&mut consumer).await, 1);
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(fence(&mut consumer).await, 3);
    let settle = stream.settle().await;
    assert_eq!(settle.settlements[0].token, "t2");
    assert_matches!(settle.settlements[0].verdict, Some(Verdict::Release(_)));
    // The refusal does not reach the user.
    stream.extended(&settle, &[None]).await;
    stream.lease(&[(4, HOUR_MS)]).await;
    assert_eq!(fence(&mut consumer).await, 4);
}

#[tokio::test]
async fn a_resumed_session_says_what_remains_of_a_lease() {
    let mut a = Node::start(&Replicated::default()).await;
    let client = client(&[&a.node.address]);
    let (mut consumer, stream, _) = open(&mut a, client).await;
    stream.lease(&[(1, HOUR_MS), (2, 0), (3, HOUR_MS)]).await;
    let one = consumer.next().await.unwrap().unwrap();
    let ack = one.ack();
    stream.break_off().await;
    let mut stream = a.consume_streams.recv().await.unwrap();
    stream.open(true).await;
    stream.lease(&[(2, HOUR_MS), (3, 0), (4, HOUR_MS)]).await;
    // Once this is answered, the deliveries before it have arrived.
    let settle = stream.settle().await;
    stream.settled(&settle).await;
    ack.await.unwrap();
    assert_eq!(fence(&mut consumer).await, 2);
    assert_eq!(fence(&mut consumer).await, 4);
}

#[tokio::test]
async fn held_leases_are_extended_together_until_they_are_dropped_or_stale() {
    let mut a = Node::start(&Replicated::default()).await;
    let client = client(&[&a.node.address]);
    let (mut consumer, mut stream) = open_extending(&mut a, client).await;
    stream.lease(&[(1, 900), (2, 900), (3, 900), (4, 900)]).await;
    let one = consumer.next().await.unwrap().unwrap();
    let two = consumer.next().await.unwrap().unwrap();
    let settle = stream.extension(&["t1", "t2", "t3", "t4"]).await;
    drop(two);
    stream
        .extended(&settle, &[Some(901), Some(901), None, Some(901)])
        .await;
    let settle = stream.extension(&["t1", "t4"]).await;
    assert_eq!(one.leased_until_ms(), NOW_MS + 901);
    stream.extended(&settle, &[Some(902), Some(HOUR_MS)]).await;
    stream.extension(&["t1"]).await;
    assert_eq!(fence(&mut consumer).await, 4);
}

#[tokio::test]
async fn an_extension_is_repeated_after_an_outage_longer_than_the_lease_and_the_timeout() {
    let mut a = Node::start(&Replicated::default()).await;
    let client = builder(&[&a.node.address]).timeout(Duration::from_millis(500));
    let (mut consumer, mut stream) = open_extending(&mut a, client.connect_lazy().unwrap()).await;
    stream.lease(&[(1, HOUR_MS), (2, 450)]).await;
    let one = consumer.next().await.unwrap().unwrap();
    let two = consumer.next().await.unwrap().unwrap();
    let failed = stream.extension(&["t2"]).await;
    a.node.follow(None);
    stream.break_off().await;
    // The outage lasts until a settlement has timed out.
    let error = one.ack().await.unwrap_err();
    assert_matches!(error, Error::Unreachable { .. } | Error::Unknown { .. });
    a.node.lead(2);
    let mut stream = a.consume_streams.recv().await.unwrap();
    stream.open(true).await;
    assert_ne!(stream.extension(&["t2"]).await.request_id, failed.request_id);
    drop(two);
}
