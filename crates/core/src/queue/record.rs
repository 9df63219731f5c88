//! The in-memory record of one message: about seventy bytes, without its content.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::delivery::poison::Suspect;
use crate::effect::{DeadLetter, DeadReason};
use crate::event::LeasedBy;
use crate::history::DeathRecords;
use crate::ids::{ConsumerId, ExchangeName, MessageId, QueueId, SessionId, Timestamp};
use crate::message::annotations::Annotations;
use crate::message::contents::ContentRef;
use crate::message::dead_letter::RoutingInfo;
use crate::message::dedup::{Succession, Transit};
use crate::message::operate::Redrive;

/// One message in one queue. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) id: MessageId,
    pub(crate) content_bytes: u32,
    /// The part of its content before the body; 0 if it came under `OldRule::PropertiesCountAsBody`. Persisted by itself.
    #[serde(skip)]
    pub(crate) properties_bytes: u32,
    /// Its group in this queue; none has 0.
    pub(crate) group: u32,
    /// Leases in this queue that ended in failure; saturating.
    pub(crate) failures: u16,
    /// As it was published.
    pub(crate) priority: u8,
    pub(crate) flags: Flags,
    /// Leases granted in this queue, the current one included.
    pub(crate) grants: u32,
    pub(crate) published_at: Timestamp,
    /// [`Timestamp::NEVER`] if it never expires. It may lack the pause of a move, which
    /// [`expiry_of`](crate::StateMachine::expiry_of) adds.
    pub(crate) expires_at: Timestamp,
    pub(crate) state: State,
    /// Few messages have these fields. They are shared, so that copying a page for a snapshot does not copy them.
    pub(crate) extra: Option<Arc<Extra>>,
}

/// The flags of a record in one byte. The first has the encoding of the `bool` that machine version 6 has in their place.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Flags(u8);

impl Flags {
    const SHARED: u8 = 1;
    const LOWEST: u8 = 2;
    const DEFERRED: u8 = 4;

    pub(crate) fn new(is_lowest: bool) -> Self {
        Self(if is_lowest { Self::LOWEST } else { 0 })
    }

    /// Whether other records refer to its content too, or did.
    pub(crate) fn is_shared(self) -> bool {
        self.0 & Self::SHARED != 0
    }

    pub(crate) fn set_shared(&mut self, is_shared: bool) {
        self.0 = self.0 & !Self::SHARED | if is_shared { Self::SHARED } else { 0 };
    }

    /// Whether the holder of its last lease has given it a deferral token.
    pub(crate) fn is_deferred(self) -> bool {
        self.0 & Self::DEFERRED != 0
    }

    pub(crate) fn set_deferred(&mut self, is_deferred: bool) {
        self.0 = self.0 & !Self::DEFERRED | if is_deferred { Self::DEFERRED } else { 0 };
    }

    /// See [`NewMessage::is_lowest`](crate::command::NewMessage::is_lowest).
    pub(crate) fn is_lowest(self) -> bool {
        self.0 & Self::LOWEST != 0
    }
}

/// The state of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    Ready,
    Delayed {
        until: Timestamp,
    },
    /// Boxed, because most messages of a deep queue are not leased.
    Leased(Box<Lease>),
    /// In the queue's dead set.
    Dead {
        reason: DeadReason,
        at: Timestamp,
        /// It waits for its dead-letter target to take it.
        backlog: bool,
    },
}

/// A current lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) grant: u64,
    pub(crate) since: Timestamp,
    pub(crate) until: Timestamp,
    pub(crate) holder: Holder,
    /// The position in its token, if it was granted in another group. Persisted by itself.
    #[serde(skip)]
    pub(crate) token_position: Option<u64>,
}

/// The owner of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Holder {
    /// A pulled lease, which belongs to no session.
    Puller,
    /// A session, through one of its consumers.
    Consumer {
        session: SessionId,
        consumer: ConsumerId,
    },
}

impl From<LeasedBy> for Holder {
    fn from(holder: LeasedBy) -> Self {
        match holder {
            LeasedBy::Puller(_) => Self::Puller,
            LeasedBy::Consumer {
                session, consumer, ..
            } => Self::Consumer { session, consumer },
        }
    }
}

/// The rarely used fields of a record: optional publish fields, and the history of failures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extra {
    /// Index of the entry by which it came into this queue, if not by a publish. A message that has the position of a
    /// replaced one has that message's index.
    pub(crate) arrived: Option<u64>,
    /// Shared with the index of them.
    pub(crate) dedup_id: Option<Arc<str>>,
    /// The exchange that it was published to, if that remembers its dedup id or if its queue has a dead-letter exchange.
    pub(crate) exchange: Option<ExchangeName>,
    /// Under `OldRule::RoutingInfoInRecords`: kept if its queue had a dead-letter exchange when it was published.
    pub(crate) routing_info: Option<Arc<RoutingInfo>>,
    /// Of the first lease in this queue that ended in failure.
    pub(crate) first_error: String,
    pub(crate) last_error: String,
    /// How it came into this queue, if as a dead letter.
    pub(crate) dead_letter: Option<Box<DeadLetter>>,
    /// Every queue that it left as a dead letter, oldest first. A rejection in a queue with `dead_letter_history`
    /// clears it.
    pub(crate) deaths: Vec<QueueId>,
    /// The undo state of its last redrive; cleared when it is dead-lettered again.
    pub(crate) redrive: Option<Box<Redrive>>,
    /// Persisted by itself, because the released shape lacks it.
    #[serde(skip)]
    pub(crate) history: Option<Box<DeathRecords>>,
    /// Set while it is a [suspect](crate::delivery::poison). Persisted by itself.
    #[serde(skip)]
    pub(crate) suspect: Option<Box<Suspect>>,
    /// It was replayed from the history of its own queue, so its ack does not enter that history. Persisted by itself.
    #[serde(skip)]
    pub(crate) is_replayed: bool,
    /// Set once it has [replaced](crate::message::dedup) a message, or has a successor. It is not boxed, so that a replacement
    /// takes no more memory than its predecessor. Persisted by itself.
    #[serde(skip)]
    pub(crate) succession: Option<Succession>,
    /// Set while it has a dedup id and waits for a delay to end. Persisted by itself.
    #[serde(skip)]
    pub(crate) transit: Option<Transit>,
    /// Never empty. The copies of a dead letter share them. Persisted by itself.
    #[serde(skip)]
    pub(crate) annotations: Option<Arc<Annotations>>,
    /// The bytes of the annotations, as far as they count toward limits. An index.
    #[serde(skip)]
    pub(crate) annotation_bytes: u32,
}

impl Record {
    /// The message's deadline, if it has one. The broker's deadlines then contain the record exactly once.
    pub(crate) fn due(&self) -> Option<Timestamp> {
        let due = match self.state {
            State::Ready => self.expires_at,
            State::Delayed { until } => until.min(self.expires_at),
            State::Leased(ref lease) => lease.until,
            State::Dead { .. } => Timestamp::NEVER,
        };
        (due != Timestamp::NEVER).then_some(due)
    }

    pub(crate) fn content(&self) -> ContentRef {
        ContentRef {
            id: self.id,
            bytes: self.content_bytes,
            is_shared: self.flags.is_shared(),
        }
    }

    /// Number of the current or next attempt, from 1.
    pub(crate) fn attempt(&self) -> u32 {
        u32::from(self.failures) + 1
    }

    /// Its current lease.
    pub(crate) fn lease(&self) -> Option<Lease> {
        match &self.state {
            State::Leased(lease) => Some(**lease),
            _ => None,
        }
    }

    /// The number of its current lease.
    pub(crate) fn grant(&self) -> Option<u64> {
        Some(self.lease()?.grant)
    }

    /// The consumer that holds it.
    pub(crate) fn consumer(&self) -> Option<(SessionId, ConsumerId)> {
        match self.lease()?.holder {
            Holder::Consumer { session, consumer } => Some((session, consumer)),
            Holder::Puller => None,
        }
    }

    /// None unless it is a [suspect](crate::delivery::poison).
    pub(crate) fn suspect(&self) -> Option<Suspect> {
        self.extra.as_ref()?.suspect.as_deref().copied()
    }

    pub(crate) fn is_replayed(&self) -> bool {
        self.extra.as_ref().is_some_and(|extra| extra.is_replayed)
    }

    /// Forgets what holds only in the queue that it has left.
    pub(crate) fn leave_queue(&mut self) {
        if let Some(extra) = self.existing_extra_mut() {
            extra.is_replayed = false;
            extra.succession = None;
            extra.transit = None;
        }
        self.clear_suspicion();
    }

    pub(crate) fn clear_suspicion(&mut self) {
        if let Some(extra) = self.existing_extra_mut() {
            extra.suspect = None;
        }
    }

    pub(crate) fn extra_mut(&mut self) -> &mut Extra {
        Arc::make_mut(self.extra.get_or_insert_default())
    }

    pub(crate) fn existing_extra_mut(&mut self) -> Option<&mut Extra> {
        self.extra.as_mut().map(Arc::make_mut)
    }

    fn first_error(&self) -> &str {
        self.extra.as_ref().map_or("", |extra| &extra.first_error)
    }

    pub(crate) fn last_error(&self) -> &str {
        self.extra.as_ref().map_or("", |extra| &extra.last_error)
    }

    /// A lease ended in failure.
    pub(crate) fn failed(&mut self, error: &str) {
        if self.failures == 0 && self.first_error() != error {
            error.clone_into(&mut self.extra_mut().first_error);
        }
        if self.last_error() != error {
            error.clone_into(&mut self.extra_mut().last_error);
        }
        self.clear_suspicion();
        self.failures = self.failures.saturating_add(1);
    }

    /// Index of the entry by which it came into this queue; never lower than
    /// that of a record before it.
    pub(crate) fn entered(&self) -> u64 {
        self.arrived().unwrap_or(self.id.index)
    }

    /// The same, if it did not come by a publish. One that came with its queue precedes all entries.
    pub(crate) fn arrived(&self) -> Option<u64> {
        let arrived = self.extra.as_ref().and_then(|extra| extra.arrived);
        arrived.or(self.id.is_moved().then_some(0))
    }

    pub(crate) fn dedup_id(&self) -> Option<&Arc<str>> {
        self.extra.as_ref()?.dedup_id.as_ref()
    }

    pub(crate) fn routing_info(&self) -> Option<&Arc<RoutingInfo>> {
        self.extra.as_ref()?.routing_info.as_ref()
    }

    pub(crate) fn routing_info_mut(&mut self) -> Option<&mut Arc<RoutingInfo>> {
        self.existing_extra_mut()?.routing_info.as_mut()
    }

    pub(crate) fn dead_letter(&self) -> Option<&DeadLetter> {
        self.extra.as_ref()?.dead_letter.as_deref()
    }

    /// How many queues it left as a dead letter.
    pub(crate) fn deaths(&self) -> usize {
        self.extra.as_ref().map_or(0, |extra| extra.deaths.len())
    }

    /// It left that queue as a dead letter.
    pub(crate) fn died_in(&self, queue: QueueId) -> bool {
        self.extra
            .as_ref()
            .is_some_and(|extra| extra.deaths.contains(&queue))
    }
}

#[cfg(test)]
impl Record {
    /// A plain one.
    pub(super) fn ready(id: MessageId) -> Self {
        Self {
            id,
            content_bytes: 1,
            properties_bytes: 0,
            group: 0,
            failures: 0,
            priority: 0,
            flags: Flags::default(),
            grants: 0,
            published_at: Timestamp(0),
            expires_at: Timestamp::NEVER,
            state: State::Ready,
            extra: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten million of them have to fit into memory.
    #[test]
    fn a_record_is_small() {
        assert!(size_of::<Record>() <= 72, "{} bytes", size_of::<Record>());
    }
}
