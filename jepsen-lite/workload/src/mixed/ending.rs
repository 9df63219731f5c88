//! The end of a run: the check that workers are served, and what must happen before and after the drain.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use quorate_client::{Client, Reason, StreamStart};
use tokio::time::{Instant, sleep, timeout};

use super::operator::{POLICIES, SCHEDULE};
use super::plan::{ROOT, WORK_QUEUES};
use super::{Feature, Mixed, PAUSE};
use crate::access::Access;
use crate::participant::Participant;
use crate::streams::{self, Extent};

/// How long the healed cluster may take for each part of the ending. The sessions of a node that has failed end after 10 s.
const LIMIT: Duration = Duration::from_secs(40);

/// A queue has ready messages, and consumers that could take them.
#[derive(Debug)]
struct Unserved {
    ready: u64,
    consumers: u64,
}

impl fmt::Display for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} messages are ready for {} idle consumers",
            self.ready, self.consumers
        )
    }
}

impl Mixed {
    /// When the load is over, the workers ack everything and keep their connections. Each queue must then come to rest. Its stranded
    /// leases would end with their connections, so the drain cannot show them.
    pub(super) async fn observe_wind_down(self, me: Participant) {
        me.told_to_end().await;
        self.shared().is_winding_down = true;
        let (operator, give_up) = (me.operator(), Instant::now() + LIMIT);
        for queue in self.lasting_queues() {
            while let Err(why) = self.check_at_rest(operator.client(), &queue).await {
                if Instant::now() >= give_up {
                    let stall = format!("{queue}, {LIMIT:?} after the load: {why:#}");
                    match why.is::<Unserved>() && self.is_only_for_links(&queue) {
                        true => self.shared().link_violations.push(stall),
                        false => self.shared().stalls.push(stall),
                    }
                    break;
                }
                sleep(PAUSE).await;
            }
        }
    }

    async fn check_at_rest(&self, client: &Client, queue: &str) -> Result<()> {
        if self.has(Feature::Interventions) && WORK_QUEUES.contains(&queue) {
            client.resume_queue(queue).await?;
        }
        let counts = client.describe_queue(queue).await?.counts;
        let consumers = self.shared().consumers.get(queue).copied().unwrap_or(0);
        ensure!(
            counts.leased == 0,
            "{} messages are leased, and no worker holds one",
            counts.leased
        );
        ensure!(
            counts.consumers >= consumers,
            "the broker knows {} of its {consumers} consumers",
            counts.consumers
        );
        ensure!(
            consumers == 0 || counts.ready == 0,
            Unserved {
                ready: counts.ready,
                consumers
            }
        );
        Ok(())
    }

    pub(super) async fn prepare_drain(&self, caretaker: &Participant) -> Result<()> {
        let (operator, give_up) = (caretaker.operator(), Instant::now() + LIMIT);
        while let Err(error) = self.remove_obstacles(operator.client()).await {
            if Instant::now() >= give_up {
                return Err(error.context("prepare the drain"));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Stops new messages, lets lease calls take all, and brings the queues together for the dead letters that wait for another one.
    async fn remove_obstacles(&self, client: &Client) -> Result<()> {
        if self.has(Feature::Schedules) {
            match client.delete_schedule(SCHEDULE).await {
                Err(error) if error.reason() != Some(Reason::ScheduleNotFound) => bail!(error),
                _ => {}
            }
        }
        if self.has(Feature::Placements)
            && let Some(id) = client.move_queues(ROOT).all().start().await?.id
        {
            let outcome = client.wait_for_move(id).await?;
            ensure!(
                outcome == quorate_client::placement::MoveOutcome::Done,
                "the last move: {outcome:?}"
            );
        }
        for (policy, kind) in POLICIES.into_iter().filter(|_| self.has(Feature::Policies)) {
            client.clear_policy(policy, kind).await?;
        }
        for queue in WORK_QUEUES {
            client
                .update_queue(queue)
                .single_active_consumer(false)
                .send()
                .await?;
            client.resume_queue(queue).await?;
        }
        Ok(())
    }

    /// Records all that the streams have after the drain.
    pub(super) async fn read_streams(&self, access: &Access, limit: Duration) -> Result<()> {
        let recorder = self.shared().recorder.clone().context("nothing was declared")?;
        for stream in self.plan.queues.iter().filter(|queue| queue.is_stream()) {
            let (client, mut start) = (access.client(limit), StreamStart::First);
            let read = streams::read((&recorder, 0), &client, stream.name, &mut start, Extent::Full);
            timeout(limit, Box::pin(read))
                .await?
                .with_context(|| format!("read {}", stream.name))?;
        }
        Ok(())
    }
}
