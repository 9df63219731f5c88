//! Keeps a session's consumers with their queues when those move to other Raft groups.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::StateMachine;
use quorate_core::command::Command;
use quorate_core::ids::{ConsumerId, QueueName, ShardId};
use quorate_core::placement::Arrival;

use super::{Consumer, Session, credit};
use crate::net::panics;

/// How long the standbys of a single active consumer wait after a move, so that the active one stays so.
const STANDBY_DELAY: Duration = Duration::from_secs(1);

/// Between attempts to set a prefetch. The pipeline of a node that stops fails each at once.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The Raft groups of a queue, and its last move.
pub(super) fn locate(state: &StateMachine, queue: &QueueName) -> (Vec<ShardId>, Option<Arc<Arrival>>) {
    let shards = state.placement_of_queue(queue).map(|it| it.shards.clone());
    let arrival = state.queue_named(queue).and_then(|id| state.moves().arrival(id));
    (shards.unwrap_or_else(|| vec![ShardId::ROOT]), arrival.cloned())
}

impl Session {
    /// Must run before an event is passed on. After a move, its source may have left out leases whose contents it has dropped.
    #[inline]
    pub(super) fn follow_moves(&mut self) {
        let regrouped_at = self.requester.groups().regrouped_at();
        if std::mem::replace(&mut self.regrouped_at, regrouped_at) != regrouped_at {
            self.regroup();
        }
    }

    #[cold]
    fn regroup(&mut self) {
        let requester = self.requester.clone();
        for id in Vec::from_iter(self.consumers.keys().copied()) {
            let consumer = self.consumers.get_mut(&id).expect("it was listed just now");
            let (shards, arrival) = requester
                .groups()
                .look_at_root(|state| locate(state, &consumer.asked.queue));
            if arrival
                .as_ref()
                .is_some_and(|it| it.index != consumer.passed.arrival_index())
            {
                consumer.shards = shards;
                consumer.passed.follow(arrival);
                self.restart(id);
                self.restart_link_credit(id);
            }
        }
        // The leases of gets and of cancelled consumers move too, and end with the session.
        let holding = requester
            .groups()
            .look_at_root(|state| Vec::from_iter(state.moves().shards_with_leases_of(self.id)));
        holding.into_iter().for_each(|shard| self.enter(shard));
        requester.groups().look_at_placements(|all| {
            let exists = |shard| shard == ShardId::ROOT || all.shards.contains_key(&shard);
            self.attachments.retain(|it| exists(it.shard));
        });
    }

    /// Adds a consumer in the groups to which its queue has moved.
    pub(super) fn restart(&mut self, id: ConsumerId) {
        let (requester, session) = (self.requester.clone(), self.id);
        let Consumer {
            asked,
            shards,
            prefetch,
            ..
        } = &self.consumers[&id];
        if *shards != [ShardId::ROOT] {
            let is_standby = requester
                .groups()
                .look_at_root(|state| state.is_standby(&asked.queue, session, id));
            return drop(self.divide(id, if is_standby { STANDBY_DELAY } else { Duration::ZERO }));
        }
        // The pipeline keeps this first credit and the later ones in order.
        let mut changes = prefetch.subscribe();
        let task = panics::spawn_owned(async move {
            loop {
                let credit = *changes.borrow_and_update();
                if credit == credit::CANCELLED {
                    return;
                }
                let set = Command::SetCredit {
                    session,
                    consumer: id,
                    credit,
                };
                let is_unknown =
                    (requester.submit_own(ShardId::ROOT, Some(set)).await).is_err_and(|it| it.is_retryable());
                if is_unknown {
                    tokio::time::sleep(RETRY_PAUSE).await;
                } else if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        self.consumers.get_mut(&id).expect("it was seen just now").task = Some(task);
    }
}
