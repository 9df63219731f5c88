//! The runbooks for queues that do not drain: a disk watermark, and a hung consumer.
//!
//! Each has a queue of the root and a placed queue of its own. Their requests are not in the run's history.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::TryStreamExt as _;
use jepsen_lite_core::control::{Action, NodeControl};
use quorate_client::{Message, Reason};

use super::{STEP_LIMIT, Steps};
use crate::placed;

/// The body of a message that fills the disks.
static LARGE_BODY: [u8; 1 << 20] = [7; 1 << 20];
/// So many of them in each queue are more than a small disk holds.
const LARGE_COUNT_MAX: u64 = 150;
/// The messages of a queue with a hung consumer, and that consumer's prefetch.
const MESSAGES: u32 = 12;
const PREFETCH: u32 = 6;
/// The lease of those queues, which is the threshold of the finding.
const QUEUE_LEASE: Duration = Duration::from_secs(10);
/// Longer than any run.
const HUNG_LEASE: Duration = Duration::from_secs(3_600);

impl<C: NodeControl> Steps<'_, C> {
    pub(super) async fn fill_and_purge(&mut self, nodes: &[usize]) -> Result<()> {
        self.restart_in_turn(nodes, Some(Action::ShrinkDisk)).await?;
        let (client, queues) = (&self.client, self.declare_both("large").await?);
        // For each queue, the confirmed messages less the acked ones.
        let waiting = [Cell::new(0), Cell::new(0)];
        self.retry("publish until the alarm refuses it", async |cluster| {
            let mut is_refused = [false; 2];
            while is_refused != [true; 2] {
                for (at, queue) in queues.iter().enumerate() {
                    ensure!(waiting[at].get() < LARGE_COUNT_MAX, "{queue} is never refused");
                    let answer = client.publish(queue, &LARGE_BODY[..]).await;
                    is_refused[at] = answer.is_err();
                    match answer {
                        Ok(_) => waiting[at].set(waiting[at].get() + 1),
                        Err(error) => ensure!(error.reason() == Some(Reason::ResourcesLow), error),
                    }
                }
            }
            for (queue, waiting) in queues.iter().zip(&waiting) {
                let delivery = client.lease(queue).send().await?.pop();
                delivery.context("nothing is delivered")?.ack().await?;
                waiting.set(waiting.get() - 1);
            }
            for (address, details) in cluster.details_all().await {
                let details = details?;
                ensure!(details.alarm.is_some(), "{address} shows no alarm");
                ensure!(details.why_not_ready().is_none(), "{address} is not ready");
            }
            Ok(())
        })
        .await?;

        let listed: Vec<_> = client.list_queues().try_collect().await?;
        for (queue, waiting) in queues.iter().zip(waiting.map(Cell::into_inner)) {
            let bytes = listed
                .iter()
                .find(|it| it.name == *queue)
                .map(|it| it.counts.bytes);
            ensure!(
                bytes >= Some(waiting * LARGE_BODY.len() as u64),
                "{queue} is listed with {bytes:?} bytes"
            );
            let purged = client.purge_queue(queue).send().await?.count;
            ensure!(purged == waiting, "{queue} had {purged} of {waiting} messages");
        }
        self.retry("wait until the alarm clears", async |cluster| {
            for (_, details) in cluster.details_all().await {
                let alarm = details?.alarm;
                ensure!(alarm.is_none(), "{alarm:?}");
            }
            for queue in &queues {
                client.publish(queue, "").await?;
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn close_hung_consumers(&self) -> Result<()> {
        let [unplaced, placed] = self.declare_both("hung").await?;
        tokio::try_join!(
            Box::pin(self.close_hung_consumer(&unplaced)),
            Box::pin(self.close_hung_consumer(&placed))
        )?;
        Ok(())
    }

    async fn close_hung_consumer(&self, queue: &str) -> Result<()> {
        // On a busy machine the default keepalive can break the connection, which uses an attempt.
        let new_worker = || self.access.long_keepalive_client(STEP_LIMIT);
        let (client, worker) = (&self.client, new_worker());
        let mut messages = Vec::new();
        for group in 0..MESSAGES {
            let message = Message::new("").group(group.to_string());
            messages.push(client.publish(queue, message).await?.message_id().to_owned());
        }
        let fences = async || {
            let mut fences = BTreeSet::new();
            for id in &messages {
                let message = client.get_message(queue, id.as_str()).send().await?;
                fences.extend(message.lease.map(|lease| lease.fence));
            }
            anyhow::Ok(fences)
        };
        let hung = worker
            .consume(queue)
            .prefetch(PREFETCH)
            .lease(HUNG_LEASE)
            .open()
            .await?;

        self.retry("wait until the queue is named", async |_| {
            let found = client.findings().await?.findings;
            ensure!(
                found
                    .iter()
                    .any(|it| it.queue == queue && it.kind == "stuck-consumer"),
                "{found:?}"
            );
            Ok(())
        })
        .await?;
        let listed = client.list_consumers(queue).await?.consumers;
        let holder = listed
            .iter()
            .find(|it| it.in_flight > 0)
            .context("no consumer holds a message")?;
        let ids = [holder.connection.clone().context("no connection is listed")?.id];
        let held = fences().await?;
        ensure!(!held.is_empty(), "no message is leased");
        let closed = client.close_connections(&ids, "hung worker").await?;
        ensure!(closed == ids, "{closed:?} were closed");
        // The worker may connect again, and take these or other messages under new leases.
        self.retry("wait until the messages are requeued", async |_| {
            let now = fences().await?;
            ensure!(now.is_disjoint(&held), "the fences were {held:?} and are {now:?}");
            Ok(())
        })
        .await?;
        hung.close().await;

        let mut restarted = new_worker().consume(queue).open().await?;
        for _ in 0..MESSAGES {
            let next = tokio::time::timeout(STEP_LIMIT, restarted.next()).await;
            let delivery = next
                .ok()
                .flatten()
                .context("a message is not delivered again")??;
            ensure!(delivery.attempt() == 1, "an attempt was used: {delivery:?}");
            delivery.ack().await?;
        }
        restarted.close().await;
        Ok(())
    }

    /// Declares a queue of the root and a placed queue, and returns their names.
    async fn declare_both(&self, name: &str) -> Result<[String; 2]> {
        let names = [name.to_owned(), format!("{name}-placed")];
        let declare = |name: &str| self.client.declare_queue(name).lease(QUEUE_LEASE);
        declare(&names[0]).send().await?;
        declare(&names[1]).placement(placed::NAME).send().await?;
        Ok(names)
    }
}
