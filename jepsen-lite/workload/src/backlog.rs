//! A backlog: messages that wait through all faults of a run, in a queue of the root and in a placed queue.
//!
//! A workload's queues are nearly empty, so the loss of a shard, or the expiry of all its messages, may go unnoticed. The
//! backlog's requests are not in the run's history.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use jepsen_lite_core::history::SettleKind;
use jepsen_lite_core::verdict::Finding;
use jepsen_lite_core::view::Settings;
use quorate_client::Client;
use tokio::time::{Instant, sleep};

use crate::access::Access;
use crate::letter::Letter;
use crate::native::{self, Native};
use crate::participant::Participant;
use crate::placed;
use crate::protocol::{Protocol as _, Settlement};
use crate::recorder::Recorder;

const UNPLACED: &str = "backlog";
const PLACED: &str = "backlog-placed";
/// Of the placement, unless the workload has created it.
const PARTITIONS: u32 = 3;
/// Longer than any run, and shorter than a step of the clocks by hours.
const TTL: Duration = Duration::from_secs(3_600);
/// Messages per request, or requests at a time.
const BATCH: u32 = 50;
const LEASE: Duration = Duration::from_secs(10);
/// How long emptying a queue may take.
const TAKE_LIMIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

/// Publishes a message for each key to both queues, and waits for the confirms.
///
/// # Errors
///
/// When a queue cannot be declared, or a publish is not confirmed.
pub async fn publish(access: &Access, keys: Range<u64>) -> Result<()> {
    let me = Participant::alone(0, access, &Recorder::default());
    let (operator, native) = (me.operator(), me.connect::<Native>());
    if operator
        .client()
        .cluster()
        .placements()
        .await?
        .get(placed::NAME)
        .is_none()
    {
        placed::create(operator.client(), placed::NAME, PARTITIONS).await?;
    }
    for (queue, placement) in [(UNPLACED, None), (PLACED, Some(placed::NAME.to_owned()))] {
        let settings = Settings {
            placement,
            ..Settings::default()
        };
        operator.declare(queue, settings).await?;
        let letters = keys.clone().map(|key| [letter(key)]);
        for batch in Vec::from_iter(letters).chunks(BATCH as usize) {
            for answer in join_all(batch.iter().map(|letter| native.publish(queue, letter))).await {
                ensure!(
                    answer.outcome.is_done(),
                    "a publish to {queue}: {:?}",
                    answer.outcome
                );
            }
        }
    }
    Ok(())
}

/// Publishes the placed backlog again after a shard was recovered empty. That shard must take all its messages, and the
/// others must know theirs as duplicates. [`check`] then finds any message that another shard has lost.
pub(crate) async fn refill(client: &Client, shard: u32) -> Result<()> {
    let mut taken = 0;
    for key in 0..client.describe_queue(UNPLACED).await?.counts.published {
        let published = client.publish(PLACED, letter(key).message()).await?;
        let is_of_shard = published.message_id().starts_with(&format!("s{shard}:"));
        ensure!(is_of_shard == published.duplicate().is_none(), "{published:?}");
        taken += u64::from(is_of_shard);
    }
    ensure!(taken > 0, "shard {shard} has no message of the backlog");
    Ok(())
}

/// I1: empties both queues, which must deliver exactly these keys.
pub async fn check(access: &Access, keys: Range<u64>, name: &str) -> Finding {
    let (expected, mut violations) = (BTreeSet::from_iter(keys.map(Some)), Vec::new());
    for queue in [UNPLACED, PLACED] {
        let recorder = Recorder::default();
        let emptied = empty(&Participant::alone(0, access, &recorder), queue).await;
        violations.extend(emptied.err().map(|error| format!("{queue}: {error:#}")));
        let delivered = BTreeSet::from_iter(recorder.history().deliveries.iter().map(|it| it.key));
        violations.extend(difference(&expected, &delivered).map(|why| format!("{queue}: {why}")));
    }
    Finding::of_one("I1", name, violations)
}

/// The dedup ids spread the messages over the partitions.
fn letter(key: u64) -> Letter {
    Letter::new(key).dedup_id(key.to_string()).ttl(TTL)
}

async fn empty(me: &Participant, queue: &str) -> Result<()> {
    let (operator, native, give_up) = (me.operator(), me.connect::<Native>(), Instant::now() + TAKE_LIMIT);
    loop {
        let mut held = me.pull(&native, queue, BATCH, LEASE, Duration::ZERO).await;
        join_all(
            held.iter_mut()
                .map(|it| me.settle(it, Settlement::of(SettleKind::Ack))),
        )
        .await;
        let left = operator
            .describe(queue)
            .await
            .map(|it| native::counts(&it.counts).here());
        if matches!(left, Ok(0)) {
            return Ok(());
        }
        if Instant::now() >= give_up {
            anyhow::bail!(
                "{} messages are not delivered",
                left.context("count the messages")?
            );
        }
        sleep(PAUSE).await;
    }
}

fn difference(expected: &BTreeSet<Option<u64>>, delivered: &BTreeSet<Option<u64>>) -> Option<String> {
    let (lost, others) = ((expected - delivered).len(), (delivered - expected).len());
    (lost + others > 0).then(|| {
        format!(
            "{lost} of {} messages are lost, and {others} others came",
            expected.len()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_foreign_or_damaged_message_is_found() {
        let differs = |keys: &[Option<u64>]| {
            difference(&[Some(0), Some(1)].into(), &keys.iter().copied().collect()).is_some()
        };
        assert!(!differs(&[Some(1), Some(0)]));
        assert!(differs(&[Some(1)]) && differs(&[Some(0), Some(1), Some(2)]) && differs(&[Some(0), None]));
    }
}
