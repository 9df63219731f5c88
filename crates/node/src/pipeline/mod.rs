//! Sends the commands of this node's [connections](crate::connection) to the leader, in order and exactly
//! once.
//!
//! One task sends one batch at a time: to the batcher if this node leads, and to the leader otherwise.
//! Commands that arrive meanwhile form the next batch. Each command has a request id, so a batch that was
//! refused, or whose outcome is unknown, is resent unchanged until it is applied. A leader change therefore
//! only causes a pause. A late copy of an earlier batch has no effect, because the state machine deduplicates
//! by request id.
//!
//! A client's command carries its caller, and the leader authorizes it. Settlements of the leases that a connection was
//! given, and the cleanup of its session, are the node's own commands.
//!
//! The root has one pipeline, and so has each [shard](crate::placed). A shard's also carries the calls of native clients,
//! under their own request ids. Their publishes go last, so that a backlog of those does not delay consumers.
//!
//! When a pipeline gives up on a batch, it keeps those of the node's own commands that nobody waits for. They are idempotent,
//! and a consumer whose ack was dropped would never get another message.
//!
//! A publish that was routed by an outdated copy of the root is passed on to the pipeline of its target's current group.
//! While a group does not answer, those that wait for it fail once their target has left it.
//!
//! A publisher that sends its next message on each confirm would find an ack or another publish in flight, and pay
//! two rounds. So a small batch waits briefly for the publishers that were just confirmed.
//!
//! Backpressure: a publisher waits for buffer space. Other commands do not wait and are bounded by their
//! senders: a connection has one in flight at a time, plus the settlements of its deliveries.

mod batch;
mod linger;
mod send;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use quorate_core::command::{Command, Request};
use quorate_core::ids::RequestId;
use quorate_core::outcome::Reply;
use quorate_raft::Consensus;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::batch::{Batch, Item, Waiter, is_unlimited};
use self::linger::LingerBackoff;
use self::send::Destination;
use crate::access::Caller;
use crate::broker::{Answered, Broker, Routed, is_refused_by_alarm};
use crate::error::BrokerError;
use crate::net::memory::ALLOWANCE_BYTES;
use crate::placed::Link;
use crate::shard::batcher::{LINGER_FOR_PUBLISHERS, Proposal, Sequence};
use crate::shard::budget::{ByteBudget, Reservation};
use crate::shard::work;
use crate::watermarks::MEASURE_EVERY;

/// Maximum bytes of buffered publishes. Acks queue behind them, so it is only a few batches.
const BUFFER_BYTES: usize = 4 << 20;
/// Bytes that a command counts for in addition to its contents.
const COMMAND_BYTES: usize = 512;

/// Handle for submitting commands.
pub(crate) struct Pipeline {
    queue: mpsc::UnboundedSender<Item>,
    buffer: ByteBudget,
    /// When the routes of the waiting publishes were last checked.
    routes_checked_at: watch::Sender<Instant>,
}

/// The receiving end, owned by the pipeline task.
pub(crate) struct Commands {
    queue: mpsc::UnboundedReceiver<Item>,
    /// Taken from the queue, and not yet in a batch.
    next: VecDeque<Item>,
    /// Publishes of native clients, which only need to keep their order among themselves.
    deferred: VecDeque<Item>,
}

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
    pub(crate) fn new() -> (Arc<Self>, Commands) {
        let (queue, items) = mpsc::unbounded_channel();
        let buffer = ByteBudget::new(BUFFER_BYTES);
        (
            Arc::new(Self {
                queue,
                buffer,
                routes_checked_at: watch::Sender::new(Instant::now()),
            }),
            Commands {
                queue: items,
                next: VecDeque::new(),
                deferred: VecDeque::new(),
            },
        )
    }

    /// Waits until the publishes whose target has left the group have failed. That happens only while it does not answer.
    pub(crate) async fn wait_for_route_check(&self) {
        let (now, mut checked_at) = (Instant::now(), self.routes_checked_at.subscribe());
        drop(checked_at.wait_for(|at| *at > now).await);
    }

    /// Submits a command of the node itself, without contents.
    pub(crate) fn submit_own(&self, command: Option<Command>) -> Pending {
        let settlements = match &command {
            Some(Command::Settle { settlements }) => size_of_val(&settlements[..]),
            _ => 0,
        };
        self.push(
            command,
            None,
            Sender::default(),
            Vec::new(),
            COMMAND_BYTES + settlements,
            None,
        )
    }

    /// Submits a client's command. One that publishes waits for buffer space, and a large one for the end of an alarm.
    pub(crate) async fn submit(
        &self,
        consensus: &Consensus,
        caller: Arc<Caller>,
        sender: Sender,
        command: Command,
        contents: Vec<Bytes>,
    ) -> Result<Pending, BrokerError> {
        if contents.is_empty() {
            return Ok(self.push(Some(command), Some(caller), sender, contents, COMMAND_BYTES, None));
        }
        let bytes: usize = contents.iter().map(|content| content.len() + COMMAND_BYTES).sum();
        let weight = bytes + work::weight(consensus, &command)?;
        if weight > BUFFER_BYTES {
            // It will be alone in its batch, which an entry must be able to hold.
            let requests = vec![Request {
                id: None,
                command: command.clone(),
            }];
            Proposal {
                requests,
                contents: contents.clone(),
            }
            .checked_bytes()?;
        }
        // An alarm stops new uploads, but those that began before it could together fill the disk.
        let is_upload = caller.session.is_some() && bytes > ALLOWANCE_BYTES && is_refused_by_alarm(&command);
        let mut buffered = self.buffer.wait_for(weight).await;
        while is_upload && consensus.alarm().is_some() {
            drop(buffered);
            tokio::time::sleep(MEASURE_EVERY).await;
            buffered = self.buffer.wait_for(weight).await;
        }
        Ok(self.push(
            Some(command),
            Some(caller),
            sender,
            contents,
            weight,
            Some(buffered),
        ))
    }

    fn push(
        &self,
        command: Option<Command>,
        caller: Option<Arc<Caller>>,
        sender: Sender,
        contents: Vec<Bytes>,
        weight: usize,
        buffered: Option<Reservation>,
    ) -> Pending {
        let (reply, answer) = oneshot::channel();
        // If the task has ended, the response is an error.
        let _ = self.queue.send(Item {
            command,
            caller,
            sender,
            contents,
            weight,
            waiter: Waiter {
                reply,
                _buffered: buffered,
            },
            merged: Vec::new(),
        });
        Pending(answer)
    }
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
    BrokerError::Unknown("the node stopped, or the placement was deleted, while it was in flight".to_owned())
}

impl Commands {
    /// Sends to the shard of a link, or else to the root.
    pub(crate) async fn run(mut self, broker: Broker, link: Option<Arc<Link>>) {
        let mut destination = Destination::new(&broker, link.as_deref());
        let mut backoff = LingerBackoff::default();
        // How many publishes were confirmed last, and when.
        let mut confirmed = (0, Instant::now());
        let mut kept = Vec::new();
        loop {
            let mut batch = Batch::default();
            kept.drain(..).for_each(|item| batch.add(item, |_| false));
            // Counted before any connection runs, so that no publish of those just confirmed is among them.
            self.take_queued(&mut batch, &broker);
            let waiting = batch.publishes;
            if batch.items.is_empty() && !self.wait_for_command().await {
                return;
            }
            self.fill(&mut batch, &broker).await;
            let (expected, until) = (waiting + confirmed.0, confirmed.1 + LINGER_FOR_PUBLISHERS);
            if batch.may_wait_for(expected) && Instant::now() < until && backoff.allows_wait() {
                let linger = async {
                    while batch.may_wait_for(expected)
                        && !self.has_leftovers()
                        && self.wait_for_command().await
                    {
                        self.fill(&mut batch, &broker).await;
                    }
                };
                backoff.record(tokio::time::timeout_at(until, linger).await.is_err());
                self.take_queued(&mut batch, &broker);
            }
            kept = destination.send(batch.items, &mut self).await;
            if batch.publishes > 0 {
                confirmed = (batch.publishes, Instant::now());
            }
        }
    }

    /// Whether a command did not fit into the batch.
    fn has_leftovers(&self) -> bool {
        !self.next.is_empty() || !self.deferred.is_empty()
    }

    /// False if no more can come. Cancel safe.
    async fn wait_for_command(&mut self) -> bool {
        self.next.extend(self.queue.recv().await);
        !self.next.is_empty()
    }

    /// Removes the waiting commands that match.
    fn extract(&mut self, matches: impl Fn(&Item) -> bool) -> Vec<Item> {
        let queued = std::iter::from_fn(|| self.queue.try_recv().ok());
        let all = self.deferred.drain(..).chain(self.next.drain(..)).chain(queued);
        let (matching, others): (Vec<_>, Vec<_>) = all.partition(matches);
        self.next = others.into();
        matching
    }

    /// Lets connections that were woken together share the batch.
    async fn fill(&mut self, batch: &mut Batch, broker: &Broker) {
        tokio::task::yield_now().await;
        self.take_queued(batch, broker);
    }

    /// Moves as many commands into the batch as fit.
    fn take_queued(&mut self, batch: &mut Batch, broker: &Broker) {
        let weight_max = broker.limits().entry_bytes;
        let is_unlimited = |queue: &_| broker.consensus().with_state(|state| is_unlimited(state, queue));
        while let Some(item) = self.next.pop_front().or_else(|| self.queue.try_recv().ok()) {
            if item.sender.id.is_some() && item.is_publish() {
                self.deferred.push_back(item);
            } else if batch.has_space_for(&item, weight_max) {
                batch.add(item, is_unlimited);
            } else {
                self.next.push_front(item);
                break;
            }
        }
        while let Some(item) = self
            .deferred
            .pop_front_if(|item| batch.has_space_for(item, weight_max))
        {
            batch.add(item, is_unlimited);
        }
    }
}
