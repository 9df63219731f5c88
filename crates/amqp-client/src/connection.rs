//! The connection: its handshake, and its frames.

use std::convert::Infallible;
use std::time::Duration;

use amq_protocol::frame::{AMQPFrame, ProtocolVersion, WriteContext, gen_frame};
use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::connection::{self, AMQPMethod as Control};
use amq_protocol::protocol::constants::{FRAME_BODY, FRAME_END, FRAME_HEADER, FRAME_HEARTBEAT, FRAME_METHOD};
use amq_protocol::protocol::{AMQPClass, channel, parse_class};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_tls::Connector;
use tokio::time::timeout;

use crate::socket::Socket;
use crate::{Delivery, Stream, Url, dial};

/// The longest wait for a connection, and for the reply to a method.
pub const REPLY_WITHIN: Duration = Duration::from_secs(30);

/// The `product` in the properties of a connection.
pub const PRODUCT: &str = "quorate";

const FRAME_BYTES_MAX: usize = 128 << 10;
/// A content header is one frame, which RabbitMQ sends even if it exceeds the negotiated size.
const RECEIVED_FRAME_BYTES_MAX: usize = 64 << 20;
/// A frame's type, channel and size.
const HEAD_BYTES: usize = 7;
/// The class and the weight of a content header.
const BASIC_CONTENT: [u8; 4] = [0, 60, 0, 0];
/// Properties with only `delivery_mode` 2.
const PERSISTENT: &[u8] = &[0x10, 0, 2];
const HEARTBEAT: &[u8] = &[FRAME_HEARTBEAT, 0, 0, 0, 0, 0, 0, FRAME_END];
const NOT_AMQP: &str = "the answer is not AMQP 0-9-1";

/// What a URL does not say.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// None = plain text.
    pub tls: Option<Connector>,
    /// The timeout after which the broker closes a silent connection. Zero = none.
    pub heartbeat_seconds: u16,
    /// The broker may send `connection.blocked`.
    pub understands_blocked: bool,
    /// Unless this is empty, the login is sent only to a broker whose `cluster_name` begins with one of these.
    pub cluster_names: Vec<String>,
}

/// A logged-in connection whose channel 1 is open. It does IO only while one of its methods is awaited.
pub struct Connection {
    socket: Socket,
    /// Of the frames that it sends.
    channel: u16,
    /// The channel of the last frame that was taken.
    received_on: u16,
    frame_bytes_max: usize,
    /// A delivery whose body is incomplete, with the size of the body once its header has arrived.
    incoming: Option<(Delivery, Option<u64>, Vec<u8>)>,
}

/// What a broker has sent.
#[derive(Debug)]
pub enum Received {
    /// A message, for a consumer or for `basic.get`.
    Delivery(Delivery),
    /// Any other method, without its content.
    Method(AMQPClass),
}

/// The broker has closed the channel or the connection.
#[derive(Debug, thiserror::Error)]
#[error("the broker says {text:?}")]
pub struct Closed {
    /// The reply code.
    pub code: u16,
    /// The reply text.
    pub text: String,
}

/// The broker has cancelled a consumer.
#[derive(Debug, thiserror::Error)]
#[error("the broker cancelled the consumer")]
pub struct Cancelled;

impl Connection {
    /// Connects in plain text, without heartbeats.
    pub async fn open(url: &Url) -> Result<Self> {
        Self::open_with(url, &Options::default()).await
    }

    /// Connects, logs in and opens the channel.
    pub async fn open_with(url: &Url, options: &Options) -> Result<Self> {
        let open =
            async { Self::open_on(dial(&url.address(), options.tls.as_ref()).await?, url, options).await };
        let opened = timeout(REPLY_WITHIN, Box::pin(open)).await;
        let opened = opened.unwrap_or_else(|_| Err(anyhow!("it does not answer")));
        opened.with_context(|| format!("open an AMQP connection to {}", url.address()))
    }

    /// Logs in on a connected socket, and opens the channel.
    pub async fn open_on(socket: Box<dyn Stream>, url: &Url, options: &Options) -> Result<Self> {
        let mut this = Self {
            socket: Socket::new(socket),
            channel: 1,
            received_on: 0,
            frame_bytes_max: FRAME_BYTES_MAX,
            incoming: None,
        };
        this.put(&AMQPFrame::ProtocolHeader(ProtocolVersion::amqp_0_9_1()));
        let greeting = this.reply().await;
        let greeting = greeting.context("no AMQP greeting came: check the port, and that the broker runs")?;
        if let [expected, ..] = &options.cluster_names[..] {
            let name = cluster_name(&greeting).unwrap_or_default();
            let is_expected = options
                .cluster_names
                .iter()
                .any(|prefix| name.starts_with(prefix));
            ensure!(
                is_expected,
                "it belongs to the cluster {name:?}, not to {expected:?}"
            );
        }
        let login = &url.0.authority.userinfo;
        let start = Control::StartOk(connection::StartOk {
            client_properties: client_properties(options),
            mechanism: "PLAIN".into(),
            response: format!("\0{}\0{}", login.username, login.password).into(),
            locale: "en_US".into(),
        });
        let reply = this.call(AMQPClass::Connection(start)).await;
        let AMQPClass::Connection(Control::Tune(tune)) = reply.context("log in")? else {
            bail!("the broker does not accept a login with a password");
        };
        if (4096..FRAME_BYTES_MAX).contains(&(tune.frame_max as usize)) {
            this.frame_bytes_max = tune.frame_max as usize;
        }
        this.send(AMQPClass::Connection(Control::TuneOk(connection::TuneOk {
            channel_max: tune.channel_max,
            frame_max: this.frame_bytes_max.try_into()?,
            heartbeat: options.heartbeat_seconds,
        })));
        let silence_max = Duration::from_secs(options.heartbeat_seconds.into());
        this.socket.start_heartbeats(silence_max, HEARTBEAT);
        let virtual_host = ShortString::try_new(url.0.vhost.as_str())?;
        this.call(AMQPClass::Connection(Control::Open(connection::Open {
            virtual_host,
        })))
        .await?;
        this.call(AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})))
            .await?;
        Ok(this)
    }

    /// Sends on this channel from now on. What arrives is not told apart by its channel, so the frames of two messages must not mix.
    pub fn on_channel(&mut self, channel: u16) -> &mut Self {
        self.channel = channel;
        self
    }

    /// Adds a method to the output.
    pub fn send(&mut self, method: AMQPClass) {
        let is_control = matches!(method, AMQPClass::Connection(_));
        self.put(&AMQPFrame::Method(
            if is_control { 0 } else { self.channel },
            method,
        ));
    }

    /// Adds a persistent message to the output.
    pub fn publish(&mut self, publish: basic::Publish, body: &[u8]) {
        self.publish_with(publish, PERSISTENT, body);
    }

    /// Adds a message with these encoded properties to the output.
    pub fn publish_with(&mut self, publish: basic::Publish, properties: &[u8], body: &[u8]) {
        self.send(AMQPClass::Basic(Basic::Publish(publish)));
        let size = (body.len() as u64).to_be_bytes();
        self.put_parts(FRAME_HEADER, &[&BASIC_CONTENT, &size, properties]);
        for part in body.chunks(self.frame_bytes_max - HEAD_BYTES - 1) {
            self.put_parts(FRAME_BODY, &[part]);
        }
    }

    fn put(&mut self, frame: &AMQPFrame) {
        let written = gen_frame(frame)(WriteContext::from(std::mem::take(&mut self.socket.output)));
        self.socket.output = written.expect("memory takes all that is written").write;
    }

    fn put_parts(&mut self, kind: u8, payload: &[&[u8]]) {
        self.socket.output.put_u8(kind);
        self.socket.output.put_u16(self.channel);
        self.socket
            .output
            .put_u32(payload.iter().map(|part| part.len() as u32).sum());
        payload.iter().for_each(|part| self.socket.output.put_slice(part));
        self.socket.output.put_u8(FRAME_END);
    }

    /// Sends a method, and returns the next one that arrives.
    pub async fn call(&mut self, method: AMQPClass) -> Result<AMQPClass> {
        self.send(method);
        let reply = timeout(REPLY_WITHIN, self.reply()).await;
        reply.context("the broker does not answer")?
    }

    /// The next method that arrives. Deliveries are dropped. Cancel safe.
    pub async fn reply(&mut self) -> Result<AMQPClass> {
        loop {
            match self.take()? {
                Some(Received::Method(method)) => return Ok(method),
                Some(Received::Delivery(_)) => {}
                None => self.exchange().await?,
            }
        }
    }

    /// Writes the output and closes the connection. A failure is ignored, because nothing depends on it.
    pub async fn close(mut self) {
        let close = Control::Close(connection::Close {
            reply_code: 200,
            ..connection::Close::default()
        });
        let _ = self.call(AMQPClass::Connection(close)).await;
    }

    /// Writes output until some input has been read. Cancel safe.
    pub async fn exchange(&mut self) -> Result<()> {
        self.socket.exchange().await
    }

    /// Writes output and heartbeats for as long as it is awaited. It reads nothing, and leaves a failure to the next read.
    pub async fn keep_alive(&mut self) -> Infallible {
        self.socket.keep_alive().await
    }

    /// The next method or delivery that has been read. A [close](Closed) or a cancel by the broker is an error.
    pub fn take(&mut self) -> Result<Option<Received>> {
        while let Some((kind, payload)) = self.take_frame()? {
            match (kind, &mut self.incoming) {
                (FRAME_METHOD, incoming) => match Delivery::of_method(&payload) {
                    Some(delivery) => *incoming = Some((delivery, None, Vec::new())),
                    None => return parse_method(&payload).map(|method| Some(Received::Method(method))),
                },
                (FRAME_HEADER, Some((delivery, size, _))) => {
                    let mut rest = payload.get(BASIC_CONTENT.len()..).context(NOT_AMQP)?;
                    *size = Some(rest.try_get_u64().context(NOT_AMQP)?);
                    delivery.properties = payload.slice_ref(rest);
                }
                (FRAME_BODY, Some((_, _, body))) => body.extend_from_slice(&payload),
                _ => {}
            }
            let complete = self
                .incoming
                .take_if(|(_, size, body)| *size == Some(body.len() as u64));
            if let Some((delivery, _, body)) = complete {
                let body = body.into();
                return Ok(Some(Received::Delivery(Delivery { body, ..delivery })));
            }
        }
        Ok(None)
    }

    /// The channel of what [`take`](Self::take) has just returned, or 0 for the connection.
    #[must_use]
    pub fn received_on(&self) -> u16 {
        self.received_on
    }

    /// The type and the payload of the next frame.
    fn take_frame(&mut self) -> Result<Option<(u8, Bytes)>> {
        let Some(&[kind, high, low, ref size @ ..]) = self.socket.input.first_chunk::<HEAD_BYTES>() else {
            return Ok(None);
        };
        let size = u32::from_be_bytes(*size) as usize;
        let is_known = matches!(kind, FRAME_METHOD | FRAME_HEADER | FRAME_BODY | FRAME_HEARTBEAT);
        ensure!(is_known && size <= RECEIVED_FRAME_BYTES_MAX, NOT_AMQP);
        let Some(&end) = self.socket.input.get(HEAD_BYTES + size) else {
            return Ok(None);
        };
        ensure!(end == FRAME_END, NOT_AMQP);
        self.received_on = u16::from_be_bytes([high, low]);
        let frame = self.socket.input.split_to(HEAD_BYTES + size + 1).freeze();
        Ok(Some((kind, frame.slice(HEAD_BYTES..HEAD_BYTES + size))))
    }
}

fn parse_method(payload: &[u8]) -> Result<AMQPClass> {
    match parse_class(payload).map_err(|_| anyhow!(NOT_AMQP))?.1 {
        AMQPClass::Connection(Control::Close(connection::Close {
            reply_code,
            reply_text,
            ..
        }))
        | AMQPClass::Channel(channel::AMQPMethod::Close(channel::Close {
            reply_code,
            reply_text,
            ..
        })) => Err(anyhow!(Closed {
            code: reply_code,
            text: reply_text.to_string(),
        })),
        AMQPClass::Basic(Basic::Cancel(_)) => Err(anyhow!(Cancelled)),
        method => Ok(method),
    }
}

fn cluster_name(greeting: &AMQPClass) -> Option<String> {
    let AMQPClass::Connection(Control::Start(start)) = greeting else {
        return None;
    };
    let name = start.server_properties.inner().get("cluster_name")?;
    Some(name.as_long_string()?.to_string())
}

/// Without these capabilities, a broker gives no reason for a refused login and does not cancel a consumer.
fn client_properties(options: &Options) -> FieldTable {
    let (mut capabilities, mut properties) = (FieldTable::default(), FieldTable::default());
    for name in ["authentication_failure_close", "consumer_cancel_notify"] {
        capabilities.insert(name.into(), AMQPValue::Boolean(true));
    }
    capabilities.insert(
        "connection.blocked".into(),
        AMQPValue::Boolean(options.understands_blocked),
    );
    properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities));
    properties.insert("product".into(), AMQPValue::LongString(PRODUCT.into()));
    properties
}
