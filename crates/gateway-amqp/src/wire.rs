//! The socket of one connection: its buffers, heartbeats, and `connection.blocked`.
//!
//! Frames are put into the output buffer without waiting, and [`Wire::step`] moves bytes. Whatever else the connection
//! waits for, it waits for within [`Wire::during`], so that output and heartbeats go on.

use std::net::SocketAddr;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, connection, exchange, queue, tx};
use bytes::BytesMut;
use quorate_node::connection::Availability;
use quorate_node::listener::Accepted;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::error::{Code, Fault, Result};
use crate::frame::{self, Frame, Payload};
use crate::table::short;

/// The largest frame during the handshake, and the least that a client may ask for.
pub(crate) const FRAME_MIN: u32 = 4096;
/// The largest frame that is offered.
pub(crate) const FRAME_MAX: u32 = 128 * 1024;
/// Nothing more is delivered while so much waits to be written.
const DELIVERY_BUFFER_BYTES: usize = 256 * 1024;
/// Nothing more is read while so much waits to be written: a client does not read its confirms and returns. It is above
/// the largest message, or a client that writes and reads in turn could wait for itself.
const OUTPUT_BYTES_MAX: usize = 32 << 20;
/// The read buffer of an idle connection, and of a busy one.
const READ_BYTES: (usize, usize) = (4 * 1024, 64 * 1024);
/// The timer ticks twice in a heartbeat interval, and a client may be silent for two intervals.
const SILENT_TICKS_MAX: u32 = 4;
/// How long a close waits for its last frames to be written and answered.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

pub(crate) struct Wire {
    pub(crate) address: SocketAddr,
    pub(crate) input: BytesMut,
    reader: ReadHalf<Accepted>,
    writer: WriteHalf<Accepted>,
    /// TLS may hold back what was written.
    needs_flush: bool,
    output: Vec<u8>,
    /// How much of the output is written.
    written: usize,
    /// Output is discarded. What the client sent before it went is still read.
    is_write_closed: bool,
    read_bytes: usize,
    frame_max: usize,
    heartbeat: Option<Interval>,
    silent_ticks: u32,
    has_written: bool,
    availability: Option<watch::Receiver<Availability>>,
    /// The client understands `connection.blocked`, and has published.
    reports_blocked: bool,
    is_reported_blocked: bool,
}

/// A method of any class.
pub(crate) trait Method {
    fn into_class(self) -> AMQPClass;
}

macro_rules! methods {
    ($($module:ident $class:ident),*) => {$(
        impl Method for $module::AMQPMethod {
            fn into_class(self) -> AMQPClass {
                AMQPClass::$class(self)
            }
        }
    )*};
}

methods!(access Access, basic Basic, channel Channel, confirm Confirm, connection Connection, exchange Exchange, queue Queue, tx Tx);

impl Wire {
    pub(crate) fn new(socket: Accepted, address: SocketAddr) -> Self {
        let (reader, writer) = tokio::io::split(socket);
        Self {
            address,
            input: BytesMut::new(),
            reader,
            writer,
            needs_flush: false,
            output: Vec::new(),
            written: 0,
            is_write_closed: false,
            read_bytes: READ_BYTES.0,
            frame_max: FRAME_MIN as usize,
            heartbeat: None,
            silent_ticks: 0,
            has_written: false,
            availability: None,
            reports_blocked: false,
            is_reported_blocked: false,
        }
    }

    /// Takes what was negotiated. A heartbeat of 0 seconds is none.
    pub(crate) fn tune(&mut self, frame_max: u32, heartbeat_seconds: u16) {
        self.frame_max = frame_max as usize;
        self.heartbeat = (heartbeat_seconds > 0).then(|| {
            let period = Duration::from_secs(heartbeat_seconds.into()) / 2;
            let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
    }

    pub(crate) fn follow(&mut self, availability: Option<watch::Receiver<Availability>>) {
        self.availability = availability;
    }

    pub(crate) fn send(&mut self, channel: u16, method: impl Method) {
        frame::put_method(&mut self.output, channel, &method.into_class());
    }

    pub(crate) fn send_content(
        &mut self,
        channel: u16,
        method: basic::AMQPMethod,
        properties: &[u8],
        body: &[u8],
    ) {
        self.send(channel, method);
        frame::put_content(&mut self.output, channel, properties, body, self.frame_max);
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        self.output.extend_from_slice(bytes);
    }

    pub(crate) fn can_deliver(&self) -> bool {
        !self.is_write_closed && self.output.len() < DELIVERY_BUFFER_BYTES
    }

    /// The next frame of those that were read.
    pub(crate) fn take_frame(&mut self) -> Result<Option<Frame>> {
        frame::take(&mut self.input, self.frame_max)
    }

    pub(crate) async fn next_frame(&mut self) -> Result<Frame> {
        loop {
            if let Some(frame) = self.take_frame()? {
                return Ok(frame);
            }
            self.step(true).await?;
        }
    }

    /// Waits for something else while output and heartbeats go on. Nothing is read meanwhile.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                stepped = self.step(false) => stepped?,
            }
        }
    }

    /// Waits until the connection may publish. `tell`: the client understands `connection.blocked`.
    pub(crate) async fn wait_until_open(&mut self, tell: bool) -> Result<()> {
        self.reports_blocked = tell;
        while self.check_availability()? {
            self.step(false).await?;
        }
        Ok(())
    }

    /// Does one thing that is possible: writes, reads, keeps the heartbeat, or notices a change of availability. Cancel-safe.
    pub(crate) async fn step(&mut self, may_read: bool) -> Result<()> {
        let may_read = may_read && self.output.len() < OUTPUT_BYTES_MAX;
        if may_read && self.input.capacity() - self.input.len() < READ_BYTES.0 {
            self.input.reserve(self.read_bytes);
        }
        let (heartbeat, availability) = (&mut self.heartbeat, &mut self.availability);
        let write = async {
            match &self.output[self.written..] {
                [] => self.writer.flush().await.map(|()| None),
                unwritten => self.writer.write(unwritten).await.map(Some),
            }
        };
        tokio::select! {
            written = write, if !self.output.is_empty() || self.needs_flush => match written {
                Ok(None) => self.needs_flush = false,
                written => self.wrote(written.ok().flatten()),
            },
            read = self.reader.read_buf(&mut self.input), if may_read => match read {
                Ok(0) | Err(_) => return Err(Fault::Broken("the socket was closed")),
                Ok(bytes) => {
                    self.silent_ticks = 0;
                    self.read_bytes = (bytes * 2).clamp(READ_BYTES.0, READ_BYTES.1);
                }
            },
            Some(_) = async { Some(heartbeat.as_mut()?.tick().await) } => self.tick(may_read)?,
            Some(()) = async { availability.as_mut()?.changed().await.ok() } => {}
            else => std::future::pending().await,
        }
        if self.check_availability()? && self.is_write_closed {
            return Err(Fault::Broken("the socket was closed"));
        }
        Ok(())
    }

    fn wrote(&mut self, bytes: Option<usize>) {
        (self.has_written, self.needs_flush) = (true, matches!(bytes, Some(1..)));
        match bytes {
            Some(bytes @ 1..) => self.written += bytes,
            _ => (self.is_write_closed, self.written) = (true, self.output.len()),
        }
        // Moving the rest to the front costs no more than what was written.
        if self.written >= self.output.len() / 2 {
            self.output.drain(..std::mem::take(&mut self.written));
            if self.output.is_empty() && self.output.capacity() > 2 * DELIVERY_BUFFER_BYTES {
                self.output = Vec::new();
            }
        }
    }

    fn tick(&mut self, is_reading: bool) -> Result<()> {
        if !std::mem::take(&mut self.has_written) && self.output.is_empty() {
            frame::put_heartbeat(&mut self.output);
        }
        // A client whose output is full is not read, and counts as silent.
        self.silent_ticks += u32::from(is_reading || self.output.len() >= OUTPUT_BYTES_MAX);
        if self.silent_ticks > SILENT_TICKS_MAX {
            return Err(Fault::Broken("the client missed its heartbeats"));
        }
        Ok(())
    }

    /// Tells the client of a change. True: the connection is blocked.
    fn check_availability(&mut self) -> Result<bool> {
        let reason = match self.availability.as_ref().map(|now| now.borrow().clone()) {
            Some(Availability::Closed(why)) => return Err(Code::ConnectionForced.because(why)),
            Some(Availability::Blocked(why)) => Some(why),
            Some(Availability::Open) | None => None,
        };
        if self.reports_blocked && self.is_reported_blocked != reason.is_some() {
            self.is_reported_blocked = reason.is_some();
            self.send(
                0,
                match &reason {
                    Some(reason) => connection::AMQPMethod::Blocked(connection::Blocked {
                        reason: short(reason),
                    }),
                    None => connection::AMQPMethod::Unblocked(connection::Unblocked {}),
                },
            );
        }
        Ok(reason.is_some())
    }

    /// Ends the connection, telling the client why where that is possible.
    pub(crate) async fn close(mut self, fault: Fault) {
        let (client, awaits_answer) = (self.address, matches!(fault, Fault::Refused(_)));
        let is_closed_by_client = matches!(fault, Fault::ClosedByClient);
        match fault {
            Fault::Broken(why) => tracing::debug!(%client, "an AMQP connection ended: {why}"),
            Fault::ClosedByClient => self.send(0, connection::AMQPMethod::CloseOk(connection::CloseOk {})),
            Fault::Refused(refusal) => {
                tracing::info!(%client, code = refusal.code as u16, reason = ?refusal.text, "closing an AMQP connection");
                self.send(
                    0,
                    connection::AMQPMethod::Close(connection::Close {
                        reply_code: refusal.code as u16,
                        reply_text: refusal.reply_text(),
                        class_id: refusal.method.0,
                        method_id: refusal.method.1,
                    }),
                );
            }
        }
        (self.availability, self.heartbeat) = (None, None);
        let _ = tokio::time::timeout(CLOSE_WITHIN, async {
            // A socket that is closed with unread input is reset, and the client may never see the reason.
            if awaits_answer {
                let _ = self.read_until_close().await;
            }
            // As with RabbitMQ, the client closes the socket: some report an error if the broker is first.
            while is_closed_by_client && self.step(true).await.is_ok() {
                self.input.clear();
            }
            let _ = self.writer.write_all(&self.output[self.written..]).await;
            let _ = self.writer.shutdown().await;
        })
        .await;
    }

    async fn read_until_close(&mut self) -> Result<()> {
        loop {
            match self.next_frame().await {
                Ok(Frame {
                    channel: 0,
                    payload: Payload::Method(method),
                }) => match frame::method(&method) {
                    Ok(AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))) => return Ok(()),
                    Ok(AMQPClass::Connection(connection::AMQPMethod::Close(_))) => {
                        self.send(0, connection::AMQPMethod::CloseOk(connection::CloseOk {}));
                        return Ok(());
                    }
                    _ => {}
                },
                Ok(_) => {}
                Err(Fault::Refused(_)) => self.input.clear(),
                Err(ended) => return Err(ended),
            }
        }
    }
}
