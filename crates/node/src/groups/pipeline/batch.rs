//! The commands that go to the leader together. One request is cheaper to forward and apply than many, so acks are
//! merged. A connection merges its publishes itself, into [runs](crate::clients::connection::Run).

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::command::{Command, DEFAULT_EXCHANGE, Settlement, Target, Verdict};
use tokio::sync::oneshot;

use super::order::Place;
use super::turns::Source;
use super::{Answer, Pending, Sender};
use crate::common::caller::Caller;
use crate::common::config::MESSAGES_PER_REQUEST_MAX;
use crate::common::error::BrokerError;
use crate::shard::batcher::Sequence;
use crate::shard::budget::Reservation;

/// Maximum commands in one batch, before any are merged. The state keeps 4,096 outcomes per client.
const COMMANDS_MAX: usize = 2048;

pub(super) struct Item {
    pub(super) source: Source,
    /// None requests only the index of a state that includes all earlier commands.
    pub(super) command: Option<Command>,
    /// None is the node itself.
    pub(super) caller: Option<Arc<Caller>>,
    pub(super) sender: Sender,
    pub(super) contents: Vec<Bytes>,
    pub(super) weight: usize,
    /// The work of routing, if the leader need not estimate it again. Otherwise zero.
    pub(super) work: usize,
    /// Of a connection's publish or settlement. The parts of a settlement share it.
    pub(super) place: Option<Arc<Place>>,
    reply: oneshot::Sender<Answer>,
    buffered: Option<Reservation>,
}

#[derive(Default)]
pub(super) struct Batch {
    pub(super) items: Vec<Item>,
    pub(super) weight: usize,
    /// They send nothing else until it is decided.
    pub(super) sources: Vec<Source>,
    /// A move refuses a command as a whole, and must delay only its own source.
    pub(super) keeps_sources_apart: bool,
}

impl Batch {
    /// `taken` commands count in its weight, and are not added yet.
    pub(super) fn has_space_for(&self, taken: usize, item: &Item, weight_max: usize) -> bool {
        let count = self.items.len() + taken;
        count == 0 || self.weight + item.weight <= weight_max && count < COMMANDS_MAX
    }

    pub(super) fn add(&mut self, mut item: Item) {
        if item.is_unawaited_ack()
            && let Some(Command::Settle { settlements }) = &mut item.command
            && let Some(earlier) = self.items.iter_mut().rev().find(|earlier| !earlier.is_publish())
            && earlier.caller.is_none()
            && (earlier.source == item.source || !self.keeps_sources_apart)
            && let Some(Command::Settle { settlements: earlier }) = &mut earlier.command
            && earlier.len() + settlements.len() <= MESSAGES_PER_REQUEST_MAX
        {
            return earlier.append(settlements);
        }
        self.items.push(item);
    }
}

impl Item {
    /// An item of the node itself, without a command.
    pub(super) fn new(source: Source, weight: usize) -> (Self, Pending) {
        let (reply, answer) = oneshot::channel();
        let item = Self {
            source,
            command: None,
            caller: None,
            sender: Sender::default(),
            contents: Vec::new(),
            weight,
            work: 0,
            place: None,
            reply,
            buffered: None,
        };
        (item, Pending(answer))
    }

    /// Keeps the buffer space of a publish until it is answered.
    pub(super) fn hold(&mut self, weight: usize, buffered: Reservation) {
        (self.weight, self.buffered) = (weight, Some(buffered));
    }

    pub(super) fn free_space(&mut self) {
        self.buffered = None;
    }

    /// The queues of a publish that names several through the default exchange. Unlike those of another exchange, they can move apart.
    pub(super) fn unlinked_queues(&self) -> Option<Vec<String>> {
        let (Command::Publish(publish) | Command::Offer(publish)) = self.command.as_ref()? else {
            return None;
        };
        matches!(&publish.target, Target::ExchangeWithKeys { name, .. } if name.as_str() == DEFAULT_EXCHANGE)
            .then(|| publish.routing_keys().map(str::to_owned).collect())
    }

    fn is_publish(&self) -> bool {
        matches!(self.command, Some(Command::Publish(_) | Command::Offer(_)))
    }

    /// Whether it has only acks, whose response no caller waits for.
    fn is_unawaited_ack(&self) -> bool {
        let Some(Command::Settle { settlements }) = &self.command else {
            return false;
        };
        let are_acks = settlements.iter().all(|each| each.verdict == Verdict::Ack);
        are_acks && self.is_own_and_unawaited()
    }

    pub(super) fn is_own_and_unawaited(&self) -> bool {
        self.caller.is_none() && self.reply.is_closed()
    }

    /// The settlements of the node itself that no caller waits for. They are idempotent, and are sent until their owner answers.
    pub(super) fn unawaited_settlements<'a>(&self, command: Option<&'a Command>) -> Option<&'a [Settlement]> {
        match command? {
            Command::Settle { settlements } if self.is_own_and_unawaited() => Some(settlements),
            _ => None,
        }
    }

    /// Also refuses the later commands of its stream.
    pub(super) fn fail(self, error: BrokerError) {
        self.sender.sequence.iter().for_each(Sequence::fail);
        self.respond(Err(error));
    }

    pub(super) fn respond(self, answer: Answer) {
        #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
        let _ = self.reply.send(answer);
    }
}
