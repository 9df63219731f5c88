//! Consumers and their deliveries, `basic.get`, acks, nacks and rejects.

use std::sync::Arc;
use std::vec;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::queue;
use amq_protocol::types::{FieldTable, ShortString};
use quorate_node::Reason;
use quorate_node::activity::Count;
use quorate_node::connection::{ChannelConsumer, Connection as Handle};
use quorate_node::content::Content;
use quorate_node::session::{Event, Leases, Subscription};
use quorate_node::types::{ConsumerId, Leased, QueueName, Settings, Settlement, UNLIMITED_CREDIT};
use quorate_rabbitmq::arguments;
use quorate_rabbitmq::requeue::Requeue;
use quorate_rabbitmq::streams;
use quorate_rabbitmq::table::json_object;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::channel::{Held, Mode};
use crate::connection::{Connection, not_for_servers};
use crate::error::{Code, Fault, Result};
use crate::properties::{self, Outbound};
use crate::settlements::{AUTO_ACK_WITHIN, Acked, AutoAck, Decision, NEXT_GET_WITHIN, settlement};
use crate::stream::{self, Reading};
use crate::timeout::{self, Timeout};
use crate::topology::{REPLY_TO, Scope, count, random_name};

/// A consumer without acks is acked for as its deliveries are sent. This many may be on their way to the network.
const NO_ACK_CREDIT: u32 = 1_000;
/// A consumer without a prefetch has credit for about this many messages beyond those written to its socket, so one
/// that stops reading does not take the whole queue.
const CREDIT_AHEAD: u32 = 256;
/// The group of the consumers of direct replies, which no global prefetch limits. Other groups are channels, and none has this number.
const UNLIMITED_GROUP: u16 = 0;
/// The bytes of messages that the gets and cancels of a connection have read and not sent. A larger message is read alone.
const READ_BYTES_MAX: u32 = 1 << 20;
/// Listings show a consumer's arguments up to this size as JSON. Those that have an effect are much smaller.
const LISTED_ARGUMENTS_BYTES_MAX: usize = 256;

pub(crate) struct Consumer {
    pub(crate) channel: u16,
    pub(crate) tag: ShortString,
    no_ack: bool,
    /// Its credit, if it acks and has no prefetch.
    sliding_credit: Option<u32>,
    pub(crate) prefetch: u16,
    pub(crate) timeout: Option<Box<Timeout>>,
    /// Set if its queue is a stream.
    pub(crate) reading: Option<Box<Reading>>,
}

impl Consumer {
    pub(crate) fn credit(&self) -> u32 {
        match self.no_ack {
            _ if self.timeout.as_ref().is_some_and(|timeout| timeout.is_stopped) => 0,
            true => NO_ACK_CREDIT,
            false => self.sliding_credit.unwrap_or(self.prefetch.into()),
        }
    }
}

impl Connection {
    /// `payload` is the method as it was on the wire.
    pub(crate) fn on_consumer_method(&mut self, id: u16, method: Basic, payload: &[u8]) -> Result<()> {
        match method {
            Basic::Ack(ack) => self.settle(id, ack.delivery_tag, ack.multiple, Decision::Ack),
            Basic::Nack(nack) => self.settle(
                id,
                nack.delivery_tag,
                nack.multiple,
                rejection(nack.requeue, Requeue::Nack),
            ),
            Basic::Reject(reject) => self.settle(
                id,
                reject.delivery_tag,
                false,
                rejection(reject.requeue, Requeue::Reject),
            ),
            // The parser drops this field.
            Basic::Qos(_) if payload.get(4..8) != Some(&[0; 4]) => {
                Err(Code::NotImplemented.because("prefetch_size!=0"))
            }
            Basic::Qos(qos) => self.set_prefetch(id, qos),
            Basic::Consume(consume) => self.consume(id, consume),
            Basic::Cancel(cancel) => self.cancel(id, cancel),
            Basic::Get(get) => self.get(id, &get),
            Basic::Recover(recover) => self.recover(id, recover.requeue, false),
            Basic::RecoverAsync(recover) => self.recover(id, recover.requeue, true),
            // Some clients answer the broker's cancel.
            Basic::CancelOk(_) => Ok(()),
            _ => Err(not_for_servers()),
        }
    }

    fn settle(&mut self, id: u16, tag: u64, multiple: bool, decision: Decision) -> Result<()> {
        let (mut settled, mut offsets) = (Vec::new(), Vec::new());
        for (tag, held) in self.take_settled(id, tag, multiple)? {
            match held {
                Held::Lease(token) => settled.push((tag, settlement(&self.handle, token, decision))),
                Held::Offset(sent) => offsets.push((tag, sent, decision)),
            }
        }
        self.settlements.settle_at = None;
        match &mut self.channel(id)?.mode {
            Mode::Transaction(transaction) => {
                transaction.settlements.extend(settled);
                transaction.offsets.extend(offsets);
            }
            _ => {
                self.handle
                    .counter()
                    .acks(settled.iter().map(|(_, settlement)| settlement));
                self.settlements
                    .ready
                    .extend(settled.into_iter().map(|(_, settlement)| settlement));
                for (_, sent, decision) in offsets {
                    self.settle_offset(sent, decision);
                }
            }
        }
        Ok(())
    }

    fn recover(&mut self, id: u16, requeue: bool, nowait: bool) -> Result<()> {
        if !requeue {
            return Err(Code::NotImplemented.because("requeue=false"));
        }
        for (_, held) in self.take_settled(id, 0, true)? {
            match held {
                Held::Lease(token) => {
                    (self.settlements.ready).push(settlement(
                        &self.handle,
                        token,
                        Decision::Requeue(Requeue::Recover),
                    ));
                }
                Held::Offset(sent) => self.settle_offset(sent, Decision::Requeue(Requeue::Recover)),
            }
        }
        self.reply(id, nowait, Basic::RecoverOk(basic::RecoverOk {}));
        Ok(())
    }

    fn set_prefetch(&mut self, id: u16, qos: basic::Qos) -> Result<()> {
        self.list_prefetch(id, &qos)?;
        // As in RabbitMQ, a prefetch per consumer lifts that of the channel.
        let limit = Some(qos.prefetch_count.into()).filter(|count| qos.global && *count > 0);
        let had_limit = std::mem::replace(&mut self.channel(id)?.has_shared_prefetch, limit.is_some());
        let changes_consumers = !qos.global && self.peer.qos_changes_consumers;
        let work = async move |handle: Arc<Handle>| {
            if had_limit || limit.is_some() {
                handle.set_shared_credit(id, limit).await?;
            }
            if changes_consumers {
                handle.wait_for_answers().await;
            }
            Ok::<_, Fault>(())
        };
        self.wait_for(id, work, move |connection, shared| {
            shared?;
            if !qos.global {
                connection.channel(id)?.prefetch = qos.prefetch_count;
            }
            if changes_consumers {
                connection.set_prefetch_of_consumers(id, qos.prefetch_count)?;
            }
            connection.wire.send(id, Basic::QosOk(basic::QosOk {}));
            Ok(())
        });
        Ok(())
    }

    fn set_prefetch_of_consumers(&mut self, id: u16, prefetch: u16) -> Result<()> {
        let unlimited = self.credit_beyond_held(id)?;
        for (consumer_id, consumer) in &mut self.consumers {
            if consumer.channel == id && !consumer.no_ack && consumer.reading.is_none() {
                consumer.sliding_credit = (prefetch == 0).then_some(unlimited);
                consumer.prefetch = prefetch;
                self.handle.set_credit(*consumer_id, consumer.credit());
            }
        }
        Ok(())
    }

    fn list_prefetch(&mut self, id: u16, qos: &basic::Qos) -> Result<()> {
        let (changes_consumers, count) = (self.peer.qos_changes_consumers, qos.prefetch_count);
        let status = Arc::clone(&self.channel(id)?.status);
        let leases = |id: &ConsumerId| self.consumers.get(id).is_none_or(|it| it.reading.is_none());
        status.update(|setup| {
            if qos.global {
                setup.global_prefetch = count;
                return;
            }
            (setup.prefetch, setup.global_prefetch) = (count, 0);
            if changes_consumers {
                let changed = setup.consumers.iter_mut().filter(|(id, _)| leases(id));
                changed.for_each(|(_, consumer)| consumer.prefetch = count);
            }
        });
        Ok(())
    }

    /// This node may lag, so it only guesses whether the queue is a stream. The broker refuses a wrong guess.
    fn consume(&mut self, id: u16, consume: basic::Consume) -> Result<()> {
        let queue = self.scope(id)?.named_queue(&consume.queue);
        let is_known_stream = |queue| self.handle.queue_settings(&queue, Settings::is_stream) == Some(true);
        let is_stream = consume.queue.as_str() != REPLY_TO
            && (queue.is_ok_and(is_known_stream) || streams::consumer_argument(&consume.arguments).is_some());
        self.consume_as(id, consume, is_stream)
    }

    fn consume_as(&mut self, id: u16, consume: basic::Consume, is_stream: bool) -> Result<()> {
        // As in RabbitMQ, no consumer of a stream is exclusive.
        let (no_ack, exclusive) = (consume.no_ack, consume.exclusive && !is_stream);
        let tag = if consume.consumer_tag.as_str().is_empty() {
            random_name("amq.ctag-")
        } else {
            consume.consumer_tag.clone()
        };
        let channel = self.channel(id)?;
        if channel.consumers.contains_key(&tag) {
            return Err(Code::NotAllowed.because(format_args!("attempt to reuse consumer tag '{tag}'")));
        }
        let options = is_stream.then(|| stream::options(channel, &consume));
        let (priority, timeout) = match is_stream {
            true => (0, None),
            false => arguments::consumer(&consume.arguments)?,
        };
        let consumer = self.unused_consumer_id(if consume.queue.as_str() == REPLY_TO {
            UNLIMITED_GROUP
        } else {
            id
        });
        let is_for_replies = consume.queue.as_str() == REPLY_TO;
        let reply_queue = is_for_replies
            .then(|| self.name_reply_queue(id, no_ack))
            .transpose()?;
        let scope = self.scope(id)?;
        let queue = scope.named_queue(reply_queue.as_ref().unwrap_or(&consume.queue))?;
        let lease = timeout::lease(&self.handle, &queue, timeout, self.consumer_timeout)
            .filter(|_| !no_ack && !is_stream);
        let prefetch = self.channel(id)?.prefetch;
        let mut state = Consumer {
            channel: id,
            tag: tag.clone(),
            no_ack,
            sliding_credit: (prefetch == 0 && !no_ack).then_some(CREDIT_AHEAD),
            prefetch,
            timeout: lease.map(|lease| Timeout::new(lease, queue.clone())),
            reading: None,
        };
        let listed = ChannelConsumer {
            tag: tag.to_string(),
            queue: queue.clone(),
            no_ack,
            is_exclusive: exclusive,
            prefetch,
            arguments: listed_arguments(&consume.arguments),
        };
        let subscription = Subscription {
            consumer,
            queue,
            credit: if is_stream { 0 } else { state.credit() },
            leases: Leases::Held {
                timeout: lease,
                is_exclusive: exclusive,
            },
            name: tag.to_string(),
            priority,
        };
        self.starting.push(consumer);
        let declares_queue = reply_queue.is_some();
        let subscribe = async move |_| {
            if let Some(options) = options {
                let opened = stream::open(&scope.handle, subscription, options).await;
                return opened.map(|reader| reader.map(Some));
            }
            if declares_queue && let Err(fault) = declare_reply_queue(&scope, &subscription.queue).await {
                return Ok(Err(fault));
            }
            scope.handle.subscribe(subscription).await.map(|()| Ok(None))
        };
        self.wait_for(id, subscribe, move |connection, subscribed| {
            connection.starting.retain(|other| *other != consumer);
            let reader = match subscribed {
                Err(error) if error.reason() == Reason::WrongQueueType => {
                    return connection.consume_as(id, consume, !is_stream);
                }
                subscribed => subscribed??,
            };
            let Connection { streams, handle, .. } = &mut *connection;
            state.reading = reader.map(|it| streams.add(handle, consumer, listed.queue.clone(), it));
            let channel = connection.channel(id)?;
            if let Some(queue) = reply_queue {
                channel.reply_to = Some((consumer, queue));
            }
            channel.consumers.insert(tag.clone(), consumer);
            channel
                .status
                .update(|setup| setup.consumers.insert(consumer, listed));
            connection.consumers.insert(consumer, state);
            connection.reply(
                id,
                consume.nowait,
                Basic::ConsumeOk(basic::ConsumeOk { consumer_tag: tag }),
            );
            Ok(())
        });
        Ok(())
    }

    /// Numbers go round, so that of a cancelled consumer is not used again soon. A session has fewer consumers than numbers.
    fn unused_consumer_id(&mut self, group: u16) -> ConsumerId {
        loop {
            self.last_consumer_number = self.last_consumer_number.checked_add(1).unwrap_or(1);
            let id = ConsumerId::in_group(group, self.last_consumer_number);
            if !self.consumers.contains_key(&id) && !self.starting.contains(&id) {
                return id;
            }
        }
    }

    /// Direct replies go through an exclusive queue that ends with its consumer.
    fn name_reply_queue(&mut self, id: u16, no_ack: bool) -> Result<ShortString> {
        if !no_ack {
            return Err(Code::PreconditionFailed.because("reply consumer cannot acknowledge"));
        }
        if self.channel(id)?.reply_to.is_some() {
            return Err(Code::PreconditionFailed.because("reply consumer already set"));
        }
        Ok(random_name(&format!("{REPLY_TO}.")))
    }

    fn cancel(&mut self, id: u16, cancel: basic::Cancel) -> Result<()> {
        match self.channel(id)?.consumers.get(&cancel.consumer_tag).copied() {
            Some(consumer) => self.wait_for(
                id,
                async move |handle: Arc<Handle>| handle.cancel(&[consumer]).await,
                move |connection, unsent| connection.finish_cancel(id, consumer, unsent?.into_iter(), cancel),
            ),
            None => self.confirm_cancel(id, cancel),
        }
        Ok(())
    }

    /// The consumer's remaining leases are delivered before `cancel-ok` while the output buffer has space, and released otherwise.
    fn finish_cancel(
        &mut self,
        id: u16,
        consumer: ConsumerId,
        mut unsent: vec::IntoIter<(ConsumerId, Leased)>,
        cancel: basic::Cancel,
    ) -> Result<()> {
        let release = |leased: Leased| Settlement::release(leased.token);
        if self.wire.can_deliver()
            && let Some((_, leased)) = unsent.next()
        {
            let reader = self.content_reader();
            let read = async move |_| (reader.read(&leased).await, leased);
            self.wait_for(id, read, move |connection, (read, leased)| {
                match read {
                    Ok(Some((content, _counted))) => connection.deliver_to(consumer, &leased, content)?,
                    // The read has released it.
                    Ok(None) => {}
                    Err(_) => connection
                        .settlements
                        .ready
                        .extend(unsent.by_ref().map(|(_, leased)| release(leased))),
                }
                connection.finish_cancel(id, consumer, unsent, cancel)
            });
            return Ok(());
        }
        self.settlements
            .ready
            .extend(unsent.map(|(_, leased)| release(leased)));
        self.flush_settlements();
        self.forget_consumer(consumer)?;
        self.confirm_cancel(id, cancel);
        Ok(())
    }

    fn confirm_cancel(&mut self, id: u16, basic::Cancel { consumer_tag, nowait }: basic::Cancel) {
        self.reply(id, nowait, Basic::CancelOk(basic::CancelOk { consumer_tag }));
    }

    fn content_reader(&mut self) -> ContentReader {
        let bytes =
            (self.content_bytes).get_or_insert_with(|| Arc::new(Semaphore::new(READ_BYTES_MAX as usize)));
        ContentReader {
            bytes: Arc::clone(bytes),
            handle: Arc::clone(&self.handle),
        }
    }

    fn forget_consumer(&mut self, id: ConsumerId) -> Result<Option<Consumer>> {
        let Some(consumer) = self.consumers.remove(&id) else {
            return Ok(None);
        };
        let channel = self.channel(consumer.channel)?;
        channel.consumers.remove(&consumer.tag);
        channel.status.update(|setup| setup.consumers.remove(&id));
        channel.reply_to.take_if(|(of, _)| *of == id);
        Ok(Some(consumer))
    }

    fn get(&mut self, id: u16, basic::Get { queue, no_ack }: &basic::Get) -> Result<()> {
        let (queue, no_ack, reader) = (
            self.scope(id)?.named_queue(queue)?,
            *no_ack,
            self.content_reader(),
        );
        let get = async move |handle: Arc<Handle>| {
            let Some(leased) = handle.get(queue, no_ack).await.map_err(Fault::of_take)? else {
                return Ok::<_, Fault>(None);
            };
            let ready = handle
                .queue_counts(&leased.queue)
                .await
                .map_or(0, |counts| counts.ready);
            Ok(reader.read(&leased).await?.map(|read| (leased, read, ready)))
        };
        self.wait_for(id, get, move |connection, got| {
            let Some((leased, (content, _counted), ready)) = got? else {
                connection.wire.send(id, Basic::GetEmpty(basic::GetEmpty {}));
                return Ok(());
            };
            let (delivery_tag, message) = connection.hand_out(id, &leased, content, no_ack)?;
            let how = if no_ack { Count::GotNoAck } else { Count::Got };
            connection.handle.counter().delivery(&leased, how);
            let method = Basic::GetOk(basic::GetOk {
                delivery_tag,
                redelivered: leased.redelivered,
                exchange: message.exchange,
                routing_key: message.routing_key,
                message_count: count(ready),
            });
            connection
                .wire
                .send_content(id, method, &message.properties, &message.body);
            if no_ack {
                let ack = AutoAck {
                    channel: id,
                    of: Acked::Lease(leased.token),
                    delay: Some(NEXT_GET_WITHIN),
                };
                connection
                    .settlements
                    .auto_acks
                    .push(&connection.wire.socket, ack);
            }
            Ok(())
        });
        Ok(())
    }

    /// Passes on what the broker has for this connection's consumers, while the output buffer has space. Queues and streams take turns.
    pub(crate) fn deliver(&mut self) -> Result<()> {
        self.take_pages()?;
        let (mut has_events, mut has_pages) = (true, true);
        while (has_events || has_pages) && self.wire.can_deliver() {
            has_events = has_events && self.pass_event()?;
            has_pages = has_pages && self.deliver_from_stream()?;
        }
        Ok(())
    }

    /// Returns false if there is none.
    fn pass_event(&mut self) -> Result<bool> {
        match self.handle.next_event_before(&self.starting) {
            Some(Event::Deliver {
                consumer,
                leased,
                content,
                ..
            }) => {
                if !self.withholds(consumer, &leased) {
                    self.deliver_to(consumer, &leased, content)?;
                    self.slide_credit(consumer)?;
                }
            }
            Some(Event::Cancelled { consumer, .. }) => self.on_cancelled(consumer)?,
            None => return Ok(false),
        }
        Ok(true)
    }

    /// The broker has cancelled a consumer.
    pub(crate) fn on_cancelled(&mut self, consumer: ConsumerId) -> Result<()> {
        let forgotten = self.forget_consumer(consumer)?;
        if let Some(Consumer { channel, tag, .. }) = forgotten.filter(|_| self.peer.understands_cancel) {
            self.announce_cancel(channel, tag);
        }
        Ok(())
    }

    /// Adjusts a consumer's sliding credit after a delivery, in steps of at least half of [`CREDIT_AHEAD`].
    fn slide_credit(&mut self, id: ConsumerId) -> Result<()> {
        let Some(&Consumer {
            channel,
            sliding_credit: Some(credit),
            ..
        }) = self.consumers.get(&id)
        else {
            return Ok(());
        };
        let wanted = self.credit_beyond_held(channel)?;
        if wanted.abs_diff(credit) >= CREDIT_AHEAD / 2 || credit < wanted && wanted == UNLIMITED_CREDIT {
            self.handle.set_credit(id, wanted);
            self.consumers
                .entry(id)
                .and_modify(|consumer| consumer.sliding_credit = Some(wanted));
        }
        Ok(())
    }

    /// The credit of a consumer without a prefetch.
    fn credit_beyond_held(&mut self, channel: u16) -> Result<u32> {
        let held = count(self.channel(channel)?.held() as u64);
        Ok(held.saturating_add(CREDIT_AHEAD).min(UNLIMITED_CREDIT))
    }

    fn deliver_to(&mut self, consumer: ConsumerId, leased: &Leased, content: Content) -> Result<()> {
        let Consumer {
            channel, tag, no_ack, ..
        } = &self.consumers[&consumer];
        let (channel, consumer_tag, no_ack) = (*channel, tag.clone(), *no_ack);
        let may_delay_ack = no_ack
            && !self.channel(channel)?.has_shared_prefetch
            && self.handle.may_delay_ack(leased, &content);
        let (delivery_tag, message) = self.hand_out(channel, leased, content, no_ack)?;
        self.start_timeout(consumer, delivery_tag)?;
        let how = if no_ack {
            Count::DeliveredNoAck
        } else {
            Count::Delivered
        };
        self.handle.counter().delivery(leased, how);
        let method = basic::Deliver {
            consumer_tag,
            delivery_tag,
            redelivered: leased.redelivered,
            exchange: message.exchange,
            routing_key: message.routing_key,
        };
        self.wire.send_content(
            channel,
            Basic::Deliver(method),
            &message.properties,
            &message.body,
        );
        if no_ack {
            let ack = AutoAck {
                channel,
                of: Acked::Lease(leased.token),
                delay: may_delay_ack.then_some(AUTO_ACK_WITHIN),
            };
            self.settlements.auto_acks.push(&self.wire.socket, ack);
        }
        Ok(())
    }

    /// Gives a leased message a delivery tag.
    fn hand_out(
        &mut self,
        id: u16,
        leased: &Leased,
        content: Content,
        no_ack: bool,
    ) -> Result<(u64, Outbound)> {
        let details = if leased.redelivered || leased.dead_letter.is_some() {
            self.handle.lease_details(leased.token, &content)
        } else {
            None
        };
        let message = properties::outbound(leased, content, &details.unwrap_or_default());
        let (channel, token) = (self.channel(id)?, leased.token);
        if !no_ack {
            return Ok((channel.hold(id, Held::Lease(token))?, message));
        }
        channel.last_delivery_tag += 1;
        Ok((channel.last_delivery_tag, message))
    }
}

/// Reads messages for the running methods of a connection.
struct ContentReader {
    handle: Arc<Handle>,
    bytes: Arc<Semaphore>,
}

impl ContentReader {
    /// None if the message is gone. It counts against [`READ_BYTES_MAX`] until the permit is dropped.
    async fn read(self, leased: &Leased) -> Result<Option<(Content, OwnedSemaphorePermit)>> {
        let counted = self
            .bytes
            .acquire_many_owned(leased.content_bytes.min(READ_BYTES_MAX));
        let counted = counted.await.expect("it is never closed");
        Ok(self
            .handle
            .content(leased)
            .await?
            .map(|content| (content, counted)))
    }
}

/// Declares an exclusive queue that ends with its consumer.
pub(crate) async fn declare_reply_queue(scope: &Scope, name: &QueueName) -> Result<()> {
    let flags = queue::Declare {
        exclusive: true,
        auto_delete: true,
        ..queue::Declare::default()
    };
    let settings = arguments::queue_settings(&scope.handle.client().vhost, &FieldTable::default())?;
    scope.ensure_queue(name, &flags, settings).await.map(drop)
}

fn listed_arguments(arguments: &FieldTable) -> String {
    let json = serde_json::Value::from(json_object(arguments)).to_string();
    if json.len() <= LISTED_ARGUMENTS_BYTES_MAX {
        json
    } else {
        "{}".to_owned()
    }
}

fn rejection(requeue: bool, how: Requeue) -> Decision {
    if requeue {
        Decision::Requeue(how)
    } else {
        Decision::Discard
    }
}
