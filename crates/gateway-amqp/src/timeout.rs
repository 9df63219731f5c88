//! Consumer timeouts: a consumer that has let a delivery time out gets nothing more until it settles one.
//!
//! The state machine ends the lease. Only the connection knows whether its client has the delivery, so the connection stops the consumer.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::types::{ConsumerId, Leased, Millis, Settlement, Verdict};
use tokio::time::Instant;

use crate::channel::Held;
use crate::connection::Connection;
use crate::error::Result;

/// A lease begins before its delivery. So a delivery counts as timed out earlier, by the timeout divided by this.
const MARGIN_DIVISOR: u32 = 10;
const MARGIN_MAX: Duration = Duration::from_secs(1);

/// The timeout of one consumer.
pub(crate) struct Timeout {
    span: Duration,
    /// By delivery tag. Leaves out the deliveries that had timed out when the consumer last settled one.
    deadlines: BTreeMap<u64, Instant>,
    is_stopped: bool,
}

impl Timeout {
    pub(crate) fn new(lease: Millis) -> Box<Self> {
        let lease = Duration::from_millis(lease.0);
        Box::new(Self {
            span: lease - (lease / MARGIN_DIVISOR).min(MARGIN_MAX),
            deadlines: BTreeMap::new(),
            is_stopped: false,
        })
    }

    fn has_passed(&self) -> bool {
        let oldest = self.deadlines.first_key_value();
        oldest.is_some_and(|(_, at)| *at <= Instant::now())
    }
}

impl Connection {
    /// Stops a consumer that has timed out, and releases this lease of it. Returns whether it did.
    pub(crate) fn withholds(&mut self, id: ConsumerId, leased: &Leased) -> bool {
        let timeout = self.consumers.get_mut(&id).and_then(|it| it.timeout.as_mut());
        let Some(timeout) = timeout.filter(|it| it.has_passed()) else {
            return false;
        };
        if !std::mem::replace(&mut timeout.is_stopped, true) {
            let (client, queue) = (self.wire.address, &leased.queue);
            tracing::warn!(%client, %queue, "a consumer has timed out, and gets nothing more until it settles a delivery");
        }
        self.handle.set_credit(id, 0);
        self.settle_at = None;
        self.settlements.push(Settlement {
            token: leased.token,
            verdict: Verdict::Release,
        });
        true
    }

    /// Starts the timeout of a delivery, if its consumer has one.
    pub(crate) fn start_timeout(&mut self, id: ConsumerId, tag: u64) -> Result<()> {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Some(timeout) = &mut consumer.timeout
        {
            timeout.deadlines.insert(tag, Instant::now() + timeout.span);
            let channel = consumer.channel;
            self.channel(channel)?.timed.insert(tag, id);
        }
        Ok(())
    }

    /// Takes deliveries that the client settles from a channel's unacked ones. Their consumers go on if they were stopped.
    pub(crate) fn take_settled(
        &mut self,
        channel: u16,
        tag: u64,
        multiple: bool,
    ) -> Result<Vec<(u64, Held)>> {
        let channel = self.channel(channel)?;
        let taken = channel.take_unacked(tag, multiple)?;
        let timed = taken
            .iter()
            .filter_map(|(tag, _)| channel.timed.remove_entry(tag));
        for (tag, id) in Vec::from_iter(timed) {
            let Some(consumer) = self.consumers.get_mut(&id) else {
                continue;
            };
            let credit = consumer.credit();
            let Some(timeout) = &mut consumer.timeout else {
                continue;
            };
            timeout.deadlines.remove(&tag);
            while timeout.has_passed() {
                timeout.deadlines.pop_first();
            }
            if std::mem::take(&mut timeout.is_stopped) {
                self.handle.set_credit(id, credit);
            }
        }
        Ok(taken)
    }
}
