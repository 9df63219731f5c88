//! The frames of a WebSocket (RFC 6455): the upgrade, pings, fragmented output and close codes.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::extract::ws::WebSocketUpgrade;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use quorate_node::access::LOGIN_BYTES_MAX;
use quorate_node::listener::Task;
use quorate_node::memory::{Charge, Use};
use quorate_node::socket::Control;
use quorate_node::{BrokerError, Class};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::SEND_WITHIN;
use crate::input::JSON_BYTES_MAX;

/// A ping keeps proxies from closing an idle connection. A client that then stays silent has gone.
const PING_EVERY: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(25);
/// The library keeps a buffer as large as its largest frame, so a larger message is sent in fragments.
const FRAGMENT_BYTES: usize = 32 * 1024;
/// The least that a client's frame takes besides its payload.
const HEADER_BYTES: usize = 6;
/// The reason in a close frame has at most this many bytes.
const REASON_BYTES_MAX: usize = 123;
/// How long a close waits for the client to read the last frames.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// A valid request for a WebSocket.
pub(crate) struct Upgrade {
    upgraded: OnUpgrade,
    accept_key: String,
}

pub(crate) struct Frames {
    stream: WebSocketStream<TokioIo<Upgraded>>,
    socket: Arc<Control>,
    output: VecDeque<Message>,
    /// When the output last advanced, while some is not flushed.
    sending_since: Option<Instant>,
    heard_at: Instant,
    ping_at: Instant,
    /// The library's read buffer, which stays as large as the largest message.
    read_buffer: Charge,
}

/// Why a WebSocket ends.
pub(crate) enum End {
    /// In order, by either side.
    Closed(CloseCode, String),
    /// The client has violated the protocol or a limit, or has gone.
    Failed(CloseCode, String),
}

impl<S: Send + Sync> FromRequestParts<S> for Upgrade {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let upgraded = parts.extensions.get::<OnUpgrade>().cloned();
        let checked = WebSocketUpgrade::from_request_parts(parts, state).await;
        drop(checked.map_err(IntoResponse::into_response)?);
        let key = parts.headers.get(header::SEC_WEBSOCKET_KEY);
        let (upgraded, key) = upgraded
            .zip(key)
            .ok_or_else(|| StatusCode::BAD_REQUEST.into_response())?;
        Ok(Self {
            upgraded,
            accept_key: derive_accept_key(key.as_bytes()),
        })
    }
}

impl Upgrade {
    /// The response that switches the protocol. `serve` then runs as a task.
    pub(crate) fn accept(
        self,
        socket: Arc<Control>,
        serve: impl FnOnce(Frames) -> Task + Send + 'static,
    ) -> Response {
        let Self { upgraded, accept_key } = self;
        tokio::spawn(async move {
            if let Ok(io) = upgraded.await {
                serve(Frames::new(io, socket).await).await;
            }
        });
        let headers = [
            (header::CONNECTION, "upgrade"),
            (header::UPGRADE, "websocket"),
            (header::SEC_WEBSOCKET_ACCEPT, &accept_key),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

impl Frames {
    async fn new(io: Upgraded, socket: Arc<Control>) -> Self {
        socket.set_multiplexed(false);
        let config = WebSocketConfig::default()
            .read_buffer_size(16 * 1024)
            .write_buffer_size(0)
            .max_frame_size(Some(JSON_BYTES_MAX))
            .max_message_size(Some(JSON_BYTES_MAX));
        Self {
            stream: WebSocketStream::from_raw_socket(TokioIo::new(io), Role::Server, Some(config)).await,
            output: VecDeque::new(),
            sending_since: None,
            heard_at: Instant::now(),
            ping_at: Instant::now() + PING_EVERY,
            read_buffer: socket.account().charge(Use::Output, 0),
            socket,
        }
    }

    /// Whether output waits for the client. No request is read meanwhile.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending_since.is_some()
    }

    /// Queues a JSON message.
    pub(crate) fn send(&mut self, message: &impl serde::Serialize) {
        let text = Bytes::from(serde_json::to_vec(message).expect("its keys are strings"));
        let mut text = self
            .socket
            .account()
            .charge(Use::Output, text.len())
            .attached_to(text);
        let mut kind = Data::Text;
        while !text.is_empty() {
            let part = text.split_to(text.len().min(FRAGMENT_BYTES));
            let kind = OpCode::Data(std::mem::replace(&mut kind, Data::Continue));
            self.push(Message::Frame(Frame::message(part, kind, text.is_empty())));
        }
    }

    /// Writes the queued output, or else reads a frame. Returns the message if one is complete. Cancel-safe.
    pub(crate) async fn step(&mut self) -> Result<Option<Bytes>, End> {
        if let Some(since) = self.sending_since {
            let written = tokio::time::timeout_at(since + SEND_WITHIN, self.write()).await;
            let written =
                written.map_err(|_| End::Failed(CloseCode::Policy, "the client does not read".to_owned()))?;
            return written.map(|()| None).map_err(|error| self.end(&error));
        }
        let message = tokio::select! {
            biased;
            message = self.stream.next() => message.unwrap_or(Err(Error::ConnectionClosed)),
            () = tokio::time::sleep_until(self.heard_at + SILENCE_MAX) => {
                return Err(End::Failed(CloseCode::Policy, "the client answers no ping".to_owned()));
            }
            () = tokio::time::sleep_until(self.ping_at) => {
                self.ping_at = Instant::now() + PING_EVERY;
                self.push(Message::Ping(Bytes::new()));
                return Ok(None);
            }
        };
        self.heard_at = Instant::now();
        match message.map_err(|error| self.end(&error))? {
            Message::Close(_) => Err(End::Closed(CloseCode::Normal, String::new())),
            Message::Ping(data) | Message::Pong(data) => {
                self.socket.consume_input(data.len() + HEADER_BYTES);
                // The library answers a ping at the next flush.
                self.sending_since = Some(Instant::now());
                Ok(None)
            }
            message => {
                self.socket.consume_input(usize::MAX);
                self.read_buffer.set(self.read_buffer.bytes().max(message.len()));
                Ok(Some(message.into_data()))
            }
        }
    }

    /// Sends the rest of the output and a close frame. Then it discards input until the client closes, because a socket
    /// that is closed with unread input is reset, and the client may never see the frame.
    pub(crate) async fn close(
        mut self,
        (End::Closed(code, mut reason) | End::Failed(code, mut reason)): End,
    ) {
        while reason.len() > REASON_BYTES_MAX {
            reason.pop();
        }
        let reason = reason.into();
        self.push(Message::Close(Some(CloseFrame { code, reason })));
        let _ = tokio::time::timeout(CLOSE_WITHIN, async {
            // After a close by the client, the library refuses this frame and has queued its own.
            let _ = self.write().await;
            let _ = self.stream.flush().await;
            let (mut io, mut discarded) = (self.stream.into_inner(), vec![0; 16 * 1024]);
            io.shutdown().await?;
            loop {
                self.socket.consume_input(usize::MAX);
                if io.read(&mut discarded).await? == 0 {
                    return io::Result::Ok(());
                }
            }
        })
        .await;
    }

    fn push(&mut self, message: Message) {
        self.output.push_back(message);
        self.sending_since.get_or_insert_with(Instant::now);
    }

    /// Cancel-safe.
    async fn write(&mut self) -> Result<(), Error> {
        loop {
            let began_at = self.sending_since.unwrap_or_else(Instant::now);
            self.stream.flush().await?;
            // A ping waits behind the output, so a client that takes blocked output is alive.
            if began_at.elapsed() > PING_EVERY / 10 {
                self.heard_at = Instant::now();
            }
            self.sending_since = (!self.output.is_empty()).then(Instant::now);
            match self.output.pop_front() {
                Some(message) => self.stream.start_send_unpin(message)?,
                None => return Ok(()),
            }
        }
    }

    fn end(&self, error: &Error) -> End {
        let code = match (self.socket.closed(), error) {
            (Some(why @ (BrokerError::LoginRefused(_) | BrokerError::Busy(_))), _) => {
                let is_passing = why.reason().class() != Class::Unauthenticated;
                return End::Failed(
                    if is_passing {
                        CloseCode::Again
                    } else {
                        CloseCode::Policy
                    },
                    why.to_string(),
                );
            }
            (_, Error::Io(error)) if error.kind() == io::ErrorKind::QuotaExceeded => {
                return End::too_large_before_login();
            }
            (_, Error::Capacity(_)) => CloseCode::Size,
            (_, Error::Utf8(_)) => CloseCode::Invalid,
            (_, Error::Protocol(_)) => CloseCode::Protocol,
            _ => CloseCode::Error,
        };
        End::Failed(code, error.to_string())
    }
}

impl End {
    pub(crate) fn too_large_before_login() -> Self {
        Self::Failed(
            CloseCode::Size,
            format!("a message before the login has at most {LOGIN_BYTES_MAX} bytes"),
        )
    }
}
