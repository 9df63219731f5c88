//! An AMQP connection whose channels are used concurrently. It records its own life and every delivery that reaches it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU16, Ordering};

use amq_protocol::frame::WriteContext;
use amq_protocol::protocol::basic::{self, AMQPMethod as Basic, AMQPProperties, gen_properties};
use amq_protocol::protocol::{AMQPClass, channel, connection};
use amq_protocol::types::{AMQPValue, FieldTable};
use jepsen_lite_core::body;
use jepsen_lite_core::history::{Act, Delivery, MessageId, Outcome, Publish, SettleKind};
use quorate_amqp_client::{Cancelled, Closed, Connection, Options, Received, Stream, Url};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{CALL_LIMIT, PAUSE, operation};
use crate::participant::Participant;
use crate::protocol::Settlement;

/// The header that repeats a message's routing key, for headers exchanges.
pub(super) const KEY_HEADER: &str = "key";

/// Long enough for a connection to outlast a pause of its node. A heartbeat also finds a node that has lost power.
pub(super) const HEARTBEAT_SECONDS: u16 = 10;

/// A connection. Dropping it breaks the connection, once its channels are dropped too.
pub(super) struct Link {
    pub(super) number: u32,
    requests: UnboundedSender<Request>,
    last_channel: AtomicU16,
    task: JoinHandle<()>,
}

/// An open channel.
pub(super) struct Channel {
    number: u16,
    requests: UnboundedSender<Request>,
    events: UnboundedReceiver<Result<Event, Failure>>,
    /// What has arrived while a call waited for its reply.
    early: VecDeque<Event>,
}

/// What arrives on a channel.
#[derive(Debug)]
pub(super) enum Event {
    Method(AMQPClass),
    /// The end of a call over AMQP 1.0.
    Reply,
    /// A message, with its delivery tag and the token that it has in the history.
    Delivery(u64, String),
    /// The broker has cancelled the channel's consumer.
    Cancelled,
}

/// Why a channel cannot go on.
#[derive(Debug)]
pub(super) enum Failure {
    /// The broker has closed it.
    Closed(Closed),
    /// Its connection has ended, or a reply has not come in time.
    Disconnected,
}

/// The queue from which a channel gets its messages, and how.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) queue: String,
    pub(super) is_acked_automatically: bool,
    pub(super) has_timeout: bool,
}

/// What a channel asks of the task that owns the socket.
pub(super) enum Request {
    Open(u16, UnboundedSender<Result<Event, Failure>>),
    SetSource(u16, Source),
    Send(u16, AMQPClass),
    Publish(u16, Box<Publish>),
    Break,
}

/// The task that owns the socket.
struct Driver {
    connection: Connection,
    channels: Channels,
}

/// A connection's channels, as its task knows them in either version of AMQP.
pub(super) struct Channels {
    me: Participant,
    /// The connection's.
    number: u32,
    pub(super) events: BTreeMap<u16, UnboundedSender<Result<Event, Failure>>>,
    pub(super) sources: BTreeMap<u16, Source>,
    /// The channels whose close the client has sent. Channel 0 stands for the connection.
    pub(super) closed: BTreeSet<u16>,
}

/// Opens a connection to a node, counted around, that is not recorded. After a failure it pauses, and returns None.
pub(super) async fn connect(me: &Participant, node: usize) -> Option<Connection> {
    let options = Options {
        heartbeat_seconds: HEARTBEAT_SECONDS,
        understands_blocked: true,
        ..Options::default()
    };
    let log_in = |socket, url| async move { Connection::open_on(socket, &url, &options).await };
    connect_with(me, node, log_in).await
}

/// The same for either version of AMQP.
pub(super) async fn connect_with<T, F: Future<Output = anyhow::Result<T>>>(
    me: &Participant,
    node: usize,
    log_in: impl FnOnce(Box<dyn Stream>, Url) -> F,
) -> Option<T> {
    let endpoints = me.access().amqp_endpoints();
    let node = node % endpoints.len();
    let open = async {
        let url: Url = endpoints[node].parse().expect("an endpoint is a host and a port");
        let socket = Box::new(me.access().dial(&endpoints[node]).await?);
        log_in(socket, url).await
    };
    let Ok(Ok(connection)) = timeout(CALL_LIMIT, Box::pin(open)).await else {
        sleep(PAUSE).await;
        return None;
    };
    Some(connection)
}

impl Link {
    /// Connects to a node, counted around. After a failure it pauses, and returns None.
    pub(super) async fn open(me: &Participant, node: usize) -> Option<Self> {
        let connection = connect(me, node).await?;
        let run = |channels, requests| Driver { connection, channels }.run(requests);
        Some(Self::start(me, node, run))
    }

    /// Starts the task of an open connection. `run` returns how that has ended, as [`Act::Connect`] has it.
    pub(super) fn start<F: Future<Output = Outcome<()>> + Send + 'static>(
        me: &Participant,
        node: usize,
        run: impl FnOnce(Channels, UnboundedReceiver<Request>) -> F,
    ) -> Self {
        let node = node % me.access().amqp_endpoints().len();
        let number = u32::try_from(me.recorder().number()).expect("a run is short");
        let life = operation(me, "", Act::Connect { number, node });
        let (requests, received) = unbounded_channel();
        let channels = Channels {
            me: me.clone(),
            number,
            events: BTreeMap::new(),
            sources: BTreeMap::new(),
            closed: BTreeSet::new(),
        };
        let running = run(channels, received);
        Self {
            number,
            requests,
            // The client has opened the first one.
            last_channel: AtomicU16::new(1),
            task: tokio::spawn(async move { life.end(&running.await) }),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        !self.requests.is_closed()
    }

    pub(super) async fn channel(&self) -> Result<Channel, Failure> {
        let number = self.last_channel.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, events) = unbounded_channel();
        let mut channel = Channel {
            number,
            requests: self.requests.clone(),
            events,
            early: VecDeque::new(),
        };
        channel.request(Request::Open(number, sender));
        channel
            .call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})))
            .await?;
        Ok(channel)
    }

    /// Closes the connection in order, with whatever its channels hold.
    pub(super) async fn close(mut self) {
        let close = connection::AMQPMethod::Close(connection::Close::default());
        let is_sent = self
            .requests
            .send(Request::Send(0, AMQPClass::Connection(close)))
            .is_ok();
        if is_sent && timeout(CALL_LIMIT, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

impl Channel {
    pub(super) fn send(&self, method: AMQPClass) {
        self.request(Request::Send(self.number, method));
    }

    pub(super) fn publish(&self, message: &Publish) {
        self.request(Request::Publish(self.number, Box::new(message.clone())));
    }

    pub(super) fn set_source(&self, source: Source) {
        self.request(Request::SetSource(self.number, source));
    }

    /// If the connection has ended, the next wait for an event says so.
    fn request(&self, request: Request) {
        drop(self.requests.send(request));
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Event, Failure> {
        match self.early.pop_front() {
            Some(event) => Ok(event),
            None => self.events.recv().await.unwrap_or(Err(Failure::Disconnected)),
        }
    }

    /// Sends a method, and waits for its reply. The message of a `basic.get` is also left for [`next`](Self::next).
    pub(super) async fn call(&mut self, method: AMQPClass) -> Result<(), Failure> {
        let is_get = matches!(method, AMQPClass::Basic(Basic::Get(_)));
        self.send(method);
        let reply = async {
            loop {
                let event = self.events.recv().await.unwrap_or(Err(Failure::Disconnected))?;
                let is_message = matches!(event, Event::Delivery(..));
                match event {
                    Event::Method(AMQPClass::Basic(Basic::Ack(_) | Basic::Nack(_) | Basic::Return(_)))
                    | Event::Delivery(..)
                    | Event::Cancelled => self.early.push_back(event),
                    Event::Method(_) | Event::Reply => return Ok(()),
                }
                if is_get && is_message {
                    return Ok(());
                }
            }
        };
        timeout(CALL_LIMIT, reply)
            .await
            .unwrap_or_else(|_| Err(self.give_up()))
    }

    /// Breaks the connection, as a client does whose request has timed out.
    pub(super) fn give_up(&self) -> Failure {
        self.request(Request::Break);
        Failure::Disconnected
    }

    pub(super) async fn close(mut self) -> Result<(), Failure> {
        self.call(AMQPClass::Channel(channel::AMQPMethod::Close(
            channel::Close::default(),
        )))
        .await
    }
}

impl Failure {
    /// The outcome of the `tx.commit` that has failed like this.
    pub(super) fn of_commit(&self) -> Outcome<()> {
        match self {
            Self::Closed(closed) if !closed.text.contains("unknown") => {
                Outcome::Refused(Some(closed.text.clone()))
            }
            _ => Outcome::Unknown,
        }
    }
}

impl Driver {
    async fn run(mut self, mut requests: UnboundedReceiver<Request>) -> Outcome<()> {
        loop {
            tokio::select! {
                biased;
                request = requests.recv() => match request {
                    None | Some(Request::Break) => return Outcome::Unknown,
                    Some(Request::Open(number, events)) => drop(self.channels.events.insert(number, events)),
                    Some(Request::SetSource(number, source)) => drop(self.channels.sources.insert(number, source)),
                    Some(Request::Send(number, method)) => self.send(number, method),
                    Some(Request::Publish(number, message)) => self.publish(number, &message),
                },
                exchanged = self.connection.exchange() => if exchanged.is_err() {
                    return Outcome::Unknown;
                },
            }
            while let Some(taken) = self.connection.take().transpose() {
                if let Some(end) = self.pass_on(taken) {
                    return end;
                }
            }
        }
    }

    fn send(&mut self, channel: u16, method: AMQPClass) {
        if let AMQPClass::Connection(connection::AMQPMethod::Close(_))
        | AMQPClass::Channel(channel::AMQPMethod::Close(_)) = method
        {
            self.channels.closed.insert(channel);
        }
        self.connection.on_channel(channel).send(method);
    }

    /// Gives what has arrived to its channel. Returns the outcome of the connection if that has ended.
    fn pass_on(&mut self, taken: anyhow::Result<Received>) -> Option<Outcome<()>> {
        let number = self.connection.received_on();
        let event =
            match taken {
                Ok(Received::Method(AMQPClass::Connection(connection::AMQPMethod::CloseOk(_)))) => {
                    return Some(Outcome::Done(()));
                }
                Ok(Received::Method(method)) => Event::Method(method),
                Ok(Received::Delivery(delivery)) => self.channels.record(
                    number,
                    delivery.delivery_tag,
                    &delivery.body,
                    delivery.redelivered,
                ),
                Err(error) if error.is::<Cancelled>() => Event::Cancelled,
                Err(error) => {
                    let closed: Closed = error.downcast().expect("the broker sends valid frames");
                    if number == 0 {
                        return Some(Outcome::Refused(Some(closed.text)));
                    }
                    self.connection.on_channel(number).send(AMQPClass::Channel(
                        channel::AMQPMethod::CloseOk(channel::CloseOk {}),
                    ));
                    self.channels.fail(number, closed);
                    return None;
                }
            };
        self.channels.pass_on(number, event);
        None
    }

    fn publish(&mut self, channel: u16, message: &Publish) {
        let mut properties = AMQPProperties::default()
            .with_headers(headers(message))
            .with_priority(message.priority.try_into().expect("a priority is below 10"));
        if let Some(ms) = message.ttl_ms {
            properties = properties.with_expiration(ms.to_string().into());
        }
        let properties = gen_properties(&properties)(WriteContext::from(Vec::new()))
            .expect("memory takes all that is written")
            .write;
        let method = basic::Publish {
            exchange: message.queue.as_str().into(),
            routing_key: message.routing_keys[0].as_str().into(),
            mandatory: message.key.is_multiple_of(2),
            immediate: false,
        };
        self.connection
            .on_channel(channel)
            .publish_with(method, &properties, &body::of(message.key));
    }
}

impl Channels {
    pub(super) fn pass_on(&self, channel: u16, event: Event) {
        if let Some(events) = self.events.get(&channel) {
            // Its client may have stopped listening.
            drop(events.send(Ok(event)));
        }
    }

    pub(super) fn fail(&mut self, channel: u16, closed: Closed) {
        if let Some(events) = self.events.remove(&channel) {
            drop(events.send(Err(Failure::Closed(closed))));
        }
    }

    pub(super) fn record(&self, channel: u16, tag: u64, body: &[u8], redelivered: bool) -> Event {
        let source = &self.sources[&channel];
        let token = format!("c{}.{channel}.{tag}", self.number);
        let record = Delivery {
            queue: source.queue.clone(),
            message: MessageId::UNTOLD,
            key: body::key(body),
            token: token.clone(),
            redelivered,
            // The broker may also take back a delivery that crosses a close, because clients discard those.
            ends_by_time: source.has_timeout || self.closed.contains(&0) || self.closed.contains(&channel),
            stream: self.number,
            ..Delivery::default()
        };
        let recorder = self.me.recorder();
        recorder.received(self.me.process(), record);
        if source.is_acked_automatically {
            drop(
                recorder.ask([self
                    .me
                    .settle_record(&token, Settlement::of(SettleKind::Ack), None)]),
            );
        }
        Event::Delivery(tag, token)
    }
}

/// The headers of a message in AMQP 0-9-1.
pub(super) fn headers(message: &Publish) -> FieldTable {
    let (routing_key, further_keys) = message.routing_keys.split_first().expect("a route has a key");
    let text = |text: &String| AMQPValue::LongString(text.as_str().into());
    let further_keys = Vec::from_iter(further_keys.iter().map(text));
    let fields = [
        (KEY_HEADER, Some(text(routing_key))),
        (
            "CC",
            (!further_keys.is_empty()).then(|| AMQPValue::FieldArray(further_keys.into())),
        ),
        ("x-group", message.group.as_ref().map(text)),
        ("x-dedup-id", message.dedup_id.as_ref().map(text)),
        (
            "x-delay",
            message
                .delay_ms
                .map(|ms| AMQPValue::LongLongInt(ms.cast_signed())),
        ),
    ];
    let mut headers = FieldTable::default();
    for (name, value) in fields {
        if let Some(value) = value {
            headers.insert(name.into(), value);
        }
    }
    headers
}
