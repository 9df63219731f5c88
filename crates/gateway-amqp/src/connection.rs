//! The loop of an open connection, and the opening and closing of its channels.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, connection};
use bytes::Bytes;
use quorate_node::BrokerError;
use quorate_node::connection::Connection as Handle;
use quorate_node::memory::{Charge, Decoding};
use quorate_node::types::{Command, ConsumerId, Millis, Reply, Settlement, Verdict};
use quorate_rabbitmq::requeue::Requeue;
use tokio::time::Instant;

use crate::channel::Channel;
use crate::consume::{Consumer, Decision};
use crate::error::{Code, Fault, Refusal, Result};
use crate::frame::{self, Frame, Payload};
use crate::handshake::{Opened, Peer};
use crate::publish::InFlight;
use crate::wire::Wire;

/// Publishes of one connection that wait for their answer; beyond, the socket is not read.
const IN_FLIGHT_MAX: usize = 2048;
/// How long a connection that is closed for a fault waits for the release of what it held.
const RELEASE_WITHIN: Duration = Duration::from_secs(1);

pub(crate) struct Connection {
    pub(crate) wire: Wire,
    pub(crate) handle: Handle,
    pub(crate) peer: Peer,
    /// See [`Config`](crate::Config).
    pub(crate) consumer_timeout: Millis,
    channels: BTreeMap<u16, Channel>,
    pub(crate) consumers: BTreeMap<ConsumerId, Consumer>,
    pub(crate) last_consumer_number: u16,
    /// Oldest first, which is the order of their answers.
    pub(crate) in_flight: VecDeque<InFlight>,
    /// Those of the frames that were read together go in one command, before any other.
    pub(crate) settlements: Vec<Settlement>,
    /// They wait for another command until then, if all are automatic acks.
    pub(crate) settle_at: Option<Instant>,
    /// The sum of [`Channel::buffered_bytes`].
    pub(crate) buffered_bytes: usize,
}

impl Connection {
    pub(crate) fn new(mut wire: Wire, Opened { handle, peer }: Opened, consumer_timeout: Millis) -> Self {
        wire.follow(Some(handle.availability()));
        Self {
            wire,
            handle,
            peer,
            consumer_timeout,
            channels: BTreeMap::new(),
            consumers: BTreeMap::new(),
            last_consumer_number: 0,
            in_flight: VecDeque::new(),
            settlements: Vec::new(),
            settle_at: None,
            buffered_bytes: 0,
        }
    }

    pub(crate) async fn run(mut self) {
        let Err(fault) = self.serve().await;
        self.flush_settlements();
        if fault.is_caused_by_client() {
            self.requeue_counted();
        }
        let Self {
            mut wire, mut handle, ..
        } = self;
        match fault {
            // The answer tells the client that its exclusive queues are gone and its messages are back.
            Fault::ClosedByClient => drop(wire.during(handle.close()).await),
            Fault::Refused(_) => drop(tokio::time::timeout(RELEASE_WITHIN, handle.close()).await),
            Fault::Broken(_) => {}
        }
        drop(handle);
        wire.close(fault).await;
    }

    /// The end of the session uses no attempt, so this first requeues the deliveries for which a close does.
    fn requeue_counted(&mut self) {
        self.channels.values_mut().for_each(Channel::roll_back);
        let tokens = self
            .channels
            .values()
            .flat_map(|channel| channel.unacked.values());
        let settlements = tokens.map(|token| self.settlement(*token, Decision::Requeue(Requeue::Close)));
        let counted: Vec<_> = settlements
            .filter(|settlement| settlement.verdict != Verdict::Release)
            .collect();
        if !counted.is_empty() {
            // They would get the messages again.
            self.consumers
                .keys()
                .for_each(|consumer| self.handle.set_credit(*consumer, 0));
            self.handle.settle(&counted);
        }
    }

    async fn serve(&mut self) -> Result<std::convert::Infallible> {
        loop {
            while !self.wire.socket.is_output_full()
                && let Some(frame) = self.wire.take_frame()?
            {
                let channel = frame.channel;
                let result = self.on_frame(frame).await;
                self.close_channel_on_error(channel, result).await?;
            }
            self.answer_publishes(false).await?;
            self.deliver()?;
            self.wire.socket.retained = self.retained_bytes();
            if self.settle_at.is_none_or(|at| at <= Instant::now()) {
                self.flush_settlements();
            }
            let settle_at = self.settle_at;
            let has_in_flight = !self.in_flight.is_empty();
            let (may_read, can_deliver) = (self.in_flight.len() < IN_FLIGHT_MAX, self.wire.can_deliver());
            tokio::select! {
                () = async { self.in_flight[0].wait().await }, if has_in_flight => {}
                () = self.handle.wait_for_event(can_deliver) => {}
                Some(()) = async { tokio::time::sleep_until(settle_at?).await; Some(()) } => {}
                stepped = self.wire.step(may_read) => stepped?,
            }
        }
    }

    /// The part of [`buffered_bytes`](Self::buffered_bytes) that has arrived.
    fn retained_bytes(&self) -> usize {
        match self.buffered_bytes {
            0 => 0,
            announced => announced - self.channels.values().map(Channel::missing_bytes).sum::<usize>(),
        }
    }

    async fn on_frame(&mut self, Frame { channel: id, payload }: Frame) -> Result<()> {
        match payload {
            Payload::Heartbeat if id == 0 => Ok(()),
            Payload::Heartbeat => {
                Err(Code::UnexpectedFrame.because(format_args!("a heartbeat on channel {id}")))
            }
            Payload::Method(payload) => {
                let result = self.on_method(id, &payload).await;
                result.map_err(|fault| fault.at(frame::method_id(&payload)))
            }
            _ if self.channel(id)?.is_closing => Ok(()),
            Payload::Header(payload) => self.on_header(id, payload).await,
            Payload::Body(part) => self.on_body(id, part).await,
        }
    }

    async fn on_method(&mut self, id: u16, payload: &Bytes) -> Result<()> {
        use basic::AMQPMethod::{Ack, Nack, Publish, Reject};
        let _decoded = self.reserve(frame::method_decoding(payload)).await?;
        let method = frame::method(payload)?;
        if !matches!(
            method,
            AMQPClass::Basic(Publish(_) | Ack(_) | Nack(_) | Reject(_))
        ) {
            // A publish that is refused closes its channel, and then this method must not run.
            self.flush_settlements();
            self.answer_publishes(true).await?;
        }
        match method {
            AMQPClass::Connection(method) if id == 0 => self.on_connection_method(&method),
            _ if id == 0 => Err(Code::CommandInvalid.because("channel 0 takes connection methods only")),
            AMQPClass::Channel(channel::AMQPMethod::Open(_)) => self.open_channel(id),
            // The answer to a close that crossed the client's own.
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) if !self.channels.contains_key(&id) => Ok(()),
            method if self.channel(id)?.is_closing => {
                self.on_method_while_closing(id, &method);
                Ok(())
            }
            _ if self.channel(id)?.incoming.is_some() => {
                Err(Code::UnexpectedFrame.because("expected the content of basic.publish, got a method"))
            }
            AMQPClass::Basic(Publish(publish)) => self.on_publish(id, publish).await,
            // Boxed: their futures are large, and every connection would hold that space.
            AMQPClass::Basic(method) => Box::pin(self.on_consumer_method(id, method, payload)).await,
            AMQPClass::Channel(method) => Box::pin(self.on_channel_method(id, &method)).await,
            AMQPClass::Exchange(method) => Box::pin(self.on_exchange_method(id, method)).await,
            AMQPClass::Queue(method) => Box::pin(self.on_queue_method(id, method)).await,
            AMQPClass::Tx(method) => Box::pin(self.on_tx_method(id, &method)).await,
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                self.select_confirms(id, select.nowait)
            }
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                self.wire
                    .send(id, access::AMQPMethod::RequestOk(access::RequestOk {}));
                Ok(())
            }
            AMQPClass::Connection(_) | AMQPClass::Confirm(_) | AMQPClass::Access(_) => Err(not_for_servers()),
        }
    }

    /// Waits for the memory to decode a frame. None if it is small. A channel may be closed meanwhile.
    pub(crate) async fn reserve(&mut self, decoding: Decoding) -> Result<Option<Charge>> {
        if decoding.is_small() {
            return Ok(None);
        }
        let account = self.wire.socket.account_for_decoding();
        Box::pin(async {
            tokio::select! {
                biased;
                reserved = account.reserve_decoded(decoding) => return Ok(Some(reserved?)),
                () = std::future::ready(()) => {}
            }
            // Publishes that are in flight hold memory until they are answered here, and may wait for these acks.
            self.flush_settlements();
            self.answer_publishes(true).await?;
            Ok(Some(self.wire.during(account.reserve_decoded(decoding)).await??))
        })
        .await
    }

    fn on_connection_method(&mut self, method: &connection::AMQPMethod) -> Result<()> {
        match method {
            connection::AMQPMethod::Close(_) => return Err(Fault::ClosedByClient),
            // A password does not expire, so there is nothing to renew.
            connection::AMQPMethod::UpdateSecret(_) => self.wire.send(
                0,
                connection::AMQPMethod::UpdateSecretOk(connection::UpdateSecretOk {}),
            ),
            connection::AMQPMethod::Blocked(_) | connection::AMQPMethod::Unblocked(_) => {}
            _ => return Err(not_for_servers()),
        }
        Ok(())
    }

    fn open_channel(&mut self, id: u16) -> Result<()> {
        if self.channels.contains_key(&id) {
            return Err(Code::ChannelError.because("second 'channel.open' seen"));
        }
        // As in RabbitMQ, it limits how many channels are open, and not their numbers.
        let max = self.peer.channel_max;
        if self.channels.len() >= max.into() {
            return Err(Code::NotAllowed.because(format_args!(
                "number of channels opened ({max}) has reached the negotiated channel_max ({max})"
            )));
        }
        let status = self
            .handle
            .open_channel(id)
            .map_err(|error| Code::NotAllowed.because(error))?;
        self.channels.insert(
            id,
            Channel {
                status,
                ..Channel::default()
            },
        );
        self.wire
            .send(id, channel::AMQPMethod::OpenOk(channel::OpenOk {}));
        Ok(())
    }

    async fn on_channel_method(&mut self, id: u16, method: &channel::AMQPMethod) -> Result<()> {
        match method {
            channel::AMQPMethod::Close(_) => {
                self.release_channel(id).await?;
                self.remove_channel(id);
                self.wire
                    .send(id, channel::AMQPMethod::CloseOk(channel::CloseOk {}));
            }
            channel::AMQPMethod::Flow(channel::Flow { active: true }) => self
                .wire
                .send(id, channel::AMQPMethod::FlowOk(channel::FlowOk { active: true })),
            channel::AMQPMethod::Flow(_) => return Err(Code::NotImplemented.because("active=false")),
            _ => return Err(not_for_servers()),
        }
        Ok(())
    }

    fn on_method_while_closing(&mut self, id: u16, method: &AMQPClass) {
        match method {
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) => self.remove_channel(id),
            AMQPClass::Channel(channel::AMQPMethod::Close(_)) => {
                self.remove_channel(id);
                self.wire
                    .send(id, channel::AMQPMethod::CloseOk(channel::CloseOk {}));
            }
            _ => {}
        }
    }

    fn remove_channel(&mut self, id: u16) {
        self.channels.remove(&id);
        self.handle.close_channel(id);
    }

    /// Passes on what ends the connection. Any other refusal closes the channel, after the confirms that it is owed.
    async fn close_channel_on_error(&mut self, id: u16, result: Result<()>) -> Result<()> {
        match result {
            Err(Fault::Refused(refusal)) if !refusal.is_fatal => {
                Box::pin(async {
                    self.answer_publishes(true).await?;
                    self.close_channel(id, &refusal).await
                })
                .await
            }
            result => result,
        }
    }

    pub(crate) async fn close_channel(&mut self, id: u16, refusal: &Refusal) -> Result<()> {
        if self.channel(id)?.is_closing {
            return Ok(());
        }
        tracing::debug!(client = %self.wire.address, channel = id, reason = ?refusal.text, "closing an AMQP channel");
        self.release_channel(id).await?;
        self.channel(id)?.is_closing = true;
        self.wire.send(
            id,
            channel::AMQPMethod::Close(channel::Close {
                reply_code: refusal.code as u16,
                reply_text: refusal.reply_text(),
                class_id: refusal.method.0,
                method_id: refusal.method.1,
            }),
        );
        Ok(())
    }

    /// Cancels the consumers of a channel and requeues what it holds. A channel that holds nothing costs no command.
    async fn release_channel(&mut self, id: u16) -> Result<()> {
        let mut channel = std::mem::take(self.channel(id)?);
        self.buffered_bytes -= channel.buffered_bytes();
        channel.roll_back();
        channel.status.reset();
        self.flush_settlements();
        let consumers: Vec<ConsumerId> = channel.consumers.into_values().collect();
        self.consumers.retain(|_, consumer| consumer.channel != id);
        let unsent = self.wire.during(self.handle.cancel(&consumers)).await??;
        for token in channel.unacked.into_values() {
            self.settlements
                .push(self.settlement(token, Decision::Requeue(Requeue::Close)));
        }
        self.settlements
            .extend(unsent.into_iter().map(|(_, leased)| Settlement {
                token: leased.token,
                verdict: Verdict::Release,
            }));
        let has_released = !self.settlements.is_empty();
        self.flush_settlements();
        if channel.has_shared_prefetch {
            self.wire
                .during(self.handle.set_shared_credit(id, None))
                .await??;
        } else if has_released {
            self.catch_up().await?;
        }
        Ok(())
    }

    pub(crate) fn channel(&mut self, id: u16) -> Result<&mut Channel> {
        let channel = self.channels.get_mut(&id);
        channel.ok_or_else(|| Code::ChannelError.because("expected 'channel.open'"))
    }

    pub(crate) fn flush_settlements(&mut self) {
        self.settle_at = None;
        self.handle.settle(&std::mem::take(&mut self.settlements));
    }

    /// The outer error ends the connection; the inner one is the command's.
    pub(crate) async fn execute(&mut self, command: Command) -> Result<Result<Reply, BrokerError>> {
        self.wire.during(self.handle.execute(command)).await
    }

    pub(crate) async fn catch_up(&mut self) -> Result<()> {
        Ok(self.wire.during(self.handle.catch_up()).await??)
    }

    /// Asks this node's state. It may lag, so a refusal counts only if it stands after catching up.
    pub(crate) async fn check<T>(&mut self, check: impl Fn(&Handle) -> Result<T>) -> Result<T> {
        if let Ok(passed) = check(&self.handle) {
            return Ok(passed);
        }
        self.catch_up().await?;
        check(&self.handle)
    }
}

pub(crate) fn not_for_servers() -> Fault {
    Code::CommandInvalid.because("a client may not send this method here")
}
