//! The loop of an open connection, and its close.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use fe2o3_amqp_types::performatives::{Close, Performative};
use quorate_node::connection::Connection as Handle;
use quorate_node::memory::{Charge, Decoding, Use};
use quorate_node::socket::{CLOSE_WITHIN, Progress};
use quorate_node::types::Millis;
use quorate_node::{panics, wait};
use quorate_rabbitmq::amqp1::Disposition;
use tokio::task::JoinSet;

use super::error::{self, DECODE_ERROR, ILLEGAL_STATE, violation};
use super::frame::{self, Frame, Layer, VALUES_MAX};
use super::handshake::Opened;
use super::link::{Finish, Link, LinkId, Release};
use super::publish::Received;
use super::session::Session;
use super::sole;
use crate::connection::end_session;
use crate::error::{Fault, Result};
use crate::in_flight::InFlight;
use crate::settlements::Settlements;
use crate::timeout::Timer;
use crate::wire::{PROBE_BLOCKED_EVERY, Wire};

/// While this many attaches, detaches and management requests wait for the cluster, the socket is not read.
const OPERATIONS_MAX: usize = 256;
/// A blocked connection reads on, for the dispositions of its consumers, until its messages have this many bytes.
const BLOCKED_BYTES_MAX: usize = 4 << 20;
/// While the deliveries that wait for the windows of sessions have this many bytes, the connection takes no further ones, for any session.
/// A link asks for nothing while its window is closed, so these were leased before. The lower limit holds while memory is short.
const QUEUED_BYTES_MAX: (usize, usize) = (256 * 1024, 32 << 20);

pub(super) struct Connection {
    pub(super) wire: Wire,
    pub(super) handle: Arc<Handle>,
    /// The largest frame that is sent.
    pub(super) frame_max: usize,
    pub(super) channel_max: u16,
    /// See [`Config`](crate::Config).
    pub(super) consumer_timeout: Millis,
    pub(super) timeout_timer: Timer,
    /// See [`may_hold_more`](crate::stream::may_hold_more).
    pub(super) room_timer: Timer,
    /// The sessions, by the node's channel. A client may use its own channel again before the node has answered the end of its session.
    pub(super) sessions: BTreeMap<u16, Session>,
    /// The node's channel by the client's.
    pub(super) channels: BTreeMap<u16, u16>,
    pub(super) links: BTreeMap<LinkId, Link>,
    /// Those that the client has detached, and that have not ended yet.
    pub(super) detached: BTreeSet<LinkId>,
    /// Of the links that have begun to end in this turn.
    pub(super) releases: Vec<Release>,
    pub(super) last_link: LinkId,
    /// The links whose credit or messages have changed since they were last served.
    pub(super) changed: BTreeSet<LinkId>,
    pub(super) tasks: JoinSet<Finish>,
    /// The tasks that a link waits for before it ends.
    pub(super) operations: usize,
    /// The messages that arrived while the connection was blocked, in order.
    pub(super) blocked: VecDeque<Received>,
    pub(super) in_flight: InFlight,
    pub(super) settlements: Settlements,
    /// The size of the messages whose last transfer has not arrived.
    pub(super) partial_bytes: usize,
    /// The size of `blocked`, and of the management requests that wait.
    pub(super) waiting_bytes: usize,
    /// The size of the deliveries that wait for a session's window.
    pub(super) queued_bytes: usize,
    /// The client has sent `close`, which waits for the answers to its publishes.
    is_closing: bool,
}

impl Connection {
    pub(super) fn new(mut wire: Wire, opened: Opened, consumer_timeout: Millis) -> Self {
        wire.follow(Some(opened.handle.availability()));
        let (handle, mut tasks) = (Arc::new(opened.handle), JoinSet::new());
        if let Some(name) = opened.sole_name {
            tasks.spawn(panics::inherit(sole::close_when_replaced(handle.clone(), name)));
        }
        Self {
            wire,
            handle,
            timeout_timer: Timer::default(),
            room_timer: Timer::default(),
            frame_max: opened.frame_max,
            channel_max: opened.channel_max,
            consumer_timeout,
            sessions: BTreeMap::new(),
            channels: BTreeMap::new(),
            links: BTreeMap::new(),
            detached: BTreeSet::new(),
            releases: Vec::new(),
            last_link: LinkId::FIRST,
            changed: BTreeSet::new(),
            tasks,
            operations: 0,
            blocked: VecDeque::new(),
            in_flight: InFlight::default(),
            settlements: Settlements::default(),
            partial_bytes: 0,
            waiting_bytes: 0,
            queued_bytes: 0,
            is_closing: false,
        }
    }

    pub(super) async fn run(mut self) {
        let Err(fault) = self.serve().await;
        self.in_flight.submit_last(&self.handle).await;
        self.tasks.shutdown().await;
        self.settlements
            .finish(&mut self.wire, &self.handle, &fault)
            .await;
        if fault.is_caused_by_client() {
            self.requeue_counted();
        }
        let Self {
            mut wire,
            handle,
            links,
            sessions,
            ..
        } = self;
        drop((links, sessions));
        let fault = end_session(&mut wire, handle, fault).await;
        close(wire, fault).await;
    }

    /// Whether there is space for another delivery.
    pub(super) fn can_deliver(&self) -> bool {
        let has_space = self.queued_bytes < QUEUED_BYTES_MAX.0
            || self.queued_bytes < QUEUED_BYTES_MAX.1
                && !self.wire.socket.control().account().is_budget_tight();
        self.wire.can_deliver() && has_space && !self.is_closing
    }

    /// Waits for the memory to decode a frame or a message. None if it is small.
    pub(super) async fn reserve(&mut self, decoding: Decoding) -> Result<Option<Charge>> {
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
            // Publishes hold memory until they are answered here, and may wait for these acks.
            self.submit_run().await?;
            self.settlements.flush(&self.handle);
            self.wire.during(self.in_flight.wait_for_all()).await?;
            self.answer_publishes()?;
            Ok(Some(self.wire.during(account.reserve_decoded(decoding)).await??))
        })
        .await
    }

    async fn serve(&mut self) -> Result<!> {
        let account = self.wire.socket.control().account().clone();
        let (mut waiting, mut queued) = (account.charge(Use::Work, 0), account.charge(Use::Output, 0));
        let mut was_blocked = false;
        loop {
            self.settlements.ack_deliveries(&self.wire, Progress::Safe);
            self.answer_publishes()?;
            while let Some(joined) = self.tasks.try_join_next() {
                self.finish_task(joined)?;
            }
            let is_blocked = self.wire.is_blocked(false)?;
            if std::mem::replace(&mut was_blocked, is_blocked) != is_blocked {
                self.changed.extend(self.links.keys());
            }
            self.publish_blocked().await?;
            while self.may_handle_frames()
                && let Some(frame) = frame::take(&mut self.wire, Layer::Amqp)?
            {
                self.on_frame(frame).await?;
            }
            self.submit_run().await?;
            if self.is_closing && self.in_flight.is_empty() && self.blocked.is_empty() {
                return Err(Fault::ClosedByClient);
            }
            self.settlements.flush_if_due(&self.handle);
            self.serve_links()?;
            self.release_links();
            self.update_windows();
            self.wire.socket.retained = self.partial_bytes;
            waiting.set(self.waiting_bytes);
            queued.set(self.queued_bytes);
            let may_read = self.may_read();
            let can_deliver = self.can_deliver();
            let are_links_apart = self.links.len() > 1 && self.handle.may_answer_out_of_order();
            tokio::select! {
                () = self.in_flight.wait_for_first(are_links_apart) => {}
                Some(joined) = self.tasks.join_next() => self.finish_task(joined)?,
                () = self.settlements.wait() => {}
                () = self.timeout_timer.wait() => self.stop_timed_out_consumers(),
                () = self.room_timer.wait() => {
                    self.room_timer = Timer::default();
                    self.changed.extend(self.links.keys());
                }
                () = self.handle.wait_for_event(can_deliver) => {}
                // The end of a client's input may wait behind what it has sent. Its machine answers a frame with a reset instead.
                () = tokio::time::sleep(PROBE_BLOCKED_EVERY), if !may_read && !self.blocked.is_empty() => {
                    frame::put_heartbeat(&mut self.wire.socket.output);
                }
                stepped = self.wire.step(may_read) => stepped?,
            }
        }
    }

    fn may_handle_frames(&self) -> bool {
        !self.is_closing && self.operations < OPERATIONS_MAX && !self.wire.socket.is_output_full()
    }

    fn may_read(&self) -> bool {
        let has_space = || self.wire.socket.control().account().has_space(Use::Work, 1);
        !self.is_closing
            && self.operations < OPERATIONS_MAX
            && !self.in_flight.is_full()
            && (self.blocked.is_empty() || self.waiting_bytes < BLOCKED_BYTES_MAX && has_space())
    }

    async fn on_frame(&mut self, frame: Frame) -> Result<()> {
        let session = (self.channels.get(&frame.channel).copied()).ok_or_else(|| {
            violation(
                ILLEGAL_STATE,
                format_args!("channel {} has no session; send begin first", frame.channel),
            )
        });
        if let Some(disposition) = Disposition::parse(frame.item()?)? {
            self.submit_run().await?;
            return self.on_disposition(session?, disposition);
        }
        let decoded = self.reserve(frame.decoding()?).await?;
        let (performative, payload) = frame.decode(VALUES_MAX)?;
        if !matches!(performative, Performative::Transfer(_)) {
            self.submit_run().await?;
        }
        match performative {
            Performative::Transfer(transfer) => {
                drop(decoded);
                self.on_transfer(session?, &transfer, payload).await
            }
            Performative::Disposition(_) => {
                Err(violation(DECODE_ERROR, "a disposition has a wrong descriptor"))
            }
            Performative::Flow(flow) => self.on_flow(session?, &flow),
            Performative::Attach(attach) => self.on_attach(session?, attach, decoded),
            Performative::Detach(detach) => self.on_detach(session?, &detach),
            Performative::Begin(begin) => self.on_begin(frame.channel, &begin),
            Performative::End(_) => self.on_end(frame.channel, session?),
            Performative::Close(_) => {
                self.is_closing = true;
                Ok(())
            }
            Performative::Open(_) => Err(violation(ILLEGAL_STATE, "the connection is already open")),
        }
    }
}

/// Ends the connection, telling the client why where that is possible.
pub(super) async fn close(mut wire: Wire, fault: Fault) {
    let client = wire.address;
    wire.stop_watching();
    let error = match &fault {
        Fault::Broken(why) => {
            tracing::debug!(%client, "an AMQP 1.0 connection ended: {why}");
            return wait::at_most(CLOSE_WITHIN, wire.socket.shutdown()).await;
        }
        Fault::ClosedByClient => None,
        Fault::Refused(refusal) => {
            tracing::info!(%client, reason = ?refusal.text, "closing an AMQP 1.0 connection");
            Some(error::encoded(refusal))
        }
    };
    frame::send(&mut wire, 0, &Close { error });
    wire.socket.close().await;
}
