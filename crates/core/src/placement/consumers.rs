//! Carries the order of a queue's consumers, its single active consumer and their timeouts through a move.
//!
//! A copy creates no consumer, because one that is cancelled during the move would stay in the target for good. Each node
//! subscribes its consumers in the target after the switch, in no particular order. So the target keeps their state for
//! [`MOVED_CONSUMERS_WAIT`], gives it to each consumer that arrives, and meanwhile activates no other than the active
//! one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::delivery::session::Consumer;
use crate::delivery::timed_out::TimedOut;
use crate::ids::{ConsumerId, QueueId, SessionId, Timestamp};
use crate::limits::MOVED_CONSUMERS_WAIT;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::queue::Queue;

type Key = (SessionId, ConsumerId);

/// A consumer in a copy. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopiedConsumer {
    key: Key,
    is_active: bool,
    pub(super) timed_out: Option<Box<TimedOut>>,
}

/// The consumers of a queue that a move has announced, and that have not arrived. Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AwaitedConsumers {
    by_key: BTreeMap<Key, Awaited>,
    /// The one of them that was the single active consumer.
    active: Option<Key>,
    /// None until the switch.
    until: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Awaited {
    /// Reserved for it in this group.
    turn: u64,
    timed_out: Option<Box<TimedOut>>,
}

impl Queue {
    /// Whether the single active consumer of a move's source has yet to arrive.
    pub(crate) fn awaits_active_consumer(&self) -> bool {
        (self.awaited_consumers.as_ref()).is_some_and(|awaited| awaited.active.is_some())
    }

    /// When it stops waiting for the consumers of a move.
    pub(crate) fn awaits_consumers_until(&self) -> Option<Timestamp> {
        self.awaited_consumers.as_ref()?.until
    }
}

impl StateMachine {
    /// The consumers of a queue by their turns, with those that an earlier move has announced.
    pub(super) fn copied_consumers(&self, queue: &Queue) -> BTreeMap<u64, CopiedConsumer> {
        let present = queue.consumers.iter().map(|&key| {
            // No `..`: a new field must be carried, or say why it is not.
            let Consumer {
                turn,
                timed_out,
                // Its node subscribes with these.
                queue: _,
                credit: _,
                lease: _,
                name: _,
                priority: _,
                pauses_on_expiry: _,
                // Its node sets it again.
                link_credit: _,
                // It follows from the leases.
                in_flight: _,
                // These are learnt again from the next deliveries.
                quantum: _,
                trial: _,
            } = &self.sessions.by_id[&key.0].consumers[&key.1];
            (*turn, key, queue.head.active, timed_out)
        });
        let awaited = queue.awaited_consumers.iter().flat_map(|all| {
            (all.by_key.iter()).map(|(key, awaited)| (awaited.turn, *key, all.active, &awaited.timed_out))
        });
        let copies = present.chain(awaited).map(|(turn, key, active, timed_out)| {
            let copy = CopiedConsumer {
                key,
                is_active: active == Some(key),
                timed_out: timed_out.clone(),
            };
            (turn, copy)
        });
        copies.collect()
    }

    /// Each partition of a source has the consumer. The first gives it its turn.
    pub(super) fn import_consumer(&mut self, id: QueueId, copy: CopiedConsumer) {
        let queue = self.existing_queue_mut(id);
        let turn = queue.next_turn();
        let all = queue.awaited_consumers.get_or_insert_default();
        let awaited = (all.by_key.entry(copy.key)).or_insert(Awaited {
            turn,
            timed_out: None,
        });
        awaited.timed_out = awaited.timed_out.take().or(copy.timed_out);
        if copy.is_active {
            all.active = Some(copy.key);
        }
    }

    /// In a target, at the switch: restores the consumers that are here. The root has all that still exist.
    pub(super) fn begin_awaiting_consumers(&mut self, id: QueueId) {
        for (session, consumer) in self.existing_queue(id).consumers.clone() {
            self.restore_moved_consumer(id, session, consumer);
        }
        if self.shard_role.is_none() {
            return self.stop_awaiting_consumers(id);
        }
        let until = Some(self.now.after(MOVED_CONSUMERS_WAIT));
        if let Some(awaited) = &mut self.existing_queue_mut(id).awaited_consumers {
            let before = std::mem::replace(&mut awaited.until, until);
            self.deadlines
                .change(Due::MovedConsumers { queue: id }, before, until);
        }
    }

    pub(crate) fn stop_awaiting_consumers(&mut self, id: QueueId) {
        if let Some(awaited) = self.existing_queue_mut(id).awaited_consumers.take() {
            self.deadlines
                .change(Due::MovedConsumers { queue: id }, awaited.until, None);
            self.dirty_queues.insert(id);
        }
    }

    /// Gives a consumer the state that it had before its queue moved. Returns false if the queue does not await it.
    pub(crate) fn restore_moved_consumer(
        &mut self,
        id: QueueId,
        session: SessionId,
        consumer: ConsumerId,
    ) -> bool {
        let key = (session, consumer);
        let Some(all) = &mut self.existing_queue_mut(id).awaited_consumers else {
            return false;
        };
        let Some(Awaited { turn, timed_out }) = all.by_key.remove(&key) else {
            return false;
        };
        let was_active = all.active.take_if(|active| *active == key).is_some();
        if all.by_key.is_empty() {
            self.stop_awaiting_consumers(id);
        }
        self.step_down(session, consumer);
        let held = self.sessions.by_id.get_mut(&session);
        let held = (held.and_then(|held| held.consumers.get_mut(&consumer))).expect("the caller saw it");
        let before = held.turn();
        held.turn = turn;
        let after = held.turn();
        self.existing_queue_mut(id).recipients.remove(&before);
        self.set_timed_out(session, consumer, timed_out);
        self.refresh_recipient(session, consumer);
        let queue = self.existing_queue_mut(id);
        if was_active
            && queue.standby.remove(&after).is_some()
            && let Some((other_session, other)) = queue.head.active.replace(key)
        {
            self.stand_by(other_session, other);
        }
        self.dirty_queues.insert(id);
        true
    }
}
