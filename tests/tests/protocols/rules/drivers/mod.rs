//! One small client for each protocol. Each can stop in the middle of a request, for which most write raw bytes.

mod amqp;
mod amqp1;
mod grpc;
mod plain;
mod web;

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tokio::io::BufReader;
use tokio::net::TcpSocket;

pub(super) use self::amqp::Amqp;
pub(super) use self::amqp1::Amqp1;
pub(super) use self::grpc::{GrpcCalls, GrpcStream};
pub(super) use self::plain::{Line, Redis, ZeroMq};
pub(super) use self::web::{Events, HttpCalls, WebSocket};
use crate::protocols::Socket;

/// A connection. A method that the node refuses fails with [`Refused`].
pub(super) trait Driver: Sized {
    /// The names of the ports for publishers and for consumers.
    const PORTS: [&str; 2];
    /// Bytes that keep a connection without a login busy: an opening, and a part that can be repeated.
    const NOISE: [&[u8]; 2];

    /// Connects to one of [`Self::PORTS`], and logs in unless each call does that.
    async fn open(caller: &Caller, port: &str) -> Result<Self>;

    /// Publishes one message, and waits until the node has accepted it.
    async fn publish(&mut self, caller: &Caller, body: Body) -> Result<()>;

    /// Subscribes, or leaves a lease call waiting. There is credit for several messages.
    async fn consume(&mut self, caller: &Caller) -> Result<()>;

    /// Waits for a delivery, and does not settle it.
    async fn receive(&mut self, caller: &Caller) -> Result<()>;

    /// Keeps the node from taking the client for vanished, without reading. The node may have closed the connection.
    async fn keep_alive(&mut self) {}

    /// Returns the response as text.
    async fn manage(_caller: &Caller, operation: Operation) -> Result<String> {
        bail!("the driver cannot {operation:?}")
    }

    async fn publisher(caller: &Caller, body: Body) -> Result<Self> {
        let mut connection = Self::open(caller, Self::PORTS[0]).await?;
        connection.publish(caller, body).await?;
        Ok(connection)
    }

    async fn consumer(caller: &Caller) -> Result<Self> {
        let mut connection = Self::open(caller, Self::PORTS[1]).await?;
        connection.consume(caller).await?;
        Ok(connection)
    }
}

/// A protocol without subscriptions. Its driver consumes by keeping a lease call waiting.
trait Leases {
    /// Starts a lease call, and does not read its response.
    async fn lease(&mut self, caller: &Caller, wait_ms: u64) -> Result<()>;

    /// Reads the response to the waiting call, and returns whether it has a delivery.
    async fn leased(&mut self) -> Result<bool>;

    /// Whether a delivery was read that [`Driver::receive`] has not reported yet.
    fn has_delivery(&mut self) -> &mut bool;

    async fn start_polling(&mut self, caller: &Caller) -> Result<()> {
        self.lease(caller, 0).await?;
        self.poll(caller).await
    }

    async fn poll_until_delivery(&mut self, caller: &Caller) -> Result<()> {
        while !std::mem::take(self.has_delivery()) {
            self.poll(caller).await?;
        }
        Ok(())
    }

    /// Reads the response to a lease, and starts the next.
    async fn poll(&mut self, caller: &Caller) -> Result<()> {
        *self.has_delivery() = self.leased().await?;
        self.lease(caller, 50_000).await
    }
}

pub(super) type Ports = BTreeMap<&'static str, u16>;

#[derive(Clone)]
pub(super) struct Caller {
    pub(super) ports: Ports,
    /// Also the name of its pub/sub channel.
    pub(super) user: String,
    /// A password or a token. Without one the caller is anonymous.
    pub(super) secret: Option<String>,
    pub(super) queue: String,
    /// For a protocol in which the client chooses them; 0 for none.
    pub(super) heartbeat_seconds: u8,
}

#[derive(Clone, Copy)]
pub(super) enum Body {
    Bytes(usize),
    /// Three quarters of 16 MB. The publish never completes.
    Unfinished,
}

/// A large body is sent in such parts.
static PART: [u8; 100_000] = [b'x'; 100_000];

/// On the caller's queue, or on the named exchanges.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Browse,
    Purge,
    Change,
    Delete,
    BindTo(&'static str),
    BindExchanges(&'static str, &'static str),
    ChangeExchange(&'static str),
    DeleteExchange(&'static str),
    ShowExchange(&'static str),
    ListExchanges,
}

/// A refusal as text that starts with a reason of docs/errors.md, or with [`RECONNECT`].
#[derive(Debug)]
pub(super) struct Refused(String);

/// The protocol cannot give a reason, and its client tries again.
const RECONNECT: &str = "RECONNECT";

/// Checks that a request was refused for this reason.
pub(super) fn refused<T>(outcome: Result<T>, reason: &str) -> Result<()> {
    let Err(error) = outcome else {
        bail!("expected {reason}, but it was served")
    };
    let is_temporary = ["NO_LEADER", "LIMIT_EXCEEDED"].contains(&reason);
    let is_right = |Refused(text): &Refused| text.starts_with(reason) || (is_temporary && text == RECONNECT);
    ensure!(
        error.downcast_ref().is_some_and(is_right),
        "expected {reason}, got {error:#}"
    );
    Ok(())
}

impl Caller {
    /// Small buffers keep hundreds of stalled sockets from using up the kernel's memory for TCP.
    pub(super) async fn connect(&self, port: &str) -> Result<Socket> {
        let socket = TcpSocket::new_v4()?;
        socket.set_send_buffer_size(200_000)?;
        socket.set_recv_buffer_size(200_000)?;
        let stream = socket.connect(([127, 0, 0, 1], self.ports[port]).into()).await?;
        stream.set_nodelay(true)?;
        Ok(Socket(BufReader::new(stream)))
    }

    pub(super) fn authorization(&self) -> Option<String> {
        let pair = format!("{}:{}", self.user, self.secret.as_ref()?);
        Some(format!("Basic {}", STANDARD.encode(pair)))
    }
}

impl Body {
    /// The announced and the sent bytes.
    fn sizes(self) -> (usize, usize) {
        match self {
            Self::Bytes(bytes) => (bytes, bytes),
            Self::Unfinished => (16_000_000, 12_000_000),
        }
    }

    fn len(self) -> usize {
        self.sizes().0
    }

    /// Sends the body in parts, each as `frame` encodes it.
    async fn send(self, socket: &mut Socket, frame: fn(&[u8]) -> Vec<u8>) -> Result<()> {
        let (announced, sent) = self.sizes();
        for start in (0..sent).step_by(PART.len()) {
            socket.send(frame(&PART[..PART.len().min(sent - start)])).await?;
        }
        if sent < announced {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn send_between(self, socket: &mut Socket, head: impl AsRef<[u8]>, tail: &str) -> Result<()> {
        socket.send(head).await?;
        self.send(socket, <[u8]>::to_vec).await?;
        socket.send(tail).await
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Refused {}

/// Reads a big-endian number.
async fn number(socket: &mut Socket, bytes: usize) -> Result<usize> {
    let bytes = socket.bytes(bytes).await?;
    Ok(bytes
        .iter()
        .fold(0, |number, byte| (number << 8) | usize::from(*byte)))
}
