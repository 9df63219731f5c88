//! What an operator watches: queues and nodes that need attention, the last day's rates and depths, and cluster events.
//!
//! Each node derives all of it from its own state and [rates](crate::rates), and keeps it in memory. Nothing is written
//! to the log or the disk, so a node that restarts has no history.
//!
//! | file | purpose |
//! | --- | --- |
//! | `findings` | the rules by which a queue needs attention |
//! | `node_findings` | the rules by which a node needs attention |
//! | `progress` | how long the workers of each queue have gone without an ack |
//! | `history` | the time series of all queues, within a memory budget |
//! | `series` | one time series, at three resolutions |
//! | `events` | elections, alarms, members and closed connections |

mod events;
mod findings;
mod history;
mod node_findings;
mod progress;
mod series;

use std::time::Duration;

use quorate_core::QueueProbe;
use quorate_core::ids::QueueName;

pub use self::events::{ClusterEvent, EventKind};
pub(crate) use self::events::{EventLog, watch_cluster};
pub use self::findings::{FindingKind, QueueFinding};
pub(crate) use self::history::History;
pub use self::history::Sample;
pub use self::node_findings::{NodeFinding, NodeFindingKind};
pub(crate) use self::progress::Progress;
pub use self::series::Range;
use crate::broker::Broker;

/// Queues that are read under one lock of the state.
const PAGE_SIZE: usize = 500;
/// How long after its end a period is sampled, so that a follower has applied its last entries.
pub(crate) const SAMPLE_DELAY: Duration = Duration::from_millis(300);

/// Samples all queues after each period of the meter. A node that cannot serve takes no sample, because its state is stale, and
/// neither does one that has never read some shard.
pub(crate) async fn sample(broker: Broker, memory_max: usize) {
    let observers = &broker.shard().observers;
    observers.history.lock().fit(memory_max);
    let mut last = 0;
    loop {
        tokio::time::sleep(observers.meter.rest_of_period() + SAMPLE_DELAY).await;
        let (period, mut traffic) = observers.meter.last_period();
        if !broker.is_bound_to_replica() {
            broker.add_partition_traffic(period, &mut traffic);
        }
        if period <= last || broker.can_serve().is_err() || !broker.has_read_all_shards() {
            continue;
        }
        last = period;
        let now = observers.meter.now();
        let visit = |queue: QueueProbe<'_>| {
            let (mut counts, traffic) = (
                queue.counts(),
                traffic.get(&queue.id()).copied().unwrap_or_default(),
            );
            if queue.settings().placement.is_some() {
                broker.add_partition_counts(queue.id(), &mut counts);
            }
            observers
                .history
                .lock()
                .record(period, queue.id(), &traffic, &counts);
            observers.progress.lock().record(now, queue, &traffic);
        };
        broker.probe_queues(visit).await;
        observers.history.lock().end_period(period, traffic.values());
        observers.progress.lock().end_period(now);
    }
}

impl Broker {
    /// Visits all queues of this node's state, and yields between pages. `visit` runs under the state's lock.
    async fn probe_queues(&self, mut visit: impl FnMut(QueueProbe<'_>)) {
        let mut after = None;
        while self.probe_page(&mut after, &mut visit) {
            tokio::task::yield_now().await;
        }
    }

    /// Visits the queues after a name, and advances that. Returns false at the end.
    fn probe_page(&self, after: &mut Option<QueueName>, visit: &mut dyn FnMut(QueueProbe<'_>)) -> bool {
        *after = self.consensus().with_state(|state| {
            let mut last = None;
            for queue in state.probes(after.as_ref()).take(PAGE_SIZE) {
                visit(queue);
                last = Some(queue.name());
            }
            last.cloned()
        });
        after.is_some()
    }
}
