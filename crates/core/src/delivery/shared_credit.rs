//! Credit that a [group](ConsumerId::group) of consumers in one session shares, in addition to each consumer's own.
//!
//! Every lease of the group counts, including those of cancelled consumers. When a lease ends in a group that had no
//! free credit, the queues of its other consumers are served first, so that one busy queue cannot starve the others.

use std::ops::RangeInclusive;

use crate::delivery::session::{Consumer, Session, check_credit};
use crate::ids::{ConsumerId, QueueId, SessionId};
use crate::limits::CREDIT_MAX;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SharedCredit {
    /// Persisted in snapshots.
    pub(crate) credit: u32,
    /// Index: the leases of the group.
    pub(crate) in_flight: u32,
}

impl Session {
    /// Both its own credit and that of its group allow a consumer another lease.
    pub(crate) fn has_free_credit(&self, id: ConsumerId, consumer: &Consumer) -> bool {
        let shared = || self.shared_credits.get(&id.group());
        consumer.free_credit() > 0 && shared().is_none_or(|shared| shared.in_flight < shared.credit)
    }

    pub(crate) fn leases_of_group(&self, group: u16) -> u32 {
        let (first, last) = ids_of(group).into_inner();
        let count = self
            .leases
            .count_between((first, QueueId(0)), (last, QueueId(u64::MAX)));
        u32::try_from(count).unwrap_or(u32::MAX)
    }
}

impl StateMachine {
    pub(crate) fn set_shared_credit(&mut self, id: SessionId, group: u16, credit: Option<u32>) -> Outcome {
        check_credit(credit.unwrap_or(0), CREDIT_MAX)?;
        let session = self.sessions.get_mut(id)?;
        match credit {
            Some(credit) => {
                let in_flight = session.leases_of_group(group);
                session
                    .shared_credits
                    .insert(group, SharedCredit { credit, in_flight })
            }
            None => session.shared_credits.remove(&group),
        };
        self.refresh_group(id, ConsumerId::in_group(group, u16::MAX));
        Ok(Reply::Done)
    }

    /// A consumer has one lease more, or one less.
    pub(crate) fn count_in_group(&mut self, id: SessionId, consumer: ConsumerId, change: i32) {
        let session = self.sessions.by_id.get_mut(&id).expect("the caller saw it");
        let Some(shared) = session.shared_credits.get_mut(&consumer.group()) else {
            return;
        };
        let was_full = shared.in_flight >= shared.credit;
        shared.in_flight = shared.in_flight.saturating_add_signed(change);
        if was_full != (shared.in_flight >= shared.credit) {
            self.refresh_group(id, consumer);
        }
    }

    /// Refreshes the consumers of a group, and has their queues served in turn, that of `last` at the end.
    fn refresh_group(&mut self, id: SessionId, last: ConsumerId) {
        let session = &self.sessions.by_id[&id];
        let group = session.consumers.range(ids_of(last.group()));
        let mut consumers: Vec<_> = group
            .map(|(id, consumer)| (*id, consumer.queue, session.has_free_credit(*id, consumer)))
            .collect();
        let up_to_last = consumers.partition_point(|(id, ..)| *id <= last);
        consumers.rotate_left(up_to_last);
        for (consumer, queue, can_take) in consumers {
            self.refresh_recipient(id, consumer);
            if can_take {
                self.served_first.push_back(queue);
            }
        }
    }
}

fn ids_of(group: u16) -> RangeInclusive<ConsumerId> {
    ConsumerId::in_group(group, 0)..=ConsumerId::in_group(group, u16::MAX)
}
