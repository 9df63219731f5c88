//! Publishes, with their confirms and returns.

use amq_protocol::protocol::{basic, confirm};
use amq_protocol::types::ShortString;
use bytes::Bytes;
use quorate_node::BrokerError;
use quorate_node::activity::Count;
use quorate_node::broker::Publish;
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::connection::{ChannelMode, Connection as Handle};
use quorate_node::memory::Decoding;
use quorate_node::types::{ExchangeName, Rejection, Target};
use quorate_rabbitmq::arguments::PROPERTY_PREFIX;
use quorate_rabbitmq::exchanges;

use crate::channel::{Header, Incoming, Mode};
use crate::connection::{Connection, check};
use crate::error::{Code, Fault, Result};
use crate::frame::{self, BASIC_PUBLISH};
use crate::in_flight::{Outcome, Receipt, Refused};
use crate::properties::{self, Inbound, PropertyList};
use crate::wire::Wire;

/// The bounds of the bytes of one connection's messages that are half received or wait for `tx.commit`. Between them, the limit is
/// the budget of all connections. The least has room for a full transaction and a message.
const BUFFERED_BYTES_MIN: usize = 2 * BODY_BYTES_MAX + (1 << 20);
const BUFFERED_BYTES_MAX: usize = 4 * BODY_BYTES_MAX;
/// Bytes of a publish in a transaction, without its headers and its body.
const PUBLISH_BYTES: usize = 512;

/// A mandatory message, until it is known to have a route.
pub(crate) struct Returnable {
    exchange: ShortString,
    routing_key: ShortString,
    properties: Bytes,
    body: Bytes,
}

/// Confirms of one channel that follow one another, and go in one frame.
struct Confirms {
    channel: u16,
    ack: basic::Ack,
}

impl Connection {
    pub(crate) async fn on_publish(&mut self, id: u16, method: basic::Publish) -> Result<()> {
        if method.immediate {
            return Err(Code::NotImplemented.because("immediate=true"));
        }
        // Acks free the room that a blocked publish waits for.
        self.flush_settlements();
        if self.wire.is_blocked(self.peer.understands_blocked)? {
            self.submit_run().await?;
            Box::pin(self.finish_all_methods()).await?;
            self.wire.wait_until_open().await?;
        }
        let channel = self.channel(id)?;
        channel.incoming = (!channel.is_closing).then(|| {
            Box::new(Incoming {
                method,
                header: None,
                body: Vec::new(),
            })
        });
        Ok(())
    }

    pub(crate) async fn on_header(&mut self, id: u16, payload: Bytes) -> Result<()> {
        if self
            .channel(id)?
            .incoming
            .as_ref()
            .is_none_or(|it| it.header.is_some())
        {
            return Err(Code::UnexpectedFrame.because("a content header without basic.publish"));
        }
        let (body_bytes, encoded) = frame::content_header(payload)?;
        let body_bytes = usize::try_from(body_bytes).unwrap_or(usize::MAX);
        if body_bytes > BODY_BYTES_MAX {
            return Err(Fault::from(BrokerError::MessageTooLarge {
                bytes: body_bytes,
                limit: BODY_BYTES_MAX,
            })
            .at(BASIC_PUBLISH));
        }
        PropertyList::parse(&encoded)?;
        // It waits for its body, and a slice would keep its whole read buffer.
        let encoded = Bytes::copy_from_slice(&encoded);
        let header = Header { body_bytes, encoded };
        let (bytes, limit) = (header.bytes(), buffered_bytes_max(&self.handle));
        if self.buffered_bytes + self.running.bytes() + bytes > limit {
            Box::pin(self.finish_all_methods()).await?;
        }
        if self.buffered_bytes + bytes > limit {
            let problem = format!(
                "the unfinished messages and transactions of a connection have at most {limit} bytes"
            );
            return Err(Code::PreconditionFailed.because(problem).at(BASIC_PUBLISH));
        }
        if let Some(incoming) = &mut self.channel(id)?.incoming {
            incoming.header = Some(header);
        }
        self.buffered_bytes += bytes;
        if body_bytes == 0 {
            self.on_body(id, Bytes::new()).await
        } else {
            Ok(())
        }
    }

    pub(crate) async fn on_body(&mut self, id: u16, part: Bytes) -> Result<()> {
        let slot = &mut self.channel(id)?.incoming;
        let Some(Incoming {
            header: Some(header),
            body,
            ..
        }) = slot.as_deref_mut()
        else {
            return Err(Code::UnexpectedFrame.because("a content body without its header"));
        };
        let received = body.len() + part.len();
        if received > header.body_bytes {
            return Err(Code::FrameError.because("a body is longer than its header says"));
        }
        if received < header.body_bytes || !body.is_empty() {
            body.extend_from_slice(&part);
        }
        if received < header.body_bytes {
            return Ok(());
        }
        let Some(Incoming {
            method,
            header: Some(header),
            body,
        }) = slot.take().map(|incoming| *incoming)
        else {
            unreachable!("it was matched above");
        };
        self.buffered_bytes -= header.bytes();
        let body = if body.is_empty() { part } else { body.into() };
        self.publish(id, method, header, body)
            .await
            .map_err(|fault| fault.at(BASIC_PUBLISH))
    }

    async fn publish(&mut self, id: u16, method: basic::Publish, header: Header, body: Bytes) -> Result<()> {
        let (bytes, user) = (header.bytes(), self.handle.client().user.clone());
        // It is copied for the log, and once more if it may be returned.
        let copies = Decoding::bytes((1 + usize::from(method.mandatory)) * bytes);
        let decoded = self
            .reserve(frame::properties_decoding(&header.encoded) + copies)
            .await?;
        let channel = self.channel(id)?;
        if channel.is_closing {
            return Ok(());
        }
        let reply_queue = channel.reply_to.as_ref().map(|(_, queue)| queue.clone());
        let is_transactional = matches!(channel.mode, Mode::Transaction(_));
        let is_answered = !matches!(channel.mode, Mode::Plain);
        channel.status.note_publish();
        self.handle.counter().add(Count::Received, 1);
        self.handle
            .counter()
            .add(Count::ReceivedForConfirm, is_answered.into());
        let inbound = properties::inbound(
            &header.encoded,
            body,
            method.routing_key.as_str().to_owned(),
            &user,
            || self.handle.identity(),
            reply_queue,
            || self.handle.routes_by_header(PROPERTY_PREFIX),
        );
        if inbound.is_err() {
            // As in RabbitMQ, a refusal of the exchange comes before a refusal of the properties.
            let name = exchanges::name(&self.handle.client().vhost, method.exchange.as_str())?;
            let checked = check(&self.handle, |handle| {
                check_exchange(handle, &name, method.routing_key.as_str())
            });
            Box::pin(self.wire.during(checked)).await??;
        }
        let Inbound {
            mut publication,
            extra_keys,
        } = inbound?;
        let headers_bytes = publication.headers_memory_bytes();
        let (exchange, key) = (method.exchange.as_str(), method.routing_key.as_str());
        let is_direct = exchange.is_empty() && extra_keys.is_empty() && !is_transactional;
        let target = match self.in_flight.run_to(key).filter(|_| is_direct) {
            Some(target) => target,
            None => {
                target(
                    &mut self.wire,
                    &self.handle,
                    exchange,
                    key,
                    extra_keys,
                    is_transactional,
                )
                .await?
            }
        };
        let content = &mut publication.content;
        if is_transactional || method.mandatory {
            // They are kept for long, and a slice would keep its whole buffer.
            content.body = Bytes::copy_from_slice(&content.body);
            content.amqp_properties = Bytes::copy_from_slice(&content.amqp_properties);
        }
        let returnable = method.mandatory.then(|| {
            Box::new(Returnable {
                exchange: method.exchange,
                routing_key: method.routing_key,
                properties: content.amqp_properties.clone(),
                body: content.body.clone(),
            })
        });
        if !self.in_flight.takes(id, &target, &publication) {
            self.submit_run().await?;
        }
        let channel = self.channel(id)?;
        if channel.is_closing {
            return Ok(());
        }
        let number = match &mut channel.mode {
            Mode::Plain => None,
            Mode::Confirm { published } => {
                *published += 1;
                channel.status.set_published(*published);
                Some(*published)
            }
            Mode::Transaction(transaction) => {
                let bytes = bytes + headers_bytes + PUBLISH_BYTES;
                let publish = Publish {
                    id: None,
                    target,
                    messages: vec![publication],
                };
                transaction.publishes.push((publish, returnable));
                transaction.bytes += bytes;
                self.buffered_bytes += bytes;
                return Ok(());
            }
        };
        channel.unanswered += 1;
        let receipt = Receipt {
            channel: id,
            number,
            exchange: target.exchange().cloned(),
            is_reply: false,
            returnable,
            decoded: decoded.map(|charge| (charge, headers_bytes)),
        };
        if !self.in_flight.add(&self.handle, target, publication, receipt) {
            self.submit_run().await?;
        }
        Ok(())
    }

    /// Submits the [run](crate::in_flight) of publishes, if there is one. A refusal closes its channel.
    pub(crate) async fn submit_run(&mut self) -> Result<()> {
        if !self.in_flight.has_run() {
            return Ok(());
        }
        // Boxed, because many steps of the connection call this.
        Box::pin(async {
            let Err(Refused { receipts, error }) =
                self.in_flight.submit(&mut self.wire, &self.handle).await?
            else {
                return Ok(());
            };
            let id = receipts[0].channel;
            self.channel(id)?.unanswered -= receipts.len();
            self.running.may_resume = true;
            self.on_fault(id, Fault::from(error).at(BASIC_PUBLISH)).await
        })
        .await
    }

    /// Sends the confirms and returns of the submitted publishes that are answered. With `all`, waits until every one is.
    pub(crate) async fn answer_publishes(&mut self, all: bool) -> Result<()> {
        if all {
            self.wire.during(self.in_flight.wait_for_all()).await?;
        }
        let mut confirms = None;
        while let Some((receipt, outcome)) = self.in_flight.take_answered() {
            let Receipt {
                channel,
                number,
                exchange,
                returnable,
                ..
            } = receipt;
            self.running.may_resume = true;
            let state = self.channel(channel)?;
            state.unanswered -= 1;
            state.status.set_confirmed(number.unwrap_or(0));
            if state.is_closing {
                continue;
            }
            match outcome {
                Outcome::Routed => {}
                Outcome::Unroutable => {
                    if returnable.is_some() {
                        // Clients take a return for that of the oldest publish that is not confirmed.
                        self.send_confirms(confirms.take());
                    }
                    self.drop_or_return(channel, exchange.as_ref(), returnable);
                }
                Outcome::Full(_) => {
                    self.send_confirms(confirms.take());
                    self.send_nack(channel, number);
                    continue;
                }
                Outcome::Failed(error) => {
                    self.send_confirms(confirms.take());
                    self.refuse_publish(channel, error)?;
                    continue;
                }
            }
            if let Some(delivery_tag) = number {
                self.handle.counter().add(Count::Confirmed, 1);
                let multiple = confirms
                    .take_if(|confirms: &mut Confirms| confirms.channel == channel)
                    .is_some();
                self.send_confirms(confirms.replace(Confirms {
                    channel,
                    ack: basic::Ack {
                        delivery_tag,
                        multiple,
                    },
                }));
            }
        }
        self.send_confirms(confirms);
        Ok(())
    }

    /// For a full queue. Without confirms the publisher is not told.
    fn send_nack(&mut self, channel: u16, number: Option<u64>) {
        if let Some(delivery_tag) = number {
            let nack = basic::Nack {
                delivery_tag,
                multiple: false,
                requeue: false,
            };
            self.wire.send(channel, basic::AMQPMethod::Nack(nack));
        }
    }

    /// Closes the channel or the connection.
    fn refuse_publish(&mut self, channel: u16, error: BrokerError) -> Result<()> {
        match Fault::from(error).at(BASIC_PUBLISH) {
            Fault::Refused(refusal) if !refusal.is_fatal => self.close_channel(channel, refusal),
            fault => Err(fault),
        }
    }

    fn send_confirms(&mut self, confirms: Option<Confirms>) {
        if let Some(Confirms { channel, ack }) = confirms {
            self.wire.send(channel, basic::AMQPMethod::Ack(ack));
        }
    }

    /// For a message without a route.
    pub(crate) fn drop_or_return(
        &mut self,
        channel: u16,
        exchange: Option<&ExchangeName>,
        returnable: Option<Box<Returnable>>,
    ) {
        let (counter, vhost) = (self.handle.counter(), &self.handle.client().vhost);
        counter.unroutable(vhost, exchange, returnable.is_some());
        if let Some(returnable) = returnable {
            self.send_return(channel, *returnable);
        }
    }

    fn send_return(
        &mut self,
        channel: u16,
        Returnable {
            exchange,
            routing_key,
            properties,
            body,
        }: Returnable,
    ) {
        let method = basic::Return {
            reply_code: Code::NoRoute as u16,
            reply_text: Code::NoRoute.name().into(),
            exchange,
            routing_key,
        };
        self.wire
            .send_content(channel, basic::AMQPMethod::Return(method), &properties, &body);
    }

    pub(crate) fn select_confirms(&mut self, id: u16, nowait: bool) -> Result<()> {
        match &mut self.channel(id)?.mode {
            mode @ Mode::Plain => {
                *mode = Mode::Confirm { published: 0 };
                self.channel(id)?
                    .status
                    .update(|setup| setup.mode = ChannelMode::Confirm);
            }
            Mode::Confirm { .. } => {}
            Mode::Transaction(_) => {
                return Err(Code::PreconditionFailed.because("cannot switch from tx to confirm mode"));
            }
        }
        self.reply(id, nowait, confirm::AMQPMethod::SelectOk(confirm::SelectOk {}));
        Ok(())
    }
}

/// The most bytes of a connection's messages that are half received or wait for a commit.
pub(crate) fn buffered_bytes_max(handle: &Handle) -> usize {
    (handle.limits().connection_bytes).clamp(BUFFERED_BYTES_MIN, BUFFERED_BYTES_MAX)
}

/// Where a publish goes. The empty exchange is the default one.
pub(crate) async fn target(
    wire: &mut Wire,
    handle: &Handle,
    exchange: &str,
    routing_key: &str,
    extra_keys: Vec<String>,
    is_transactional: bool,
) -> Result<Target> {
    // The short way for the default exchange. A missing queue would refuse a whole transaction.
    if exchange.is_empty()
        && extra_keys.is_empty()
        && !is_transactional
        && let Ok(queue) = handle.queue_name(routing_key)
    {
        return Ok(Target::Queue(queue));
    }
    let name = exchanges::name(&handle.client().vhost, exchange)?;
    let exists = check(handle, |handle| match handle.exchange(&name) {
        None => check_exchange(handle, &name, routing_key),
        // The command is authorized as a whole.
        Some(_) => Ok(()),
    });
    wire.during(exists).await??;
    Ok(if extra_keys.is_empty() {
        Target::Exchange {
            name,
            mandatory: false,
        }
    } else {
        Target::ExchangeWithKeys { name, extra_keys }
    })
}

/// A user who may not write to an exchange does not learn whether it exists.
pub(crate) fn check_exchange(handle: &Handle, name: &ExchangeName, routing_key: &str) -> Result<()> {
    handle.check_may_write(name, routing_key)?;
    match handle.exchange(name) {
        None => Err(BrokerError::from(Rejection::ExchangeNotFound(name.clone())).into()),
        Some(_) => Ok(()),
    }
}
