//! What the clients have said of their deliveries, and which of their acks the broker must have applied.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::history::{Act, Delivery, Operation, Outcome, Settle, SettleKind};
use crate::run::Run;
use crate::schedule::Fault;

/// For this long after a connection has closed, its node may still hold its acks for a shard without a leader.
const ACKS_HELD_FOR: Duration = Duration::from_secs(10);

/// The settlements of one key in one queue.
#[derive(Debug, Default)]
pub(super) struct Settled<'a> {
    /// Acks that were not refused.
    pub(super) ack_count: usize,
    /// The tokens of the acks that must have taken effect.
    pub(super) certain_acks: Vec<&'a str>,
    /// Whether a client may have rejected it.
    pub(super) is_rejected: bool,
}

/// The AMQP connections of a run, by their number.
pub(super) struct Connections<'a> {
    run: &'a Run,
    by_number: BTreeMap<u32, (&'a Operation, usize)>,
}

impl<'a> Connections<'a> {
    pub(super) fn of(run: &'a Run) -> Self {
        let connections = run
            .history
            .operations
            .iter()
            .filter_map(|operation| match operation.act {
                Act::Connect { number, node } => Some((number, (operation, node))),
                _ => None,
            });
        Self {
            run,
            by_number: connections.collect(),
        }
    }

    /// Each connection with its node.
    pub(super) fn all(&self) -> impl Iterator<Item = (&'a Operation, usize)> {
        self.by_number.values().copied()
    }

    /// The queues that may have lost messages on their way to a consumer with automatic acks, because its connection broke.
    pub(super) fn queues_with_lost_deliveries(&self) -> BTreeSet<&'a str> {
        let has_broken = |number| {
            self.by_number
                .get(&number)
                .is_none_or(|(connection, _)| connection.outcome.is_unknown())
        };
        let consumers = self.run.history.operations.iter();
        let broken = consumers.filter(
            |operation| matches!(operation.act, Act::ConsumeWithoutAcks(number) if has_broken(number)),
        );
        broken.map(|operation| operation.queue.as_str()).collect()
    }

    /// Whether the broker has received all acks of a connection, and its node has lived to pass them on.
    fn has_passed_on_acks(&self, number: u32) -> bool {
        let Some((connection, node)) = self.by_number.get(&number) else {
            return false;
        };
        let mut effects = self.run.effects.iter();
        let may_have_ended = effects.any(|effect| {
            let begins = Duration::from_millis(effect.from_ms);
            let ends = effect.until_ms.map_or(Duration::MAX, Duration::from_millis);
            let overlaps = begins <= connection.answered + ACKS_HELD_FOR && connection.answered <= ends;
            overlaps && effect.nodes.contains(node) && may_end_process(&effect.fault)
        });
        connection.outcome.is_done() && !may_have_ended
    }

    /// The settlements of each key in each queue. `applied` has the transactions that are known to have taken effect.
    pub(super) fn settlements(
        &self,
        applied: &BTreeSet<u64>,
        may_time_out: impl Fn(&str) -> bool,
    ) -> BTreeMap<(u64, &'a str), Settled<'a>> {
        let history = &self.run.history;
        let deliveries = BTreeMap::from_iter(
            history
                .deliveries
                .iter()
                .map(|delivery| (delivery.token.as_str(), delivery)),
        );
        let is_certain = |settle: &Settle, delivery: &Delivery| match (&settle.outcome, settle.transaction) {
            (Outcome::Done(()), _) => true,
            (_, Some(transaction)) => applied.contains(&transaction),
            _ => {
                !delivery.ends_by_time
                    && !may_time_out(&delivery.queue)
                    && self.has_passed_on_acks(delivery.stream)
            }
        };
        let mut all = BTreeMap::<_, Settled<'_>>::new();
        for settle in history
            .settles
            .iter()
            .filter(|settle| !settle.outcome.is_refused())
        {
            let Some(
                delivery @ Delivery {
                    key: Some(key),
                    queue,
                    ..
                },
            ) = deliveries.get(settle.token.as_str()).copied()
            else {
                continue;
            };
            let settled = all.entry((*key, queue.as_str())).or_default();
            settled.is_rejected |= settle.wish == SettleKind::DeadLetter;
            if settle.wish == SettleKind::Ack {
                settled.ack_count += 1;
                settled
                    .certain_acks
                    .extend(is_certain(settle, delivery).then_some(settle.token.as_str()));
            }
        }
        all
    }
}

fn may_end_process(fault: &Fault) -> bool {
    matches!(
        fault,
        Fault::Kill
            | Fault::Stop
            | Fault::Restart
            | Fault::PowerLoss
            | Fault::CrashAtSteps { .. }
            | Fault::DiskFull
            | Fault::WriteError
            | Fault::SyncError { .. }
            | Fault::BitFlip { .. }
            | Fault::Truncate { .. }
            | Fault::Rollback
            | Fault::Wipe
            | Fault::Shrink
            | Fault::Upgrade
            | Fault::Runbook(_)
    )
}
