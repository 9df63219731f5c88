//! The memory of a consumer that is not polled.

use quorate_client::Consumer;
use quorate_proto::v1;
use quorate_proto::v1::consume_request::Request;
use quorate_proto::v1::consume_response::Response;
use quorate_proto::v1::settlement::Verdict;

use crate::consuming::{fence, open};
use crate::fake::{ConsumeStream, Node, Replicated, Started, client, delivery};

const BODY_BYTES: usize = 100_000;

impl ConsumeStream {
    async fn deliver_large(&self, fences: impl IntoIterator<Item = u64>) {
        let deliveries = fences.into_iter().map(|fence| v1::Delivery {
            body: vec![0; BODY_BYTES].into(),
            ..delivery(fence)
        });
        let deliveries = deliveries.collect();
        self.answer(Response::Deliveries(v1::Deliveries { deliveries }))
            .await;
    }

    async fn credit(&mut self) -> u64 {
        match self.request().await {
            Request::Credit(credit) => credit.credit,
            other => panic!("not a credit: {other:?}"),
        }
    }

    /// Expects one request that releases these leases, and answers it.
    async fn released(&mut self, tokens: &[&str]) {
        let settle = self.settle().await;
        let asked: Vec<_> = settle.settlements.iter().map(|one| one.token.as_str()).collect();
        assert_eq!(asked, tokens);
        for one in &settle.settlements {
            assert!(matches!(one.verdict, Some(Verdict::Release(_))), "{one:?}");
        }
        self.settled(&settle).await;
    }
}

/// A consumer with a prefetch of 10, whose buffer is full with the leases 1 to 4.
async fn full(started: &mut Started) -> (Consumer, ConsumeStream) {
    let consume = client(&[&started.node.address]).consume("jobs").prefetch(10);
    let opening = tokio::spawn(consume.buffer_bytes(4 * BODY_BYTES).open());
    let mut stream = started.consume_streams.recv().await.unwrap();
    stream.open(false).await;
    stream.deliver_large(1..=6).await;
    assert_eq!(stream.credit().await, 0);
    stream.released(&["t5", "t6"]).await;
    (opening.await.unwrap().unwrap(), stream)
}

#[tokio::test]
async fn expired_deliveries_leave_the_buffer_without_a_poll() {
    let mut started = Node::start(&Replicated::default()).await;
    let client = client(&[&started.node.address]);
    let (mut consumer, mut stream, _) = open(&mut started, client).await;
    stream.lease(&[(1, 0), (2, 0), (3, 3_600_000)]).await;
    stream.released(&["t1", "t2"]).await;
    assert_eq!(fence(&mut consumer).await, 3);
}

#[tokio::test]
async fn a_redelivery_replaces_the_buffered_delivery_of_its_message() {
    let mut started = Node::start(&Replicated::default()).await;
    let client = client(&[&started.node.address]);
    let (mut consumer, mut stream, _) = open(&mut started, client).await;
    stream.deliver([1, 2, 3]).await;
    let ack = consumer.next().await.unwrap().unwrap().ack();
    let settle = stream.settle().await;
    // The last is a resent delivery, which supersedes nothing.
    for (fence, attempt) in [(4, 2), (5, 3), (5, 3)] {
        let deliveries = vec![v1::Delivery {
            message_id: "m2".to_owned(),
            attempt,
            ..delivery(fence)
        }];
        stream
            .answer(Response::Deliveries(v1::Deliveries { deliveries }))
            .await;
    }
    // The response follows the deliveries, so they have arrived when the ack returns.
    stream.settled(&settle).await;
    ack.await.unwrap();
    assert_eq!([fence(&mut consumer).await, fence(&mut consumer).await], [3, 5]);
}

#[tokio::test]
async fn a_full_buffer_still_settles_and_keeps_the_order() {
    let mut started = Node::start(&Replicated::default()).await;
    let (mut consumer, mut stream) = full(&mut started).await;
    let ack = consumer.next().await.unwrap().unwrap().ack();
    let settle = stream.settle().await;
    // There is space for this one, but it would overtake the released ones.
    stream.deliver_large([7]).await;
    stream.settled(&settle).await;
    ack.await.unwrap();
    stream.released(&["t7"]).await;
    assert_eq!(fence(&mut consumer).await, 2);
}

#[tokio::test]
async fn the_credit_returns_although_the_application_settles_nothing() {
    let mut started = Node::start(&Replicated::default()).await;
    let (mut consumer, mut stream) = full(&mut started).await;
    let mut held = Vec::new();
    for _ in 0..4 {
        held.push(consumer.next().await.unwrap().unwrap());
    }
    while stream.credit().await != 10 {}
    stream.deliver_large([7]).await;
    assert_eq!(fence(&mut consumer).await, 7);
}

#[tokio::test]
async fn a_full_buffer_pauses_a_resumed_session() {
    let mut started = Node::start(&Replicated::default()).await;
    let (_consumer, stream) = full(&mut started).await;
    stream.break_off().await;
    let mut stream = started.consume_streams.recv().await.unwrap();
    assert_eq!(stream.open(true).await.credit, 1);
    assert_eq!(stream.credit().await, 0);
}
