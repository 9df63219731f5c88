//! The publishes of a connection of either version, from their last frame to their outcome.
//!
//! Those that follow each other on one channel form a [`Run`], which is submitted and answered as one command. The connection must
//! [submit](InFlight::submit) the run before it handles any other frame or waits for input, so that nothing overtakes it.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use std::vec;

use quorate_node::broker::Publication;
use quorate_node::connection::{Connection as Handle, Pending, Run};
use quorate_node::memory::Charge;
use quorate_node::types::{ExchangeName, QueueName, Rejection, Reply, Target};
use quorate_node::{BrokerError, wait};

use crate::error::Result;
use crate::publish::Returnable;
use crate::wire::Wire;

/// Publishes of one connection that wait for their answer; beyond, the socket is not read.
const PUBLISHES_MAX: usize = 2048;
/// How long the last run of a connection that ends waits for buffer space.
const LAST_RUN_WITHIN: Duration = Duration::from_secs(1);

/// See the [module](self).
#[derive(Default)]
pub(crate) struct InFlight {
    /// Not submitted yet. A publish is added only if it is of the same channel.
    open: Option<(Run, Vec<Receipt>)>,
    /// In the order in which they are confirmed. Those of one channel are oldest first.
    submitted: VecDeque<Submitted>,
    /// The publishes of both.
    count: usize,
}

/// What is needed to answer one publish.
pub(crate) struct Receipt {
    /// In AMQP 1.0, the number of its link.
    pub(crate) channel: u16,
    /// In confirm mode. In AMQP 1.0, the id of an unsettled delivery.
    pub(crate) number: Option<u64>,
    /// None if it went straight to a queue.
    pub(crate) exchange: Option<ExchangeName>,
    /// In AMQP 1.0, it is a direct reply, which is accepted also if its requester has gone.
    pub(crate) is_reply: bool,
    pub(crate) returnable: Option<Box<Returnable>>,
    /// The memory of its decoding, and the part of it that stays until the outcome: the command may have a copy of its headers.
    pub(crate) decoded: Option<(Charge, usize)>,
}

/// What became of one publish.
pub(crate) enum Outcome {
    Routed,
    Unroutable,
    /// A queue had no room for it. The queue is named if the publish entered no other.
    Full(Option<QueueName>),
    Failed(BrokerError),
}

/// A run that the node has refused, and that is no longer in flight.
pub(crate) struct Refused {
    pub(crate) receipts: Vec<Receipt>,
    pub(crate) error: BrokerError,
}

struct Submitted {
    channel: u16,
    /// Of the publishes that have not got their outcome. Never empty.
    receipts: vec::IntoIter<Receipt>,
    /// The place of the first of them in the run.
    place: u32,
    pending: Pending,
    answer: Option<Result<Reply, BrokerError>>,
}

impl InFlight {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.count >= PUBLISHES_MAX
    }

    /// Whether a run is still to be submitted.
    pub(crate) fn has_run(&self) -> bool {
        self.open.is_some()
    }

    /// The target of that run, if it is the queue with this name.
    pub(crate) fn run_to(&self, queue: &str) -> Option<Target> {
        let target = self.open.as_ref()?.0.target();
        matches!(target, Target::Queue(name) if name.as_str() == queue).then(|| target.clone())
    }

    /// Whether a publish can be [added](Self::add) without submitting a run first.
    pub(crate) fn takes(&self, channel: u16, target: &Target, message: &Publication) -> bool {
        (self.open.as_ref())
            .is_none_or(|(run, receipts)| receipts[0].channel == channel && run.takes(target, message))
    }

    /// Adds a publish that it [takes](Self::takes). Returns whether another could follow in its run.
    pub(crate) fn add(
        &mut self,
        handle: &Handle,
        target: Target,
        message: Publication,
        mut receipt: Receipt,
    ) -> bool {
        let (run, receipts) = match &mut self.open {
            Some(open) => {
                open.0.push(message);
                open
            }
            none => none.insert((handle.begin_run(target, message), Vec::new())),
        };
        if run.is_open() {
            // A run that goes on fits the connection's allowance.
            receipt.keep_only_headers();
        }
        receipts.push(receipt);
        self.count += 1;
        run.is_open()
    }

    /// Submits the run, if there is one, waiting for buffer space.
    pub(crate) async fn submit(&mut self, wire: &mut Wire, handle: &Handle) -> Result<Result<(), Refused>> {
        let Some((run, mut receipts)) = self.open.take() else {
            return Ok(Ok(()));
        };
        let channel = receipts[0].channel;
        // Pinned here, because `during` would copy the large future.
        let pending = match wire.during(pin!(handle.offer_run(channel, run))).await? {
            Ok(pending) => pending,
            Err(error) => {
                self.count -= receipts.len();
                return Ok(Err(Refused { receipts, error }));
            }
        };
        receipts
            .last_mut()
            .into_iter()
            .for_each(Receipt::keep_only_headers);
        self.submitted.push_back(Submitted {
            channel,
            receipts: receipts.into_iter(),
            place: 0,
            pending,
            answer: None,
        });
        Ok(Ok(()))
    }

    /// Submits the run of a connection that a fault has ended, because its client sent it before the fault.
    pub(crate) async fn submit_last(&mut self, handle: &Handle) {
        if let Some((run, receipts)) = self.open.take() {
            // Discarded: no confirm can be sent any more.
            let offer = async { drop(handle.offer_run(receipts[0].channel, run).await) };
            wait::at_most(LAST_RUN_WITHIN, Box::pin(offer)).await;
        }
    }

    /// The first publish and its outcome, if it has one.
    pub(crate) fn take_answered(&mut self) -> Option<(Receipt, Outcome)> {
        let first = self.submitted.front_mut()?;
        if first.answer.is_none() {
            first.answer = first.pending.try_take();
        }
        let outcome = outcome(first.answer.as_ref()?, first.place);
        let receipt = first.receipts.next().expect("a run goes with its last publish");
        first.place += 1;
        if first.receipts.len() == 0 {
            self.submitted.pop_front();
        }
        self.count -= 1;
        Some((receipt, outcome))
    }

    /// Waits until every submitted publish has its outcome.
    pub(crate) async fn wait_for_all(&mut self) {
        // Different shards answer in any order.
        for run in self.submitted.iter_mut().rev() {
            run.wait().await;
        }
    }

    /// Waits until the first publish has its outcome. With `are_channels_apart`, the answered publishes of a channel move ahead of those
    /// that other channels wait for, so that one shard does not delay the confirms of all. Cancel-safe.
    pub(crate) async fn wait_for_first(&mut self, are_channels_apart: bool) {
        let submitted = &mut self.submitted;
        match submitted.front_mut() {
            None => return std::future::pending().await,
            Some(first) if !are_channels_apart => return first.wait().await,
            Some(_) => {}
        }
        poll_fn(|context| {
            let (mut waiting_channels, mut has_answer) = (BTreeSet::new(), false);
            for run in submitted.iter_mut() {
                if waiting_channels.contains(&run.channel) {
                    continue;
                }
                if pin!(run.wait()).poll(context).is_ready() {
                    has_answer = true;
                } else {
                    waiting_channels.insert(run.channel);
                }
            }
            if !has_answer {
                return Poll::Pending;
            }
            if submitted[0].answer.is_none() {
                waiting_channels.clear();
                let (answered, waiting): (VecDeque<_>, VecDeque<_>) = submitted.drain(..).partition(|run| {
                    if run.answer.is_none() {
                        waiting_channels.insert(run.channel);
                    }
                    !waiting_channels.contains(&run.channel)
                });
                submitted.extend(answered.into_iter().chain(waiting));
            }
            Poll::Ready(())
        })
        .await;
    }
}

impl Receipt {
    fn keep_only_headers(&mut self) {
        if let Some((charge, headers_bytes)) = &mut self.decoded {
            charge.shrink_to(*headers_bytes);
        }
    }
}

impl Submitted {
    /// Cancel-safe.
    async fn wait(&mut self) {
        if self.answer.is_none() {
            self.answer = Some((&mut self.pending).await);
        }
    }
}

/// Of the publish at this place of a run.
fn outcome(answer: &Result<Reply, BrokerError>, place: u32) -> Outcome {
    match answer {
        Ok(Reply::Published(published)) if published.unroutable.contains(&place) => Outcome::Unroutable,
        Err(BrokerError::Rejected(Rejection::QueueNotFound(_))) => Outcome::Unroutable,
        Ok(Reply::Overflowed(_)) => Outcome::Full(None),
        Err(BrokerError::Rejected(Rejection::QueueFull { queue, .. })) => Outcome::Full(Some(queue.clone())),
        Ok(_) => Outcome::Routed,
        Err(error) => Outcome::Failed(error.clone()),
    }
}
