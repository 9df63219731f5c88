//! Sends the commands of this node's [connections](crate::clients::connection) to the leader, in order and exactly
//! once.
//!
//! A few batches are in flight at a time: to the batcher if this node leads, and to the leader otherwise. Connections take
//! [turns] in filling them. A connection is in at most one, and its next commands wait until that is decided, so none overtakes
//! another. Each command has a request id, so a batch that was refused, or whose outcome is unknown, is resent unchanged until
//! it is applied. A leader change therefore only causes a pause. A late copy of an earlier batch has no effect, because the
//! state machine deduplicates by request id.
//!
//! A client's command carries its caller, and the leader authorizes it. Settlements of the leases that a connection was
//! given, and the cleanup of its session, are the node's own commands.
//!
//! The root has one pipeline, and so has each shard. A shard's also carries the calls of native clients,
//! under their own request ids.
//!
//! When a pipeline gives up on a batch, it keeps those of the node's own commands that nobody waits for. They are idempotent,
//! and a consumer whose ack was dropped would never get another message.
//!
//! The commands that a move of queues or the [fence](super::fence) refuses are [held](hold), and passed on to the pipeline of their
//! current group. No later command of their connection [overtakes](order) them there.
//!
//! While a group does not answer, the publishes that wait for it fail once their target has left it, and settlements also go to the
//! group that has their leases now.
//!
//! Backpressure: a publisher waits for buffer space. Other commands do not wait and are bounded by their
//! senders: a connection has a limited number in flight, plus the settlements of its deliveries.

mod batch;
mod hold;
mod order;
mod send;
mod turns;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use quorate_core::command::{Command, Request, Settlement, Verdict, annotation_bytes};
use quorate_core::ids::{RequestId, SessionId, ShardId};
use quorate_core::outcome::Reply;
use quorate_core::placement::ShardChange;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use self::batch::{Batch, Item};
use self::hold::Hold;
pub use self::order::Order;
pub(crate) use self::order::{Place, Routing};
use self::send::Slot;
use self::turns::{Source, Turns};
use super::RaftGroups;
use super::admission::is_refused_by_alarm;
use super::link::Link;
use super::publisher::Routed;
use crate::common::caller::Caller;
use crate::common::config::{BATCHES_MAX, MESSAGES_PER_REQUEST_MAX};
use crate::common::error::BrokerError;
use crate::common::position::Answered;
use crate::net::memory::ALLOWANCE_BYTES;
use crate::shard::alarm::MEASURE_EVERY;
use crate::shard::batcher::{Proposal, Sequence};
use crate::shard::budget::ByteBudget;
use crate::shard::work;

/// Maximum bytes of buffered publishes. Their connections' acks queue behind them, so it is only a few batches.
const BUFFER_BYTES: usize = 4 << 20;

/// Bytes beyond those, for the sources that have at most [`LIGHT_BYTES`] waiting. Others' backlogs then do not hold them up.
const RESERVE_BYTES: usize = 1 << 20;

const LIGHT_BYTES: usize = 32 << 10;

/// Bytes that a command counts for in addition to its contents.
pub(crate) const COMMAND_BYTES: usize = 512;

/// How long a connection waits for a shard to apply its earlier commands.
pub(crate) const SHARD_WITHIN: Duration = Duration::from_secs(5);

/// Handle for submitting commands.
pub(crate) struct Pipeline {
    /// None once the task has ended.
    turns: Mutex<Option<Turns>>,
    /// Notified when a source has become ready.
    ready: Notify,
    buffer: ByteBudget,
    reserve: ByteBudget,
    /// The sources that wait for the end of a move.
    held: watch::Sender<BTreeSet<Source>>,
    /// One for each slot.
    route_checks: watch::Sender<[RouteCheck; BATCHES_MAX]>,
}

/// When a slot last checked the routes of its batch's publishes and of those that wait. The most overdue sorts first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum RouteCheck {
    NotYet,
    At(Instant),
    #[default]
    NoBatch,
}

/// The pipeline's task. Dropping it fails all commands.
pub(crate) struct PipelineTask(Arc<Pipeline>);

/// What a pipeline needs to know of the sender of a command.
#[derive(Default)]
pub(crate) struct Sender {
    /// A native client's own. Without one, the pipeline numbers the command.
    pub(crate) id: Option<RequestId>,
    /// Its stream. The command is refused if an earlier one of that has failed.
    pub(crate) sequence: Option<Sequence>,
    /// Of a publish that the pipeline may route again.
    pub(crate) routed: Option<Routed>,
}

/// The position of a command's batch, and the command's reply.
type Answer = Answered<Reply>;

/// The future response to an in-flight command. Dropping it does not cancel the command.
#[derive(Debug)]
pub struct Pending(oneshot::Receiver<Answer>);

impl Sender {
    /// Of a single call.
    pub(crate) fn call(id: Option<RequestId>) -> Self {
        Self {
            id,
            ..Self::default()
        }
    }
}

impl Pipeline {
    pub(crate) fn new() -> (Arc<Self>, PipelineTask) {
        let pipeline = Arc::new(Self {
            turns: Mutex::new(Some(Turns::default())),
            ready: Notify::new(),
            buffer: ByteBudget::new(BUFFER_BYTES),
            reserve: ByteBudget::new(RESERVE_BYTES),
            held: watch::Sender::default(),
            route_checks: watch::Sender::default(),
        });
        (pipeline.clone(), PipelineTask(pipeline))
    }

    /// Whether it has no command.
    pub(super) fn is_empty(&self) -> bool {
        self.turns.lock().as_ref().is_none_or(Turns::is_empty)
    }

    /// Waits until the publishes whose target has left the group have failed. That happens only while it does not answer.
    pub(crate) async fn wait_for_route_check(&self) {
        let (now, mut checks) = (Instant::now(), self.route_checks.subscribe());
        let have_checked = |checks: &[RouteCheck; BATCHES_MAX]| matches!(checks.iter().min(), Some(RouteCheck::At(oldest)) if *oldest > now);
        // Discarded: the sender is in `self`.
        drop(checks.wait_for(have_checked).await);
    }

    /// Submits a command of the node itself. It waits for no buffer space, so the caller must limit the contents in flight.
    pub(crate) fn submit_own(
        &self,
        session: Option<SessionId>,
        command: Option<Command>,
        contents: Vec<Bytes>,
    ) -> Pending {
        let (item, pending) = own_item(session, command, contents);
        self.push(item);
        pending
    }

    async fn reserve_space(
        &self,
        groups: &RaftGroups,
        item: &mut Item,
        command: &Command,
        contents: &[Bytes],
    ) -> Result<(), BrokerError> {
        let bytes: usize = contents.iter().map(|content| content.len() + COMMAND_BYTES).sum();
        let consensus = &groups.root().consensus;
        let work = work::weight(consensus, groups.limits(), command)?;
        // Bindings can be added before the leader admits it, so the leader estimates a batch of messages again.
        item.work = if contents.len() == 1 { work } else { 0 };
        let weight = bytes + work;
        if weight > BUFFER_BYTES {
            // It will be alone in its batch, which an entry must be able to hold.
            let requests = vec![Request {
                id: None,
                command: command.clone(),
            }];
            Proposal {
                requests,
                contents: contents.to_vec(),
            }
            .checked_bytes()?;
        }
        // An alarm stops new uploads, but those that began before it could together fill the disk.
        let is_upload = matches!(item.source, Source::Connection(_))
            && bytes > ALLOWANCE_BYTES
            && is_refused_by_alarm(command);
        let is_light = || self.with_turns(|turns| turns.weight_of(item.source)) + weight <= LIGHT_BYTES;
        let mut buffered = match self.buffer.try_take(weight) {
            Ok(taken) => taken,
            Err(_)
                if is_light()
                    && let Ok(taken) = self.reserve.try_take(weight) =>
            {
                taken
            }
            Err(_) => self.buffer.wait_for(weight).await,
        };
        while is_upload && consensus.alarm().is_some() {
            drop(buffered);
            tokio::time::sleep(MEASURE_EVERY).await;
            buffered = self.buffer.wait_for(weight).await;
        }
        item.hold(weight, buffered);
        Ok(())
    }

    /// If the task has ended, the response is an error.
    fn push(&self, item: Item) {
        if self.with_turns(|turns| turns.push(item)) {
            self.ready.notify_one();
        }
    }

    fn with_turns<T: Default>(&self, change: impl FnOnce(&mut Turns) -> T) -> T {
        self.turns.lock().as_mut().map_or_default(change)
    }

    /// Sends one batch after another.
    async fn send_batches(
        &self,
        mut slot: Slot<'_>,
        groups: &RaftGroups,
        holds: &mpsc::UnboundedSender<Hold>,
    ) {
        let mut batch = Batch::default();
        loop {
            while batch.sources.is_empty() && !self.with_turns(|turns| turns.has_ready()) {
                self.ready.notified().await;
            }
            // Connections that were woken together share the batch.
            tokio::task::yield_now().await;
            batch.keeps_sources_apart = groups.has_placements();
            let (taken, has_more) = self.with_turns(|turns| {
                (
                    turns.fill(&mut batch, groups.limits().entry_bytes),
                    turns.has_ready(),
                )
            });
            if has_more {
                self.ready.notify_one();
            }
            taken.into_iter().for_each(|item| batch.add(item));
            if !batch.items.is_empty() {
                for (source, mut hold) in slot.send(&mut batch).await {
                    batch.sources.retain(|other| *other != source);
                    self.begin_hold(&mut hold);
                    // Discarded: the same task has the receiver.
                    drop(holds.send(hold));
                }
            }
            batch.weight = batch.items.iter().map(|item| item.weight).sum();
            // Commands that were kept stay ahead of the later ones of their sources.
            if batch.items.is_empty() {
                self.with_turns(|turns| turns.release(&mut batch.sources));
            }
        }
    }
}

/// Submits the commands of one caller, in the order of its connection if it has one.
pub(crate) struct Submitter<'a> {
    pub(crate) groups: &'a RaftGroups,
    pub(crate) caller: &'a Arc<Caller>,
    pub(crate) order: Option<&'a Arc<Order>>,
}

impl Submitter<'_> {
    /// Submits a client's command. One that publishes waits for buffer space, and a large one for the end of an alarm.
    pub(crate) async fn submit(
        &self,
        shard: ShardId,
        sender: Sender,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Result<Pending, BrokerError> {
        let (pipeline, routing) = (
            self.groups.pipeline(shard),
            sender.routed.as_ref().map(|it| it.routing),
        );
        let source = Source::of(self.caller.session, &sender, &command);
        let (mut item, pending) = Item::new(source, COMMAND_BYTES);
        if !contents.is_empty() {
            pipeline.wait_while_held(source).await;
            pipeline
                .reserve_space(self.groups, &mut item, &command, &contents)
                .await?;
        }
        (item.command, item.caller) = (Some(command), Some(self.caller.clone()));
        (item.sender, item.contents) = (sender, contents);
        self.push_in_order(pipeline, item, routing);
        Ok(pending)
    }

    /// Submits a command of the node itself, without contents. It follows the earlier commands of the caller's connection.
    pub(crate) fn submit_own(&self, shard: ShardId, command: Option<Command>) -> Pending {
        let (item, pending) = own_item(self.caller.session, command, Vec::new());
        self.push_in_order(self.groups.pipeline(shard), item, None);
        pending
    }

    /// [`submit_own`](Self::submit_own) for the settlements of a connection.
    pub(crate) fn submit_own_settlements(&self, routing: Routing, settlements: Vec<Settlement>) -> Pending {
        let command = Command::Settle { settlements };
        let (item, pending) = own_item(self.caller.session, Some(command), Vec::new());
        self.push_in_order(self.groups.pipeline(routing.group), item, Some(routing));
        pending
    }

    /// Submits settlements of a connection to the groups of their leases, without waiting. Calls `on_group` with each of those.
    pub(crate) fn settle_own(&self, settlements: &[Settlement], on_group: impl Fn(ShardId)) {
        for part in settlements.chunks(MESSAGES_PER_REQUEST_MAX) {
            let as_of = Some(self.groups.regrouped_at());
            for (group, _, settlements) in self.groups.split_settlements(part.to_vec()) {
                on_group(group);
                drop(self.submit_own_settlements(Routing { group, as_of }, settlements));
            }
        }
    }

    fn push_in_order(&self, pipeline: Arc<Pipeline>, item: Item, routing: Option<Routing>) {
        match self.order.filter(|_| self.groups.has_placements()) {
            Some(order) => order.push(self.groups, pipeline, item, routing),
            None => pipeline.push(item),
        }
    }
}

fn own_item(session: Option<SessionId>, command: Option<Command>, contents: Vec<Bytes>) -> (Item, Pending) {
    let bytes = match &command {
        Some(Command::Settle { settlements }) => {
            let annotations = settlements.iter().map(|settlement| match &settlement.verdict {
                Verdict::Annotate(annotations) => annotation_bytes(annotations),
                _ => 0,
            });
            size_of_val(&settlements[..]) + annotations.sum::<usize>()
        }
        Some(Command::ChangeShard(ShardChange::Import(import))) => {
            import.items.len() * COMMAND_BYTES + contents.iter().map(Bytes::len).sum::<usize>()
        }
        _ => 0,
    };
    let source = match (session, &command) {
        (Some(session), _) => Source::Connection(session),
        (None, Some(Command::Settle { .. })) => Source::Settlements,
        (None, _) => Source::Other,
    };
    let (mut item, pending) = Item::new(source, COMMAND_BYTES + bytes);
    (item.command, item.contents) = (command, contents);
    (item, pending)
}

impl Pending {
    pub(crate) async fn with_position(self) -> Answer {
        self.0.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// The response, if it has arrived. It is returned only once.
    pub fn try_take(&mut self) -> Option<Result<Reply, BrokerError>> {
        match self.0.try_recv() {
            Ok(answer) => Some(answer.map(|(_, reply)| reply)),
            Err(oneshot::error::TryRecvError::Empty) => None,
            Err(oneshot::error::TryRecvError::Closed) => Some(Err(stopped())),
        }
    }
}

impl Future for Pending {
    type Output = Result<Reply, BrokerError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = Pin::new(&mut self.0).poll(context);
        answer.map(|answer| Ok(answer.map_err(|_| stopped())??.1))
    }
}

fn stopped() -> BrokerError {
    BrokerError::Unknown("the node stopped while it was in flight".to_owned())
}

impl PipelineTask {
    /// Sends to the shard of a link, or else to the root.
    pub(crate) async fn run(self, groups: RaftGroups, link: Option<Arc<Link>>) {
        // A source has at most one hold.
        let (holds, mut begun) = mpsc::unbounded_channel();
        let shard = link.as_ref().map_or(ShardId::ROOT, |link| link.shard);
        let send = |number| {
            let slot = Slot::new(&self.0, number, &groups, link.as_deref());
            self.0.send_batches(slot, &groups, &holds)
        };
        let mut slots = FuturesUnordered::from_iter((0..BATCHES_MAX).map(send));
        let mut held = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                _ = slots.next() => return,
                Some(hold) = begun.recv() => held.push(self.0.end_hold(&groups, shard, hold)),
                Some(()) = held.next() => {}
            }
        }
    }
}

impl Drop for PipelineTask {
    fn drop(&mut self) {
        self.0.turns.lock().take();
    }
}
