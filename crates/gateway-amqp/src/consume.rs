//! Consumers and their deliveries, `basic.get`, acks, nacks and rejects.

use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::queue;
use amq_protocol::types::{FieldTable, ShortString};
use quorate_node::activity::Count;
use quorate_node::connection::ChannelConsumer;
use quorate_node::content::Content;
use quorate_node::session::{Event, Leases, Subscription};
use quorate_node::types::{CREDIT_MAX, ConsumerId, Leased, Millis, QueueName, Settlement, Token, Verdict};
use quorate_rabbitmq::arguments::{self, CONSUMER_TIMEOUT};
use quorate_rabbitmq::requeue::Requeue;
use quorate_rabbitmq::table::json_object;
use tokio::time::Instant;

use crate::channel::Mode;
use crate::connection::{Connection, not_for_servers};
use crate::error::{Code, Result};
use crate::properties::{self, Outbound};
use crate::timeout::Timeout;
use crate::topology::{REPLY_TO, count, random_name};

/// A consumer without acks is acked for as its deliveries are written. This many may be on their way to the socket.
const NO_ACK_CREDIT: u32 = 1_000;
/// A consumer without a prefetch has credit for about this many messages beyond those written to its socket, so one
/// that stops reading does not take the whole queue.
const CREDIT_AHEAD: u32 = 256;
/// The ack for a `basic.get` without one waits this long to share a round of consensus with the next get.
const NEXT_GET_WITHIN: Duration = Duration::from_millis(2);
/// Automatic acks of deliveries wait this long for the connection's next command, and at most this many do. A round
/// of their own would delay the publish that a delivery causes.
const AUTO_ACK_WITHIN: Duration = Duration::from_millis(25);
const AUTO_ACKS_MAX: usize = 64;
/// The group of the consumers of direct replies, which no global prefetch limits. Other groups are channels, and none has this number.
const UNLIMITED_GROUP: u16 = 0;
/// Most unacked deliveries of one channel. A tag stays until it is acked, also after its consumer timed out.
const UNACKED_MAX: usize = 1 << 20;
/// Listings show a consumer's arguments up to this size as JSON. Those that have an effect are much smaller.
const LISTED_ARGUMENTS_BYTES_MAX: usize = 256;

pub(crate) struct Consumer {
    pub(crate) channel: u16,
    tag: ShortString,
    no_ack: bool,
    /// Its credit, if it acks and has no prefetch.
    sliding_credit: Option<u32>,
    prefetch: u16,
    pub(crate) timeout: Option<Box<Timeout>>,
}

impl Consumer {
    pub(crate) fn credit(&self) -> u32 {
        match self.no_ack {
            true => NO_ACK_CREDIT,
            false => self.sliding_credit.unwrap_or(self.prefetch.into()),
        }
    }
}

/// What a client says of a delivery.
#[derive(Clone, Copy)]
pub(crate) enum Decision {
    Ack,
    Discard,
    Requeue(Requeue),
}

impl Connection {
    /// `payload` is the method as it was on the wire.
    pub(crate) async fn on_consumer_method(&mut self, id: u16, method: Basic, payload: &[u8]) -> Result<()> {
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
            Basic::Qos(qos) => Box::pin(self.set_prefetch(id, &qos)).await,
            Basic::Consume(consume) => Box::pin(self.consume(id, consume)).await,
            Basic::Cancel(cancel) => Box::pin(self.cancel(id, cancel)).await,
            Basic::Get(get) => Box::pin(self.get(id, &get)).await,
            Basic::Recover(recover) => self.recover(id, recover.requeue, false),
            Basic::RecoverAsync(recover) => self.recover(id, recover.requeue, true),
            // Some clients answer the broker's cancel.
            Basic::CancelOk(_) => Ok(()),
            _ => Err(not_for_servers()),
        }
    }

    fn settle(&mut self, id: u16, tag: u64, multiple: bool, decision: Decision) -> Result<()> {
        let taken = self.take_settled(id, tag, multiple)?.into_iter();
        let settled: Vec<_> = taken
            .map(|(tag, token)| (tag, self.settlement(token, decision)))
            .collect();
        self.settle_at = None;
        match &mut self.channel(id)?.mode {
            Mode::Transaction(transaction) => transaction.settlements.extend(settled),
            _ => {
                self.handle
                    .counter()
                    .acks(settled.iter().map(|(_, settlement)| settlement));
                self.settlements
                    .extend(settled.into_iter().map(|(_, settlement)| settlement));
            }
        }
        Ok(())
    }

    pub(crate) fn settlement(&self, token: Token, decision: Decision) -> Settlement {
        let verdict = match decision {
            Decision::Ack => Verdict::Ack,
            Decision::Discard => Verdict::DeadLetter {
                reason: String::new(),
            },
            Decision::Requeue(how) => (self
                .handle
                .settings_of_lease(token, |settings| how.verdict(settings)))
            .unwrap_or(Verdict::Release),
        };
        Settlement { token, verdict }
    }

    fn recover(&mut self, id: u16, requeue: bool, nowait: bool) -> Result<()> {
        if !requeue {
            return Err(Code::NotImplemented.because("requeue=false"));
        }
        for (_, token) in self.take_settled(id, 0, true)? {
            self.settlements
                .push(self.settlement(token, Decision::Requeue(Requeue::Recover)));
        }
        self.reply(id, nowait, Basic::RecoverOk(basic::RecoverOk {}));
        Ok(())
    }

    async fn set_prefetch(&mut self, id: u16, qos: &basic::Qos) -> Result<()> {
        self.list_prefetch(id, qos)?;
        let channel = self.channel(id)?;
        // As in RabbitMQ, a prefetch per consumer lifts that of the channel.
        let limit = Some(qos.prefetch_count.into()).filter(|count| qos.global && *count > 0);
        if std::mem::replace(&mut channel.has_shared_prefetch, limit.is_some()) || limit.is_some() {
            self.wire
                .during(self.handle.set_shared_credit(id, limit))
                .await??;
        }
        if !qos.global {
            self.channel(id)?.prefetch = qos.prefetch_count;
            if self.peer.qos_changes_consumers {
                self.wire.during(self.handle.wait_for_answers()).await?;
                let unlimited = self.credit_beyond_held(id)?;
                for (consumer_id, consumer) in &mut self.consumers {
                    if consumer.channel == id && !consumer.no_ack {
                        consumer.sliding_credit = (qos.prefetch_count == 0).then_some(unlimited);
                        consumer.prefetch = qos.prefetch_count;
                        self.handle.set_credit(*consumer_id, consumer.credit());
                    }
                }
            }
        }
        self.wire.send(id, Basic::QosOk(basic::QosOk {}));
        Ok(())
    }

    fn list_prefetch(&mut self, id: u16, qos: &basic::Qos) -> Result<()> {
        let (changes_consumers, count) = (self.peer.qos_changes_consumers, qos.prefetch_count);
        self.channel(id)?.status.update(|setup| {
            if qos.global {
                setup.global_prefetch = count;
                return;
            }
            (setup.prefetch, setup.global_prefetch) = (count, 0);
            if changes_consumers {
                setup
                    .consumers
                    .values_mut()
                    .for_each(|consumer| consumer.prefetch = count);
            }
        });
        Ok(())
    }

    async fn consume(&mut self, id: u16, consume: basic::Consume) -> Result<()> {
        let basic::Consume {
            no_ack, exclusive, ..
        } = consume;
        let tag = if consume.consumer_tag.as_str().is_empty() {
            random_name("amq.ctag-")
        } else {
            consume.consumer_tag
        };
        if self.channel(id)?.consumers.contains_key(&tag) {
            return Err(Code::NotAllowed.because(format_args!("attempt to reuse consumer tag '{tag}'")));
        }
        let (priority, timeout) = arguments::consumer(&consume.arguments)?;
        let consumer = self.unused_consumer_id(if consume.queue.as_str() == REPLY_TO {
            UNLIMITED_GROUP
        } else {
            id
        });
        let queue = match consume.queue.as_str() {
            REPLY_TO => self.declare_reply_queue(id, consumer, no_ack).await?,
            _ => self.named_queue(id, &consume.queue)?,
        };
        let timeout_of_queue = || {
            self.handle.queue_settings(&queue, |settings| {
                let argument = settings.arguments.get(CONSUMER_TIMEOUT);
                let declared = argument.and_then(|ms| ms.parse().ok()).map(Millis);
                declared
                    .into_iter()
                    .chain(settings.consumer_timeout)
                    .filter(|timeout| *timeout > Millis(0))
                    .min()
            })
        };
        let lease = timeout
            .or_else(|| timeout_of_queue()?)
            .or(Some(self.consumer_timeout))
            .filter(|lease| *lease > Millis(0) && !no_ack);
        let prefetch = self.channel(id)?.prefetch;
        let state = Consumer {
            channel: id,
            tag: tag.clone(),
            no_ack,
            sliding_credit: (prefetch == 0 && !no_ack).then_some(CREDIT_AHEAD),
            prefetch,
            timeout: lease.map(Timeout::new),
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
            credit: state.credit(),
            leases: Leases::Held {
                timeout: lease,
                is_exclusive: exclusive,
            },
            name: tag.to_string(),
            priority,
        };
        self.wire.during(self.handle.subscribe(subscription)).await??;
        let channel = self.channel(id)?;
        channel.consumers.insert(tag.clone(), consumer);
        channel
            .status
            .update(|setup| setup.consumers.insert(consumer, listed));
        self.consumers.insert(consumer, state);
        self.reply(
            id,
            consume.nowait,
            Basic::ConsumeOk(basic::ConsumeOk { consumer_tag: tag }),
        );
        Ok(())
    }

    /// Numbers go round, so that of a cancelled consumer is not used again soon. A session has fewer consumers than numbers.
    fn unused_consumer_id(&mut self, group: u16) -> ConsumerId {
        loop {
            self.last_consumer_number = self.last_consumer_number.checked_add(1).unwrap_or(1);
            let id = ConsumerId::in_group(group, self.last_consumer_number);
            if !self.consumers.contains_key(&id) {
                return id;
            }
        }
    }

    /// Direct replies go through an exclusive queue that ends with its consumer.
    async fn declare_reply_queue(
        &mut self,
        id: u16,
        consumer: ConsumerId,
        no_ack: bool,
    ) -> Result<QueueName> {
        if !no_ack {
            return Err(Code::PreconditionFailed.because("reply consumer cannot acknowledge"));
        }
        if self.channel(id)?.reply_to.is_some() {
            return Err(Code::PreconditionFailed.because("reply consumer already set"));
        }
        let queue = random_name(&format!("{REPLY_TO}."));
        let name = self.handle.queue_name(queue.as_str())?;
        let flags = queue::Declare {
            exclusive: true,
            auto_delete: true,
            ..queue::Declare::default()
        };
        self.ensure_queue(
            &name,
            &flags,
            arguments::queue_settings(&self.handle.client().vhost, &FieldTable::default())?,
        )
        .await?;
        self.channel(id)?.reply_to = Some((consumer, queue));
        Ok(name)
    }

    async fn cancel(&mut self, id: u16, basic::Cancel { consumer_tag, nowait }: basic::Cancel) -> Result<()> {
        if let Some(consumer) = self.channel(id)?.consumers.get(&consumer_tag).copied() {
            // Its remaining leases are delivered before `cancel-ok` while the output buffer has space, and released otherwise.
            for (_, leased) in self.wire.during(self.handle.cancel(&[consumer])).await?? {
                if self.wire.can_deliver()
                    && let Some(content) = self.wire.during(self.handle.content(&leased)).await?
                {
                    self.deliver_to(consumer, &leased, content)?;
                } else {
                    self.settlements.push(Settlement {
                        token: leased.token,
                        verdict: Verdict::Release,
                    });
                }
            }
            self.flush_settlements();
            self.forget_consumer(consumer)?;
        }
        self.reply(id, nowait, Basic::CancelOk(basic::CancelOk { consumer_tag }));
        Ok(())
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

    async fn get(&mut self, id: u16, get: &basic::Get) -> Result<()> {
        let queue = self.named_queue(id, &get.queue)?;
        if let Some(leased) = self.wire.during(self.handle.get(queue)).await??
            && let Some(content) = self.wire.during(self.handle.content(&leased)).await?
        {
            let counts = self.wire.during(self.handle.queue_counts(&leased.queue)).await?;
            let (delivery_tag, message) = self.hand_out(id, &leased, content, get.no_ack)?;
            let how = if get.no_ack { Count::GotNoAck } else { Count::Got };
            self.handle.counter().delivery(&leased, how);
            let method = basic::GetOk {
                delivery_tag,
                redelivered: leased.redelivered,
                exchange: message.exchange,
                routing_key: message.routing_key,
                message_count: count(counts.map_or(0, |counts| counts.ready)),
            };
            self.wire
                .send_content(id, Basic::GetOk(method), &message.properties, &message.body);
            self.settle_at = get.no_ack.then(|| Instant::now() + NEXT_GET_WITHIN);
        } else {
            self.wire.send(id, Basic::GetEmpty(basic::GetEmpty {}));
        }
        Ok(())
    }

    /// Passes on what the broker has for this connection's consumers, while the output buffer has space.
    pub(crate) fn deliver(&mut self) -> Result<()> {
        while self.wire.can_deliver()
            && let Some(event) = self.handle.next_event()
        {
            match event {
                Event::Deliver {
                    consumer,
                    leased,
                    content,
                    ..
                } => {
                    if !self.withholds(consumer, &leased) {
                        self.deliver_to(consumer, &leased, content)?;
                        self.slide_credit(consumer)?;
                    }
                }
                Event::Cancelled { consumer, .. } => {
                    if let Some(Consumer { channel, tag, .. }) = self
                        .forget_consumer(consumer)?
                        .filter(|_| self.peer.understands_cancel)
                    {
                        self.wire.send(
                            channel,
                            Basic::Cancel(basic::Cancel {
                                consumer_tag: tag,
                                nowait: true,
                            }),
                        );
                    }
                }
            }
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
        if wanted.abs_diff(credit) >= CREDIT_AHEAD / 2 || credit < wanted && wanted == CREDIT_MAX {
            self.handle.set_credit(id, wanted);
            self.consumers
                .entry(id)
                .and_modify(|consumer| consumer.sliding_credit = Some(wanted));
        }
        Ok(())
    }

    /// The credit of a consumer without a prefetch.
    fn credit_beyond_held(&mut self, channel: u16) -> Result<u32> {
        Ok(
            match count(self.channel(channel)?.held() as u64).saturating_add(CREDIT_AHEAD) {
                // Every machine version allows it, so the state need not be read.
                credit @ ..=CREDIT_MAX => credit,
                credit => credit.min(self.handle.credit_max()),
            },
        )
    }

    fn deliver_to(&mut self, consumer: ConsumerId, leased: &Leased, content: Content) -> Result<()> {
        let Consumer {
            channel, tag, no_ack, ..
        } = &self.consumers[&consumer];
        let (channel, consumer_tag, no_ack) = (*channel, tag.clone(), *no_ack);
        if no_ack {
            let may_wait = self.settlements.len() < AUTO_ACKS_MAX
                && !self.channel(channel)?.has_shared_prefetch
                && self.handle.may_delay_ack(leased, &content);
            let first_at = self
                .settlements
                .is_empty()
                .then(|| Instant::now() + AUTO_ACK_WITHIN);
            self.settle_at = first_at.or(self.settle_at).filter(|_| may_wait);
        }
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
        channel.last_delivery_tag += 1;
        let tag = channel.last_delivery_tag;
        if no_ack {
            self.settlements.push(Settlement {
                token,
                verdict: Verdict::Ack,
            });
        } else if channel.unacked.len() < UNACKED_MAX {
            channel.unacked.insert(tag, token);
            channel.status.set_unacked(channel.unacked.len());
        } else {
            return Err(Code::NotAllowed.because(format_args!(
                "channel {id} has {UNACKED_MAX} leased messages; ack them, or set a prefetch"
            )));
        }
        Ok((tag, message))
    }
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
