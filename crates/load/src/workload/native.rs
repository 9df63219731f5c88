//! Publishers and consumers over Quorate's own protocol.
//!
//! Confirms and ack responses are awaited in request order, which is also their arrival order.

use std::sync::Arc;

use quorate_client::{Client, Confirm, Consumer, SettleFuture};
use tokio::sync::{mpsc, watch};

use super::{RETRY_AFTER, Sent, Shared, Source, Stop, WINDOW_MAX, stopped};
use crate::ledger::AckOutcome;

pub(super) async fn publish(client: Client, mut source: Source) {
    let shared = Arc::clone(&source.shared);
    let publisher = client.publisher(shared.queue.as_str()).window(WINDOW_MAX).start();
    // Bounded by the window.
    let (sender, mut in_flight) = mpsc::unbounded_channel::<(Sent, Confirm)>();

    let send = async {
        while let Some((sent, body)) = source.next().await {
            let confirm = publisher.send(body).await;
            sender
                .send((sent, confirm))
                .expect("its receiver is in the same task");
        }
        drop(sender);
    };
    let confirm = async {
        let mut paused_up_to = 0;
        while let Some((sent, confirm)) = in_flight.recv().await {
            match confirm.await {
                Ok(published) => {
                    shared.on_confirmed(&sent, published.message_id());
                    shared.terms.confirm(published.commit.term, shared.now_ns());
                }
                Err(error) => {
                    shared.on_not_confirmed(&sent, error.may_have_applied(), &error);
                    // Publishes that were in flight together fail together, so they share one pause.
                    if sent.number >= paused_up_to {
                        paused_up_to = sent.number + shared.shape.window as u64;
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                }
            }
        }
    };
    tokio::join!(send, confirm);
    publisher.close().await;
}

pub(super) async fn consume(
    client: Client,
    shared: Arc<Shared>,
    index: usize,
    mut stop: watch::Receiver<Stop>,
) {
    while *stop.borrow() < Stop::All {
        let consumer = client
            .consume(shared.queue.as_str())
            .prefetch(shared.shape.prefetch)
            .name(format!("load-{index}"));
        match consumer.open().await {
            Ok(consumer) => consume_from(&shared, consumer, &mut stop).await,
            Err(error) => {
                shared.failed("consume", &error);
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
    }
}

/// Receives and acks until told to stop, or until the consumer ends.
async fn consume_from(shared: &Shared, mut consumer: Consumer, stop: &mut watch::Receiver<Stop>) {
    // Bounded by the prefetch.
    let (sender, mut acking) = mpsc::unbounded_channel::<(_, SettleFuture)>();
    let receive = async {
        let mut stopped = std::pin::pin!(stopped(stop));
        loop {
            let next = tokio::select! {
                next = consumer.next() => next,
                () = &mut stopped => None,
            };
            let delivery = match next {
                None => break,
                Some(Ok(delivery)) => delivery,
                Some(Err(error)) => {
                    shared.failed("consume", &error);
                    break;
                }
            };
            let known = shared.on_delivered(delivery.body(), delivery.message_id());
            sender
                .send((known.map(|(stamp, _)| stamp), delivery.ack()))
                .expect("its receiver is in the same task");
        }
        drop(sender);
        consumer.close().await;
    };
    let acknowledge = async {
        while let Some((stamp, settling)) = acking.recv().await {
            let outcome = match settling.await {
                Ok(_) => AckOutcome::Done,
                Err(error) if error.may_have_applied() => AckOutcome::Unknown,
                Err(_) => AckOutcome::Stale,
            };
            shared.on_acked(stamp, outcome);
        }
    };
    tokio::join!(receive, acknowledge);
}
