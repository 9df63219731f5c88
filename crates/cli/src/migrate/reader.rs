//! Takes the messages of one queue from RabbitMQ, and settles them there.
//!
//! RabbitMQ counts each return of a message to a quorum queue, and drops the message at the queue's delivery limit. So a reader
//! returns as little as it can:
//!
//! - It takes messages in *rounds*, of a size that the queue has ready. The consumer's prefetch is that size and nothing is acked
//!   before its cancel, so no delivery is under way at the cancel.
//! - It never requeues. A message that cannot be moved stays unacked until the connection closes.
//! - It replaces a message that would not survive its return by a copy at the end of the queue.
//! - It acks in transactions. A channel holds back many single acks for a quorum queue, and forgets them when it closes.
//!
//! A stream is read in rounds too, each from an offset.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, confirm, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use quorate_amqp_client::{Connection, Delivery, REPLY_WITHIN, Received, STREAM_OFFSET};
use tokio::time::timeout;

use super::selection::Queue;
use super::source::Source;

/// The reader stops reading once it has this many bytes of messages, so a round of any size takes little memory.
pub(super) const BATCH_BYTES: usize = 2 << 20;
/// After this silence in a round, the reader asks whether RabbitMQ is slow or has no more.
const SILENCE: Duration = Duration::from_secs(1);
/// Long enough for a large message on a slow link, and shorter than the heartbeat timeout of the connection that holds it.
const COPY_WITHIN: Duration = Duration::from_secs(80);
/// Takes the copies that their own queue refuses, because it is full.
const SPARE_QUEUE: &str = "quorate-migrate.unmoved";

pub(super) struct Reader {
    pub(super) connection: Connection,
    name: ShortString,
    /// The cancel of its last consumer would delete the queue with its messages, so it is read with `basic.get`.
    is_auto_delete: bool,
    /// Set from the beginning of a stream's round until its first delivery. The count of a stream is seconds old, so a declare then
    /// marks the end of the round: RabbitMQ answers it after all deliveries that it has.
    needs_end_mark: bool,
    /// Only quorum queues have one.
    delivery_limit: Option<u64>,
    /// The deliveries of this round that have not arrived.
    expected: u16,
    consumer_tag: Option<ShortString>,
    /// In order. They are neither stored nor refused yet.
    pub(super) received: VecDeque<Delivery>,
    /// The tags of stored messages that are not acked yet.
    stored: Vec<u64>,
    /// Only those that are at the delivery limit have their content.
    refused: Vec<Delivery>,
    /// How many messages were replaced by copies, by the queue that has those.
    pub(super) copies: BTreeMap<String, u64>,
}

/// What a passive declare says.
#[derive(Clone, Copy)]
pub(super) struct Counts {
    pub(super) ready: u64,
    pub(super) consumers: u64,
}

impl Reader {
    pub(super) async fn open(source: &Source, queue: &Queue) -> Result<Self> {
        let mut connection = source.connection(&queue.vhost).await?;
        connection.send(AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {})));
        Ok(Self {
            name: ShortString::try_new(queue.name.as_str())?,
            connection,
            is_auto_delete: queue.auto_delete,
            delivery_limit: queue.delivery_limit(source),
            needs_end_mark: false,
            expected: 0,
            consumer_tag: None,
            received: VecDeque::new(),
            stored: Vec::new(),
            refused: Vec::new(),
            copies: BTreeMap::new(),
        })
    }

    /// Whether the last round has ended, and each of its messages is stored or refused.
    pub(super) fn is_between_rounds(&self) -> bool {
        self.has_round_ended() && self.received.is_empty()
    }

    pub(super) fn has_round_ended(&self) -> bool {
        self.expected == 0 && self.consumer_tag.is_none()
    }

    /// The messages that return to the queue when the connection closes, without those that have not arrived.
    pub(super) fn held_count(&self) -> u64 {
        (self.received.len() + self.stored.len() + self.refused.len()) as u64
    }

    fn send_declare(&mut self) {
        let declare = queue::AMQPMethod::Declare(queue::Declare {
            queue: self.name.clone(),
            passive: true,
            ..queue::Declare::default()
        });
        self.connection.send(AMQPClass::Queue(declare));
    }

    pub(super) async fn counts(&mut self) -> Result<Counts> {
        self.send_declare();
        loop {
            if let AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) = self.next_method().await? {
                let (ready, consumers) = (declared.message_count.into(), declared.consumer_count.into());
                return Ok(Counts { ready, consumers });
            }
        }
    }

    /// Asks for the next `count` messages, at least one.
    pub(super) fn begin_round(&mut self, count: u16) {
        self.ask_for(count, FieldTable::default());
    }

    /// Asks for up to `count` messages of a stream, from an offset or from the first that it has.
    pub(super) fn begin_stream_round(&mut self, count: u16, offset: Option<u64>) {
        let mut arguments = FieldTable::default();
        let offset = AMQPValue::LongLongInt(offset.unwrap_or(0).cast_signed());
        arguments.insert(STREAM_OFFSET.into(), offset);
        self.needs_end_mark = true;
        self.ask_for(count, arguments);
    }

    /// The offset and the body of a stream's first message from an offset on. It is a round of its own.
    pub(super) async fn look_at_stream(&mut self, offset: Option<u64>) -> Result<Option<(u64, Bytes)>> {
        self.begin_stream_round(1, offset);
        while !self.has_round_ended() {
            self.receive().await?;
        }
        let received = std::mem::take(&mut self.received);
        let tags = Vec::from_iter(received.iter().map(|it| it.delivery_tag));
        self.ack(&tags, false).await?;
        let found = |it: &Delivery| Ok((stream_offset(it)?, it.body.clone()));
        received.front().map(found).transpose()
    }

    fn ask_for(&mut self, count: u16, arguments: FieldTable) {
        static ROUNDS: AtomicU64 = AtomicU64::new(0);
        let queue = self.name.clone();
        self.expected = count;
        if self.is_auto_delete {
            let get = basic::Get { queue, no_ack: false };
            return (0..count).for_each(|_| self.send(Basic::Get(get.clone())));
        }
        // A quorum queue remembers the tag of a cancelled consumer that holds a message.
        let tag = ShortString::from(format!(
            "quorate-migrate-{}",
            ROUNDS.fetch_add(1, Ordering::Relaxed)
        ));
        self.send(Basic::Qos(basic::Qos {
            prefetch_count: count,
            global: false,
        }));
        self.send(Basic::Consume(basic::Consume {
            queue,
            consumer_tag: tag.clone(),
            arguments,
            ..basic::Consume::default()
        }));
        self.consumer_tag = Some(tag);
    }

    /// Reads until [`BATCH_BYTES`] are received or the round ends. Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<()> {
        let mut bytes: usize = self.received.iter().map(size).sum();
        while self.expected > 0 && bytes < BATCH_BYTES {
            match self.connection.take()? {
                Some(Received::Delivery(delivery)) => {
                    bytes += size(&delivery);
                    self.add(delivery);
                    if std::mem::take(&mut self.needs_end_mark) {
                        self.send_declare();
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
                        let before = self.received.len();
                        self.counts().await?;
                        if self.received.len() == before {
                            self.expected = 0;
                        }
                        bytes = self.received.iter().map(size).sum();
                    }
                },
            }
        }
        if let Some(consumer_tag) = self.consumer_tag.clone().filter(|_| self.expected == 0) {
            let nowait = false;
            self.send(Basic::Cancel(basic::Cancel { consumer_tag, nowait }));
            while !matches!(self.next_method().await?, AMQPClass::Basic(Basic::CancelOk(_))) {}
            self.consumer_tag = None;
        }
        Ok(())
    }

    /// The first `count` received messages are stored here.
    pub(super) fn mark_stored(&mut self, count: usize) {
        self.stored
            .extend(self.received.drain(..count).map(|it| it.delivery_tag));
    }

    /// The first received message stays on RabbitMQ.
    pub(super) fn mark_refused(&mut self) {
        if let Some(delivery) = self.received.pop_front() {
            self.refused.push(match self.is_at_limit(&delivery) {
                true => delivery,
                false => Delivery {
                    delivery_tag: delivery.delivery_tag,
                    ..Delivery::default()
                },
            });
        }
    }

    /// Acks the stored messages, unless the round's consumer would then get more.
    pub(super) async fn settle(&mut self, source: &Source, queue: &Queue) -> Result<()> {
        if self.consumer_tag.is_some() {
            return Ok(());
        }
        let mut tags = std::mem::take(&mut self.stored);
        let multiple = self.refused.is_empty();
        if multiple {
            tags.drain(..tags.len().saturating_sub(1));
        }
        self.ack(&tags, multiple).await?;
        // A kill of this command returns them too. With a limit of 0, a copy would be no safer.
        if self.delivery_limit.is_some_and(|limit| limit > 0) {
            self.replace_those_at_limit(source, queue, None).await?;
        }
        Ok(())
    }

    /// Prepares the close of the connection: the round ends, and each message is acked or will survive its return, unless
    /// RabbitMQ takes no copies.
    pub(super) async fn release(&mut self, source: &Source, queue: &Queue) -> Result<()> {
        while !self.is_between_rounds() {
            self.receive().await?;
            (0..self.received.len()).for_each(|_| self.mark_refused());
        }
        self.settle(source, queue).await?;
        self.replace_those_at_limit(source, queue, Some(SPARE_QUEUE))
            .await
    }

    /// Whether RabbitMQ would drop a message that stays, if the connection closed now.
    pub(super) fn has_refused_at_limit(&self) -> bool {
        self.refused.iter().any(has_content)
    }

    /// Stops at the first copy that fails. `spare` takes the copies that a full queue refuses.
    async fn replace_those_at_limit(
        &mut self,
        source: &Source,
        queue: &Queue,
        spare: Option<&str>,
    ) -> Result<()> {
        while let Some(place) = self.refused.iter().position(has_content) {
            let copy = async |to| publish_copy(source, queue, to, &self.refused[place]).await;
            let to = match (copy(&queue.name).await, spare) {
                (Ok(true), _) => &queue.name,
                (Ok(false), Some(spare)) if matches!(copy(spare).await, Ok(true)) => spare,
                _ => break,
            };
            let original = self.refused.remove(place);
            *self.copies.entry(to.to_owned()).or_default() += 1;
            self.ack(&[original.delivery_tag], false).await?;
        }
        Ok(())
    }

    async fn ack(&mut self, tags: &[u64], multiple: bool) -> Result<()> {
        if tags.is_empty() {
            return Ok(());
        }
        for &delivery_tag in tags {
            self.send(Basic::Ack(basic::Ack {
                delivery_tag,
                multiple,
            }));
        }
        self.connection
            .send(AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {})));
        while !matches!(
            self.next_method().await?,
            AMQPClass::Tx(tx::AMQPMethod::CommitOk(_))
        ) {}
        Ok(())
    }

    /// Whether one of the received messages would not survive its return.
    pub(super) fn has_received_at_limit(&self) -> bool {
        self.received.iter().any(|delivery| self.is_at_limit(delivery))
    }

    /// Whether RabbitMQ would drop the message at its next return.
    pub(super) fn is_at_limit(&self, delivery: &Delivery) -> bool {
        let returns = delivery.redelivered.then(|| delivery.delivery_count()).flatten();
        self.delivery_limit
            .is_some_and(|limit| returns.unwrap_or(0) >= limit)
    }

    /// The next method. Deliveries that come before it are received.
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
        self.received.push_back(delivery);
    }

    fn send(&mut self, method: Basic) {
        self.connection.send(AMQPClass::Basic(method));
    }
}

/// Publishes a copy to the queue `to`, and returns false if that queue is full.
///
/// The copy goes through the default exchange, because any other route could reach other queues. It needs a connection of its own
/// for a confirm: the commit of a transaction succeeds although a full quorum queue has refused the message.
async fn publish_copy(source: &Source, queue: &Queue, to: &str, original: &Delivery) -> Result<bool> {
    let mut connection = source.open(&queue.vhost).await?;
    if to != queue.name {
        let declare = queue::Declare {
            queue: to.into(),
            durable: true,
            ..queue::Declare::default()
        };
        connection
            .call(AMQPClass::Queue(queue::AMQPMethod::Declare(declare)))
            .await?;
    }
    let select = confirm::AMQPMethod::Select(confirm::Select::default());
    connection.call(AMQPClass::Confirm(select)).await?;
    // An empty publish that reaches no queue tests for an alarm. A copy that an alarm blocks would arrive later, unconfirmed.
    connection.publish(basic::Publish::default(), &[]);
    confirmed(&mut connection).await?;
    let publish = basic::Publish {
        routing_key: to.into(),
        mandatory: true,
        ..basic::Publish::default()
    };
    connection.publish_with(
        publish,
        &original.properties_for(&source.amqp_login.user),
        &original.body,
    );
    let is_stored = confirmed(&mut connection).await?;
    connection.close().await;
    Ok(is_stored)
}

/// False for a nack.
async fn confirmed(connection: &mut Connection) -> Result<bool> {
    match timeout(COPY_WITHIN, connection.reply()).await?? {
        AMQPClass::Basic(Basic::Ack(_)) => Ok(true),
        AMQPClass::Basic(Basic::Nack(_)) => Ok(false),
        _ => bail!("the publish was blocked or returned"),
    }
}

fn has_content(delivery: &Delivery) -> bool {
    !delivery.properties.is_empty()
}

pub(super) fn stream_offset(delivery: &Delivery) -> Result<u64> {
    delivery
        .stream_offset()
        .context("a delivery from the stream has no offset")
}

pub(super) fn size(delivery: &Delivery) -> usize {
    delivery.body.len() + delivery.properties.len() + delivery.routing_key.len() + delivery.exchange.len()
}
