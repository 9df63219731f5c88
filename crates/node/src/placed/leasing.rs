//! Pull leases from a placed queue.
//!
//! A call does not wait in a shard's state, because several partitions could answer it. Its origin watches all
//! partitions, and asks one that can deliver. A shard does not remember an empty answer, so the call keeps its request
//! id throughout, and a retry finds the partition that has answered it.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_core::command::{Command, SettingsPatch, Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{Millis, QueueName, RequestId, ShardId};
use quorate_core::limits::WAIT_MAX;
use quorate_core::outcome::Reply;
use quorate_core::placement::Placement;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use crate::broker::{Answered, Broker, LeaseOptions, Leases, unexpected};
use crate::error::BrokerError;

/// The pause after another caller has taken the message first.
const LOST_RACE_PAUSE: Duration = Duration::from_millis(5);

impl Broker {
    /// The answer comes from one partition.
    pub(crate) async fn lease_placed(
        &self,
        id: Option<RequestId>,
        options: &LeaseOptions,
        placement: &Placement,
    ) -> Answered<Leases> {
        if options.wait > WAIT_MAX {
            let problem = format!("at most {} ms, not {}", WAIT_MAX.0, options.wait.0);
            return Err(BrokerError::Invalid {
                field: "wait_ms",
                problem,
            });
        }
        let (queue, until) = (
            &options.queue,
            Instant::now() + Duration::from_millis(options.wait.0),
        );
        let command = Command::Lease {
            queue: queue.clone(),
            count_max: options.count_max,
            lease: options.lease,
            wait: Millis(0),
            node: self.node_id(),
        };
        self.check_for_shard(&command).await?;
        let mut shard = self.choose_partition(queue, placement, id).await?;
        loop {
            self.renew_idle_time(queue);
            let (granted, reply) = self
                .propose_authorized(shard, id, command.clone(), Vec::new())
                .await?;
            let Reply::Leased(leased) = reply else {
                return Err(unexpected(&reply));
            };
            let next = match leased.is_empty() {
                true => tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(until) => None,
                    refused = self.until_refused(|rights| rights.read(queue)) => return Err(refused),
                    () = self.until_closing() => return Err(BrokerError::ShuttingDown),
                                        shard = self.wait_for_a_message(queue, placement) => shard,
                    never = self.keep_from_expiring(queue) => never,
                },
                false => None,
            };
            match next {
                Some(next) => shard = next,
                None => return Ok((granted, Leases { leased, granted })),
            }
        }
    }

    /// The partition that has answered this request, or else one that can deliver, or else any that has a leader.
    pub(crate) async fn choose_partition(
        &self,
        queue: &QueueName,
        placement: &Placement,
        id: Option<RequestId>,
    ) -> Result<ShardId, BrokerError> {
        let led: Vec<_> = placement
            .shards
            .iter()
            .copied()
            .filter(|shard| self.link(*shard).leader().is_some())
            .collect();
        if led.len() <= 1 {
            return Ok(*led.first().unwrap_or(&placement.shards[0]));
        }
        let id = id
            .filter(|_| self.uses_callers_ids())
            .map(|id| self.scoped_request(id));
        let answers = join_all(
            led.iter()
                .map(|shard| self.query_demand(*shard, queue.clone(), id, Millis(0))),
        )
        .await;
        let answers = Vec::from_iter(
            led.iter()
                .zip(answers)
                .filter_map(|(shard, answer)| Some((answer.ok()?, *shard))),
        );
        let best = answers.iter().map(|(answer, _)| *answer).max();
        let candidates = answers.iter().filter(|(answer, _)| Some(*answer) == best);
        let chosen = candidates.choose(&mut rand::rng()).map(|(_, shard)| *shard);
        chosen.ok_or(BrokerError::ShardUnavailable(led[0]))
    }

    /// Returns a partition that can deliver, or None if the queue is deleted.
    async fn wait_for_a_message(&self, queue: &QueueName, placement: &Placement) -> Option<ShardId> {
        let watch = async |shard: ShardId| {
            loop {
                tokio::time::sleep(LOST_RACE_PAUSE).await;
                if self
                    .placement_of(queue)
                    .is_none_or(|now| now.name != placement.name)
                {
                    return None;
                }
                if let Ok((_, true)) = self.query_demand(shard, queue.clone(), None, WAIT_MAX).await {
                    return Some(shard);
                }
            }
        };
        FuturesUnordered::from_iter(placement.shards.iter().copied().map(watch))
            .next()
            .await?
    }

    /// Never returns.
    async fn keep_from_expiring<T>(&self, queue: &QueueName) -> T {
        while let Some(ttl) = self.idle_ttl(queue) {
            tokio::time::sleep(Duration::from_millis(ttl.0 / 4).max(LOST_RACE_PAUSE)).await;
            self.renew_idle_time(queue);
        }
        std::future::pending().await
    }

    fn idle_ttl(&self, queue: &QueueName) -> Option<Millis> {
        self.look_at_root(|state| Some(state.settings(queue)?.idle_ttl))
            .filter(|ttl| *ttl != Millis(0))
    }

    /// The root decides when an unused queue expires, and does not see pull leases.
    pub(crate) fn renew_idle_time(&self, queue: &QueueName) {
        if self.idle_ttl(queue).is_some() && self.root().consensus.hears_leader() {
            let update = Command::UpdateQueue {
                name: queue.clone(),
                settings: SettingsPatch::default(),
            };
            drop(self.submit_to(ShardId::ROOT, Some(update)));
        }
    }

    /// Releases leases of one shard that their caller does not get.
    pub(crate) fn release_in_shard(&self, leases: &[Leased]) {
        let release = |leased: &Leased| Settlement {
            token: leased.token,
            verdict: Verdict::Release,
        };
        let settlements = leases.iter().map(release).collect();
        drop(self.submit_to(leases[0].message.split().0, Some(Command::Settle { settlements })));
    }
}
