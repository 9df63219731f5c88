//! The loop of an open connection, and the opening and closing of its channels.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, connection};
use bytes::Bytes;
use quorate_node::connection::{Availability, Connection as Handle};
use quorate_node::memory::{Charge, Decoding, Use};
use quorate_node::socket::Progress;
use quorate_node::types::{ConsumerId, Millis, Settlement};
use quorate_node::wait;
use quorate_node::{BrokerError, Reason};
use quorate_rabbitmq::requeue::Requeue;
use tokio::sync::Semaphore;

use crate::channel::{Channel, Held};
use crate::consume::Consumer;
use crate::error::{Code, Fault, Refusal, Result};
use crate::frame::{self, Frame, Payload};
use crate::handshake::{Opened, Peer};
use crate::in_flight::InFlight;
use crate::running::Running;
use crate::settlements::{Decision, Settlements, counted_requeues, settlement};
use crate::stream::Streams;
use crate::timeout::Timer;
use crate::wire::Wire;

/// How long a connection that is closed for a fault waits for the release of what it held.
const RELEASE_WITHIN: Duration = Duration::from_secs(1);
/// How long a channel that is closed for an error waits for the confirms of shards.
const CONFIRMS_WITHIN: Duration = Duration::from_secs(2);

pub(crate) struct Connection {
    pub(crate) wire: Wire,
    pub(crate) handle: Arc<Handle>,
    pub(crate) peer: Peer,
    /// See [`Config`](crate::Config).
    pub(crate) consumer_timeout: Millis,
    pub(crate) channels: BTreeMap<u16, Channel>,
    pub(crate) running: Running,
    pub(crate) consumers: BTreeMap<ConsumerId, Consumer>,
    pub(crate) streams: Streams,
    /// The consumers whose `basic.consume` is not answered yet.
    pub(crate) starting: Vec<ConsumerId>,
    pub(crate) last_consumer_number: u16,
    /// Limits the bytes of the messages that running methods have read. The first such method creates it.
    pub(crate) content_bytes: Option<Arc<Semaphore>>,
    pub(crate) in_flight: InFlight,
    pub(crate) settlements: Settlements,
    pub(crate) timeout_timer: Timer,
    /// See [`may_hold_more`](crate::stream::may_hold_more).
    pub(crate) room_timer: Timer,
    /// The sum of [`Channel::buffered_bytes`].
    pub(crate) buffered_bytes: usize,
}

impl Connection {
    pub(crate) fn new(mut wire: Wire, Opened { handle, peer }: Opened, consumer_timeout: Millis) -> Self {
        wire.follow(Some(handle.availability()));
        Self {
            wire,
            handle: Arc::new(handle),
            peer,
            consumer_timeout,
            channels: BTreeMap::new(),
            consumers: BTreeMap::new(),
            running: Running::default(),
            streams: Streams::default(),
            starting: Vec::new(),
            content_bytes: None,
            last_consumer_number: 0,
            in_flight: InFlight::default(),
            settlements: Settlements::default(),
            timeout_timer: Timer::default(),
            room_timer: Timer::default(),
            buffered_bytes: 0,
        }
    }

    pub(crate) async fn run(mut self) {
        let Err(fault) = self.serve().await;
        self.in_flight.submit_last(&self.handle).await;
        self.running.stop().await;
        self.streams.stop().await;
        self.settlements
            .finish(&mut self.wire, &self.handle, &fault)
            .await;
        if fault.is_caused_by_client() {
            self.requeue_counted();
        }
        let Self { mut wire, handle, .. } = self;
        let fault = end_session(&mut wire, handle, fault).await;
        wire.close(fault).await;
    }

    /// The end of the session uses no attempt, so this first requeues the deliveries for which a close does.
    fn requeue_counted(&mut self) {
        self.channels.values_mut().for_each(Channel::roll_back);
        let tokens = self
            .channels
            .values()
            .flat_map(|channel| channel.unacked.values().filter_map(Held::token));
        let counted = counted_requeues(&self.handle, tokens);
        if !counted.is_empty() {
            // They would get the messages again.
            self.consumers
                .keys()
                .for_each(|consumer| self.handle.set_credit(*consumer, 0));
            self.handle.settle(&counted);
        }
    }

    async fn serve(&mut self) -> Result<std::convert::Infallible> {
        let mut waiting = self.wire.socket.control().account().charge(Use::Work, 0);
        let mut has_input_ended = false;
        loop {
            self.settlements.ack_deliveries(&self.wire, Progress::Safe);
            self.answer_publishes(false).await?;
            self.finish_methods()?;
            while !self.wire.socket.is_output_full()
                && let Some(frame) = self.next_frame()?
            {
                let channel = frame.channel;
                if let Err(fault) = self.on_frame(frame).await {
                    self.submit_run().await?;
                    Box::pin(self.on_fault(channel, fault)).await?;
                }
                self.finish_methods()?;
            }
            if self.in_flight.has_run() {
                self.submit_run().await?;
                // A refusal leaves confirms and a close to send, and may have freed deferred frames.
                continue;
            }
            self.deliver()?;
            self.wire.socket.retained = self.retained_bytes();
            waiting.set(self.running.bytes());
            self.settlements.flush_if_due(&self.handle);
            let is_idle = self.running.is_idle();
            let may_read =
                !self.in_flight.is_full() && self.running.may_read() && (is_idle || !has_input_ended);
            let can_deliver = self.wire.can_deliver();
            let are_channels_apart = self.channels.len() > 1 && self.handle.may_answer_out_of_order();
            tokio::select! {
                () = self.in_flight.wait_for_first(are_channels_apart) => {}
                () = self.running.wait(), if !is_idle => {}
                () = self.streams.wait() => {}
                () = self.settlements.wait() => {}
                () = self.timeout_timer.wait() => self.stop_timed_out_consumers(),
                () = self.room_timer.wait() => self.look_for_room(),
                () = self.handle.wait_for_event_before(can_deliver, &self.starting) => {}
                stepped = self.wire.step(may_read) => match stepped {
                    // What the client has sent before is still carried out. The next read then fails again.
                    Err(Fault::Broken(_)) if may_read && !is_idle => has_input_ended = true,
                    stepped => stepped?,
                },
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
        if frame::method_id(payload) != frame::BASIC_PUBLISH {
            self.submit_run().await?;
        }
        let decoded = self.reserve(frame::method_decoding(payload)).await?;
        let method = frame::method(payload)?;
        let is_nowait = frame::is_nowait(&method);
        if !frame::is_pipelined(payload) {
            self.flush_settlements();
        }
        match method {
            AMQPClass::Connection(method) if id == 0 => self.on_connection_method(&method).await,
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
            AMQPClass::Basic(basic::AMQPMethod::Publish(publish)) => self.on_publish(id, publish).await,
            AMQPClass::Basic(method) => self.on_consumer_method(id, method, payload),
            AMQPClass::Channel(method) => self.on_channel_method(id, &method),
            AMQPClass::Exchange(method) => {
                self.on_topology_method(id, is_nowait, |scope| scope.on_exchange_method(method))
            }
            AMQPClass::Queue(method) => {
                self.on_topology_method(id, is_nowait, |scope| scope.on_queue_method(method))
            }
            AMQPClass::Tx(method) => self.on_tx_method(id, &method),
            AMQPClass::Confirm(confirm::AMQPMethod::Select(_)) => self.select_confirms(id, is_nowait),
            AMQPClass::Access(access::AMQPMethod::Request(_)) => {
                self.wire
                    .send(id, access::AMQPMethod::RequestOk(access::RequestOk {}));
                Ok(())
            }
            AMQPClass::Connection(_) | AMQPClass::Confirm(_) | AMQPClass::Access(_) => Err(not_for_servers()),
        }?;
        self.running
            .describe(id, frame::method_id(payload), is_nowait, decoded);
        Ok(())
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
            // Publishes and methods hold memory until they are answered here, and may wait for these acks.
            self.submit_run().await?;
            self.flush_settlements();
            self.answer_publishes(true).await?;
            self.finish_all_methods().await?;
            Ok(Some(self.wire.during(account.reserve_decoded(decoding)).await??))
        })
        .await
    }

    async fn on_connection_method(&mut self, method: &connection::AMQPMethod) -> Result<()> {
        match method {
            connection::AMQPMethod::Close(_) => return Err(Fault::ClosedByClient),
            connection::AMQPMethod::UpdateSecret(update) => {
                let renewed = Box::pin(self.handle.renew(update.new_secret.as_bytes()));
                match self.wire.during(renewed).await? {
                    Err(BrokerError::LoginRefused(why)) => {
                        return Err(Code::NotAllowed.because(format_args!("New secret was refused: {why}")));
                    }
                    renewed => renewed?,
                }
                self.wire.send(
                    0,
                    connection::AMQPMethod::UpdateSecretOk(connection::UpdateSecretOk {}),
                );
            }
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

    fn on_channel_method(&mut self, id: u16, method: &channel::AMQPMethod) -> Result<()> {
        match method {
            channel::AMQPMethod::Close(_) => {
                self.channel(id)?.unsent = self.settlements.withdraw_auto_acks(&self.wire, id);
                self.release_channel(id, move |connection| connection.confirm_close(id))?;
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
            AMQPClass::Channel(channel::AMQPMethod::Close(_)) => self.confirm_close(id),
            _ => {}
        }
    }

    fn confirm_close(&mut self, id: u16) {
        self.remove_channel(id);
        self.wire
            .send(id, channel::AMQPMethod::CloseOk(channel::CloseOk {}));
    }

    fn remove_channel(&mut self, id: u16) {
        self.channels.remove(&id);
        self.handle.close_channel(id);
    }

    /// Passes on what ends the connection. Any other refusal closes the channel, after the confirms that it is owed.
    pub(crate) async fn on_fault(&mut self, id: u16, fault: Fault) -> Result<()> {
        match fault {
            Fault::Refused(refusal) if !refusal.is_fatal => {
                if self.channel(id)?.unanswered > 0 {
                    self.answer_publishes_before_close().await?;
                }
                self.close_channel(id, refusal)
            }
            fault => self.running.fail(id, fault),
        }
    }

    /// Nothing is read meanwhile, so a shard that does not answer is not waited for long. Its publishes then stay unconfirmed.
    async fn answer_publishes_before_close(&mut self) -> Result<()> {
        if !self.handle.may_answer_out_of_order() {
            return self.answer_publishes(true).await;
        }
        match tokio::time::timeout(CONFIRMS_WITHIN, self.answer_publishes(true)).await {
            Ok(answered) => answered,
            Err(_) => self.answer_publishes(false).await,
        }
    }

    pub(crate) fn close_channel(&mut self, id: u16, refusal: Refusal) -> Result<()> {
        if self.channel(id)?.is_closing {
            return Ok(());
        }
        tracing::debug!(client = %self.wire.address, channel = id, reason = ?refusal.text, "closing an AMQP channel");
        let close = channel::AMQPMethod::Close(channel::Close {
            reply_code: refusal.code as u16,
            reply_text: refusal.reply_text(),
            class_id: refusal.method.0,
            method_id: refusal.method.1,
        });
        self.release_channel(id, move |connection| connection.wire.send(id, close))
    }

    /// Cancels the consumers of a channel, requeues what it holds, and then calls `finish`. A channel that holds nothing costs no command.
    fn release_channel(&mut self, id: u16, finish: impl FnOnce(&mut Self) + Send + 'static) -> Result<()> {
        let closing = self.channel(id)?;
        let mut channel = std::mem::take(closing);
        (closing.is_closing, closing.unanswered) = (true, channel.unanswered);
        self.buffered_bytes -= channel.buffered_bytes();
        channel.roll_back();
        channel.status.reset();
        self.flush_settlements();
        let (consumers, unacked) = (Vec::from_iter(channel.consumers.into_values()), channel.unacked);
        self.consumers.retain(|_, consumer| consumer.channel != id);
        // The channel is gone for its client, so a failure ends the connection.
        let fatal = |error: BrokerError| Fault::from(error).fatal();
        let cancel = async move |handle: Arc<Handle>| handle.cancel(&consumers).await.map_err(fatal);
        self.wait_for(id, cancel, move |connection, unsent| {
            let requeue = |token| settlement(&connection.handle, token, Decision::Requeue(Requeue::Close));
            let mut released = Vec::from_iter(unacked.values().filter_map(Held::token).map(requeue));
            let unpassed = unsent?.into_iter().map(|(_, leased)| leased.token);
            released.extend(
                channel
                    .unsent
                    .into_iter()
                    .chain(unpassed)
                    .map(Settlement::release),
            );
            connection.flush_settlements();
            connection.handle.settle(&released);
            let wait =
                async move |handle: Arc<Handle>| match (channel.has_shared_prefetch, released.is_empty()) {
                    (true, _) => handle.set_shared_credit(id, None).await,
                    (false, false) => handle.catch_up().await,
                    (false, true) => Ok(()),
                };
            connection.wait_for(id, wait, move |connection, applied| {
                applied.map(|()| finish(connection)).map_err(fatal)
            });
            Ok(())
        });
        Ok(())
    }

    pub(crate) fn channel(&mut self, id: u16) -> Result<&mut Channel> {
        let channel = self.channels.get_mut(&id);
        channel.ok_or_else(|| Code::ChannelError.because("expected 'channel.open'"))
    }

    pub(crate) fn flush_settlements(&mut self) {
        self.settlements.flush(&self.handle);
    }
}

/// Ends the broker's side of a connection whose tasks have ended. Returns what the client is told.
pub(crate) async fn end_session(wire: &mut Wire, handle: Arc<Handle>, fault: Fault) -> Fault {
    let mut handle = Arc::into_inner(handle).expect("the tasks of the connection have ended");
    match fault {
        // The answer tells the client that its acks are applied, its exclusive queues are gone and its messages are back.
        Fault::ClosedByClient => {
            // If the socket breaks meanwhile, the end of the session is submitted all the same.
            let closed = wire.during(handle.close()).await;
            let is_cut_off = matches!(
                *handle.availability().borrow(),
                Availability::Closed(Reason::NoLeader, _)
            );
            return closed.err().filter(|_| is_cut_off).unwrap_or(fault);
        }
        Fault::Refused(_) => wait::at_most(RELEASE_WITHIN, handle.close()).await,
        Fault::Broken(_) => {}
    }
    fault
}

/// Asks this node's state. It may lag, so a refusal counts only if it stands after catching up.
pub(crate) async fn check<T>(handle: &Handle, check: impl Fn(&Handle) -> Result<T>) -> Result<T> {
    if let Ok(passed) = check(handle) {
        return Ok(passed);
    }
    Box::pin(handle.catch_up()).await?;
    check(handle)
}

pub(crate) fn not_for_servers() -> Fault {
    Code::CommandInvalid.because("a client may not send this method here")
}
