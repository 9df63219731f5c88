//! One queue: its settings, counters, messages and recipients.
//!
//! A queue maintains its own indexes and makes no decisions. State transitions are in [`lifecycle`](crate::message::lifecycle)
//! and [`assign`](crate::delivery::assign), because they also affect sessions, deadlines and other queues.

mod backoff;
pub(crate) mod capacity;
mod defaults;
pub(crate) mod due_times;
mod groups;
pub(crate) mod lifetime;
mod lookup;
mod order;
mod pages;
pub(crate) mod pending_deletes;
pub(crate) mod queues;
mod record;
mod settings;
mod split;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Sum;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(crate) use backoff::backoff;
pub(crate) use groups::{GroupHead, Groups};
pub(crate) use lookup::Lookup;
pub(crate) use order::Order;
pub(crate) use pages::{Page, Pages};
pub(crate) use record::{Extra, Flags, Holder, Lease, Record, State};
pub(crate) use settings::{check_label, check_lease, check_span, invalid};
pub(crate) use split::Garbage;

use crate::cluster::wall_time::DeliveryTime;
use crate::command::{Overflow, Settings};
use crate::delivery::poison::Period;
use crate::delivery::quantum::Burst;
use crate::ids::{ClientId, ConsumerId, QueueId, QueueName, SessionId, Timestamp};
use crate::limits::IDLE_GROUPS_MAX;
use crate::message::dead_letter::{Backlog, KeptFields, Retry, Unread};
use crate::message::dedup::{NewestByKey, Window};
use crate::outcome::RemovalReason;
use crate::placement::AwaitedConsumers;
use crate::rate_limit::Bucket;
use crate::stream::Stream;

/// A queue. `head`, `records`, `due_times`, `delivery_times`, `fields`, `unread`, `dedup`, `newest`, `buckets`, `isolated`, `suspects_wait`,
/// `awaited_consumers`, `stream`, the heads of groups and the full targets of its backlog are its state; the rest are
/// indexes that are rebuilt from the state of the broker.
#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) head: Head,
    pub(crate) records: Pages<Record>,
    /// Of the messages whose [age](crate::queue::due_times) does not start at their publish.
    pub(crate) due_times: Pages<Timestamp>,
    /// Of the delayed messages that wait for a [wall time](crate::cluster::wall_time).
    pub(crate) delivery_times: Pages<DeliveryTime>,
    /// What its messages keep for its dead-letter exchange.
    pub(crate) fields: KeptFields,
    /// The dead letters that wait for their fields, in order. Some may have left the backlog since.
    pub(crate) unread: Pages<Unread>,
    pub(crate) order: Order,
    pub(crate) groups: Groups,
    /// The deduplication window.
    pub(crate) dedup: Window,
    /// In a queue that replaces: the newest messages that have left it.
    pub(crate) newest: NewestByKey,
    /// The [token buckets](crate::rate_limit) that are not full: its own at 0, and those of its groups by their numbers.
    pub(crate) buckets: Pages<Bucket>,
    /// Whether its settings [limit deliveries](Settings::limits_deliveries).
    pub(crate) is_limited: bool,
    /// Under `OldRule::IsolationUnbounded`: positions of the messages that are [delivered alone](crate::delivery::poison). None is dead.
    pub(crate) isolated: BTreeSet<u64>,
    /// Since its last break that left a [suspect](crate::delivery::poison).
    pub(crate) suspects_wait: Option<Period>,
    pub(crate) lookup: Lookup,
    /// The dead letters that wait for their target.
    pub(crate) backlog: Backlog,
    pub(crate) tallies: Tallies,
    /// At least the bytes of its largest message. It may differ after a restore, so apply never reads it.
    pub(crate) largest_message_bytes: u64,
    /// The recipients that could take a message now, ignoring a pause or a single active consumer, in service order.
    pub(crate) recipients: BTreeMap<Turn, Recipient>,
    /// All consumers, also those that have no free credit.
    pub(crate) consumers: BTreeSet<(SessionId, ConsumerId)>,
    /// With a single active consumer: those that could become active.
    pub(crate) standby: BTreeMap<Turn, (SessionId, ConsumerId)>,
    /// The expired leases of its [timed-out](crate::delivery::timed_out) consumers.
    pub(crate) expired_grants: BTreeMap<u64, (SessionId, ConsumerId)>,
    /// The state of the consumers that it had before a move, until they arrive.
    pub(crate) awaited_consumers: Option<Box<AwaitedConsumers>>,
    pub(crate) burst: Burst,
    /// The messages of a stream, which has no records. In another queue, the history, once it has kept an acked message.
    pub(crate) stream: Option<Box<Stream>>,
}

/// What is persisted of a queue besides its messages; cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) name: QueueName,
    pub(crate) id: QueueId,
    pub(crate) settings: Arc<Settings>,
    /// The next message that enters gets this position, or skips it and takes the position of a replaced one.
    pub(crate) next_position: u64,
    /// The counter from which recipients get their next turn.
    pub(crate) next_turn: u64,
    pub(crate) totals: Totals,
    /// No messages are delivered.
    pub(crate) paused: bool,
    /// With a single active consumer: which it is.
    pub(crate) active: Option<(SessionId, ConsumerId)>,
    /// Of the last turn of a group, or of messages without one.
    pub(crate) virtual_time: u64,
    /// Virtual time of the next turn of messages without a group.
    pub(crate) ungrouped_pass: u64,
    /// When its backlog of dead letters is tried again, if it has one.
    pub(crate) retry: Option<Retry>,
    /// When it is deleted, unless it is [used](crate::queue::lifetime) before.
    pub(crate) expires_at: Option<Timestamp>,
    /// Its only consumer admits no other.
    pub(crate) has_exclusive_consumer: bool,
}

/// What entered and left since the queue was declared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) published: u64,
    pub(crate) acked: u64,
    pub(crate) expired: u64,
    pub(crate) dead_lettered: u64,
    pub(crate) dropped: u64,
    pub(crate) deleted: u64,
    pub(crate) moved: u64,
    pub(crate) redelivered: u64,
    pub(crate) duplicates: u64,
    /// Persisted by itself.
    #[serde(skip)]
    pub(crate) replaced: u64,
}

/// The sort key of a recipient's turn; lower comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    pub(crate) priority: Reverse<i32>,
    pub(crate) number: u64,
}

/// Messages and bytes by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tallies {
    pub(crate) ready: Tally,
    pub(crate) delayed: Tally,
    pub(crate) leased: Tally,
    pub(crate) dead: Tally,
}

/// Messages and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// The part of `bytes` that is not in their bodies. 0 in a tally that is persisted or sent.
    #[serde(skip)]
    pub(crate) properties_bytes: u64,
}

/// A recipient of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// A waiting lease request: its client and sequence number.
    Waiter(ClientId, u64),
    /// A consumer with free credit, in a session that is attached.
    Consumer(SessionId, ConsumerId),
}

impl Queue {
    pub(crate) fn new(head: Head) -> Self {
        Self {
            is_limited: head.settings.limits_deliveries(),
            head,
            buckets: Pages::default(),
            records: Pages::default(),
            due_times: Pages::default(),
            delivery_times: Pages::default(),
            fields: KeptFields::default(),
            unread: Pages::default(),
            order: Order::default(),
            groups: Groups::default(),
            dedup: Window::default(),
            newest: NewestByKey::default(),
            isolated: BTreeSet::new(),
            suspects_wait: None,
            lookup: Lookup::default(),
            backlog: Backlog::default(),
            tallies: Tallies::default(),
            recipients: BTreeMap::new(),
            consumers: BTreeSet::new(),
            standby: BTreeMap::new(),
            expired_grants: BTreeMap::new(),
            awaited_consumers: None,
            burst: Burst::default(),
            largest_message_bytes: 0,
            stream: None,
        }
    }

    /// The time by which all its dedup ids have expired, or a remembered key has, whichever is first.
    pub(crate) fn window_end(&self) -> Option<Timestamp> {
        let of_ids = self.dedup.end(self.head.settings.dedup());
        of_ids.into_iter().chain(self.oldest_key_end()).min()
    }

    /// The number of a turn behind all others of the same priority.
    pub(crate) fn next_turn(&mut self) -> u64 {
        self.head.next_turn += 1;
        self.head.next_turn
    }

    /// Adds a record at the position of a replaced one, or else at the end. Returns its position. The caller indexes it.
    pub(crate) fn add(&mut self, position: Option<u64>, record: Record) -> u64 {
        let position = position.unwrap_or(self.head.next_position);
        self.head.next_position += 1;
        self.head.totals.published += 1;
        self.lookup.insert(position, &record);
        self.records.insert(position, record);
        position
    }

    /// Describes the limit that adding `more` would exceed after `freed` has left, if any. Ready messages do not count
    /// if they can be evicted. A replacement that adds no message or no bytes passes the limits on those.
    pub(crate) fn limit_against(&self, more: Tally, freed: Tally) -> Option<String> {
        let Settings {
            length_max,
            bytes_max,
            ..
        } = *self.head.settings;
        if self.head.settings.delete_check.is_some() {
            return Some("it is being deleted".to_owned());
        }
        if self.head.settings.is_stream() {
            return None;
        }
        let elsewhere = self.head.settings.use_of_other_partitions();
        let mut held = self.tallies.live().minus(freed).plus(elsewhere.live_elsewhere);
        if self.head.settings.length_overflow() == Overflow::DropHead {
            held = held.minus(self.tallies.ready);
        }
        if length_max != 0 && more.count > 0 && held.count + more.count > length_max {
            let (held, more) = (held.count, more.count);
            return Some(format!(
                "max_length is {length_max}, it holds {held} and {more} would come"
            ));
        }
        let adds_bytes = more.count > 0 || more.bytes > 0;
        if bytes_max != 0 && adds_bytes && held.bytes + more.bytes > bytes_max {
            let (held, more) = (held.bytes, more.bytes);
            return Some(format!(
                "max_bytes is {bytes_max}, it holds {held} and {more} would come"
            ));
        }
        if more.count > 0 && self.groups.idle >= IDLE_GROUPS_MAX {
            return Some(format!(
                "group_rate_limit remembers the recent deliveries of {IDLE_GROUPS_MAX} groups without messages"
            ));
        }
        match self.head.settings.overflow {
            Overflow::Reject if adds_bytes => self
                .ready_limit_passed_by(more.plus(elsewhere.ready_elsewhere))
                .map(|(name, max)| format!("{name} is {max}")),
            Overflow::Reject | Overflow::DropHead => None,
        }
    }

    /// The name and value of a limit on ready messages that `more` of them would pass.
    pub(crate) fn ready_limit_passed_by(&self, more: Tally) -> Option<(&'static str, u64)> {
        let (settings, ready) = (&self.head.settings, self.tallies.ready.plus(more));
        match (settings.ready_max, settings.ready_bytes_max) {
            (Some(max), _) if ready.count > max => Some(("max_ready", max)),
            (_, Some(max)) if ready.bodies().bytes > max => Some(("max_ready_bytes", max)),
            _ => None,
        }
    }

    /// Whether a record would exceed the byte limit even in an empty queue.
    pub(crate) fn is_too_small_for(&self, record: &Record) -> bool {
        let bytes_max = self.head.settings.bytes_max;
        bytes_max != 0 && Tally::of(record).bytes > bytes_max && !self.head.settings.is_stream()
    }

    /// Whether adding `more` would exceed the length or byte limit.
    pub(crate) fn lacks_capacity(&self, more: Tally) -> bool {
        let Settings {
            length_max,
            bytes_max,
            ..
        } = *self.head.settings;
        let live = self.tallies.live();
        (length_max != 0 && live.count + more.count > length_max)
            || (bytes_max != 0 && live.bytes + more.bytes > bytes_max)
    }
}

impl Totals {
    pub(crate) fn of_mut(&mut self, removal: RemovalReason) -> &mut u64 {
        match removal {
            RemovalReason::Acked => &mut self.acked,
            RemovalReason::Expired => &mut self.expired,
            RemovalReason::DeadLettered => &mut self.dead_lettered,
            RemovalReason::Dropped => &mut self.dropped,
            RemovalReason::Deleted => &mut self.deleted,
            RemovalReason::Moved => &mut self.moved,
            RemovalReason::Replaced => &mut self.replaced,
        }
    }

    /// All that left, in whatever way.
    pub(crate) fn left(&self) -> u64 {
        self.acked
            + self.expired
            + self.dead_lettered
            + self.dropped
            + self.deleted
            + self.moved
            + self.replaced
    }
}

impl Turn {
    /// Of those that have no priority of their own.
    pub(crate) fn unranked(number: u64) -> Self {
        Self {
            priority: Reverse(0),
            number,
        }
    }
}

impl Tallies {
    pub(crate) fn of_mut(&mut self, state: &State) -> &mut Tally {
        match state {
            State::Ready => &mut self.ready,
            State::Delayed { .. } => &mut self.delayed,
            State::Leased(_) => &mut self.leased,
            State::Dead { .. } => &mut self.dead,
        }
    }

    /// What counts against the limits.
    pub(crate) fn live(&self) -> Tally {
        self.ready.plus(self.delayed).plus(self.leased)
    }

    pub(crate) fn all(&self) -> Tally {
        self.live().plus(self.dead)
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(tallies: I) -> Self {
        tallies.fold(Self::default(), Self::plus)
    }
}

impl Tally {
    /// Of messages without properties.
    pub(crate) fn new(count: u64, bytes: u64) -> Self {
        Self {
            count,
            bytes,
            properties_bytes: 0,
        }
    }

    pub(crate) fn of(record: &Record) -> Self {
        let annotation_bytes = record
            .extra
            .as_ref()
            .map_or(0, |extra| u64::from(extra.annotation_bytes));
        Self {
            count: 1,
            bytes: u64::from(record.content_bytes) + annotation_bytes,
            properties_bytes: u64::from(record.properties_bytes) + annotation_bytes,
        }
    }

    /// The same messages without their properties.
    pub(crate) fn bodies(self) -> Self {
        Self::new(self.count, self.bytes - self.properties_bytes)
    }

    #[must_use]
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            bytes: self.bytes + other.bytes,
            properties_bytes: self.properties_bytes + other.properties_bytes,
        }
    }

    /// What it has more than `other`, in messages and in bytes.
    #[must_use]
    pub(crate) fn beyond(self, other: Self) -> Self {
        let bytes = self.bytes.saturating_sub(other.bytes);
        let bodies = self.bodies().bytes.saturating_sub(other.bodies().bytes);
        Self {
            count: self.count.saturating_sub(other.count),
            bytes,
            properties_bytes: bytes.saturating_sub(bodies),
        }
    }

    #[must_use]
    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            count: self.count - other.count,
            bytes: self.bytes - other.bytes,
            properties_bytes: self.properties_bytes - other.properties_bytes,
        }
    }
}
