//! Pull leases that do not wait in a Raft group's state.
//!
//! The origin of a call that waits watches all partitions, and asks one that can deliver. A shard does not remember an empty
//! answer, so the call keeps its request id throughout, and a retry finds the partition that has answered it.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use quorate_core::command::Command;
use quorate_core::effect::Leased;
use quorate_core::ids::{Millis, NodeId, QueueName, RequestId, ShardId};
use quorate_core::limits::WAIT_MAX;
use quorate_core::outcome::Reply;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::Requester;
use crate::common::error::{BrokerError, unexpected};
use crate::common::position::{Answered, Position};

/// The pause after another caller has taken the message first.
const LOST_RACE_PAUSE: Duration = Duration::from_millis(5);

impl Requester {
    /// The answer comes from one partition.
    pub(crate) async fn poll_partitions(
        &self,
        id: Option<RequestId>,
        options: &LeaseOptions,
        shards: &[ShardId],
    ) -> Answered<Leases> {
        let (queue, until) = (
            &options.queue,
            Instant::now() + Duration::from_millis(options.wait.0),
        );
        let command = options.command(Millis(0), self.groups().node_id());
        let mut shard = self.choose_partition(queue, shards, id).await?;
        loop {
            let answer = self.propose_in(shard, id, command.clone(), Vec::new()).await;
            if self
                .login
                .rights()
                .is_ok_and(|rights| rights.quietly().read(queue).is_ok())
            {
                self.renew_idle_time(queue);
            }
            let (granted, reply) = answer?;
            let Reply::Leased(leased) = reply else {
                return Err(unexpected(&reply));
            };
            let next = match leased.is_empty() && Instant::now() < until {
                true => tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(until) => None,
                    refused = self.login.until_refused(|rights| rights.read(queue)) => return Err(refused),
                    () = self.groups().until_closing() => return Err(BrokerError::ShuttingDown),
                    shard = self.wait_for_a_message(queue, shards) => shard,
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
        shards: &[ShardId],
        id: Option<RequestId>,
    ) -> Result<ShardId, BrokerError> {
        let is_led = |shard: &ShardId| shards.len() == 1 || self.groups().link(*shard).leader().is_some();
        let led = Vec::from_iter(shards.iter().copied().filter(is_led));
        if led.len() <= 1 {
            return Ok(*led.first().unwrap_or(&shards[0]));
        }
        let id = self.callers_id(id);
        let answers = join_all(
            led.iter()
                .map(|shard| self.query_demand(*shard, queue.clone(), id, Millis(0))),
        )
        .await;
        // Discarded: it chooses among the partitions that answer, and fails without one.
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
    async fn wait_for_a_message(&self, queue: &QueueName, shards: &[ShardId]) -> Option<ShardId> {
        let watch = async |shard: ShardId| {
            loop {
                tokio::time::sleep(LOST_RACE_PAUSE).await;
                if self.groups().known_groups_of(queue) != shards {
                    return None;
                }
                let demand = self.query_demand(shard, queue.clone(), None, WAIT_MAX).await;
                if demand.is_ok_and(|demand| demand.can_deliver) {
                    return Some(shard);
                }
            }
        };
        FuturesUnordered::from_iter(shards.iter().copied().map(watch))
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

    /// None for an unplaced queue, whose leases the root sees.
    fn idle_ttl(&self, queue: &QueueName) -> Option<Millis> {
        let ttl = self.groups().read_root_if_placed(|state| {
            let settings = state.settings(queue).filter(|it| it.placement.is_some())?;
            Some(settings.idle_ttl)
        });
        ttl.flatten().filter(|ttl| *ttl != Millis(0))
    }

    /// The root decides when an unused queue expires, and does not see the pull leases of shards.
    pub(crate) fn renew_idle_time(&self, queue: &QueueName) {
        if self.idle_ttl(queue).is_some() && self.login.root().consensus.hears_leader() {
            let update = Command::UpdateQueue {
                name: queue.clone(),
                settings: Box::default(),
            };
            drop(self.submit_own(ShardId::ROOT, Some(update)));
        }
    }
}

/// The parameters of a Lease call.
#[derive(Clone, Debug)]
pub struct LeaseOptions {
    /// The queue.
    pub queue: QueueName,
    /// Maximum number of messages: 1 to 1,000.
    pub count_max: u32,
    /// Lease duration. None = the queue's default.
    pub lease: Option<Millis>,
    /// Wait this long for a first message.
    pub wait: Millis,
}

/// The result of a Lease call.
#[derive(Clone, Debug)]
pub struct Leases {
    /// Empty if no message arrived in time.
    pub leased: Vec<Leased>,
    /// The log position of the grant. It is later than that of the Lease call if the call waited.
    pub granted: Position,
}

impl LeaseOptions {
    pub(crate) fn command(&self, wait: Millis, node: NodeId) -> Command {
        Command::Lease {
            queue: self.queue.clone(),
            count_max: self.count_max,
            lease: self.lease,
            wait,
            node,
        }
    }
}
