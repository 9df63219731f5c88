//! Consumer timeouts: a consumer that has let a delivery time out gets nothing more until it settles one.
//!
//! The state machine ends the lease. Only the connection knows whether its client has the delivery, so the connection stops the consumer.
//! It does so shortly before the lease ends, and the state machine pauses the consumer in case that comes too late.
//! [`Timeout`] has the rule for both versions of AMQP.

use std::collections::BTreeMap;
use std::net::SocketAddr;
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

/// Fires no later than the first deadline that it was given.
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

    /// Whether a delivery has timed out. One that is still on its way to the consumer must then be released.
    pub(crate) fn has_passed(&self) -> bool {
        self.first_deadline().is_some_and(|at| at <= Instant::now())
    }

    /// Starts the timeout of a delivery. Tags rise.
    pub(crate) fn start(&mut self, tag: u64, timer: &mut Timer) {
        self.deadlines.insert(tag, Instant::now() + self.span);
        timer.fire_by(self.first_deadline().filter(|_| !self.is_stopped));
    }

    /// Returns whether the consumer must be stopped now. If it goes on, this sets the timer for it.
    pub(crate) fn check(&mut self, client: SocketAddr, timer: &mut Timer) -> bool {
        if self.is_stopped {
            return false;
        }
        self.is_stopped = self.has_passed();
        match self.is_stopped {
            true => {
                tracing::warn!(%client, queue = %self.queue, "a consumer has timed out, and gets nothing more until it settles a delivery");
            }
            false => timer.fire_by(self.first_deadline()),
        }
        self.is_stopped
    }

    /// The client has settled a delivery. Returns whether the consumer was stopped, and goes on.
    pub(crate) fn settle(&mut self, tag: u64, timer: &mut Timer) -> bool {
        self.deadlines.remove(&tag);
        while self.has_passed() {
            self.deadlines.pop_first();
        }
        timer.fire_by(self.first_deadline().filter(|_| self.is_stopped));
        std::mem::take(&mut self.is_stopped)
    }

    /// The tags from this one on that have timed out. Sets the timer for the next.
    pub(crate) fn passed_from(&self, first: u64, timer: &mut Timer) -> Vec<u64> {
        let (now, mut deadlines) = (Instant::now(), self.deadlines.range(first..).peekable());
        let passed = Vec::from_iter(
            std::iter::from_fn(|| deadlines.next_if(|(_, at)| **at <= now)).map(|(tag, _)| *tag),
        );
        timer.fire_by(deadlines.next().map(|(_, at)| *at));
        passed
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

    pub(crate) fn fire_by(&mut self, deadline: Option<Instant>) {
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
            if (consumer.timeout.as_mut())
                .is_some_and(|timeout| timeout.check(self.wire.address, &mut self.timeout_timer))
            {
                self.handle.set_credit(*id, 0);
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
            timeout.start(tag, &mut self.timeout_timer);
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
            if let Some(consumer) = self.consumers.get_mut(&id)
                && let Some(timeout) = &mut consumer.timeout
                && timeout.settle(tag, &mut self.timeout_timer)
            {
                self.handle.set_credit(id, consumer.credit());
            }
        }
        Ok(taken)
    }
}
