//! The task that gives a consumer's prefetch to the partitions of its queue.
//!
//! A [`Divider`] decides. The task passes it the hosts' reports and the answers, and submits its changes as commands.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, ShardId};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::divider::{Change, Divider};
use super::hosted::Shared;
use crate::common::error::BrokerError;
use crate::groups::Pending;

/// As a prefetch, it ends the task.
pub(super) const CANCELLED: u32 = u32::MAX;

/// A consumer of a placed queue.
pub(super) struct Consumer {
    pub(super) id: ConsumerId,
    pub(super) shards: Vec<ShardId>,
    /// The commands that add it to a shard, given its first credit. The last one alone adds it again.
    pub(super) commands: Box<dyn Fn(u32) -> Vec<Command> + Send>,
    /// Gets the [prefetch that is in force](Divider::prefetch_in_force).
    pub(super) granted: watch::Sender<u32>,
}

pub(super) async fn run(
    shared: Arc<Shared>,
    consumer: Consumer,
    mut prefetch: watch::Receiver<u32>,
    done: oneshot::Sender<Result<(), BrokerError>>,
) {
    let began = Instant::now();
    let mut divider = Divider::new(consumer.id, consumer.shards.len(), began);
    let mut done = Some(done);
    let mut reports = shared.reports.subscribe();
    let mut in_flight = FuturesUnordered::new();
    loop {
        let wake_at = {
            // The borrow is held while commands are submitted, so that they precede a cancel.
            let total = prefetch.borrow_and_update();
            let reports = reports.borrow_and_update();
            let now = Instant::now();
            if *total == CANCELLED {
                return;
            }
            let submit = |place: usize, change| {
                let last = consumer.submit(&shared, consumer.shards[place], change);
                in_flight.push(async move { (place, last.with_position().await) });
            };
            for (place, shard) in consumer.shards.iter().enumerate() {
                let is_led = shared.requester.groups().link(*shard).leader().is_some();
                if let Some(change) = divider.observe(place, is_led, reports.get(shard), *total, now) {
                    submit(place, change);
                }
            }
            if let Some(done) = done.take_if(|_| divider.may_start(now)) {
                #[expect(clippy::let_underscore_must_use, reason = "the caller has stopped waiting")]
                let _ = done.send(Ok(()));
            }
            if done.is_none() {
                for (place, change) in divider.next_changes(*total, now) {
                    submit(place, change);
                }
            }
            consumer.granted.send_replace(divider.prefetch_in_force(now));
            (done.is_some() || divider.needs_timer()).then(|| now + divider.timer_interval(*total))
        };
        tokio::select! {
            biased;
            Some((place, answer)) = in_flight.next() => {
                let is_rejected = matches!(answer, Err(BrokerError::Rejected(_)));
                match done.take_if(|done| is_rejected && !done.is_closed()) {
                    // Discarded: the caller has stopped waiting.
                    Some(done) => return drop(done.send(answer.map(drop))),
                    None => divider.note_answer(place, answer.map(|(position, _)| position.index)),
                }
            }
            changed = prefetch.changed() => if changed.is_err() { return },
            _ = reports.changed() => {}
            () = tokio::time::sleep_until(wake_at.unwrap_or(began)), if wake_at.is_some() => {}
        }
    }
}

impl Consumer {
    /// Submits the commands of a change, and returns the answer to the last.
    fn submit(&self, shared: &Shared, shard: ShardId, change: Change) -> Pending {
        let commands = match change {
            Change::Add(credit) => (self.commands)(credit),
            Change::AddAgain(credit) => Vec::from_iter((self.commands)(credit).pop()),
            Change::Set { epoch, credit } => vec![Command::SetCreditInEpoch {
                session: shared.id,
                epoch,
                consumer: self.id,
                credit,
            }],
        };
        let submit = |command| shared.requester.submit_own(shard, Some(command));
        let mut answers = Vec::from_iter(commands.into_iter().map(submit));
        answers.pop().expect("there is a command")
    }
}
