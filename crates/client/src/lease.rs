//! Pull consumption: leasing one batch of messages per call.

use std::time::Duration;

use quorate_proto::v1;

use crate::client::Client;
use crate::delivery::{Delivery, Origin};
use crate::error::Result;
use crate::message::millis;

/// Builder for a lease request; see [`Client::lease`].
#[derive(Debug)]
#[must_use = "nothing happens until `send` is called"]
pub struct Lease {
    client: Client,
    request: v1::LeaseRequest,
}

impl Client {
    /// Leases messages from a queue. By default, leases at most one message and does not wait.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let deliveries = client.lease("jobs").max(10).wait(Duration::from_secs(5)).send().await?;
    /// for delivery in deliveries {
    ///     println!("{:?}", delivery.body());
    ///     delivery.ack().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lease(&self, queue: impl Into<String>) -> Lease {
        let request = v1::LeaseRequest {
            queue: queue.into(),
            max_messages: 1,
            ..Default::default()
        };
        Lease {
            client: self.clone(),
            request,
        }
    }
}

impl Lease {
    /// Sets the maximum number of messages: 1 to 1,000; default 1.
    pub fn max(mut self, messages: u32) -> Self {
        self.request.max_messages = messages;
        self
    }

    /// Sets the lease duration: 100 ms to 12 h; the default is the queue's.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.request.lease_ms = millis(lease);
        self
    }

    /// Sets how long to wait for the first message: up to 60 s; default zero. This time is added to the
    /// client's timeouts.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.request.wait_ms = millis(wait);
        self
    }

    /// Includes the [AMQP properties](Delivery::properties_json) in each delivery.
    pub fn with_properties(mut self) -> Self {
        self.request.with_properties = true;
        self
    }

    /// Sends the request. Returns an empty list if no message became available in time.
    ///
    /// Dropping this future may leave messages leased. They are redelivered when their leases expire.
    ///
    /// # Errors
    ///
    /// [`Refused`](crate::Error::Refused) with `QUEUE_NOT_FOUND` or `INVALID_ARGUMENT`.
    /// [`Unknown`](crate::Error::Unknown) or [`Unreachable`](crate::Error::Unreachable) if no response
    /// arrives.
    pub async fn send(self) -> Result<Vec<Delivery>> {
        let wait = Duration::from_millis(self.request.wait_ms);
        let answer = self.client.call_waiting(self.request, wait).await?;
        let origin = Origin::Leased(self.client);
        Ok(answer
            .deliveries
            .into_iter()
            .map(|wire| Delivery::new(wire, origin.clone()))
            .collect())
    }
}
