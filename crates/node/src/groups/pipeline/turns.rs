//! The commands that wait for a batch, in one queue for each source. Sources take turns.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use quorate_core::command::Command;
use quorate_core::ids::{ClientId, SessionId};

use super::batch::{Batch, Item};
use super::{BUFFER_BYTES, Sender};

/// The least bytes of a large message, which costs little besides its transfer.
const LARGE_BYTES: usize = 8 << 10;

/// After this many bytes of only large messages, batches are larger, because a source sends only one batch per round.
const LARGE_RUN_BYTES: usize = 2 * BUFFER_BYTES;

/// The weight of such a batch. The other half of the buffer fills while it is in flight.
const LARGE_BATCH_BYTES: usize = BUFFER_BYTES / 2;

/// The sender of commands that must stay in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Connection(SessionId),
    /// The publishes of a native client or stream. They are apart from its other calls, so that a backlog does not delay consumers.
    Publisher(ClientId),
    /// The node's own settlements for no connection. A move can hold them without delaying other calls.
    Settlements,
    /// Other calls, and the node's other commands for no connection.
    Other,
}

#[derive(Default)]
pub(super) struct Turns {
    /// Each of these sources is either ready or in one batch.
    queues: BTreeMap<Source, Queue>,
    /// The sources that have commands and are in no batch, in the order of their turns.
    ready: VecDeque<Source>,
    /// Bytes of the large messages since the last small one.
    large_run_bytes: usize,
}

#[derive(Default)]
struct Queue {
    items: VecDeque<Item>,
    weight: usize,
    /// The [queues](Item::unlinked_queues) of its last command in the current batch. A move of one of them refuses that command, so
    /// only a command for the same queues may follow in the batch: any other could overtake it.
    unlinked_queues: Option<Vec<String>>,
}

impl Source {
    /// Of a client's command.
    pub(super) fn of(session: Option<SessionId>, sender: &Sender, command: &Command) -> Self {
        match (session, sender.id, command) {
            (Some(session), ..) => Self::Connection(session),
            (None, Some(id), Command::Publish(_)) => {
                let stream = sender.sequence.as_ref();
                Self::Publisher(stream.map_or(id.client, |stream| stream.first_client(id.client)))
            }
            _ => Self::Other,
        }
    }
}

impl Turns {
    /// Returns whether the source has become ready.
    pub(super) fn push(&mut self, item: Item) -> bool {
        for content in &item.contents {
            self.large_run_bytes = match content.len() {
                bytes @ LARGE_BYTES.. => self.large_run_bytes.saturating_add(bytes),
                _ => 0,
            };
        }
        let is_new = !self.queues.contains_key(&item.source);
        self.ready.extend(is_new.then_some(item.source));
        let queue = self.queues.entry(item.source).or_default();
        queue.weight += item.weight;
        queue.items.push_back(item);
        is_new
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Whether no source has a command that waits, is in a batch or is held.
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// The commands that are in no batch.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Item> {
        self.queues.values().flat_map(|queue| &queue.items)
    }

    /// The weight of a source's commands that are in no batch.
    pub(super) fn weight_of(&self, source: Source) -> usize {
        self.queues.get(&source).map_or(0, |queue| queue.weight)
    }

    /// Takes the commands for a batch: from the sources that it has, and then from those that are ready. Beside another source,
    /// one gets at most half of `weight_max`, which keeps short the entries that the other waits behind. While no source publishes small
    /// messages, the limit is [`LARGE_BATCH_BYTES`] instead.
    pub(super) fn fill(&mut self, batch: &mut Batch, weight_max: usize) -> Vec<Item> {
        let (weight_max, share) = match self.large_run_bytes {
            LARGE_RUN_BYTES.. => (LARGE_BATCH_BYTES, LARGE_BATCH_BYTES),
            _ => (weight_max, weight_max / self.queues.len().clamp(1, 2)),
        };
        let mut taken = Vec::new();
        for turn in 0.. {
            let Some(&source) = batch.sources.get(turn).or(self.ready.front()) else {
                break;
            };
            let queue = self
                .queues
                .get_mut(&source)
                .expect("it is ready or in this batch");
            let (before, weight_before) = (taken.len(), batch.weight);
            while let Some(item) = queue.items.pop_front_if(|item| {
                let is_in_share =
                    taken.len() == before || batch.weight - weight_before + item.weight <= share;
                let may_follow =
                    queue.unlinked_queues.is_none() || queue.unlinked_queues == item.unlinked_queues();
                is_in_share && may_follow && batch.has_space_for(taken.len(), item, weight_max)
            }) {
                if batch.keeps_sources_apart {
                    queue.unlinked_queues = item.unlinked_queues();
                }
                queue.weight -= item.weight;
                batch.weight += item.weight;
                taken.push(item);
            }
            if turn == batch.sources.len() {
                // A command that does not fit goes first in the next batch.
                if taken.len() == before && !queue.items.is_empty() {
                    break;
                }
                batch.sources.extend(self.ready.pop_front());
            }
        }
        taken
    }

    /// Lets the next commands of these sources follow, once their batch is decided.
    pub(super) fn release(&mut self, sources: &mut Vec<Source>) {
        for source in sources.drain(..) {
            match self.queues.entry(source) {
                Entry::Occupied(queue) if queue.get().items.is_empty() => drop(queue.remove()),
                queue => {
                    queue.and_modify(|queue| queue.unlinked_queues = None);
                    self.ready.push_back(source);
                }
            }
        }
    }

    /// Removes the waiting commands of a source that is in a batch or is held.
    pub(super) fn take(&mut self, source: Source) -> VecDeque<Item> {
        self.queues.get_mut(&source).map_or_default(std::mem::take).items
    }

    /// Ends the hold of a source. These commands go before its others.
    pub(super) fn put_back(&mut self, source: Source, items: Vec<Item>) {
        let queue = self.queues.entry(source).or_default();
        for item in items.into_iter().rev() {
            queue.weight += item.weight;
            queue.items.push_front(item);
        }
        self.release(&mut vec![source]);
    }

    /// Removes the commands that match.
    pub(super) fn extract(&mut self, matches: impl Fn(&Item) -> bool) -> Vec<Item> {
        let mut matching = Vec::new();
        for queue in self.queues.values_mut() {
            let (these, others): (Vec<_>, Vec<_>) = queue.items.drain(..).partition(&matches);
            queue.weight = others.iter().map(|item| item.weight).sum();
            queue.items = others.into();
            matching.extend(these);
        }
        matching
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::command::{DEFAULT_EXCHANGE, Publish, Target};
    use quorate_core::ids::{ExchangeName, QueueName, RequestId};

    use super::*;
    use crate::shard::batcher::Sequence;

    fn push(turns: &mut Turns, session: u64, weights: &[usize]) {
        for &weight in weights {
            turns.push(Item::new(Source::Connection(SessionId(session)), weight).0);
        }
    }

    /// The next batch, of a weight of at most 100, and the weights of its commands.
    fn next(turns: &mut Turns) -> (Batch, Vec<usize>) {
        let mut batch = Batch::default();
        let weights = turns
            .fill(&mut batch, 100)
            .iter()
            .map(|item| item.weight)
            .collect();
        (batch, weights)
    }

    #[test]
    fn each_native_stream_is_one_source_whatever_its_request_ids() {
        let publish = Command::Publish(Publish::to_queue(QueueName::new("q").unwrap(), Vec::new()));
        let source = |stream: &Sequence, client| {
            let id = RequestId {
                client: ClientId(client),
                sequence: 1,
                oldest_unanswered: 1,
            };
            let mut sender = Sender::call(Some(id));
            sender.sequence = Some(stream.clone());
            Source::of(None, &sender, &publish)
        };
        let (one, other) = (Sequence::default(), Sequence::default());
        assert_ne!(source(&one, 1), source(&other, 2));
        assert_eq!(source(&one, 1), source(&one, 3));
    }

    #[test]
    fn a_connection_waits_for_its_own_batch_and_for_no_other() {
        let mut turns = Turns::default();
        push(&mut turns, 1, &[1]);
        let (mut first, _) = next(&mut turns);
        push(&mut turns, 1, &[2]);
        push(&mut turns, 2, &[3]);
        let (mut second, weights) = next(&mut turns);
        assert_eq!(weights, [3]);
        turns.release(&mut second.sources);
        assert!(!turns.has_ready());
        turns.release(&mut first.sources);
        let (mut third, weights) = next(&mut turns);
        assert_eq!(weights, [2]);
        turns.release(&mut third.sources);
        assert!(turns.queues.is_empty());
    }

    #[test]
    fn a_backlog_fills_a_batch_only_while_no_other_connection_sends() {
        let mut turns = Turns::default();
        push(&mut turns, 1, &[25; 12]);
        let (mut alone, weights) = next(&mut turns);
        assert_eq!(weights, [25; 4]);
        turns.release(&mut alone.sources);
        push(&mut turns, 2, &[1]);
        assert_eq!(next(&mut turns).1, [25, 25, 1]);
    }

    #[test]
    fn no_publish_follows_in_the_batch_of_one_that_a_move_of_another_queue_can_refuse() {
        let mut turns = Turns::default();
        for (weight, copies) in [(1, "audit"), (2, "audit"), (3, "mails"), (4, "mails")] {
            let (mut item, _) = Item::new(Source::Connection(SessionId(1)), weight);
            let mut publish = Publish::to_queue(QueueName::new("jobs").unwrap(), Vec::new());
            publish.target = Target::ExchangeWithKeys {
                name: ExchangeName::new(DEFAULT_EXCHANGE).unwrap(),
                extra_keys: vec![copies.to_owned()],
            };
            item.command = Some(Command::Offer(publish));
            turns.push(item);
        }
        for expected in [[1, 2], [3, 4]] {
            let mut batch = Batch {
                keeps_sources_apart: true,
                ..Batch::default()
            };
            let taken = turns.fill(&mut batch, 100);
            assert_eq!(Vec::from_iter(taken.iter().map(|item| item.weight)), expected);
            assert!(turns.fill(&mut batch, 100).is_empty());
            turns.release(&mut batch.sources);
        }
    }

    #[test]
    fn large_messages_get_larger_batches_until_a_small_one_is_published() {
        let mut turns = Turns::default();
        let publish = |turns: &mut Turns, session, bytes| {
            let (mut item, _) = Item::new(Source::Connection(SessionId(session)), bytes);
            item.contents = vec![vec![0; bytes].into()];
            turns.push(item);
        };
        (0..LARGE_RUN_BYTES / LARGE_BYTES).for_each(|_| publish(&mut turns, 1, LARGE_BYTES));
        let (mut large, _) = next(&mut turns);
        assert_eq!(large.weight, LARGE_BATCH_BYTES);
        turns.release(&mut large.sources);
        publish(&mut turns, 2, 1);
        assert_eq!([(); 2].map(|()| next(&mut turns).1), [[LARGE_BYTES], [1]]);
    }

    #[test]
    fn a_command_that_is_larger_than_a_batch_keeps_its_turn() {
        let mut turns = Turns::default();
        push(&mut turns, 1, &[1]);
        push(&mut turns, 2, &[500]);
        push(&mut turns, 3, &[3]);
        assert_eq!([(); 3].map(|()| next(&mut turns).1), [[1], [500], [3]]);
    }
}
