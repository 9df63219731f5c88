//! The connection, its session and its links.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use fe2o3_amqp_types::definitions::{Error, Fields, Handle, ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp_types::messaging::{Accepted, DeliveryState, Source, Target};
use fe2o3_amqp_types::performatives::{Attach, Close, Detach, Disposition, Flow, Performative, Transfer};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use quorate_tls::Connector;
use serde::Serialize;
use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;
use tokio::time::timeout;

use super::frame::{self, NotAmqp};
use super::handshake::{self, WINDOW};
use super::{Delivery, Message};
use crate::socket::Socket;
use crate::{REPLY_WITHIN, Stream, Url, dial};

/// An upper bound of the bytes of a transfer's frame before its payload.
const TRANSFER_BYTES_MAX: usize = 64;

/// A logged-in connection whose session has begun. It sends heartbeats if the broker asks for them, and asks for none.
pub struct Connection {
    socket: Socket,
    frame_bytes_max: usize,
    /// The links that the broker has not detached.
    links: BTreeMap<Link, LinkState>,
    /// The attached links, by the broker's handle.
    remote_handles: BTreeMap<u32, Link>,
    next_handle: u32,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    next_delivery_id: u32,
    /// The transfers that the broker can take.
    remote_window: u32,
    /// The transfers that wait for the window or for credit, in the order of their delivery ids.
    waiting: VecDeque<Waiting>,
    /// The events that have been decoded and not taken.
    events: VecDeque<Event>,
}

/// The client's handle of a link. A connection uses one twice only after [`Connection::reuse_handles`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link(pub u32);

/// What a broker has sent.
#[derive(Debug)]
pub enum Event {
    /// A whole message.
    Delivery(Delivery),
    /// A disposition of messages that the client has sent.
    Outcome {
        /// Their delivery ids.
        ids: RangeInclusive<u32>,
        /// None if they are settled without an outcome.
        state: Option<DeliveryState>,
    },
    /// A flow of a link.
    Flow {
        /// The link.
        link: Link,
        /// See [`Connection::credit`].
        credit: u32,
        /// On a receiver, this and no credit are the end of a drain.
        drain: bool,
    },
    /// The end of a link, or the answer to [`Connection::detach`].
    Detached {
        /// The link.
        link: Link,
        /// The broker's reason.
        error: Option<Refusal>,
    },
    /// The end of the session or of the connection, with the broker's reason.
    Closed(Option<Refusal>),
}

/// The error with which a broker has ended a link, the session or the connection. Its fields are empty if the broker gave none.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("the broker says {condition} {text:?}")]
pub struct Refusal {
    /// Such as `amqp:not-found`.
    pub condition: String,
    /// The description.
    pub text: String,
}

#[derive(Default)]
struct LinkState {
    is_sender: bool,
    sends_settled: bool,
    /// The broker has answered with its terminus.
    is_attached: bool,
    is_detaching: bool,
    delivery_count: u32,
    credit: u32,
    /// The deliveries that any flow of a receiver still allows. The broker may not have seen a later one.
    credit_max: u32,
    /// Its messages whose first transfer waits.
    waiting: u32,
    /// A delivery of several transfers, with the bytes so far.
    incoming: Option<(Delivery, Vec<u8>)>,
}

struct Waiting {
    link: Link,
    is_first: bool,
    frame: Vec<u8>,
}

/// The address of a queue, as RabbitMQ spells it.
#[must_use]
pub fn queue_address(queue: &str) -> String {
    format!("/queues/{}", percent_encoded(queue))
}

/// The address of an exchange with a routing key. The default exchange has the empty name.
#[must_use]
pub fn exchange_address(exchange: &str, key: &str) -> String {
    match exchange {
        "" => queue_address(key),
        _ => format!(
            "/exchanges/{}/{}",
            percent_encoded(exchange),
            percent_encoded(key)
        ),
    }
}

/// Makes the receiver of a stream begin at this offset.
pub fn start_at_offset(attach: &mut Attach, offset: u64) {
    const FILTER: &str = "rabbitmq:stream-offset-spec";
    let filter = Described {
        descriptor: Descriptor::Name(FILTER.into()),
        value: Value::Ulong(offset),
    };
    if let Some(source) = &mut attach.source {
        (source.filter.get_or_insert_default()).insert(FILTER.into(), Value::Described(Box::new(filter)));
    }
}

fn percent_encoded(name: &str) -> PercentEncode<'_> {
    /// All but the unreserved characters of RFC 3986.
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(name, ENCODED)
}

impl Connection {
    /// Connects in plain text, logs in and begins the session.
    pub async fn open(url: &Url) -> Result<Self> {
        Self::open_with(url, None).await
    }

    /// The same, with TLS if there is a connector.
    pub async fn open_with(url: &Url, tls: Option<&Connector>) -> Result<Self> {
        let open = async { Self::open_on(dial(&url.address(), tls).await?, url).await };
        let opened = timeout(REPLY_WITHIN, Box::pin(open)).await;
        let opened = opened.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
        opened.with_context(|| format!("open an AMQP 1.0 connection to {}", url.address()))
    }

    /// Logs in on a connected socket, and begins the session.
    pub async fn open_on(stream: Box<dyn Stream>, url: &Url) -> Result<Self> {
        let mut socket = Socket::new(stream);
        handshake::log_in(&mut socket, url).await.context("log in")?;
        let (open, begin) = handshake::open(&mut socket, url).await?;
        Ok(Self {
            socket,
            frame_bytes_max: frame::BYTES_MAX.min(open.max_frame_size.into()),
            links: BTreeMap::new(),
            remote_handles: BTreeMap::new(),
            next_handle: 0,
            next_incoming_id: begin.next_outgoing_id,
            next_outgoing_id: 0,
            next_delivery_id: 0,
            remote_window: begin.incoming_window,
            waiting: VecDeque::new(),
            events: VecDeque::new(),
        })
    }

    /// Sends four heartbeats in each `silence_max`, whatever the broker has asked for.
    pub fn set_heartbeats(&mut self, silence_max: Duration) {
        self.socket.start_heartbeats(silence_max, frame::HEARTBEAT);
    }

    /// Attaches a link whose messages get an [outcome](Event::Outcome).
    pub async fn attach_sender(&mut self, address: &str) -> Result<Link> {
        self.attach(Role::Sender, address, |_| {}).await
    }

    /// Attaches a link whose deliveries the client [settles](Self::settle). It has no [credit](Self::flow) yet.
    pub async fn attach_receiver(&mut self, address: &str) -> Result<Link> {
        self.attach(Role::Receiver, address, |_| {}).await
    }

    /// Attaches a link, after `adjust` has changed any field but the name, the handle and the role. A [`Refusal`] is an error. Other
    /// events are kept.
    pub async fn attach(
        &mut self,
        role: Role,
        address: &str,
        adjust: impl FnOnce(&mut Attach),
    ) -> Result<Link> {
        let link = self.start_attach(role, address, adjust);
        let attached = timeout(REPLY_WITHIN, self.wait_until_attached(link)).await;
        attached.context("the broker does not answer")?.map(|()| link)
    }

    /// Like [`attach`](Self::attach), without the wait. The link becomes [attached](Self::is_attached), or is [detached](Event::Detached).
    pub fn start_attach(&mut self, role: Role, address: &str, adjust: impl FnOnce(&mut Attach)) -> Link {
        let link = Link(self.next_handle);
        self.next_handle += 1;
        let is_sender = role == Role::Sender;
        let source = Source {
            address: (!is_sender).then(|| address.to_owned()),
            ..Source::default()
        };
        let target = Target {
            address: is_sender.then(|| address.to_owned()),
            ..Target::default()
        };
        let mut attach = Attach {
            name: link.0.to_string(),
            handle: Handle(link.0),
            role,
            snd_settle_mode: SenderSettleMode::Unsettled,
            rcv_settle_mode: ReceiverSettleMode::First,
            source: Some(Box::new(source)),
            target: Some(Box::new(target.into())),
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: is_sender.then_some(0),
            max_message_size: None,
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        adjust(&mut attach);
        let state = LinkState {
            is_sender,
            sends_settled: attach.snd_settle_mode == SenderSettleMode::Settled,
            delivery_count: attach.initial_delivery_count.unwrap_or(0),
            ..LinkState::default()
        };
        self.links.insert(link, state);
        self.send_performative(&attach, &[]);
        link
    }

    /// Begins with the first handle again, if no link is left. RabbitMQ allows 256 handles.
    pub fn reuse_handles(&mut self) {
        if self.links.is_empty() {
            self.next_handle = 0;
        }
    }

    /// Whether the broker has accepted a link, and has not detached it.
    #[must_use]
    pub fn is_attached(&self, link: Link) -> bool {
        self.links.get(&link).is_some_and(|state| state.is_attached)
    }

    async fn wait_until_attached(&mut self, link: Link) -> Result<()> {
        while !self.is_attached(link) {
            match self.events.back() {
                Some(Event::Closed(error)) => bail!(error.clone().unwrap_or_default()),
                Some(Event::Detached {
                    link: detached,
                    error,
                }) if *detached == link => {
                    let refusal = error.clone().unwrap_or_default();
                    self.events.pop_back();
                    bail!(refusal);
                }
                _ => {}
            }
            if !self.decode_frame()? {
                self.exchange().await?;
            }
        }
        Ok(())
    }

    /// The further messages that a link may carry: those that a sender can send without waiting for credit, or that a receiver has asked for.
    #[must_use]
    pub fn credit(&self, link: Link) -> u32 {
        (self.links.get(&link)).map_or(0, |state| state.credit.saturating_sub(state.waiting))
    }

    /// Adds a message to the output, and returns its delivery id. Without credit or window it waits in memory, and so do later messages of
    /// all links. A message for a detached link is dropped.
    pub fn send(&mut self, link: Link, message: &Message<'_>) -> u32 {
        self.send_encoded(link, &message.head(), message.body)
    }

    /// Like [`send`](Self::send), for any encoded sections. They are in two parts, so that a body need not be copied.
    pub fn send_encoded(&mut self, link: Link, mut head: &[u8], mut tail: &[u8]) -> u32 {
        let id = self.next_delivery_id;
        self.next_delivery_id = id.wrapping_add(1);
        let bytes_max = self.frame_bytes_max - TRANSFER_BYTES_MAX;
        let mut is_first = true;
        while let Some(state) = self.links.get_mut(&link).filter(|state| !state.is_detaching) {
            let (of_head, of_tail);
            (of_head, head) = head.split_at(head.len().min(bytes_max));
            (of_tail, tail) = tail.split_at(tail.len().min(bytes_max - of_head.len()));
            let transfer = Transfer {
                handle: Handle(link.0),
                delivery_id: Some(id),
                delivery_tag: Some(id.to_be_bytes().to_vec().into()),
                message_format: Some(0),
                settled: Some(state.sends_settled),
                more: !head.is_empty() || !tail.is_empty(),
                rcv_settle_mode: None,
                state: None,
                resume: false,
                aborted: false,
                batchable: false,
            };
            state.waiting += u32::from(is_first);
            if self.waiting.is_empty() && self.admit(link, is_first) {
                frame::put(
                    &mut self.socket.output,
                    frame::AMQP,
                    &transfer,
                    &[of_head, of_tail],
                );
            } else {
                let mut frame = Vec::with_capacity(TRANSFER_BYTES_MAX + of_head.len() + of_tail.len());
                frame::put(&mut frame, frame::AMQP, &transfer, &[of_head, of_tail]);
                self.waiting.push_back(Waiting {
                    link,
                    is_first,
                    frame,
                });
            }
            if !transfer.more {
                break;
            }
            is_first = false;
        }
        id
    }

    /// Uses the window and the credit for a transfer, if both allow it.
    fn admit(&mut self, link: Link, is_first: bool) -> bool {
        let state = self
            .links
            .get_mut(&link)
            .expect("a detach drops the transfers of its link");
        if self.remote_window == 0 || is_first && state.credit == 0 {
            return false;
        }
        self.remote_window -= 1;
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        if is_first {
            state.waiting -= 1;
            state.count_delivery();
        }
        true
    }

    fn send_waiting(&mut self) {
        while let Some(&Waiting { link, is_first, .. }) = self.waiting.front()
            && self.admit(link, is_first)
            && let Some(transfer) = self.waiting.pop_front()
        {
            self.socket.output.extend_from_slice(&transfer.frame);
        }
    }

    /// Sets a receiver's credit, counted from the last delivery that was decoded. With `drain`, the broker uses it for the messages that
    /// are ready, and gives the rest back in a [flow](Event::Flow).
    pub fn flow(&mut self, link: Link, credit: u32, drain: bool) {
        self.send_flow(link, credit, drain, None);
    }

    /// Sets a receiver's credit, which goes first to the messages that were deferred with this token.
    pub fn claim(&mut self, link: Link, credit: u32, token: &str) {
        let tokens = Value::Array(vec![Value::from(token)].into());
        let properties = Fields::from_iter([("rabbitmq:deferral-tokens".into(), tokens)]);
        self.send_flow(link, credit, false, Some(properties));
    }

    fn send_flow(&mut self, link: Link, credit: u32, drain: bool, properties: Option<Fields>) {
        let Some(state) = self.links.get_mut(&link).filter(|state| !state.is_detaching) else {
            return;
        };
        state.credit = credit;
        state.credit_max = state.credit_max.max(credit);
        let flow = Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: Some(Handle(link.0)),
            delivery_count: Some(state.delivery_count),
            link_credit: Some(credit),
            available: None,
            drain,
            echo: false,
            properties,
        };
        self.send_performative(&flow, &[]);
    }

    /// Settles the deliveries with these ids as accepted.
    pub fn accept(&mut self, ids: RangeInclusive<u32>) {
        self.settle(ids, Accepted {}.into());
    }

    /// Settles the deliveries with these ids.
    pub fn settle(&mut self, ids: RangeInclusive<u32>, outcome: DeliveryState) {
        let disposition = Disposition {
            role: Role::Receiver,
            first: *ids.start(),
            last: Some(*ids.end()),
            settled: true,
            state: Some(outcome),
            batchable: false,
        };
        self.send_performative(&disposition, &[]);
    }

    /// Closes a link, and drops its waiting messages. The broker answers with [`Event::Detached`].
    pub fn detach(&mut self, link: Link) {
        if let Some(state) = self.links.get_mut(&link).filter(|state| !state.is_detaching) {
            state.is_detaching = true;
            self.send_performative(
                &Detach {
                    handle: Handle(link.0),
                    closed: true,
                    error: None,
                },
                &[],
            );
            self.waiting.retain(|transfer| transfer.link != link);
            self.send_waiting();
        }
    }

    /// Adds any frame to the output, on the session's channel. It changes no counter of the session or of a link.
    pub fn send_performative(&mut self, performative: &impl Serialize, payload: &[u8]) {
        frame::put(&mut self.socket.output, frame::AMQP, performative, &[payload]);
    }

    /// Writes the output and closes the connection. Returns whether the broker has answered without an error.
    pub async fn close(mut self) -> bool {
        self.start_close();
        let answer = async {
            loop {
                match self.next_event().await {
                    Ok(Event::Closed(error)) => return error.is_none(),
                    Ok(_) => {}
                    Err(_) => return false,
                }
            }
        };
        timeout(REPLY_WITHIN, answer).await.unwrap_or(false)
    }

    /// Sends `close`, and drops the waiting messages. The broker answers with [`Event::Closed`].
    pub fn start_close(&mut self) {
        self.waiting.clear();
        self.links
            .values_mut()
            .for_each(|state| state.is_detaching = true);
        self.send_performative(&Close { error: None }, &[]);
    }

    /// The next event. It writes output only if none has been read. Cancel safe.
    pub async fn next_event(&mut self) -> Result<Event> {
        loop {
            match self.take()? {
                Some(event) => return Ok(event),
                None => self.exchange().await?,
            }
        }
    }

    /// The next event that has been read.
    pub fn take(&mut self) -> Result<Option<Event>> {
        while self.events.is_empty() && self.decode_frame()? {}
        Ok(self.events.pop_front())
    }

    /// Writes output until some input has been read. Cancel safe.
    pub async fn exchange(&mut self) -> Result<()> {
        self.socket.exchange().await
    }

    /// Writes the output, without the messages that wait for credit or window. Cancel safe.
    pub async fn flush(&mut self) -> Result<()> {
        self.socket.flush().await
    }

    /// Writes output and heartbeats for as long as it is awaited. It reads nothing, and leaves a failure to the next read.
    pub async fn keep_alive(&mut self) -> Infallible {
        self.socket.keep_alive().await
    }

    /// Returns false if no whole frame has been read.
    fn decode_frame(&mut self) -> Result<bool> {
        let Some((performative, payload)) = frame::take(&mut self.socket.input)? else {
            return Ok(false);
        };
        let event = match performative {
            Performative::Attach(attach) => self.on_attach(&attach).map(|()| None)?,
            Performative::Flow(flow) => self.on_flow(&flow)?,
            Performative::Transfer(transfer) => self.on_transfer(&transfer, payload)?.map(Event::Delivery),
            Performative::Disposition(Disposition {
                role,
                first,
                last,
                state,
                ..
            }) => {
                let ids = first..=last.unwrap_or(first);
                (role == Role::Receiver).then_some(Event::Outcome { ids, state })
            }
            Performative::Detach(detach) => {
                let link = self.remote_handles.remove(&detach.handle.0).context(NotAmqp)?;
                self.detach(link);
                self.links.remove(&link);
                let error = detach.error.map(Refusal::from);
                Some(Event::Detached { link, error })
            }
            Performative::End(end) => Some(Event::Closed(end.error.map(Refusal::from))),
            Performative::Close(close) => Some(Event::Closed(close.error.map(Refusal::from))),
            Performative::Open(_) | Performative::Begin(_) => bail!(NotAmqp),
        };
        self.events.extend(event);
        Ok(true)
    }

    fn on_attach(&mut self, attach: &Attach) -> Result<()> {
        let link = Link(attach.name.parse().context(NotAmqp)?);
        let state = self.links.get_mut(&link).context(NotAmqp)?;
        self.remote_handles.insert(attach.handle.0, link);
        if state.is_sender {
            state.is_attached = attach.target.is_some();
        } else {
            state.is_attached = attach.source.is_some();
            state.delivery_count = attach.initial_delivery_count.unwrap_or(0);
        }
        Ok(())
    }

    fn on_flow(&mut self, flow: &Flow) -> Result<Option<Event>> {
        let in_transit = self
            .next_outgoing_id
            .wrapping_sub(flow.next_incoming_id.unwrap_or(0));
        self.remote_window = flow.incoming_window.saturating_sub(in_transit);
        let link = (flow.handle.as_ref())
            .map(|handle| self.linked(handle))
            .transpose()?;
        let link = link.map(|(link, state)| {
            state.note_flow(flow);
            link
        });
        self.send_waiting();
        Ok(link.map(|link| Event::Flow {
            link,
            credit: self.credit(link),
            drain: flow.drain,
        }))
    }

    fn on_transfer(&mut self, transfer: &Transfer, payload: Bytes) -> Result<Option<Delivery>> {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        let (link, state) = self.linked(&transfer.handle)?;
        let (mut delivery, mut parts) = match state.incoming.take() {
            Some(incoming) => incoming,
            None => {
                let exceeds_credit = state.credit_max == 0;
                state.count_delivery();
                let id = transfer.delivery_id.context(NotAmqp)?;
                (
                    Delivery {
                        link,
                        id,
                        is_settled: false,
                        exceeds_credit,
                        sections: Bytes::new(),
                    },
                    Vec::new(),
                )
            }
        };
        delivery.is_settled |= transfer.settled == Some(true);
        if transfer.aborted {
            return Ok(None);
        }
        if !transfer.more && parts.is_empty() {
            return Ok(Some(Delivery {
                sections: payload,
                ..delivery
            }));
        }
        parts.extend_from_slice(&payload);
        if transfer.more {
            state.incoming = Some((delivery, parts));
            return Ok(None);
        }
        Ok(Some(Delivery {
            sections: parts.into(),
            ..delivery
        }))
    }

    /// The link that a broker's frame names.
    fn linked(&mut self, handle: &Handle) -> Result<(Link, &mut LinkState)> {
        let link = *self.remote_handles.get(&handle.0).context(NotAmqp)?;
        Ok((link, self.links.get_mut(&link).context(NotAmqp)?))
    }
}

impl LinkState {
    fn count_delivery(&mut self) {
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.credit = self.credit.saturating_sub(1);
        self.credit_max = self.credit_max.saturating_sub(1);
    }

    /// The receiver sets the credit, and the sender the delivery count.
    fn note_flow(&mut self, flow: &Flow) {
        match (self.is_sender, flow.delivery_count, flow.link_credit) {
            (true, count, Some(credit)) => {
                let in_transit = self.delivery_count.wrapping_sub(count.unwrap_or(0));
                self.credit = credit.saturating_sub(in_transit);
            }
            (false, Some(count), _) => {
                let drained = count.wrapping_sub(self.delivery_count);
                self.credit = self.credit.saturating_sub(drained);
                self.credit_max = self.credit_max.saturating_sub(drained);
                self.delivery_count = count;
            }
            _ => {}
        }
    }
}

impl Refusal {
    pub(super) fn of(error: Option<Error>) -> Self {
        error.map_or_default(Self::from)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let condition = match serde_amqp::to_value(&error.condition) {
            Ok(Value::Symbol(symbol)) => symbol.0,
            _ => format!("{:?}", error.condition),
        };
        Self {
            condition,
            text: error.description.unwrap_or_default(),
        }
    }
}
