//! Deferred messages: a consumer delays a message with a token in an annotation, and any consumer fetches it by that token
//! before it is due. Several messages may have one token. A token counts only for the return that it comes with.

use xxhash_rust::xxh3::xxh3_128;

use crate::event::LeasedBy;
use crate::ids::{ConsumerId, Millis, QueueId, QueueName, SessionId};
use crate::limits::{CLAIMED_MAX, SESSION_LEASE};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};
use crate::queue::{Record, check_lease};

/// The annotation that has the token.
pub const DEFERRAL_TOKEN: &str = "x-opt-deferral-token";

impl StateMachine {
    /// A claim passes no other rule of delivery. So in a group, under a single active consumer, a pause or a rate limit, the message
    /// is only made ready.
    pub(crate) fn get_deferred(
        &mut self,
        session: SessionId,
        name: &QueueName,
        token: &[u8],
        lease: Option<Millis>,
    ) -> Outcome {
        check_lease("lease_ms", lease)?;
        let holder = LeasedBy::Consumer {
            session,
            consumer: ConsumerId::GET,
            node: self.sessions.get(session)?.head.node,
        };
        let id = self.queue_id(name)?;
        self.check_leasable(id)?;
        for position in self.deferred_under(id, token) {
            self.end_delay(id, position);
            let (queue, record) = (self.existing_queue(id), self.record(id, position));
            let is_ordered = record.group != 0 || queue.head.settings.single_active_consumer;
            let is_held_back = record.is_duplicate_in_transit() || queue.isolated.contains(&position);
            if queue.may_deliver() && !is_ordered && !is_held_back && !self.is_expired(id, position, record) {
                let leased = self.grant(id, position, holder, lease.or(Some(SESSION_LEASE)));
                return Ok(Reply::Leased(vec![leased]));
            }
        }
        Ok(Reply::Leased(Vec::new()))
    }

    /// Whether a claim of this token would find a message.
    #[must_use]
    pub fn has_deferred(&self, queue: &QueueName, token: &[u8]) -> bool {
        (self.names.get(queue)).is_some_and(|id| !self.deferred_under(*id, token).is_empty())
    }

    /// The positions of the first messages with this token.
    pub(crate) fn deferred_under(&self, queue: QueueId, token: &[u8]) -> Vec<u64> {
        let (deferred, digest) = (&self.existing_queue(queue).order.deferred, xxh3_128(token));
        let found = deferred.range((digest, 0)..=(digest, u64::MAX));
        Vec::from_iter(found.map(|(_, position)| *position).take(CLAIMED_MAX))
    }
}

impl Record {
    #[inline]
    pub(crate) fn deferral_digest(&self) -> Option<u128> {
        let annotations = self.annotations().filter(|_| self.flags.is_deferred())?;
        Some(xxh3_128(annotations.get(DEFERRAL_TOKEN)?))
    }
}
