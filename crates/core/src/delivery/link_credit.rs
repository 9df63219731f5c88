//! Link credit, as in AMQP 1.0: deliveries use it up, and settlements do not give it back.
//!
//! The client counts its credit from the deliveries that it has received, and more may be on their way. So a consumer keeps its
//! *unreported* grants: those that its node has not yet reported as passed on to the client. It gets a lease only while it has fewer
//! of those than its credit. [`Command::SetLinkCredit`](crate::command::Command::SetLinkCredit) reports grants and sets the credit
//! together, so a repeat of it changes nothing.
//!
//! A settled lease stays unreported. A lease that ends in another way does not, because the client may never have seen it, and its
//! credit would be lost for good. The leases of gets, and those that a move brings, use no link credit.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::delivery::session::check_credit;
use crate::ids::{ConsumerId, QueueId, SessionId};
use crate::limits::DUE_PER_ENTRY_MAX;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Reply};

/// Takes the place of a consumer's own credit. Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkCredit {
    pub(crate) credit: u32,
    /// Grant numbers. There are more than `credit` if that was lowered.
    pub(crate) unreported: BTreeSet<u64>,
}

impl LinkCredit {
    /// The number of further leases that it allows.
    pub(crate) fn unused(&self) -> u32 {
        self.credit.saturating_sub(self.unreported_count())
    }

    fn unreported_count(&self) -> u32 {
        u32::try_from(self.unreported.len()).expect("no more than were granted with credit")
    }
}

impl StateMachine {
    pub(crate) fn set_link_credit(
        &mut self,
        session: SessionId,
        id: ConsumerId,
        passed: u64,
        credit: u32,
    ) -> Outcome {
        check_credit(credit, self.credit_max())?;
        let consumer = self.sessions.consumer_mut(session, id)?;
        let queue = consumer.queue;
        let link = consumer.link_credit.get_or_insert_default();
        link.credit = credit;
        while link.unreported.first().is_some_and(|grant| *grant <= passed) {
            link.unreported.pop_first();
        }
        self.refresh_recipient(session, id);
        self.assign_dirty_queues();
        let link = self.sessions.by_id[&session].consumers[&id]
            .link_credit
            .as_deref();
        let link = link.expect("assignment removes no link credit");
        Ok(Reply::LinkCredit {
            unreported: link.unreported_count(),
            is_empty: link.unused() > 0 && self.has_finished_assignment(queue),
        })
    }

    /// Whether this group has a queue's messages, and has assigned all that it can.
    fn has_finished_assignment(&self, id: QueueId) -> bool {
        let queue = self.existing_queue(id);
        let awaits_expiry = self.ended_early >= DUE_PER_ENTRY_MAX && queue.next_ready().is_some();
        let is_here = !queue.is_sealed() && queue.head.settings.placement.is_none();
        is_here && !awaits_expiry && !self.unfinished.contains(&id)
    }

    /// Gives back the link credit of a lease that is about to end without a settlement. Its end refreshes the recipient.
    pub(crate) fn return_link_credit(&mut self, session: SessionId, id: ConsumerId, grant: u64) {
        let held = self.sessions.by_id.get_mut(&session);
        let consumer = held.and_then(|held| held.consumers.get_mut(&id));
        if let Some(link) = consumer.and_then(|consumer| consumer.link_credit.as_mut()) {
            link.unreported.remove(&grant);
        }
    }

    /// As [`return_link_credit`](Self::return_link_credit), for the holder of a message.
    pub(crate) fn return_link_credit_of(&mut self, queue: QueueId, position: u64) {
        let record = self.record(queue, position);
        if let (Some((session, id)), Some(grant)) = (record.consumer(), record.grant()) {
            self.return_link_credit(session, id, grant);
        }
    }

    /// Leaves a consumer without link credit after its queue has moved, until its node sets it again.
    pub(crate) fn reset_link_credit(&mut self, session: SessionId, id: ConsumerId) {
        let consumer = self
            .sessions
            .consumer_mut(session, id)
            .expect("the caller saw it");
        if let Some(link) = &mut consumer.link_credit {
            **link = LinkCredit::default();
            self.refresh_recipient(session, id);
        }
    }
}
