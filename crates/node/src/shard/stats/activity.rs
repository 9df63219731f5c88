//! Counters of what has happened on this node since it started: in total, by queue and by exchange.
//!
//! Each event is counted on one node: an action of a client on that client's node, and a change of the state on the leader of
//! its Raft group. The cluster's counts are therefore the sums over its nodes, and a leader change resets none of them. The root
//! and all replicas of a node count into one table. It has a row for each queue and exchange with activity, until that is deleted.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::command::DEFAULT_EXCHANGE;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{ExchangeName, QueueId, VhostName};
use quorate_core::policy::QueueType;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::rates::PERIOD_MS;

/// The interval of the samples. A rate covers the time since the last sample but one.
pub(crate) const SAMPLE_EVERY: Duration = Duration::from_millis(PERIOD_MS);

/// A row has the counts up to one of these.
const OF_QUEUE: usize = Count::Acked as usize + 1;
const OF_EXCHANGE: usize = Count::Returned as usize + 1;
const OF_NODE: usize = Count::QueuesDeleted as usize + 1;

/// What is counted. The order is a format between nodes: new variants go to the end.
///
/// Those that name an AMQP method count only the clients of AMQP, and the management API's publish and get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// `basic.deliver` to a consumer that acks. This and the next six are also counted by queue.
    Delivered,
    /// `basic.deliver` to a consumer that does not ack.
    DeliveredNoAck,
    /// `basic.get-ok` that needs an ack.
    Got,
    /// `basic.get-ok` that needs none.
    GotNoAck,
    /// `basic.get-empty`.
    GotEmpty,
    /// `basic.deliver` and `basic.get-ok` of a message that was delivered before.
    Redelivered,
    /// Messages that a client has acked with `basic.ack`.
    Acked,
    /// Messages of any protocol that entered a queue or had no route. This and the next three are also counted by exchange.
    Published,
    /// Their copies in queues.
    Routed,
    /// `basic.publish` without a route, and not mandatory.
    Dropped,
    /// `basic.return`.
    Returned,
    /// `basic.publish`.
    Received,
    /// `basic.publish` in confirm mode or in a transaction.
    ReceivedForConfirm,
    /// Messages that were confirmed with `basic.ack`.
    Confirmed,
    /// `connection.start-ok` that was accepted.
    LoginsAccepted,
    /// `connection.start-ok` that was refused.
    LoginsRefused,
    /// [Connections](crate::clients::connection), which the clients of single calls do not have.
    ConnectionsOpened,
    /// Their ends.
    ConnectionsClosed,
    /// `channel.open`.
    ChannelsOpened,
    /// The ends of channels, also with their connection.
    ChannelsClosed,
    /// Declares of queues, whether or not the queue existed.
    QueuesDeclared,
    /// New queues.
    QueuesCreated,
    /// Queues that were deleted in any way.
    QueuesDeleted,
}

/// The total and the rate of each [`Count`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counted(Vec<(u64, f32)>);

/// Which rows to read, besides the totals. A format between nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Rows {
    /// None.
    Totals,
    /// Those of these queues.
    Queues(Vec<QueueId>),
    /// That of one exchange.
    Exchange(ExchangeName),
    /// Those of all exchanges.
    Exchanges,
    /// Those of all queues and exchanges.
    All,
}

/// The counts of one node, or their sums over several. A format between nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// Of everything, deleted queues and exchanges included.
    pub totals: Counted,
    /// The part of the totals that was counted in classic queues.
    pub of_classic_queues: Counted,
    /// The same for quorum queues.
    pub of_quorum_queues: Counted,
    /// The same for streams, in this node's own counts.
    #[serde(skip)]
    pub of_streams: Counted,
    /// A queue without activity has no entry.
    pub queues: BTreeMap<QueueId, Counted>,
    /// The same for exchanges. A publish straight to a queue counts for the default exchange.
    pub exchanges: BTreeMap<ExchangeName, Counted>,
}

#[derive(Default)]
pub(crate) struct Activity(Mutex<Table>);

/// The last two samples of some counters.
pub(crate) struct Samples<const N: usize>([(Instant, [u64; N]); 2]);

#[derive(Default)]
struct Table {
    totals: Row<OF_NODE>,
    by_queue_type: [Row<OF_QUEUE>; QueueType::ALL.len()],
    queues: HashMap<QueueId, (Row<OF_QUEUE>, QueueType)>,
    exchanges: HashMap<ExchangeName, Row<OF_EXCHANGE>>,
    /// The name that was needed last, because making one allocates.
    default_exchange: Option<ExchangeName>,
}

struct Row<const N: usize> {
    counts: [u64; N],
    samples: Samples<N>,
}

impl Counted {
    /// Since the start of the node.
    #[must_use]
    pub fn total(&self, count: Count) -> u64 {
        self.0.get(count as usize).map_or(0, |(total, _)| *total)
    }

    /// Per second, over the last 5 to 10 seconds.
    #[must_use]
    pub fn rate(&self, count: Count) -> f64 {
        self.0.get(count as usize).map_or(0.0, |(_, rate)| (*rate).into())
    }

    fn add(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), (0, 0.0));
        for (sum, (total, rate)) in self.0.iter_mut().zip(&other.0) {
            *sum = (sum.0 + total, sum.1 + rate);
        }
    }
}

impl Counts {
    /// Adds those of another node.
    pub(crate) fn add(&mut self, other: Self) {
        self.totals.add(&other.totals);
        self.of_classic_queues.add(&other.of_classic_queues);
        self.of_quorum_queues.add(&other.of_quorum_queues);
        for (queue, counted) in other.queues {
            self.queues.entry(queue).or_default().add(&counted);
        }
        for (exchange, counted) in other.exchanges {
            self.exchanges.entry(exchange).or_default().add(&counted);
        }
    }
}

impl Activity {
    pub(crate) fn add(&self, count: Count, more: u64) {
        self.0.lock().totals.counts[count as usize] += more;
    }

    /// `queue_type` is called for a new row, and may lock the state: apply takes this table's lock under the state's.
    pub(crate) fn add_to_queue(
        &self,
        queue: QueueId,
        count: Count,
        more: u64,
        queue_type: impl Fn() -> QueueType,
    ) {
        while !self.0.lock().add_to_queue(queue, count, more) {
            let row = (Row::default(), queue_type());
            self.0.lock().queues.entry(queue).or_insert(row);
        }
    }

    /// None stands for the default exchange of the vhost.
    pub(crate) fn add_to_exchange(&self, vhost: &str, exchange: Option<&ExchangeName>, count: Count) {
        self.0.lock().add_to_exchange(vhost, exchange, &[(count, 1)]);
    }

    /// Counts the publishes of an entry that this node has applied as a leader.
    pub(crate) fn add_publishes(&self, events: &[Event]) {
        // A message has an event in each of its queues, and its number is its place in the entry.
        let mut is_seen = Vec::new();
        let mut is_new = |event: &&Event| {
            let number = event.message.number as usize;
            is_seen.resize(is_seen.len().max(number + 1), false);
            !std::mem::replace(&mut is_seen[number], true)
        };
        let is_same_route = |one: &Event, next: &Event| match (&one.change, &next.change) {
            (Change::Published { exchange, .. }, Change::Published { exchange: other, .. }) => {
                one.queue == next.queue && exchange == other
            }
            (Change::Unroutable { .. }, Change::Unroutable { .. }) => one.queue == next.queue,
            _ => false,
        };
        for run in events.chunk_by(is_same_route) {
            let name = &run[0].queue_name;
            let (exchange, routed) = match &run[0].change {
                Change::Published { exchange, .. } => (exchange.clone(), run.len()),
                Change::Unroutable { .. } => (ExchangeName::from_stored(name.stored()).ok(), 0),
                _ => continue,
            };
            let published = run.iter().filter(&mut is_new).count();
            let counts = [
                (Count::Published, published as u64),
                (Count::Routed, routed as u64),
            ];
            self.0
                .lock()
                .add_to_exchange(name.vhost(), exchange.as_ref(), &counts);
        }
    }

    pub(crate) fn read(&self, rows: &Rows) -> Counts {
        let (table, now) = (self.0.lock(), Instant::now());
        let queue = |id: &QueueId| Some((*id, table.queues.get(id)?.0.read(now)));
        let exchange = |name: &ExchangeName| Some((name.clone(), table.exchanges.get(name)?.read(now)));
        Counts {
            totals: table.totals.read(now),
            of_classic_queues: table.by_queue_type[QueueType::Classic as usize].read(now),
            of_quorum_queues: table.by_queue_type[QueueType::Quorum as usize].read(now),
            of_streams: table.by_queue_type[QueueType::Stream as usize].read(now),
            queues: match rows {
                Rows::Queues(ids) => ids.iter().filter_map(queue).collect(),
                Rows::All => table.queues.keys().filter_map(queue).collect(),
                _ => BTreeMap::new(),
            },
            exchanges: match rows {
                Rows::Exchange(name) => exchange(name).into_iter().collect(),
                Rows::Exchanges | Rows::All => table.exchanges.keys().filter_map(exchange).collect(),
                _ => BTreeMap::new(),
            },
        }
    }

    /// Samples every row, and returns the queues and the exchanges that have one.
    pub(crate) fn sample(&self) -> (Vec<QueueId>, Vec<ExchangeName>) {
        let (mut table, now) = (self.0.lock(), Instant::now());
        table.totals.sample(now);
        table.by_queue_type.iter_mut().for_each(|row| row.sample(now));
        table.queues.values_mut().for_each(|(row, _)| row.sample(now));
        table.exchanges.values_mut().for_each(|row| row.sample(now));
        (
            table.queues.keys().copied().collect(),
            table.exchanges.keys().cloned().collect(),
        )
    }

    /// Drops the rows of deleted queues and exchanges.
    pub(crate) fn forget(&self, queues: &[QueueId], exchanges: &[ExchangeName]) {
        let mut table = self.0.lock();
        for queue in queues {
            table.queues.remove(queue);
        }
        for exchange in exchanges {
            table.exchanges.remove(exchange);
        }
    }
}

impl Table {
    /// False if the queue has no row.
    fn add_to_queue(&mut self, queue: QueueId, count: Count, more: u64) -> bool {
        let Some((row, queue_type)) = self.queues.get_mut(&queue) else {
            return false;
        };
        row.counts[count as usize] += more;
        self.totals.counts[count as usize] += more;
        self.by_queue_type[*queue_type as usize].counts[count as usize] += more;
        true
    }

    fn add_to_exchange(&mut self, vhost: &str, exchange: Option<&ExchangeName>, counts: &[(Count, u64)]) {
        if exchange.is_none()
            && self
                .default_exchange
                .as_ref()
                .is_none_or(|it| it.vhost() != vhost)
        {
            let name = VhostName::new(vhost).and_then(|it| ExchangeName::in_vhost(&it, DEFAULT_EXCHANGE));
            self.default_exchange = name.ok();
        }
        let Some(name) = exchange.or(self.default_exchange.as_ref()) else {
            return;
        };
        let row = self.exchanges.entry(name.clone()).or_default();
        for &(count, more) in counts {
            row.counts[count as usize] += more;
            self.totals.counts[count as usize] += more;
        }
    }
}

impl<const N: usize> Default for Row<N> {
    fn default() -> Self {
        Self {
            counts: [0; N],
            samples: Samples::default(),
        }
    }
}

impl<const N: usize> Row<N> {
    fn sample(&mut self, now: Instant) {
        self.samples.add(now, self.counts);
    }

    fn read(&self, now: Instant) -> Counted {
        let rates = self.samples.rates(now, self.counts).map(|rate| rate as f32);
        Counted(self.counts.into_iter().zip(rates).collect())
    }
}

/// For counters that start at zero now.
impl<const N: usize> Default for Samples<N> {
    fn default() -> Self {
        Self([(Instant::now(), [0; N]); 2])
    }
}

impl<const N: usize> Samples<N> {
    pub(crate) fn add(&mut self, now: Instant, counts: [u64; N]) {
        self.0 = [self.0[1], (now, counts)];
    }

    /// Per second. New counters count as if they had been zero for one interval, so that their first event is no burst.
    pub(crate) fn rates(&self, now: Instant, counts: [u64; N]) -> [f64; N] {
        let (since, before) = self.0[0];
        let seconds = (now - since).max(SAMPLE_EVERY).as_secs_f64();
        std::array::from_fn(|place| counts[place].saturating_sub(before[place]) as f64 / seconds)
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::ids::{MessageId, QueueName};

    use super::*;

    #[test]
    fn a_message_is_published_once_and_routed_to_each_of_its_queues() {
        let exchange = |name| ExchangeName::new(name).unwrap();
        let event = |number, (id, name), change| Event {
            message: MessageId { index: 1, number },
            queue: QueueId(id),
            queue_name: QueueName::new(name).unwrap(),
            change,
        };
        let through = |name: Option<&'static str>| Change::Published {
            exchange: name.map(exchange),
            delayed_until: None,
            dedup_id: String::new(),
        };
        let unroutable = Change::Unroutable {
            routing_key: String::new(),
            dedup_id: String::new(),
        };
        let activity = Activity::default();
        activity.add_publishes(&[
            event(0, (1, "a"), through(Some("x"))),
            event(1, (1, "a"), through(Some("x"))),
            event(0, (1, "a"), Change::Due),
            event(0, (2, "b"), through(Some("x"))),
            event(2, (3, "x"), unroutable),
            event(3, (2, "b"), through(None)),
        ]);
        let counts = activity.read(&Rows::All);
        let of = |counted: &Counted| [Count::Published, Count::Routed].map(|count| counted.total(count));
        assert_eq!(of(&counts.exchanges[&exchange("x")]), [3, 3]);
        assert_eq!(of(&counts.exchanges[&exchange(DEFAULT_EXCHANGE)]), [1, 1]);
        assert_eq!(of(&counts.totals), [4, 4]);
    }

    #[test]
    fn the_totals_keep_what_a_deleted_queue_has_counted() {
        let activity = Activity::default();
        activity.add_to_queue(QueueId(1), Count::Acked, 2, || QueueType::Quorum);
        activity.add_to_queue(QueueId(2), Count::Acked, 3, || QueueType::Classic);
        activity.forget(&[QueueId(1)], &[]);
        let counts = activity.read(&Rows::All);
        assert_eq!(Vec::from_iter(counts.queues.into_keys()), [QueueId(2)]);
        assert_eq!(counts.totals.total(Count::Acked), 5);
        assert_eq!(counts.of_quorum_queues.total(Count::Acked), 2);
    }

    #[test]
    fn a_rate_starts_without_a_burst_and_falls_to_zero_after_two_samples() {
        let mut samples = Samples::default();
        let start = samples.0[0].0;
        assert_eq!(samples.rates(start, [10]), [2.0]);
        samples.add(start + SAMPLE_EVERY, [50]);
        assert_eq!(samples.rates(start + 2 * SAMPLE_EVERY, [50]), [5.0]);
        samples.add(start + 2 * SAMPLE_EVERY, [50]);
        assert_eq!(samples.rates(start + 2 * SAMPLE_EVERY, [50]), [0.0]);
    }
}
