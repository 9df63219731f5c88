//! The consumers of streams.
//!
//! Such a consumer is a [`StreamReader`], and a subscription without credit that lists it. Its offset and its prefetch exist only
//! here. Its acks write nothing to the log, unless it has a stored offset. It holds one page at a time, and a task reads the next when that is sent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::vec;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use quorate_node::activity::Count;
use quorate_node::broker::{Claim, ReadOptions, StreamMessage, StreamPage, StreamReader, Unsettled};
use quorate_node::connection::Connection as Handle;
use quorate_node::memory::{Charge, Use};
use quorate_node::panics;
use quorate_node::session::Subscription;
use quorate_node::types::{ConsumerId, QueueId, QueueName, Timestamp};
use quorate_node::{BrokerError, Class};
use quorate_rabbitmq::message;
use quorate_rabbitmq::streams::{self, ConsumerOptions};
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::Instant;

use crate::channel::{Channel, Held};
use crate::connection::Connection;
use crate::error::{Code, Fault, Result};
use crate::settlements::Decision;
use crate::timeout::Timer;
use crate::wire::Wire;

/// The reads of a connection's stream consumers, and their turns.
#[derive(Default)]
pub(crate) struct Streams {
    reads: JoinSet<Read>,
    /// A read that has ended, and that its consumer has not got yet.
    done: Option<Result<Read, JoinError>>,
    /// The consumers that have a message to send and prefetch left. Each sends one message in its turn.
    turns: VecDeque<ConsumerId>,
}

type Read = (ConsumerId, Result<Box<Page>, BrokerError>);

/// The state of one consumer.
pub(crate) struct Reading {
    queue: QueueName,
    stream: QueueId,
    /// None while it is being read.
    page: Option<Box<Page>>,
    read: AbortHandle,
    /// Its deliveries that are unacked, or settled in a transaction that is not committed.
    held: u32,
    has_turn: bool,
    /// Of its last page, if it has a stored offset.
    claim: Option<Claim>,
}

struct Page {
    reader: StreamReader,
    /// Not empty.
    unsent: vec::IntoIter<StreamMessage>,
    /// It holds the memory of the messages.
    _page: StreamPage,
}

/// The memory of an unsettled delivery, with its entries in the indexes.
const SENT_BYTES: usize = 256;
/// While memory is short, a consumer may hold this many unsettled deliveries, or the free budget divided by the second. So one that never
/// settles does not stop those that settle in large batches.
const HELD_MIN: usize = 256;
const FREE_BUDGET_DIVISOR: usize = 32;
const ASK_FOR_ROOM_EVERY: Duration = Duration::from_millis(250);

/// An unsettled delivery from a stream, over either version.
pub(crate) struct Sent {
    consumer: ConsumerId,
    stream: QueueId,
    /// Of a consumer with a stored offset.
    pub(crate) named: Option<Unsettled>,
    _memory: Charge,
}

/// Whether a consumer with so many unsettled deliveries may get another. No lease limits them, and a stream can have any number.
/// If not, this sets the timer to ask again, because no event tells of the end of a shortage.
pub(crate) fn may_hold_more(wire: &Wire, held: usize, timer: &mut Timer) -> bool {
    let account = wire.socket.control().account();
    let has_room = held < HELD_MIN
        || !account.is_budget_tight()
        || held * SENT_BYTES < account.free_budget() / FREE_BUDGET_DIVISOR;
    timer.fire_by((!has_room).then(|| Instant::now() + ASK_FOR_ROOM_EVERY));
    has_room
}

impl Sent {
    pub(crate) fn new(wire: &Wire, consumer: ConsumerId, stream: QueueId, named: Option<Unsettled>) -> Self {
        Self {
            consumer,
            stream,
            named,
            _memory: wire.socket.control().account().charge(Use::Output, SENT_BYTES),
        }
    }

    /// A stored offset stays before a delivery that the client has requeued.
    pub(crate) fn settle(self, handle: &Handle, decision: Decision) {
        if matches!(decision, Decision::Ack) {
            handle.counter().add_to_queue(self.stream, Count::Acked, 1);
        }
        if let Some(delivery) = self.named {
            delivery.settle(!matches!(decision, Decision::Requeue(_)));
        }
    }

    /// Whether this decision lets a stored offset pass the delivery.
    pub(crate) fn moves_offset(&self, decision: Decision) -> bool {
        self.named.is_some() && !matches!(decision, Decision::Requeue(_))
    }
}

/// Where a consumer with these arguments begins on this channel and what it selects, or why a stream refuses it.
pub(crate) fn options(channel: &Channel, consume: &basic::Consume) -> Result<ConsumerOptions> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let options = streams::consumer(
        &consume.arguments,
        consume.consumer_tag.as_str(),
        Timestamp(now.as_millis() as u64),
    )?;
    if channel.prefetch == 0 {
        return Err(Code::PreconditionFailed.because(
            "consumer prefetch count is not set for stream queue; call basic.qos first, without global",
        ));
    }
    if consume.no_ack {
        return Err(Code::NotImplemented
            .because("automatic acknowledgement not supported by stream queues; consume with manual acks"));
    }
    if channel.has_shared_prefetch {
        return Err(Code::NotImplemented
            .because("a stream does not support global qos; call basic.qos without global"));
    }
    Ok(options)
}

/// Opens a reader and lists it. As in RabbitMQ, a missing permission or a missing queue comes before a refusal of the options.
pub(crate) async fn open(
    handle: &Handle,
    subscription: Subscription,
    options: Result<ConsumerOptions>,
) -> Result<Result<StreamReader>, BrokerError> {
    let ConsumerOptions {
        start,
        filter,
        reader,
    } = options.as_ref().cloned().unwrap_or_default();
    let read = handle.read_stream(ReadOptions {
        queue: subscription.queue.clone(),
        start,
        stream_id: None,
        filter,
        name: subscription.name.clone(),
        reader,
    });
    let reader = read.await?;
    if options.is_ok() {
        handle.subscribe(subscription).await?;
    }
    Ok(options.map(|_| reader))
}

impl Streams {
    /// Starts a consumer.
    pub(crate) fn add(
        &mut self,
        handle: &Arc<Handle>,
        id: ConsumerId,
        queue: QueueName,
        reader: StreamReader,
    ) -> Box<Reading> {
        Box::new(Reading {
            queue,
            stream: reader.stream_id(),
            page: None,
            read: self.read(handle, id, reader),
            held: 0,
            has_turn: false,
            claim: None,
        })
    }

    /// Waits until a read has ended. Cancel-safe.
    pub(crate) async fn wait(&mut self) {
        if self.done.is_none() && self.reads.is_empty() {
            return std::future::pending().await;
        }
        if self.done.is_none() {
            self.done = self.reads.join_next().await;
        }
    }

    pub(crate) async fn stop(&mut self) {
        self.reads.shutdown().await;
        *self = Self::default();
    }

    /// Reads until a page has a message.
    fn read(&mut self, handle: &Arc<Handle>, id: ConsumerId, mut reader: StreamReader) -> AbortHandle {
        let handle = Arc::clone(handle);
        self.reads.spawn(panics::inherit(async move {
            loop {
                match reader.next_page().await {
                    Ok(page) if page.messages.is_empty() => {}
                    Ok(mut page) => {
                        let page = Page {
                            reader,
                            unsent: std::mem::take(&mut page.messages).into_iter(),
                            _page: page,
                        };
                        return (id, Ok(Box::new(page)));
                    }
                    // The subscription may be of a newer queue with the same name.
                    Err(error) if cancels(&error) => return (id, handle.cancel(&[id]).await.and(Err(error))),
                    Err(error) => return (id, Err(error)),
                }
            }
        }))
    }
}

impl Connection {
    /// Gives the pages that were read to their consumers.
    pub(crate) fn take_pages(&mut self) -> Result<()> {
        while let Some(joined) = (self.streams.done.take()).or_else(|| self.streams.reads.try_join_next()) {
            match joined {
                Ok((id, Ok(page))) => self.change_reading(id, |reading| {
                    reading.claim = page.reader.claim().cloned();
                    reading.page = Some(page);
                }),
                Ok((id, Err(error))) if cancels(&error) => self.on_cancelled(id)?,
                Ok((_, Err(error))) => return Err(Fault::from(error).fatal()),
                Err(error) if error.is_cancelled() => {}
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
        Ok(())
    }

    /// Sends a message to the consumer whose turn it is. Returns false if none has a turn.
    pub(crate) fn deliver_from_stream(&mut self) -> Result<bool> {
        let Some(id) = self.streams.turns.pop_front() else {
            return Ok(false);
        };
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return Ok(true);
        };
        let Some(reading) = &mut consumer.reading else {
            return Ok(true);
        };
        let has_lost_name = reading.claim.as_ref().is_some_and(Claim::has_ended);
        if let Some(page) = reading.page.take_if(|_| has_lost_name) {
            reading.read = self.streams.read(&self.handle, id, page.reader);
            reading.has_turn = false;
        }
        let Some((message, page)) = (reading.page.as_mut()).and_then(|it| Some((it.unsent.next()?, it)))
        else {
            return Ok(true);
        };
        page.reader.progress().reach(message.offset + 1);
        if let Some(sent) = reading.page.take_if(|it| it.unsent.len() == 0) {
            reading.read = self.streams.read(&self.handle, id, sent.reader);
        }
        let (channel, consumer_tag, stream) = (consumer.channel, consumer.tag.clone(), reading.stream);
        let named = reading.claim.as_ref().map(|claim| claim.deliver(message.offset));
        let held = Held::Offset(Sent::new(&self.wire, id, stream, named));
        let message = message::outbound_of_stream(&reading.queue, message);
        let method = basic::Deliver {
            consumer_tag,
            delivery_tag: self.channel(channel)?.hold(channel, held)?,
            redelivered: false,
            exchange: message.exchange,
            routing_key: message.routing_key,
        };
        (self.wire).send_content(
            channel,
            Basic::Deliver(method),
            &message.properties,
            &message.body,
        );
        self.handle.counter().add_to_queue(stream, Count::Delivered, 1);
        self.change_reading(id, |reading| {
            (reading.held, reading.has_turn) = (reading.held + 1, false);
        });
        Ok(true)
    }

    pub(crate) fn look_for_room(&mut self) {
        self.room_timer = Timer::default();
        for id in Vec::from_iter(self.consumers.keys().copied()) {
            self.change_reading(id, |_| {});
        }
    }

    /// Frees prefetch, whatever the client says of a delivery.
    pub(crate) fn settle_offset(&mut self, sent: Sent, decision: Decision) {
        let consumer = sent.consumer;
        sent.settle(&self.handle, decision);
        self.change_reading(consumer, |reading| {
            reading.held = reading.held.saturating_sub(1);
        });
    }

    /// Changes a consumer if it is still there, and gives it a turn if it can send.
    fn change_reading(&mut self, id: ConsumerId, change: impl FnOnce(&mut Reading)) {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Some(reading) = &mut consumer.reading
        {
            change(reading);
            let has_room = reading.held < consumer.prefetch.into()
                && may_hold_more(&self.wire, reading.held as usize, &mut self.room_timer);
            if !reading.has_turn && reading.page.is_some() && has_room {
                reading.has_turn = true;
                self.streams.turns.push_back(id);
            }
        }
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        self.read.abort();
    }
}

/// The stream is deleted, or the user may not read it any more. Any other failure ends the connection.
pub(crate) fn cancels(error: &BrokerError) -> bool {
    matches!(error.reason().class(), Class::NotFound | Class::Denied)
}
