//! The frames of a WebSocket (RFC 6455): the upgrade, fragments, pings and close codes.
//!
//! The library only parses and writes frame headers. Its own reader allocates a frame's announced length at once and keeps
//! its largest buffer, and the socket's memory account sees neither.

use std::io::Cursor;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::extract::ws::WebSocketUpgrade;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Buf as _, Bytes, BytesMut};
use hyper::upgrade::OnUpgrade;
use quorate_node::access::{LOGIN_BYTES_MAX, audit_oversized_login};
use quorate_node::listener::Task;
use quorate_node::socket::{Buffered, Step};
use quorate_node::{BrokerError, Class};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use crate::SEND_WITHIN;
use crate::input::JSON_BYTES_MAX;

/// A ping keeps proxies from closing an idle connection. A client that then stays silent has gone.
const PING_EVERY: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(25);
/// The payload of a control frame has at most this many bytes.
const CONTROL_BYTES_MAX: usize = 125;

/// A valid request for a WebSocket.
pub(crate) struct Upgrade {
    upgraded: OnUpgrade,
    accept_key: String,
}

pub(crate) struct Frames {
    socket: Buffered,
    /// The kind of a message whose last fragment is missing, and its payload so far.
    unfinished: Option<(Data, BytesMut)>,
    /// When the output last advanced, while some is not written.
    sending_since: Option<Instant>,
    heard_at: Instant,
    ping_at: Instant,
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
    pub(crate) fn accept(self, serve: impl FnOnce(Frames) -> Task + Send + 'static) -> Response {
        let Self { upgraded, accept_key } = self;
        quorate_node::panics::spawn(async move {
            if let Some(socket) = quorate_gateway_http::upgraded(upgraded).await {
                serve(Frames::new(socket)).await;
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
    fn new(socket: Buffered) -> Self {
        Self {
            socket,
            unfinished: None,
            sending_since: None,
            heard_at: Instant::now(),
            ping_at: Instant::now() + PING_EVERY,
        }
    }

    /// Whether output waits for the client. No request is read meanwhile.
    pub(crate) fn is_sending(&self) -> bool {
        self.sending_since.is_some()
    }

    /// Whether the output has room for another delivery.
    pub(crate) fn can_deliver(&self) -> bool {
        self.socket.can_deliver()
    }

    /// Queues a JSON message.
    pub(crate) fn send(&mut self, message: &impl serde::Serialize) {
        let text = serde_json::to_vec(message).expect("its keys are strings");
        self.push(OpCode::Data(Data::Text), &text);
    }

    /// Writes queued output, or else takes a frame or reads. Returns the message if one is complete. Cancel-safe.
    pub(crate) async fn step(&mut self, is_logged_in: bool) -> Result<Option<Bytes>, End> {
        if let Some(since) = self.sending_since {
            return self.write(since).await.map(|()| None);
        }
        // Buffered frames are taken without touching the runtime.
        tokio::task::coop::consume_budget().await;
        if let Some((header, payload)) = self.take_frame(is_logged_in)? {
            self.heard_at = Instant::now();
            return self.receive(&header, payload);
        }
        tokio::select! {
            biased;
            step = self.socket.step(true) => match step {
                Step::Closed => return Err(self.broken()),
                Step::Read => self.heard_at = Instant::now(),
                Step::Wrote => {}
            },
            () = sleep_until(self.heard_at + SILENCE_MAX) => return Err(failed(CloseCode::Policy, "the client answers no ping")),
            () = sleep_until(self.ping_at) => {
                self.ping_at = Instant::now() + PING_EVERY;
                self.push(OpCode::Control(Control::Ping), &[]);
            }
        }
        Ok(None)
    }

    /// The next message of a client that has logged in, if it is one frame that has already been read.
    pub(crate) fn take_buffered(&mut self) -> Result<Option<Bytes>, End> {
        const FINAL_TEXT_OR_BINARY: [u8; 2] = [0x81, 0x82];
        if !(self.socket.input.first()).is_some_and(|first| FINAL_TEXT_OR_BINARY.contains(first)) {
            return Ok(None);
        }
        match self.take_frame(true)? {
            Some((header, payload)) => self.receive(&header, payload),
            None => Ok(None),
        }
    }

    /// Awaits the answer to a request. The request then counts as waiting for the node, not for a slow client.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        self.socket.during(work).await
    }

    /// Sends the rest of the output and a close frame, and closes the socket.
    pub(crate) async fn close(
        mut self,
        (End::Closed(code, mut reason) | End::Failed(code, mut reason)): End,
    ) {
        let code = u16::from(code).to_be_bytes();
        while code.len() + reason.len() > CONTROL_BYTES_MAX {
            reason.pop();
        }
        self.push(
            OpCode::Control(Control::Close),
            &[&code, reason.as_bytes()].concat(),
        );
        self.unfinished = None;
        self.socket.close().await;
    }

    fn push(&mut self, opcode: OpCode, payload: &[u8]) {
        let header = FrameHeader {
            opcode,
            ..FrameHeader::default()
        };
        let written = header.format(payload.len() as u64, &mut self.socket.output);
        written.expect("a vector takes every write");
        self.socket.output.extend_from_slice(payload);
        self.sending_since.get_or_insert_with(Instant::now);
    }

    /// Cancel-safe.
    async fn write(&mut self, since: Instant) -> Result<(), End> {
        let written = timeout_at(since + SEND_WITHIN, self.socket.step(false)).await;
        written.map_err(|_| failed(CloseCode::Policy, "the client does not read"))?;
        if self.socket.is_write_closed() {
            return Err(self.broken());
        }
        // A ping waits behind the output, so a client that takes blocked output is alive.
        if since.elapsed() > PING_EVERY / 10 {
            self.heard_at = Instant::now();
        }
        self.sending_since = (!self.socket.output.is_empty()).then(Instant::now);
        Ok(())
    }

    /// The next frame of the input, unmasked. Its header is checked before its payload has arrived.
    fn take_frame(&mut self, is_logged_in: bool) -> Result<Option<(FrameHeader, BytesMut)>, End> {
        let mut cursor = Cursor::new(&self.socket.input);
        let parsed = FrameHeader::parse(&mut cursor).map_err(|error| failed(CloseCode::Protocol, error))?;
        let Some((header, bytes)) = parsed else {
            return Ok(None);
        };
        let (start, bytes) = (
            cursor.position() as usize,
            usize::try_from(bytes).unwrap_or(usize::MAX),
        );
        let (Some(mask), false) = (header.mask, header.rsv1 || header.rsv2 || header.rsv3) else {
            return Err(failed(
                CloseCode::Protocol,
                "a frame must be masked and have no reserved bit",
            ));
        };
        let (bytes_max, when) = match is_logged_in {
            true => (JSON_BYTES_MAX, ""),
            false => (LOGIN_BYTES_MAX, " before the login"),
        };
        match header.opcode {
            OpCode::Control(_) if !header.is_final || bytes > CONTROL_BYTES_MAX => {
                return Err(failed(
                    CloseCode::Protocol,
                    "a control frame is fragmented or too long",
                ));
            }
            OpCode::Data(kind) if (kind == Data::Continue) != self.unfinished.is_some() => {
                return Err(failed(CloseCode::Protocol, "a fragment is out of order"));
            }
            OpCode::Data(_) if bytes.saturating_add(self.socket.retained) > bytes_max => {
                if !is_logged_in {
                    audit_oversized_login(self.socket.control().origin());
                }
                return Err(failed(
                    CloseCode::Size,
                    format!("a message{when} has at most {bytes_max} bytes"),
                ));
            }
            _ if self.socket.input.len() - start < bytes => return Ok(None),
            _ => {}
        }
        self.socket.input.advance(start);
        let mut payload = self.socket.input.split_to(bytes);
        unmask(&mut payload, mask);
        Ok(Some((header, payload)))
    }

    /// Returns the message that a frame completes.
    fn receive(&mut self, header: &FrameHeader, payload: BytesMut) -> Result<Option<Bytes>, End> {
        let (kind, message) = match (header.opcode, &mut self.unfinished) {
            (OpCode::Control(Control::Close), _) => return Err(closed_by_client(&payload)),
            (OpCode::Control(control), _) => {
                if control == Control::Ping {
                    self.push(OpCode::Control(Control::Pong), &payload);
                }
                return Ok(None);
            }
            (OpCode::Data(kind), None) if header.is_final => (kind, payload),
            // A slice would keep the whole input buffer alive.
            (OpCode::Data(kind), None) => (kind, BytesMut::from(&payload[..])),
            (OpCode::Data(_), Some((kind, message))) => {
                message.extend_from_slice(&payload);
                (*kind, std::mem::take(message))
            }
        };
        if !header.is_final {
            self.socket.retained = message.len();
            self.unfinished = Some((kind, message));
            return Ok(None);
        }
        (self.socket.retained, self.unfinished) = (0, None);
        if kind == Data::Text {
            str::from_utf8(&message).map_err(|error| failed(CloseCode::Invalid, error))?;
        }
        Ok(Some(message.freeze()))
    }

    /// The socket has ended without a close frame.
    fn broken(&self) -> End {
        match self.socket.control().closed() {
            Some(why) if why.reason().class() == Class::Unauthenticated => failed(CloseCode::Policy, why),
            Some(why @ BrokerError::Busy(_)) => failed(CloseCode::Again, why),
            _ => failed(CloseCode::Protocol, "the connection ended without a close frame"),
        }
    }
}

fn failed(code: CloseCode, reason: impl std::fmt::Display) -> End {
    End::Failed(code, reason.to_string())
}

/// The answer to a close frame repeats its code and its reason.
fn closed_by_client(payload: &[u8]) -> End {
    let (code, reason) = match payload {
        [] => (CloseCode::Normal, &[][..]),
        [_] => return failed(CloseCode::Protocol, "a close code has two bytes"),
        [high, low, reason @ ..] => (u16::from_be_bytes([*high, *low]).into(), reason),
    };
    match str::from_utf8(reason) {
        Ok(reason) if code.is_allowed() => End::Closed(code, reason.to_owned()),
        Ok(_) => End::Closed(CloseCode::Protocol, "the close code is not allowed".to_owned()),
        Err(error) => failed(CloseCode::Invalid, error),
    }
}

fn unmask(payload: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = payload.as_chunks_mut();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    rest.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
}
