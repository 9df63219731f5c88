//! One connection: the greeting, the NULL or PLAIN handshake (RFC 23 and 24), then messages.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use quorate_node::Broker;
use quorate_node::access::LOGIN_BYTES_MAX;
use quorate_node::config::BODY_BYTES_MAX;
use quorate_node::pubsub::{Amount, Kind, Message, PubSub};
use quorate_node::socket::{Buffered, LOGIN_WITHIN, Socket, Step};

use tokio::time::Instant;

use crate::Peers;
use crate::frame::{self, Frame};

/// The signature and the major version. The rest follows when the peer has named its mechanism.
const GREETING_START: &[u8; 11] = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03";
const GREETING_BYTES: usize = 64;
const MECHANISM: std::ops::Range<usize> = 12..32;
const MESSAGE_BYTES_MAX: usize = BODY_BYTES_MAX + 64 * 1024;
const PARTS_MAX: usize = 1024;

/// Why a connection ends; None if the peer has closed it.
struct End(Option<String>);

struct Connection {
    socket: Buffered,
    handle: PubSub,
    peers: Peers,
    /// The message that is arriving.
    parts: Vec<Bytes>,
    /// A socket may subscribe to a prefix several times, and has to cancel it as often.
    prefixes: BTreeMap<Bytes, usize>,
    /// How long the peer may stay silent, by its last PING, and when that ends.
    ttl: Option<(Duration, Instant)>,
}

pub(crate) async fn serve(broker: Broker, socket: Socket, peers: Peers) {
    let address = socket.control().origin().address;
    let mut socket = Buffered::new(socket);
    let opened = tokio::time::timeout(LOGIN_WITHIN, Box::pin(handshake(&mut socket, peers, &broker))).await;
    let End(why) = match opened.unwrap_or_else(|_| Err("the handshake took too long".into())) {
        Ok(handle) => {
            let mut connection = Connection {
                socket,
                handle,
                peers,
                parts: Vec::new(),
                prefixes: BTreeMap::new(),
                ttl: None,
            };
            let Err(end) = Box::pin(connection.run()).await;
            socket = connection.socket;
            end
        }
        Err(end) => end,
    };
    if let Some(why) = why {
        // A ZeroMQ socket reconnects and tells its program nothing, so this line is all that a person sees.
        tracing::warn!(client = %address, reason = ?why, "closing a ZeroMQ connection");
    }
    socket.close().await;
}

async fn handshake(socket: &mut Buffered, peers: Peers, broker: &Broker) -> Result<PubSub, End> {
    let is_plain = greet(socket).await?;
    let password = if is_plain {
        let mut hello = command(socket, "HELLO").await?;
        Some(
            frame::short(&mut hello)
                .zip(frame::short(&mut hello))
                .ok_or("HELLO is malformed")?,
        )
    } else {
        None
    };
    let login = async {
        let password = password
            .as_ref()
            .map(|(user, password)| (&user[..], &password[..]));
        let (broker, vhost) = broker.login_to_vhost(password).await?;
        PubSub::open(&broker, vhost).await
    };
    let handle = login.await.inspect_err(|error| {
        // After an ERROR, libzmq never connects again. The status is that of RFC 27, which it reports to a socket's monitor.
        if !error.reason().class().is_passing() {
            frame::put_command(&mut socket.output, "ERROR", b"\x03400");
        }
    })?;
    if is_plain {
        frame::put_command(&mut socket.output, "WELCOME", b"");
    }
    let metadata = command(socket, if is_plain { "INITIATE" } else { "READY" }).await?;
    let (own, other) = match peers {
        Peers::Publishers => ("SUB", "PUB"),
        Peers::Subscribers => ("PUB", "SUB"),
    };
    if !frame::property(metadata, "Socket-Type").is_some_and(|kind| kind.ends_with(other.as_bytes())) {
        return Err(
            "PUB sockets connect to --zmq-in-port and SUB sockets to --zmq-out-port; no other type is served"
                .into(),
        );
    }
    frame::put_command(
        &mut socket.output,
        "READY",
        &[b"\x0bSocket-Type\0\0\0\x03", own.as_bytes()].concat(),
    );
    if peers == Peers::Publishers {
        // A subscription to everything.
        frame::put_message(&mut socket.output, &[[1]]);
    }
    Ok(handle)
}

/// True: the peer asks for PLAIN.
async fn greet(socket: &mut Buffered) -> Result<bool, End> {
    socket.output.extend(GREETING_START);
    loop {
        if socket.input.first().is_some_and(|first| *first != 0xff)
            || socket.input.get(10).is_some_and(|major| *major < 3)
        {
            return Err("the peer does not speak ZMTP 3".into());
        }
        if socket.input.len() >= GREETING_BYTES {
            break;
        }
        step(socket).await?;
    }
    let is_plain = socket.input[MECHANISM].starts_with(b"PLAIN\0");
    let is_known = is_plain || socket.input[MECHANISM].starts_with(b"NULL\0");
    socket.input.advance(GREETING_BYTES);
    let mut greeting = [0; GREETING_BYTES];
    greeting[MECHANISM][..5].copy_from_slice(if is_plain { b"PLAIN" } else { b"NULL\0" });
    greeting[MECHANISM.end] = is_plain.into();
    socket.output.extend(&greeting[GREETING_START.len()..]);
    is_known
        .then_some(is_plain)
        .ok_or_else(|| "the mechanisms are NULL and PLAIN".into())
}

/// The data of the next frame, which has to be this command.
async fn command(socket: &mut Buffered, expected: &str) -> Result<Bytes, End> {
    loop {
        match frame::take(&mut socket.input, LOGIN_BYTES_MAX)? {
            Some(Frame::Command { name, data }) if name == expected => return Ok(data),
            Some(_) => return Err(format!("expected the command {expected}").into()),
            None => step(socket).await?,
        }
    }
}

async fn step(socket: &mut Buffered) -> Result<(), End> {
    match socket.step(true).await {
        Step::Closed => Err(End(socket.control().closed().map(ToString::to_string))),
        Step::Read | Step::Wrote => Ok(()),
    }
}

impl Connection {
    async fn run(&mut self) -> Result<std::convert::Infallible, End> {
        let mut availability = self.handle.availability();
        loop {
            while !self.socket.is_output_full()
                && let Some(frame) =
                    frame::take(&mut self.socket.input, MESSAGE_BYTES_MAX - self.socket.retained)?
            {
                self.on_frame(frame).await?;
                self.ttl = self.ttl.map(|(ttl, _)| (ttl, Instant::now() + ttl));
            }
            if let Some(why) = self.handle.closed() {
                return Err(why.into());
            }
            for delivery in self.handle.take(if self.socket.can_deliver() {
                Amount::Batch
            } else {
                Amount::Nothing
            })? {
                frame::put_message(&mut self.socket.output, &delivery.message.frames);
            }
            tokio::select! {
                () = self.handle.wait(self.socket.can_deliver()) => {}
                _ = availability.changed() => {}
                Some(()) = async { tokio::time::sleep_until(self.ttl?.1).await; Some(()) } => {
                    return Err("the peer was silent for the TTL of its last PING".into());
                }
                stepped = step(&mut self.socket) => stepped?,
            }
        }
    }

    async fn on_frame(&mut self, frame: Frame) -> Result<(), End> {
        match (frame, self.peers) {
            (Frame::Command { name, data }, peers) => match (&name[..], peers) {
                (b"PING", _) => self.on_ping(&data),
                (b"SUBSCRIBE", Peers::Subscribers) => self.subscribe(data)?,
                (b"CANCEL", Peers::Subscribers) => self.cancel(&data),
                _ => {}
            },
            (Frame::Part { body, .. }, Peers::Subscribers) => match body.first() {
                Some(1) => self.subscribe(body.slice(1..))?,
                Some(0) => self.cancel(&body[1..]),
                _ => {}
            },
            (Frame::Part { .. }, Peers::Publishers) if self.parts.len() == PARTS_MAX => {
                return Err(format!("a message has at most {PARTS_MAX} parts").into());
            }
            (Frame::Part { body, is_last }, Peers::Publishers) => {
                self.socket.retained += body.len();
                self.parts.push(body);
                if is_last {
                    let bytes = std::mem::take(&mut self.socket.retained);
                    let _copy = self.socket.reserve_copy(bytes).await;
                    let frames = std::mem::take(&mut self.parts);
                    self.socket
                        .during(self.handle.publish(Message {
                            frames,
                            is_sharded: false,
                        }))
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// RFC 37: a TTL in tenths of a second, and a context to send back.
    fn on_ping(&mut self, data: &[u8]) {
        let (tenths, context) = data.split_first_chunk().unwrap_or((&[0; 2], &[]));
        let ttl = Duration::from_millis(100) * u16::from_be_bytes(*tenths).into();
        self.ttl = (!ttl.is_zero()).then(|| (ttl, Instant::now() + ttl));
        frame::put_command(&mut self.socket.output, "PONG", &context[..context.len().min(16)]);
    }

    fn subscribe(&mut self, prefix: Bytes) -> Result<(), End> {
        self.handle.subscribe(Kind::Prefix, &prefix)?;
        // A slice would keep its whole read buffer.
        *self.prefixes.entry(Bytes::copy_from_slice(&prefix)).or_default() += 1;
        Ok(())
    }

    fn cancel(&mut self, prefix: &[u8]) {
        match self.prefixes.get_mut(prefix) {
            Some(count @ 2..) => *count -= 1,
            _ => {
                self.prefixes.remove(prefix);
                self.handle.unsubscribe(Kind::Prefix, prefix);
            }
        }
    }
}

impl<E: Display> From<E> for End {
    fn from(why: E) -> Self {
        Self(Some(why.to_string()))
    }
}
