//! The commands that go to the leader together. One request is cheaper to forward and apply than many, so acks are
//! merged, and so are the publishes that a connection sends in a row to one queue.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::command::{Command, DEFAULT_EXCHANGE, NewMessage, Publish, Settlement, Target, Verdict};
use quorate_core::ids::{MessageId, QueueName};
use quorate_core::limits::{PUBLISH_MESSAGES_MAX, ROUTING_KEY_BYTES_MAX};
use quorate_core::outcome::{Published, Reply};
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

/// A longer message is not worth merging.
const MERGED_CONTENT_BYTES_MAX: usize = 16 << 10;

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
    waiter: Waiter,
    /// Of the publishes that were merged into this one, in order.
    merged: Vec<Waiter>,
}

struct Waiter {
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

    /// `is_unlimited` tells whether a queue has [no limit](is_unlimited).
    pub(super) fn add(&mut self, mut item: Item, is_unlimited: impl FnOnce(&QueueName) -> bool) {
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
        if let Some(last) = self.items.last_mut()
            && let (Some(Command::Offer(earlier)), Some(Command::Offer(offer))) =
                (&mut last.command, &mut item.command)
            && last.caller.as_ref().map(Arc::as_ptr) == item.caller.as_ref().map(Arc::as_ptr)
            && (last.sender.sequence.as_ref().zip(item.sender.sequence.as_ref()))
                .is_none_or(|(one, other)| one.is_same(other))
            && let Target::Queue(queue) = &offer.target
            && earlier.target == offer.target
            && earlier.messages.len() < PUBLISH_MESSAGES_MAX
            && is_plain(offer, &item.contents)
            && (!last.merged.is_empty() || is_plain(earlier, &last.contents) && is_unlimited(queue))
        {
            earlier.messages.append(&mut offer.messages);
            last.weight += item.weight;
            last.contents.append(&mut item.contents);
            return last.merged.push(item.waiter);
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
            waiter: Waiter {
                reply,
                buffered: None,
            },
            merged: Vec::new(),
        };
        (item, Pending(answer))
    }

    /// Keeps the buffer space of a publish until it is answered.
    pub(super) fn hold(&mut self, weight: usize, buffered: Reservation) {
        (self.weight, self.waiter.buffered) = (weight, Some(buffered));
    }

    pub(super) fn free_space(&mut self) {
        for waiter in std::iter::once(&mut self.waiter).chain(&mut self.merged) {
            waiter.buffered = None;
        }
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
        self.caller.is_none() && self.waiter.reply.is_closed()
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

    /// Gives each waiter its part of the answer. A send fails if the caller has stopped waiting.
    pub(super) fn respond(self, answer: Answer) {
        if self.merged.is_empty() {
            #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
            let _ = self.waiter.reply.send(answer);
            return;
        }
        for (place, waiter) in (0..).zip(std::iter::once(self.waiter).chain(self.merged)) {
            #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
            let _ = waiter.reply.send(match &answer {
                Ok((position, Reply::Published(all))) => Ok((*position, Reply::Published(part(all, place)))),
                other => other.clone(),
            });
        }
    }
}

/// Whether a queue has neither a length limit nor a byte quota. With one, it may take only some messages of a merged publish.
pub(crate) fn is_unlimited(state: &quorate_core::StateMachine, queue: &QueueName) -> bool {
    let settings = state.settings(queue);
    settings.is_some_and(|it| !it.limits_length() && !state.counts_toward_byte_quota(queue, it))
}

/// Whether it is one message with no field for which it alone could be refused or dropped.
fn is_plain(publish: &Publish, contents: &[Bytes]) -> bool {
    let ([message], [content]) = (&publish.messages[..], contents) else {
        return false;
    };
    let NewMessage {
        is_lowest: _,
        delay,
        deliver_at,
        ttl,
        priority: _,
        routing_fields,
    } = message;
    let has_only_key = routing_fields.as_deref().is_none_or(|fields| {
        let has_labels = !fields.group.is_empty() || !fields.dedup_id.is_empty();
        !has_labels && fields.headers.is_empty() && fields.routing_key.len() <= ROUTING_KEY_BYTES_MAX
    });
    has_only_key && (delay.0, deliver_at.0, ttl.0) == (0, 0, 0) && content.len() <= MERGED_CONTENT_BYTES_MAX
}

fn part(all: &Published, place: u32) -> Published {
    Published {
        first: MessageId {
            number: all.first.number + place,
            ..all.first
        },
        count: 1,
        unroutable: Vec::from_iter(all.unroutable.contains(&place).then_some(0)),
        duplicates: Vec::new(),
        replacements: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::ids::{Millis, Timestamp};

    use super::*;
    use crate::common::position::Position;

    fn offer(batch: &mut Batch, queue: &str, ttl: u64) -> oneshot::Receiver<Answer> {
        let message = NewMessage {
            ttl: Millis(ttl),
            ..NewMessage::default()
        };
        let (mut item, Pending(answer)) = Item::new(Source::Other, 1);
        let publish = Publish::to_queue(QueueName::new(queue).unwrap(), vec![message]);
        (item.command, item.contents) = (Some(Command::Offer(publish)), vec![Bytes::new()]);
        batch.add(item, |queue| queue.as_str() != "limited");
        answer
    }

    #[test]
    fn only_plain_publishes_in_a_row_to_a_queue_without_a_limit_are_merged() {
        let mut batch = Batch::default();
        for (queue, ttl) in [
            ("a", 0),
            ("a", 0),
            ("a", 0),
            ("b", 0),
            ("b", 9),
            ("b", 0),
            ("limited", 0),
            ("limited", 0),
        ] {
            offer(&mut batch, queue, ttl);
        }
        assert!(
            batch
                .items
                .iter()
                .map(|item| item.contents.len())
                .eq([3, 1, 1, 1, 1, 1])
        );
    }

    #[test]
    fn each_merged_publish_gets_its_own_answer() {
        let mut batch = Batch::default();
        let answers = [(); 2].map(|()| offer(&mut batch, "a", 0));
        let published = |number, count, unroutable: &[u32]| {
            Reply::Published(Published {
                first: MessageId { index: 7, number },
                count,
                unroutable: unroutable.to_vec(),
                duplicates: Vec::new(),
                replacements: Vec::new(),
            })
        };
        let position = Position {
            index: 7,
            term: 1,
            at: Timestamp(0),
        };
        batch
            .items
            .remove(0)
            .respond(Ok((position, published(4, 2, &[1]))));
        let replies = answers.map(|mut answer| answer.try_recv().unwrap().unwrap().1);
        assert_eq!(replies, [published(4, 1, &[]), published(5, 1, &[0])]);
    }
}
