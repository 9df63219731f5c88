//! The socket of one connection: its frames, heartbeats, and `connection.blocked`.
//!
//! Frames are put into the output buffer without waiting, and [`Wire::step`] moves bytes. Every other wait of the
//! connection runs inside [`Wire::during`], so that output and heartbeats continue.

use std::net::SocketAddr;
use std::time::Duration;

use amq_protocol::protocol::{AMQPClass, access, basic, channel, confirm, connection, exchange, queue, tx};
use quorate_node::BrokerError;
use quorate_node::access::LOGIN_BYTES_MAX;
use quorate_node::connection::Availability;
use quorate_node::socket::{Buffered, CLOSE_WITHIN, Socket, Step};
use quorate_rabbitmq::table::short;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use crate::error::{Fault, Result};
use crate::frame::{self, Frame, Payload};

/// The largest frame during the handshake, and the least that a client may ask for.
pub(crate) const FRAME_MIN: u32 = 4096;
/// The largest frame that is offered.
pub(crate) const FRAME_MAX: u32 = 128 * 1024;
/// The timer ticks twice in a heartbeat interval, and a client may be silent for two intervals.
const SILENT_TICKS_MAX: u32 = 4;
/// How often a blocked connection is sent a heartbeat, whatever was negotiated.
pub(crate) const PROBE_BLOCKED_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct Wire {
    pub(crate) address: SocketAddr,
    pub(crate) socket: Buffered,
    /// Of the frames that it reads.
    pub(crate) frame_max: usize,
    /// Appends the protocol's heartbeat frame.
    pub(crate) put_heartbeat: fn(&mut Vec<u8>),
    heartbeat: Option<Interval>,
    silent_ticks: u32,
    silent_ticks_max: u32,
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

impl Method for AMQPClass {
    fn into_class(self) -> AMQPClass {
        self
    }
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
    pub(crate) fn new(socket: Socket) -> Self {
        Self {
            address: socket.control().origin().address,
            socket: Buffered::new(socket),
            frame_max: LOGIN_BYTES_MAX,
            heartbeat: None,
            put_heartbeat: frame::put_heartbeat,
            silent_ticks: 0,
            silent_ticks_max: 0,
            has_written: false,
            availability: None,
            reports_blocked: false,
            is_reported_blocked: false,
        }
    }

    /// Takes what was negotiated. A heartbeat of 0 seconds is none.
    pub(crate) fn tune(&mut self, frame_max: u32, heartbeat_seconds: u16) {
        self.frame_max = frame_max as usize;
        if heartbeat_seconds > 0 {
            self.start_heartbeats(
                Duration::from_secs(heartbeat_seconds.into()) / 2,
                Some(SILENT_TICKS_MAX),
            );
        }
    }

    /// Sends a heartbeat after each tick without output. The client may be silent for this many ticks, or without a limit.
    pub(crate) fn start_heartbeats(&mut self, tick: Duration, silent_ticks_max: Option<u32>) {
        if let Some(ticks) = silent_ticks_max {
            self.socket.control().allow_silence(tick * (ticks + 1));
        }
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + tick, tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        (self.heartbeat, self.silent_ticks_max) = (Some(ticks), silent_ticks_max.unwrap_or(u32::MAX));
    }

    /// For a connection that is closing: no heartbeat and no change of availability ends a wait.
    pub(crate) fn stop_watching(&mut self) {
        (self.availability, self.heartbeat) = (None, None);
    }

    pub(crate) fn follow(&mut self, availability: Option<watch::Receiver<Availability>>) {
        self.availability = availability;
    }

    pub(crate) fn send(&mut self, channel: u16, method: impl Method) {
        frame::put_method(&mut self.socket.output, channel, &method.into_class());
    }

    pub(crate) fn send_content(
        &mut self,
        channel: u16,
        method: basic::AMQPMethod,
        properties: &[u8],
        body: &[u8],
    ) {
        self.send(channel, method);
        frame::put_content(&mut self.socket.output, channel, properties, body, self.frame_max);
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        self.socket.output.extend_from_slice(bytes);
    }

    pub(crate) fn can_deliver(&self) -> bool {
        self.socket.can_deliver()
    }

    /// The next frame of those that were read.
    pub(crate) fn take_frame(&mut self) -> Result<Option<Frame>> {
        frame::take(&mut self.socket.input, self.frame_max)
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

    /// Whether a publish has to wait. `tell`: the client understands `connection.blocked`.
    pub(crate) fn is_blocked(&mut self, tell: bool) -> Result<bool> {
        self.reports_blocked = tell;
        self.check_availability()
    }

    /// Waits until the connection may publish.
    pub(crate) async fn wait_until_open(&mut self) -> Result<()> {
        while self.check_availability()? {
            // The end of a client's input may wait behind what it has sent. Its machine answers a frame with a reset instead.
            match tokio::time::timeout(PROBE_BLOCKED_EVERY, self.step(false)).await {
                Ok(stepped) => stepped?,
                Err(_) if self.socket.output.is_empty() => (self.put_heartbeat)(&mut self.socket.output),
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// Does one thing that is possible: writes, reads, keeps the heartbeat, or notices a change of availability. Cancel-safe.
    pub(crate) async fn step(&mut self, may_read: bool) -> Result<()> {
        let (heartbeat, availability) = (&mut self.heartbeat, &mut self.availability);
        tokio::select! {
            step = self.socket.step(may_read) => match step {
                Step::Read => self.silent_ticks = 0,
                Step::Wrote => self.has_written = true,
                Step::Closed => return Err(self.closed()),
            },
            Some(_) = async { Some(heartbeat.as_mut()?.tick().await) } => self.tick(may_read)?,
            // Discarded: without a sender it never changes.
            Some(()) = async { availability.as_mut()?.changed().await.ok() } => {}
        }
        if self.check_availability()? && self.socket.is_write_closed() {
            return Err(Fault::Broken("the socket was closed"));
        }
        Ok(())
    }

    /// The client is told if the node has closed the socket to free memory.
    fn closed(&self) -> Fault {
        match self.socket.control().closed() {
            Some(why @ BrokerError::Busy(_)) => why.clone().into(),
            _ => Fault::Broken("the socket was closed"),
        }
    }

    fn tick(&mut self, is_reading: bool) -> Result<()> {
        if !std::mem::take(&mut self.has_written) && self.socket.output.is_empty() {
            (self.put_heartbeat)(&mut self.socket.output);
        }
        // A client whose output is full is not read, and counts as silent.
        self.silent_ticks += u32::from(is_reading || self.socket.is_output_full());
        if self.silent_ticks > self.silent_ticks_max {
            return Err(Fault::Broken("the client missed its heartbeats"));
        }
        Ok(())
    }

    /// Tells the client of a change. True: the connection is blocked.
    fn check_availability(&mut self) -> Result<bool> {
        let reason = match self.availability.as_ref().map(|now| now.borrow().clone()) {
            Some(Availability::Closed(reason, why)) => return Err(Fault::forced(reason, why)),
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
        self.stop_watching();
        quorate_node::wait::at_most(CLOSE_WITHIN, async {
            // A socket that is closed with unread input is reset, and the client may never see the reason.
            if awaits_answer {
                #[expect(clippy::let_underscore_must_use, reason = "the socket is closed next")]
                let _ = self.read_until_close().await;
            }
            // As with RabbitMQ, the client closes the socket: some report an error if the broker is first.
            if is_closed_by_client {
                self.socket.wait_for_close().await;
            }
            self.socket.shutdown().await;
        })
        .await;
    }

    async fn read_until_close(&mut self) -> Result<()> {
        loop {
            match self.take_frame() {
                Ok(Some(Frame {
                    channel: 0,
                    payload: Payload::Method(method),
                })) if frame::method_decoding(&method).is_small() => match frame::method(&method) {
                    Ok(AMQPClass::Connection(connection::AMQPMethod::CloseOk(_))) => return Ok(()),
                    Ok(AMQPClass::Connection(connection::AMQPMethod::Close(_))) => {
                        self.send(0, connection::AMQPMethod::CloseOk(connection::CloseOk {}));
                        return Ok(());
                    }
                    _ => {}
                },
                Ok(Some(_)) => {}
                Ok(None) => self.step(true).await?,
                Err(_) => self.socket.input.clear(),
            }
        }
    }
}
