//! Deferred messages: a consumer delays a message with a token in an annotation, and any consumer fetches it by that token
//! before it is due. Several messages may have one token.

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::event::LeasedBy;
use crate::ids::{ConsumerId, Millis, QueueId, QueueName, SessionId};
use crate::limits::{DEFERRAL_TOKENS_MAX, SESSION_LEASE};
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};
use crate::queue::{Record, check_lease, invalid};

/// The annotation that has the token.
pub const DEFERRAL_TOKEN: &str = "x-opt-deferral-token";

impl StateMachine {
    /// A claim passes no other rule of delivery. So in a group, under a single active consumer, a pause or a rate limit, the message
    /// is only made ready.
    pub(crate) fn get_deferred(
        &mut self,
        session: SessionId,
        name: &QueueName,
        tokens: &[Bytes],
        lease: Option<Millis>,
    ) -> Outcome {
        if tokens.len() > DEFERRAL_TOKENS_MAX {
            let problem = format!("at most {DEFERRAL_TOKENS_MAX}, not {}", tokens.len());
            return Err(invalid("tokens", problem));
        }
        check_lease("lease_ms", lease)?;
        let holder = LeasedBy::Consumer {
            session,
            consumer: ConsumerId::GET,
            node: self.sessions.get(session)?.head.node,
        };
        let id = self.queue_id(name)?;
        self.check_leasable(id)?;
        for position in self.deferred_under(id, tokens) {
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

    /// The positions of the first messages with these tokens, as many as there may be tokens.
    pub(crate) fn deferred_under(&self, queue: QueueId, tokens: &[Bytes]) -> Vec<u64> {
        let deferred = &self.existing_queue(queue).order.deferred;
        let digests = BTreeSet::from_iter(tokens.iter().map(|token| xxh3_128(token)));
        let found = (digests.into_iter()).flat_map(|digest| deferred.range((digest, 0)..=(digest, u64::MAX)));
        Vec::from_iter(found.map(|(_, position)| *position).take(DEFERRAL_TOKENS_MAX))
    }
}

impl Record {
    #[inline]
    pub(crate) fn deferral_digest(&self) -> Option<u128> {
        Some(xxh3_128(self.annotations()?.get(DEFERRAL_TOKEN)?))
    }
}
