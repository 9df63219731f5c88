//! Consumer timeouts: a consumer that has let a delivery time out gets nothing more until it settles one.
//!
//! The state machine ends the lease. Only the connection knows whether its client has the delivery, so the connection stops the consumer.
//! It does so shortly before the lease ends, and the state machine pauses the consumer in case that comes too late.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use quorate_node::connection::Connection as Handle;
use quorate_node::types::{ConsumerId, Leased, Millis, QueueName, Settlement};
use quorate_rabbitmq::arguments::CONSUMER_TIMEOUT;
use tokio::time::{Instant, Sleep};

use crate::channel::Held;
use crate::connection::Connection;
use crate::error::Result;

/// A lease begins before its delivery. So a delivery counts as timed out earlier, by the timeout divided by this.
const MARGIN_DIVISOR: u32 = 10;
const MARGIN_MAX: Duration = Duration::from_secs(1);

/// The timeout of one consumer.
pub(crate) struct Timeout {
    queue: QueueName,
    span: Duration,
    /// By delivery tag. Leaves out the deliveries that had timed out when the consumer last settled one.
    deadlines: BTreeMap<u64, Instant>,
    pub(crate) is_stopped: bool,
}

/// Fires no later than the first deadline of a connection's consumers that are not stopped.
#[derive(Default)]
pub(crate) struct Timer(Option<Pin<Box<Sleep>>>);

/// How long a consumer's leases last: its own timeout, or else its queue's, or else the listener's. None = until the connection ends.
pub(crate) fn lease(
    handle: &Handle,
    queue: &QueueName,
    own: Option<Millis>,
    of_listener: Millis,
) -> Option<Millis> {
    let of_queue = || {
        handle.queue_settings(queue, |settings| {
            let argument = settings.arguments.get(CONSUMER_TIMEOUT);
            // Discarded: the declare has checked it.
            let declared = argument.and_then(|ms| ms.parse().ok()).map(Millis);
            let timeouts = declared.into_iter().chain(settings.consumer_timeout);
            timeouts.filter(|timeout| *timeout > Millis(0)).min()
        })
    };
    let lease = own.or_else(|| of_queue()?).unwrap_or(of_listener);
    (lease > Millis(0)).then_some(lease)
}

impl Timeout {
    pub(crate) fn new(lease: Millis, queue: QueueName) -> Box<Self> {
        let lease = Duration::from_millis(lease.0);
        Box::new(Self {
            queue,
            span: lease - (lease / MARGIN_DIVISOR).min(MARGIN_MAX),
            deadlines: BTreeMap::new(),
            is_stopped: false,
        })
    }

    fn first_deadline(&self) -> Option<Instant> {
        self.deadlines.first_key_value().map(|(_, at)| *at)
    }

    fn has_passed(&self) -> bool {
        self.first_deadline().is_some_and(|at| at <= Instant::now())
    }
}

impl Timer {
    /// Cancel-safe.
    pub(crate) async fn wait(&mut self) {
        match &mut self.0 {
            Some(sleep) => sleep.await,
            None => std::future::pending().await,
        }
    }

    fn fire_by(&mut self, deadline: Option<Instant>) {
        if let Some(at) = deadline
            && self.0.as_ref().is_none_or(|sleep| at < sleep.deadline())
        {
            self.0 = Some(Box::pin(tokio::time::sleep_until(at)));
        }
    }
}

impl Connection {
    /// Stops the consumers that have timed out, and sets the timer for the others.
    pub(crate) fn stop_timed_out_consumers(&mut self) {
        self.timeout_timer = Timer::default();
        for (id, consumer) in &mut self.consumers {
            let Some(timeout) = consumer.timeout.as_mut().filter(|timeout| !timeout.is_stopped) else {
                continue;
            };
            if timeout.has_passed() {
                let (client, queue) = (self.wire.address, &timeout.queue);
                tracing::warn!(%client, %queue, "a consumer has timed out, and gets nothing more until it settles a delivery");
                timeout.is_stopped = true;
                self.handle.set_credit(*id, 0);
            } else {
                self.timeout_timer.fire_by(timeout.first_deadline());
            }
        }
    }

    /// Releases a lease that was on its way to a consumer that has timed out. Returns whether it did.
    pub(crate) fn withholds(&mut self, id: ConsumerId, leased: &Leased) -> bool {
        let timeout = self
            .consumers
            .get(&id)
            .and_then(|consumer| consumer.timeout.as_ref());
        let Some(timeout) = timeout.filter(|timeout| timeout.has_passed()) else {
            return false;
        };
        match timeout.is_stopped {
            true => self.handle.set_credit(id, 0),
            false => self.stop_timed_out_consumers(),
        }
        self.settlements.settle_at = None;
        self.settlements.ready.push(Settlement::release(leased.token));
        true
    }

    /// Starts the timeout of a delivery, if its consumer has one.
    pub(crate) fn start_timeout(&mut self, id: ConsumerId, tag: u64) -> Result<()> {
        if let Some(consumer) = self.consumers.get_mut(&id)
            && let Some(timeout) = &mut consumer.timeout
        {
            timeout.deadlines.insert(tag, Instant::now() + timeout.span);
            self.timeout_timer.fire_by(timeout.first_deadline());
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
            let Some(timeout) = &mut consumer.timeout else {
                continue;
            };
            timeout.deadlines.remove(&tag);
            while timeout.has_passed() {
                timeout.deadlines.pop_first();
            }
            if std::mem::take(&mut timeout.is_stopped) {
                self.timeout_timer.fire_by(timeout.first_deadline());
                self.handle.set_credit(id, consumer.credit());
            }
        }
        Ok(taken)
    }
}
