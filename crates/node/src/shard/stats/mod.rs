//! What a node derives of the queues of one Raft group, from the entries that it applies. It is kept in memory only.
//!
//! | file | purpose |
//! | --- | --- |
//! | `rates` | recent message rates |
//! | `activity` | counters that are summed over the nodes, shared by all groups of this one |
//! | `flow`, `histogram` | counters and latencies for the metrics |
//! | `progress` | how long the workers of each queue have gone without an ack |
//! | `findings` | the rules by which a queue needs attention |
//! | `usage` | tells delay queues and temporary queues from work queues |
//! | `patience` | how long a worker may hold a message |
//! | `unroutable` | the exchanges that keep dropping messages |
//! | `history` | the time series of all queues, within a memory budget |
//! | `series` | one time series, at three resolutions |

pub mod activity;
mod findings;
pub(crate) mod flow;
pub(crate) mod histogram;
mod history;
mod patience;
mod progress;
pub mod rates;
mod series;
mod unroutable;
pub(crate) mod usage;

use std::sync::Arc;
use std::time::Duration;

use quorate_core::QueueProbe;
use quorate_core::ids::QueueName;

pub use self::findings::{FindingKind, QueueFinding};
pub(crate) use self::flow::Flow;
pub use self::history::Sample;
pub(crate) use self::history::{History, zeros};
pub(crate) use self::progress::Progress;
pub(crate) use self::rates::{Meter, PeriodTraffic, Rates, Traffic};
pub use self::series::Range;
pub(crate) use self::unroutable::{Dropped, Unroutable};
use super::Shard;

/// Queues that are read under one lock of the state.
pub(crate) const PAGE_SIZE: usize = 500;
/// How long after its end a period is sampled, so that a follower has applied its last entries.
pub(crate) const SAMPLE_DELAY: Duration = Duration::from_millis(300);

/// Samples the progress of all queues after each period of the meter.
pub(crate) async fn follow_progress(shard: Arc<Shard>) {
    let (observers, mut period) = (&shard.observers, 0);
    loop {
        let traffic = shard.next_period(&mut period).await;
        let now = observers.meter.now();
        let record = |queue: QueueProbe<'_>| {
            let traffic = traffic.queues.get(&queue.id()).copied().unwrap_or_default();
            observers.progress.lock().record(now, queue, &traffic);
        };
        shard.probe_queues(record).await;
        observers.progress.lock().end_period(now);
        observers.unroutable.end_period(now);
    }
}

impl Shard {
    /// Waits for the end of a period after `period`, advances that, and returns its traffic. A period in which this member's
    /// state is stale is skipped.
    pub(crate) async fn next_period(&self, period: &mut u64) -> PeriodTraffic {
        let meter = &self.observers.meter;
        loop {
            tokio::time::sleep(meter.rest_of_period() + SAMPLE_DELAY).await;
            let (ended, traffic) = meter.last_period();
            if ended > *period && self.check_current().is_ok() {
                *period = ended;
                return traffic;
            }
        }
    }

    /// Visits all queues of this node's state, and yields between pages. `visit` runs under the state's lock.
    pub(crate) async fn probe_queues(&self, mut visit: impl FnMut(QueueProbe<'_>)) {
        let mut after = None;
        while self.probe_page(&mut after, &mut visit) {
            tokio::task::yield_now().await;
        }
    }

    /// Visits the queues after a name, and advances that. Returns false at the end.
    pub(crate) fn probe_page(
        &self,
        after: &mut Option<QueueName>,
        visit: &mut dyn FnMut(QueueProbe<'_>),
    ) -> bool {
        *after = self.consensus.with_state(|state| {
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
