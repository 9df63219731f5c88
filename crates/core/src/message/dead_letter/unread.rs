//! Dead letters whose route needs [fields](super::fields) that are not in memory.
//!
//! They wait as backlog, in the order in which they died, and later dead letters of their queue wait behind them. The leader
//! reads their contents and proposes [`RouteLetters`](crate::command::Command::RouteLetters).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::{Command, DEFAULT_EXCHANGE};
use crate::ids::{ExchangeName, MessageId, QueueId, QueueName, Timestamp};
use crate::limits::{DISTINCT_FIELDS_MAX, LETTER_BYTES_PER_READ, LETTERS_PER_READ, PASSED_OVER_MAX};
use crate::machine::hash::encoded_len;
use crate::machine::state_machine::StateMachine;
use crate::message::annotations::Annotations;
use crate::outcome::{Outcome, Reply};
use crate::queue::capacity::Evictions;
use crate::queue::{Queue, State};

use super::{Blocked, Locations};
use crate::message::annotations::annotation_bytes;

/// A letter is routed by its annotations as text, which can be this many times as long.
const TEXT_FACTOR: u64 = 8;

/// A dead letter that waits for its fields. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unread {
    position: u64,
    /// It waits for a retry of the backlog, and not for its first attempt, which alone may discard it.
    is_retry: bool,
}

/// A dead letter whose content the leader should read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadLetter {
    /// In its queue.
    pub position: u64,
    /// Of its content.
    pub id: MessageId,
    /// The length of its content.
    pub content_bytes: u32,
    /// Set if the state has all that its route needs, so that only its targets must be looked up, and its content is
    /// not read.
    pub kept: Option<StoredFields>,
    /// They are routed by as its headers are.
    pub annotations: Option<Arc<Annotations>>,
}

/// What the content of a dead letter says. Persisted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFields {
    /// The exchange that it was published to.
    pub exchange: Option<ExchangeName>,
    /// As it was published.
    pub routing_key: String,
    /// Additional routing keys.
    pub extra_keys: Vec<String>,
    /// All of them. None if the leader saw no binding that names one.
    pub headers: Option<BTreeMap<String, String>>,
}

/// The queues whose unread dead letters a change would delete or leave without their route. The node delays such a change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LettersOf {
    /// One queue.
    Queue(QueueName),
    /// The queues of a vhost.
    Vhost(String),
}

impl LettersOf {
    /// The queues that a command can affect in that way, if any.
    #[must_use]
    pub fn affected_by(command: &Command) -> Option<Self> {
        let vhost = match command {
            Command::DeleteQueue { name, .. } | Command::UpdateQueue { name, .. } => {
                return Some(Self::Queue(name.clone()));
            }
            Command::DeleteExchange { name, .. }
            | Command::DeleteExchangeIfNoSource { name }
            | Command::UpdateExchange { name, .. } => name.vhost(),
            Command::Unbind(binding) => binding.source.vhost(),
            Command::SetPolicy(policy) => policy.id.vhost.as_str(),
            Command::ClearPolicy(id) => id.vhost.as_str(),
            _ => return None,
        };
        Some(Self::Vhost(vhost.to_owned()))
    }

    fn includes(&self, queue: &QueueName) -> bool {
        match self {
            Self::Queue(name) => queue == name,
            Self::Vhost(vhost) => queue.vhost() == vhost,
        }
    }
}

impl StateMachine {
    /// Whether one of these queues has a dead-letter exchange. Only such a queue has unread dead letters.
    #[must_use]
    pub fn routes_letters(&self, of: &LettersOf) -> bool {
        let routes = |id: &QueueId| {
            let head = &self.existing_queue(*id).head;
            head.settings.dead_letter_exchange.is_some() && of.includes(&head.name)
        };
        match of {
            LettersOf::Queue(name) => self.names.get(name).is_some_and(routes),
            LettersOf::Vhost(_) => self.queues.keys().any(routes),
        }
    }

    /// Whether a message of these queues that died at or before `died_by` still waits for its first routing.
    #[must_use]
    pub fn has_unread_letters(&self, of: &LettersOf, died_by: Timestamp) -> bool {
        let queues = self.queues_with_unread.iter().map(|id| self.existing_queue(*id));
        queues
            .filter(|queue| of.includes(&queue.head.name) && !queue.is_sealed())
            .any(|queue| {
                let mut first_attempts = queue.unread.iter().filter(|(_, it)| !it.is_retry);
                let oldest = first_attempts.find_map(|(_, it)| match queue.records.get(it.position)?.state {
                    State::Dead { at, .. } => Some(at),
                    _ => None,
                });
                oldest.is_some_and(|at| at <= died_by)
            })
    }

    /// The next queue after `after` that has dead letters to read, and the first of those. The list is empty if they have
    /// left the queue, and the command is needed all the same.
    #[must_use]
    pub fn unread_letters(&self, after: Option<QueueId>) -> Option<(QueueId, Vec<UnreadLetter>)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut later = self.queues_with_unread.range((from, Bound::Unbounded));
        let id = *later.find(|id| !self.existing_queue(**id).is_sealed())?;
        let (queue, mut bytes) = (self.existing_queue(id), 0);
        let first = queue
            .unread
            .iter()
            .take(LETTERS_PER_READ)
            .map(|(_, it)| it.position);
        let letters = first
            .filter(|it| queue.backlog.contains(it))
            .map_while(|position| {
                let record = self.record(id, position);
                let is_within = bytes < LETTER_BYTES_PER_READ;
                let kept = queue.kept_keys(position).filter(|_| self.locates_targets());
                bytes += kept
                    .as_ref()
                    .map_or(record.content_bytes.into(), |kept| encoded_len(kept) as u64);
                bytes += (record.annotations()).map_or(0, |it| TEXT_FACTOR * annotation_bytes(it) as u64);
                is_within.then_some(UnreadLetter {
                    position,
                    id: record.id,
                    content_bytes: record.content_bytes,
                    kept,
                    annotations: record.annotations().cloned(),
                })
            });
        Some((id, letters.collect()))
    }

    /// Routes the waiting dead letters of a queue in order, up to the first whose fields are still unknown.
    pub(crate) fn route_letters(
        &mut self,
        queue: QueueId,
        letters: &BTreeMap<u64, Option<StoredFields>>,
        locations: &Locations,
    ) -> Outcome {
        for _ in 0..LETTERS_PER_READ {
            let held = self.queues.get(&queue).filter(|it| !it.is_sealed());
            let first = held.and_then(|it| it.unread.iter().next());
            let Some((number, &letter)) = first else { break };
            if !self.route_unread(queue, letter, letters, locations) {
                break;
            }
            let unread = &mut self.existing_queue_mut(queue).unread;
            unread.remove(number);
            if unread.is_empty() {
                self.queues_with_unread.remove(&queue);
            }
        }
        Ok(Reply::Done)
    }

    /// Returns false if the dead letter must go on waiting.
    fn route_unread(
        &mut self,
        queue: QueueId,
        letter: Unread,
        letters: &BTreeMap<u64, Option<StoredFields>>,
        locations: &Locations,
    ) -> bool {
        let (held, position) = (self.existing_queue(queue), letter.position);
        let state = held.records.get(position).map(|record| &record.state);
        let Some(&State::Dead {
            reason,
            backlog: true,
            ..
        }) = state
        else {
            return true;
        };
        let is_next_retry = held.next_retry() == Some(position);
        let Some(read) = letters.get(&position) else {
            return false;
        };
        let Some(stored) = read else {
            self.die(queue, position, reason, false);
            return true;
        };
        let fields = Arc::new(self.exchanges.fields_of(stored));
        // Beyond the usual number, so that a dead letter that stays in the backlog is not read at every retry.
        let kept = &mut self.existing_queue_mut(queue).fields;
        kept.remove(position);
        kept.insert(position, &fields, 3 * DISTINCT_FIELDS_MAX);
        if letter.is_retry && !is_next_retry {
            return true;
        }
        let evictions = &mut Evictions::default();
        match self.dead_letter_route(queue, position, reason, Some(fields), Some(locations), evictions) {
            Err(Blocked::Unread) => return false,
            route if letter.is_retry => self.finish_retry(queue, position, reason, route),
            route => self.finish_dead_letter(queue, position, reason, route, evictions),
        }
        true
    }

    /// A message has entered the backlog before its first attempt.
    pub(super) fn read_letter(&mut self, queue: QueueId, position: u64) {
        self.existing_queue_mut(queue).push_unread(position, false);
        self.queues_with_unread.insert(queue);
    }

    /// A retry has stopped at this position. The dead letters behind it are likely to lack their fields too.
    pub(super) fn read_backlog(&mut self, id: QueueId, from: u64) {
        let positions = self
            .existing_queue(id)
            .backlog
            .range(from..)
            .take(LETTERS_PER_READ);
        self.read_for_retry(id, positions.copied().collect());
    }

    /// A retry has stopped at a dead letter whose targets must be looked up. That repeats every second while they stay
    /// in another placement, so it asks for few others: those that this round may pass over, and the next ones, which
    /// may be free to go.
    pub(super) fn locate_backlog(&mut self, id: QueueId, from: u64) {
        let (backlog, count) = (&self.existing_queue(id).backlog, PASSED_OVER_MAX.start() + 1);
        let retried = std::iter::successors(Some(from), |last| backlog.next_retried(last + 1));
        let next = backlog.range(from..).copied();
        self.read_for_retry(id, retried.take(count).chain(next.take(count)).collect());
    }

    fn read_for_retry(&mut self, id: QueueId, positions: BTreeSet<u64>) {
        let queue = self.existing_queue_mut(id);
        if queue.unread.last().is_none_or(|last| !last.is_retry) {
            for position in positions {
                queue.push_unread(position, true);
            }
            self.queues_with_unread.insert(id);
        }
    }
}

impl Queue {
    /// The kept fields of a message, if the queue dead-letters through the default exchange, which reads only keys.
    fn kept_keys(&self, position: u64) -> Option<StoredFields> {
        let exchange = self.head.settings.dead_letter_exchange.as_ref()?;
        let fields = self
            .fields
            .get(position)
            .filter(|_| exchange.as_str() == DEFAULT_EXCHANGE)?;
        Some(StoredFields {
            exchange: fields.exchange.clone(),
            routing_key: fields.routing_key.clone().unwrap_or_default(),
            extra_keys: fields.extra_keys.clone(),
            headers: None,
        })
    }

    fn push_unread(&mut self, position: u64, is_retry: bool) {
        let number = self.unread.last_position().map_or(0, |last| last + 1);
        self.unread.insert(number, Unread { position, is_retry });
    }
}
