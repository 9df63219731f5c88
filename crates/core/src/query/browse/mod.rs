//! Read-only browsing of a queue's messages.
//!
//! A browse scans a bounded number of messages and returns the position to continue from, so the caller holds the
//! broker only briefly.

mod cause;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use self::cause::{Cause, ErrorPattern};
use serde::{Deserialize, Serialize};

use crate::command::{CopyId, Selector};
use crate::effect::{DeadLetter, DeadReason};
use crate::event::LeasedBy;
use crate::ids::{ExchangeName, MessageId, QueueName, Timestamp};
use crate::machine::state_machine::StateMachine;
use crate::outcome::MessageState;
use crate::policy::Policies;
use crate::queue::{Holder, Lease, Queue, Record, State};
use crate::rate_limit::RateLimit;

/// A message in a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageView {
    /// The queue that holds it.
    pub queue: QueueName,
    /// Its place in the queue.
    pub position: u64,
    /// The message, and the key of its content.
    pub id: MessageId,
    /// Never gone.
    pub state: MessageState,
    /// Of a delayed message: ready from here.
    pub ready_at: Option<Timestamp>,
    /// Of a leased message.
    pub lease: Option<LeaseView>,
    /// Its priority as published.
    pub priority: u8,
    /// Empty if it has none.
    pub group: String,
    /// Empty if it has none.
    pub dedup_id: String,
    /// Leases in this queue that ended in failure.
    pub failures: u32,
    /// Leases in this queue.
    pub grants: u32,
    /// When it was published.
    pub published_at: Timestamp,
    /// None if it never expires.
    pub expires_at: Option<Timestamp>,
    /// Bytes of its content.
    pub content_bytes: u32,
    /// The reason for its first failure in this queue; empty if none was given.
    pub first_error: String,
    /// The reason for its last failure; empty if none was given.
    pub last_error: String,
    /// Of a message of the dead set: why, and since when.
    pub dead: Option<(DeadReason, Timestamp)>,
    /// It waits for capacity in its dead-letter target.
    pub backlog: bool,
    /// Of a message that came from another queue as a dead letter.
    pub dead_letter: Option<DeadLetter>,
    /// If it was redriven: index of the entry that began the redrive.
    pub redrive: Option<u64>,
}

/// A current lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseView {
    /// Its broker-wide sequence number.
    pub grant: u64,
    /// Who holds it. The client of a pulled one is not kept.
    pub holder: LeasedBy,
    /// When it began.
    pub since: Timestamp,
    /// When it ends.
    pub until: Timestamp,
}

/// Selects messages. All conditions that are set must hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Empty = any.
    pub states: Vec<MessageState>,
    /// Published before this.
    pub published_before: Option<Timestamp>,
    /// Published at this time or later.
    pub published_from: Option<Timestamp>,
    /// In this group.
    pub group: Option<String>,
    /// With this dedup id.
    pub dedup_id: Option<String>,
    /// Dead, or come as a dead letter, for this reason.
    pub reason: Option<DeadReason>,
    /// A dead letter with this [origin](Cause::origin).
    pub origin: Option<QueueName>,
    /// A dead letter whose [error](Cause::error) has this pattern.
    pub error: Option<ErrorPattern>,
    /// Any copy of one of these messages, or one of `copies`. Both empty = any.
    pub messages: Vec<MessageId>,
    /// See `messages`.
    pub copies: Vec<CopyId>,
    /// Redriven by the redrive that began with this entry.
    pub redrive: Option<u64>,
    /// Only messages that can be redriven: in the dead set, or dead-lettered into this queue.
    pub dead_letters_only: bool,
    /// Came into the queue before the entry with this index.
    pub entered_before: Option<u64>,
}

/// A page of messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Browsed {
    /// By position.
    pub messages: Vec<MessageView>,
    /// The position to continue from; None at the end.
    pub next: Option<u64>,
}

/// An exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExchangeView {
    /// Its name.
    pub name: ExchangeName,
    /// How it routes.
    pub kind: crate::command::ExchangeKind,
    /// Its settings.
    pub settings: crate::command::ExchangeSettings,
    /// The policies that its settings include.
    pub policies: Policies,
    /// Messages published to it, or routed through it.
    pub received: u64,
    /// Messages that it had no route for.
    pub unroutable: u64,
    /// Messages dropped as duplicates.
    pub duplicates: u64,
    /// The bindings from it, in order.
    pub bindings: Vec<crate::command::Binding>,
    /// The [declared arguments](crate::command::Command::BindAsDeclared) of some of them.
    pub binding_arguments: Arc<BTreeMap<Arc<crate::command::Binding>, Arc<str>>>,
}

/// One thing that keeps messages of a queue from being delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// The queue is paused.
    Paused,
    /// It holds nothing that could be leased, now or later.
    Empty,
    /// Messages are ready, but the queue has no consumer.
    NoConsumer {
        /// Ready.
        ready: u64,
    },
    /// Every consumer holds as many as its credit allows, or has used up its link credit.
    NoCredit {
        /// Consumers.
        consumers: u64,
        /// Leases that they hold.
        in_flight: u64,
    },
    /// Consumers have credit, but ready messages wait because messages that may crash them are isolated.
    Isolation {
        /// Ready messages.
        ready: u64,
        /// When isolation next lets a consumer take more. None: when one has settled its messages.
        until: Option<Timestamp>,
    },
    /// Ready messages wait for others of their groups.
    GroupsBusy {
        /// Groups that have a ready message and are at their concurrency limit.
        groups: u64,
        /// Ready messages in them.
        messages: u64,
    },
    /// The new active consumer waits for the leases of the previous one to end.
    SingleActiveBusy {
        /// Those leases.
        leases: u64,
        /// The last of them ends here.
        until: Timestamp,
    },
    /// Messages are not due yet.
    Delayed {
        /// How many.
        messages: u64,
        /// The first is due here.
        until: Timestamp,
    },
    /// All that is left is leased.
    AllLeased {
        /// How many.
        messages: u64,
        /// The first of these leases ends here.
        until: Timestamp,
    },
    /// Dead letters wait for capacity in their target.
    DeadLetterBacklog {
        /// How many.
        messages: u64,
    },
    /// Publishes are refused: a limit is reached.
    Full,
    /// The queue's bucket is empty.
    RateLimit {
        /// The limit.
        limit: RateLimit,
        /// Ready messages.
        ready: u64,
        /// When it has a token again.
        until: Timestamp,
    },
    /// Ready messages wait because the buckets of their groups are empty.
    GroupRateLimit {
        /// The limit of each group.
        limit: RateLimit,
        /// Those messages.
        messages: u64,
        /// When the first of those groups has a token again.
        until: Timestamp,
    },
    /// As many messages are leased as the queue allows.
    MaxLeased {
        /// The cap.
        max: u32,
        /// Ready messages.
        ready: u64,
    },
    /// Dead letters wait because their route names a target in another placement.
    DeadLetterTargetElsewhere {
        /// How many. [`DeadLetterBacklog`](Self::DeadLetterBacklog) leaves them out.
        messages: u64,
        /// One of those targets.
        target: crate::ids::QueueId,
    },
}

impl StateMachine {
    /// The messages of a queue that match a filter, in position order from `from`. Returns at most `count_max` messages
    /// and scans at most `scan_max`. None if there is no such queue.
    ///
    /// A filter by id or dedup id scans only those messages.
    #[must_use]
    pub fn browse(
        &self,
        queue: &QueueName,
        from: u64,
        count_max: usize,
        scan_max: usize,
        filter: &Filter,
    ) -> Option<Browsed> {
        let queue = self.existing_queue(*self.names.get(queue)?);
        let mut records: Box<dyn Iterator<Item = (u64, &Record)>> = match filter.candidates(queue) {
            Some(mut positions) => {
                let positions = positions.split_off(&from).into_iter();
                Box::new(positions.filter_map(|position| Some((position, queue.records.get(position)?))))
            }
            None => Box::new(queue.records.iter_from(from)),
        };
        let group = filter.group.as_deref().map(|name| queue.groups.number(name));
        let mut messages = Vec::new();
        let mut scanned = 0;
        let next = loop {
            let Some((position, record)) = records.next() else {
                break None;
            };
            // Records are in the order in which they entered, so no later one matches.
            if filter
                .entered_before
                .is_some_and(|index| record.entered() >= index)
            {
                break None;
            }
            if messages.len() >= count_max || scanned >= scan_max {
                break Some(position);
            }
            scanned += 1;
            if filter.passes(&queue.head.name, record)
                && group.is_none_or(|group| group == Some(record.group))
            {
                messages.push(self.message_view(queue, position, record));
            }
        };
        Some(Browsed { messages, next })
    }

    /// One message of a queue; None if there is no such queue, or message.
    #[must_use]
    pub fn find(&self, queue: &QueueName, selector: &Selector) -> Option<MessageView> {
        let queue = self.existing_queue(*self.names.get(queue)?);
        let position = queue.find(selector)?;
        let record = queue.records.get(position)?;
        Some(self.message_view(queue, position, record))
    }

    /// The copies of a message in a queue, by position.
    pub fn copies(&self, queue: &QueueName, message: MessageId) -> impl Iterator<Item = CopyId> {
        let queue = self.names.get(queue).map(|queue| self.existing_queue(*queue));
        let positions = queue.into_iter().flat_map(move |queue| queue.with_id(message));
        positions.map(move |position| CopyId { message, position })
    }

    fn message_view(&self, queue: &Queue, position: u64, record: &Record) -> MessageView {
        let (ready_at, lease, dead) = match record.state {
            State::Ready => (None, None, None),
            State::Delayed { until } => (Some(until), None, None),
            State::Leased(ref lease) => (None, Some(self.lease_view(**lease)), None),
            State::Dead { reason, at, .. } => (None, None, Some((reason, at))),
        };
        let extra = record.extra.as_deref();
        let text = |text: Option<&str>| text.unwrap_or_default().to_owned();
        MessageView {
            queue: queue.head.name.clone(),
            position,
            id: record.id,
            state: MessageState::of(&record.state),
            ready_at,
            lease,
            priority: record.priority,
            group: queue.groups.name(record.group).as_ref().to_owned(),
            dedup_id: record.published_dedup_id().to_owned(),
            failures: u32::from(record.failures),
            grants: record.grants,
            published_at: record.published_at,
            expires_at: Some(self.expiry_of(queue.head.id, position, record))
                .filter(|at| *at != Timestamp::NEVER && record.successor().is_none()),
            content_bytes: record.content_bytes,
            first_error: text(extra.map(|extra| &*extra.first_error)),
            last_error: text(extra.map(|extra| &*extra.last_error)),
            dead,
            backlog: matches!(record.state, State::Dead { backlog: true, .. }),
            dead_letter: record.dead_letter().cloned(),
            redrive: record.redrive().map(|redrive| redrive.began),
        }
    }

    fn lease_view(&self, lease: Lease) -> LeaseView {
        LeaseView {
            grant: lease.grant,
            holder: self.leased_by(lease.holder),
            since: lease.since,
            until: lease.until,
        }
    }

    fn leased_by(&self, holder: Holder) -> LeasedBy {
        match holder {
            Holder::Puller => LeasedBy::Puller(None),
            Holder::Consumer { session, consumer } => LeasedBy::Consumer {
                session,
                consumer,
                node: self.sessions.by_id[&session].head.node,
            },
        }
    }
}

impl MessageView {
    /// Identifies it among the copies of its message.
    #[must_use]
    pub fn copy_id(&self) -> CopyId {
        CopyId {
            message: self.id,
            position: self.position,
        }
    }
}

impl Filter {
    /// Narrows the filter to the messages that a redrive takes: dead letters, by default without the leased ones.
    #[must_use]
    pub fn for_redrive(mut self) -> Self {
        self.dead_letters_only = true;
        if self.states.is_empty() {
            self.states = vec![MessageState::Ready, MessageState::Delayed, MessageState::Dead];
        }
        self
    }

    /// The candidate positions, if an index can narrow them down.
    fn candidates(&self, queue: &Queue) -> Option<BTreeSet<u64>> {
        if !self.messages.is_empty() || !self.copies.is_empty() {
            let by_id = self.messages.iter().flat_map(|id| queue.with_id(*id));
            let copies = self
                .copies
                .iter()
                .filter_map(|copy| queue.find(&Selector::Copy(*copy)));
            return Some(by_id.chain(copies).collect());
        }
        let dedup_id = self.dedup_id.as_ref()?;
        Some(queue.with_dedup_id(dedup_id).collect())
    }

    /// Whether one of the [candidates](Self::candidates) matches.
    fn passes(&self, queue: &QueueName, record: &Record) -> bool {
        let cause = record.cause(queue);
        (self.states.is_empty() || self.states.contains(&MessageState::of(&record.state)))
            && self.published_before.is_none_or(|at| record.published_at < at)
            && self.published_from.is_none_or(|at| record.published_at >= at)
            && self
                .dedup_id
                .as_ref()
                .is_none_or(|id| record.dedup_id().is_some() && record.published_dedup_id() == id)
            && (self.reason.is_none() || self.reason == cause.map(|cause| cause.reason))
            && (self.redrive.is_none() || self.redrive == record.redrive().map(|redrive| redrive.began))
            && (!self.dead_letters_only || cause.is_some())
            && (self.origin.is_none() || self.origin.as_ref() == cause.map(|cause| cause.origin))
            && (self.error.is_none() || self.error == cause.map(|cause| ErrorPattern::of(cause.error)))
    }
}

impl MessageState {
    pub(crate) fn of(state: &State) -> Self {
        match state {
            State::Ready => Self::Ready,
            State::Delayed { .. } => Self::Delayed,
            State::Leased(_) => Self::Leased,
            State::Dead { .. } => Self::Dead,
        }
    }
}
