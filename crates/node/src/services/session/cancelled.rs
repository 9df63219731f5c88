//! Finds the leases of cancelled consumers, so that none stays with a session whose client does not know it.
//!
//! A shard may grant leases until it has applied the cancel, and only it knows them. If it does not answer, a task of the session
//! asks until it does, and releases them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_core::command::{Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, SessionId, ShardId};
use quorate_mutants::mutant;

use super::follow::locate;
use super::{Consumer, Session};
use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::groups::SHARD_WITHIN;
use crate::requests::Requester;

const ASK_EVERY: Duration = Duration::from_millis(200);

/// While this many cancels of a session wait for shards, it gets no new consumer of a placed queue.
const WAITING_CANCELS_MAX: usize = 1024;

/// Consumers whose cancel was submitted.
pub(crate) struct Cancelled {
    requester: Requester,
    session: SessionId,
    consumers: BTreeMap<ConsumerId, Consumer>,
    wanted: Wanted,
    /// Every group has answered.
    is_complete: bool,
    /// The groups that gave a current answer when they were last asked.
    answered: BTreeSet<ShardId>,
}

/// Which leases of a cancelled consumer to find.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// Those that the session has not passed on.
    Unpassed,
    All,
}

impl Session {
    /// Removes consumers without waiting, and passes on no more of their events. The caller must hand the result to
    /// [`release_rest`](Self::release_rest).
    pub(crate) fn cancel(&mut self, ids: &[ConsumerId], wanted: Wanted) -> Cancelled {
        let mut consumers = BTreeMap::new();
        for id in ids {
            self.submit_cancel(ShardId::ROOT, *id);
            consumers.extend(self.remove_consumer(*id).map(|consumer| (*id, consumer)));
        }
        Cancelled {
            requester: self.requester.clone(),
            session: self.id,
            is_complete: consumers.is_empty(),
            answered: BTreeSet::new(),
            consumers,
            wanted,
        }
    }

    /// Removes all consumers of a session that is about to end, which releases their leases.
    pub(crate) fn cancel_all(&mut self) {
        drop(self.cancel(&Vec::from_iter(self.consumers.keys().copied()), Wanted::Unpassed));
    }

    /// Releases the wanted leases that were not [taken](Cancelled::take_leases), as soon as their groups answer. A session that its
    /// client resumes ends with its consumer, which releases them.
    pub(crate) fn release_rest(&mut self, cancelled: Cancelled) {
        if !cancelled.is_complete && self.reattaches() && !mutant!("cancel-strands-leases") {
            self.waiting_cancels.retain(|task| !task.0.is_finished());
            self.waiting_cancels.push(Task::spawn(cancelled.release()));
        }
    }

    /// Refuses a new consumer in these groups while too many cancels wait.
    pub(super) fn check_waiting_cancels(&self, groups: &[ShardId]) -> Result<(), BrokerError> {
        let waiting = self.waiting_cancels.iter().filter(|task| !task.0.is_finished());
        if waiting.count() < WAITING_CANCELS_MAX || groups == [ShardId::ROOT] {
            return Ok(());
        }
        let is_leaderless = |shard: &&ShardId| self.requester.groups().link(**shard).leader().is_none();
        let unavailable = groups.iter().find(is_leaderless);
        unavailable.map_or(Ok(()), |shard| Err(BrokerError::ShardUnavailable(*shard)))
    }
}

impl Cancelled {
    pub(crate) fn consumers(&self) -> impl Iterator<Item = &Consumer> {
        self.consumers.values()
    }

    /// The wanted leases in the groups that answer, for the caller to deliver or release. This node must have applied the cancel in
    /// the root.
    pub(crate) async fn take_leases(&mut self) -> Vec<(ConsumerId, Leased)> {
        let groups = self.requester.groups().clone();
        let (located, answers) = loop {
            let regrouped_at = groups.regrouped_at();
            let queues = self.consumers.values().map(|consumer| &consumer.asked.queue);
            let located = groups.look_at_root(|root| Vec::from_iter(queues.map(|queue| locate(root, queue))));
            let owners = BTreeSet::from_iter(located.iter().flat_map(|(shards, _)| shards).copied());
            let ask = async |group| (group, self.leases_in(group).await);
            let answers = join_all(owners.iter().copied().map(ask)).await;
            // A shard that a queue has left reports no leases, and this node may not know of that move yet.
            let is_placed = owners.iter().any(|group| *group != ShardId::ROOT);
            let is_current = !is_placed || groups.root().catch_up_if_possible().await;
            if groups.regrouped_at() == regrouped_at {
                self.is_complete = is_current && answers.iter().all(|(_, answer)| answer.is_ok());
                let current = answers.iter().filter(|(_, answer)| is_current && answer.is_ok());
                self.answered = current.map(|(group, _)| *group).collect();
                break (located, answers);
            }
        };
        for (consumer, (_, arrival)) in self.consumers.values_mut().zip(located) {
            consumer.passed.follow(arrival);
        }
        let mut leases = Vec::new();
        for (group, answer) in answers {
            // A failure has left `is_complete` unset.
            let Ok(outstanding) = answer else { continue };
            for (id, leased) in outstanding {
                let Some(Consumer { passed, .. }) = self.consumers.get_mut(&id) else {
                    continue;
                };
                let was_passed = passed.contains(group, leased.token.grant);
                if !was_passed {
                    passed.insert(group, leased.token.grant);
                }
                if !was_passed || self.wanted == Wanted::All {
                    leases.push((id, leased));
                }
            }
        }
        leases
    }

    /// The session's leases in a group, once that has applied the cancel.
    async fn leases_in(&self, group: ShardId) -> Result<Vec<(ConsumerId, Leased)>, BrokerError> {
        if group != ShardId::ROOT {
            let unavailable = || BrokerError::ShardUnavailable(group);
            (self.requester.groups().link(group).leader()).ok_or_else(unavailable)?;
            let applied = tokio::time::timeout(SHARD_WITHIN, self.requester.submit_own(group, None));
            applied.await.map_err(|_| unavailable())??;
        }
        self.requester.query_outstanding(group, self.session).await
    }

    async fn release(mut self) {
        while !self.is_complete {
            tokio::time::sleep(ASK_EVERY).await;
            if !self.may_get_answer() || self.requester.execute_own(None).await.is_err() {
                continue;
            }
            let leases = self.take_leases().await.into_iter();
            let releases = leases.map(|(_, leased)| Settlement {
                token: leased.token,
                verdict: Verdict::Release,
            });
            (self.requester.submitter()).settle_own(&Vec::from_iter(releases), |_| ());
        }
    }

    /// Whether a group that has not answered has a leader, or all have one.
    fn may_get_answer(&self) -> bool {
        let groups = self.requester.groups();
        let owners = (self.consumers()).flat_map(|consumer| groups.known_groups_of(&consumer.asked.queue));
        let (led, leaderless): (Vec<_>, Vec<_>) = owners.partition(|group| groups.has_leader(*group));
        leaderless.is_empty() || led.iter().any(|group| !self.answered.contains(group))
    }
}
