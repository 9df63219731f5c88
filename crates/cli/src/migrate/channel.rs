//! Takes and settles messages over AMQP 0-9-1.
//!
//! - The consumer's prefetch is the size of its round, and nothing is acked before its cancel. So no delivery is under way at the cancel.
//! - It acks in transactions. A channel holds back many single acks for a quorum queue, and forgets them when it closes.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use anyhow::{Context as _, Result};
use quorate_amqp_client::{Connection, Delivery, REPLY_WITHIN, Received, STREAM_OFFSET};
use tokio::time::timeout;

/// After this silence in a round, the channel asks whether RabbitMQ is slow or has no more.
const SILENCE: Duration = Duration::from_secs(1);

pub(super) struct Channel {
    pub(super) connection: Connection,
    /// Set from the beginning of a stream's round until its first delivery. The count of a stream is seconds old, so a declare then
    /// marks the end of the round: RabbitMQ answers it after all deliveries that it has.
    needs_end_mark: bool,
    /// The deliveries of this round that have not arrived.
    expected: u16,
    consumer_tag: Option<ShortString>,
    arrived: VecDeque<Delivery>,
}

/// What a passive declare says.
#[derive(Clone, Copy)]
pub(super) struct Counts {
    pub(super) ready: u64,
    pub(super) consumers: u64,
}

impl Channel {
    pub(super) fn new(mut connection: Connection) -> Self {
        connection.send(AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})));
        Self {
            connection,
            needs_end_mark: false,
            expected: 0,
            consumer_tag: None,
            arrived: VecDeque::new(),
        }
    }

    pub(super) async fn counts(&mut self, queue: &ShortString) -> Result<Counts> {
        self.send_declare(queue);
        loop {
            if let AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) = self.next_method().await? {
                let (ready, consumers) = (declared.message_count.into(), declared.consumer_count.into());
                return Ok(Counts { ready, consumers });
            }
        }
    }

    /// Begins a round of `count` messages, of a stream from an offset.
    pub(super) fn consume(&mut self, queue: &ShortString, count: u16, offset: Option<u64>) {
        static ROUNDS: AtomicU64 = AtomicU64::new(0);
        // A quorum queue remembers the tag of a cancelled consumer that holds a message.
        let tag = ShortString::from(format!(
            "quorate-migrate-{}",
            ROUNDS.fetch_add(1, Ordering::Relaxed)
        ));
        let mut arguments = FieldTable::default();
        if let Some(offset) = offset {
            arguments.insert(STREAM_OFFSET.into(), AMQPValue::LongLongInt(offset.cast_signed()));
        }
        self.send(Basic::Qos(basic::Qos {
            prefetch_count: count,
            global: false,
        }));
        self.send(Basic::Consume(basic::Consume {
            queue: queue.clone(),
            consumer_tag: tag.clone(),
            arguments,
            ..basic::Consume::default()
        }));
        (self.expected, self.consumer_tag) = (count, Some(tag));
        self.needs_end_mark = offset.is_some();
    }

    /// Begins a round without a consumer, whose cancel would delete an auto-delete queue with its messages.
    pub(super) fn get(&mut self, queue: &ShortString, count: u16) {
        self.expected = count;
        for _ in 0..count {
            let queue = queue.clone();
            self.send(Basic::Get(basic::Get { queue, no_ack: false }));
        }
    }

    /// The next delivery, or None at the end of the round. Cancel safe.
    pub(super) async fn next(&mut self, queue: &ShortString) -> Result<Option<Delivery>> {
        while self.arrived.is_empty() && self.expected > 0 {
            match self.connection.take()? {
                Some(Received::Delivery(delivery)) => {
                    self.add(delivery);
                    if std::mem::take(&mut self.needs_end_mark) {
                        self.send_declare(queue);
                    }
                }
                Some(Received::Method(AMQPClass::Queue(queue::AMQPMethod::DeclareOk(_)))) => {
                    self.expected = 0;
                }
                Some(Received::Method(AMQPClass::Basic(Basic::GetEmpty(_)))) => self.expected -= 1,
                Some(Received::Method(_)) => {}
                None => match timeout(SILENCE, self.connection.exchange()).await {
                    Ok(exchanged) => exchanged?,
                    // The rest has expired or gone to other consumers, unless it arrives before this reply.
                    Err(_) => {
                        self.counts(queue).await?;
                        if self.arrived.is_empty() {
                            self.expected = 0;
                        }
                    }
                },
            }
        }
        if let Some(consumer_tag) = self.consumer_tag.clone().filter(|_| self.arrived.is_empty()) {
            let nowait = false;
            self.send(Basic::Cancel(basic::Cancel { consumer_tag, nowait }));
            while !matches!(self.next_method().await?, AMQPClass::Basic(Basic::CancelOk(_))) {}
            self.consumer_tag = None;
        }
        Ok(self.arrived.pop_front())
    }

    /// Acks these deliveries. `is_all` says that no earlier one is unacked.
    pub(super) async fn ack(&mut self, tags: &[u64], is_all: bool) -> Result<()> {
        let skipped = if is_all { tags.len().saturating_sub(1) } else { 0 };
        let ack = |&delivery_tag: &u64| {
            Basic::Ack(basic::Ack {
                delivery_tag,
                multiple: is_all,
            })
        };
        self.commit(Vec::from_iter(tags[skipped..].iter().map(ack))).await
    }

    /// Returns these deliveries to their queue.
    pub(super) async fn give_back(&mut self, tags: &[u64]) -> Result<()> {
        let nack = |&delivery_tag: &u64| {
            Basic::Nack(basic::Nack {
                delivery_tag,
                multiple: false,
                requeue: true,
            })
        };
        self.commit(Vec::from_iter(tags.iter().map(nack))).await
    }

    async fn commit(&mut self, methods: Vec<Basic>) -> Result<()> {
        if methods.is_empty() {
            return Ok(());
        }
        methods.into_iter().for_each(|method| self.send(method));
        self.connection
            .send(AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {})));
        while !matches!(
            self.next_method().await?,
            AMQPClass::Tx(tx::AMQPMethod::CommitOk(_))
        ) {}
        Ok(())
    }

    /// The next method. Deliveries that come before it are kept.
    async fn next_method(&mut self) -> Result<AMQPClass> {
        loop {
            match self.connection.take()? {
                Some(Received::Method(method)) => return Ok(method),
                Some(Received::Delivery(delivery)) => self.add(delivery),
                None => (timeout(REPLY_WITHIN, self.connection.exchange()).await)
                    .context("it does not answer")??,
            }
        }
    }

    fn add(&mut self, delivery: Delivery) {
        self.expected = self.expected.saturating_sub(1);
        self.arrived.push_back(delivery);
    }

    fn send_declare(&mut self, queue: &ShortString) {
        let declare = queue::AMQPMethod::Declare(queue::Declare {
            queue: queue.clone(),
            passive: true,
            ..queue::Declare::default()
        });
        self.connection.send(AMQPClass::Queue(declare));
    }

    fn send(&mut self, method: Basic) {
        self.connection.send(AMQPClass::Basic(method));
    }
}
