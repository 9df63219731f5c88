//! Counts what clients do on this node.

use quorate_core::StateMachine;
use quorate_core::command::{Settlement, Verdict};
use quorate_core::effect::Leased;
use quorate_core::ids::{ExchangeName, QueueId, VhostName};
use quorate_core::policy::QueueType;

use super::RaftGroups;
use crate::shard::stats::activity::{Activity, Count};

/// A gateway counts here what only its protocol knows, such as confirms and automatic acks.
#[derive(Clone, Copy)]
pub struct Counter<'a>(&'a RaftGroups);

impl Counter<'_> {
    /// For a count that is not kept by queue or by exchange.
    pub fn add(self, count: Count, more: u64) {
        if more > 0 {
            self.0.activity().add(count, more);
        }
    }

    /// A message that was passed on in this way.
    pub fn delivery(self, leased: &Leased, how: Count) {
        self.add_to_queue(leased.token.queue, how, 1);
        if leased.redelivered {
            self.add_to_queue(leased.token.queue, Count::Redelivered, 1);
        }
    }

    /// The acks among the settlements of a client.
    pub fn acks<'a>(self, settlements: impl IntoIterator<Item = &'a Settlement>) {
        for settlement in settlements.into_iter().filter(|it| it.verdict == Verdict::Ack) {
            self.add_to_queue(settlement.token.queue, Count::Acked, 1);
        }
    }

    /// A publish that had no route. Without an exchange it was for a missing queue of the vhost.
    pub fn unroutable(self, vhost: &VhostName, exchange: Option<&ExchangeName>, is_returned: bool) {
        let count = if is_returned {
            Count::Returned
        } else {
            Count::Dropped
        };
        self.0.activity().add_to_exchange(vhost.as_str(), exchange, count);
    }

    /// For a count that is kept by queue, such as the deliveries from a stream.
    pub fn add_to_queue(self, queue: QueueId, count: Count, more: u64) {
        let of_queue =
            |state: &StateMachine| Some(state.settings(state.name_of_queue(queue)?)?.type_of_queue());
        let queue_type = || self.0.look_at_root(of_queue).unwrap_or(QueueType::Classic);
        self.0.activity().add_to_queue(queue, count, more, queue_type);
    }
}

impl RaftGroups {
    /// Counts on this node.
    pub(crate) fn counter(&self) -> Counter<'_> {
        Counter(self)
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.root().observers.activity
    }
}
