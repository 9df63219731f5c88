//! The model's link credit.

use quorate_core::ids::{ConsumerId, SessionId};
use quorate_core::outcome::{Outcome, Reply};

use super::{Consumer, Model, invalid};

#[derive(Default)]
pub(super) struct LinkCredit {
    pub(super) credit: u32,
    pub(super) unreported: Vec<u64>,
}

impl LinkCredit {
    pub(super) fn unused(&self) -> u32 {
        self.credit.saturating_sub(self.unreported.len() as u32)
    }
}

impl Model {
    pub(super) fn set_link_credit(
        &mut self,
        session: SessionId,
        id: ConsumerId,
        passed: u64,
        credit: u32,
    ) -> Outcome {
        self.session(session)?;
        let c = self.consumer(session, id).ok_or_else(invalid)?;
        let link = self.consumers[c].link_credit.get_or_insert_default();
        link.credit = credit;
        link.unreported.retain(|grant| *grant > passed);
        self.assign();
        let link = self.consumers[c].link_credit.as_ref().unwrap();
        Ok(Reply::LinkCredit {
            unreported: link.unreported.len() as u32,
            is_empty: link.unused() > 0,
        })
    }

    pub(super) fn has_credit(&self, consumer: &Consumer) -> bool {
        match &consumer.link_credit {
            _ if self.is_held_back(consumer) => false,
            Some(link) => link.unused() > 0,
            None => self.in_flight(consumer) < consumer.credit,
        }
    }

    /// The lease with this number has expired.
    pub(super) fn return_link_credit(&mut self, expired: u64) {
        for link in self
            .consumers
            .iter_mut()
            .filter_map(|consumer| consumer.link_credit.as_mut())
        {
            link.unreported.retain(|grant| *grant != expired);
        }
    }
}
