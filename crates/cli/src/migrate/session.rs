//! Takes and settles messages over AMQP 1.0.
//!
//! A round gives credit and drains it, so no delivery is under way at its end. RabbitMQ returns the unsettled messages of a link
//! that is detached, so a link stays for as long as it holds one.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use quorate_amqp_client::REPLY_WITHIN;
use quorate_amqp_client::v1::types::definitions::Role;
use quorate_amqp_client::v1::types::messaging::{Accepted, DeliveryState, Modified};
use quorate_amqp_client::v1::{
    Connection, Delivery, Event, Link, NotAmqp, Refusal, queue_address, start_at_offset,
};
use tokio::time::{Instant, timeout};

/// A session that no queue uses sends no heartbeats, so RabbitMQ would close it.
const IDLE_MAX: Duration = Duration::from_secs(10);

pub(super) struct Session {
    pub(super) connection: Connection,
    link: Option<Link>,
    /// The further deliveries that this round may have.
    wanted: u32,
    /// Some from a flow until RabbitMQ has drained it: whether it has brought a delivery.
    flow: Option<bool>,
    used_at: Instant,
}

impl Session {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            link: None,
            wanted: 0,
            flow: None,
            used_at: Instant::now(),
        }
    }

    pub(super) fn is_stale(&self) -> bool {
        self.link.is_none() && self.used_at.elapsed() > IDLE_MAX
    }

    /// Begins or extends a round, of a stream from an offset.
    pub(super) fn consume(&mut self, queue: &str, count: u16, offset: Option<u64>) {
        self.wanted = count.into();
        self.link.get_or_insert_with(|| {
            self.connection.reuse_handles();
            (self.connection).start_attach(Role::Receiver, &queue_address(queue), |attach| {
                offset.inspect(|offset| start_at_offset(attach, *offset));
            })
        });
    }

    /// The next delivery, or None at the end of the round. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Delivery>> {
        while let Some(link) = self.link.filter(|_| self.wanted > 0 || self.flow.is_some()) {
            match self.connection.take()? {
                Some(Event::Delivery(delivery)) => {
                    (self.wanted, self.flow) = (self.wanted.saturating_sub(1), Some(true));
                    return Ok(Some(delivery));
                }
                // RabbitMQ ends the drain of a stream by an estimate, so only one without a delivery ends the round.
                Some(Event::Flow {
                    credit: 0,
                    drain: true,
                    ..
                }) => {
                    if self.flow.take() == Some(false) {
                        self.wanted = 0;
                    }
                }
                Some(Event::Detached { error, .. } | Event::Closed(error)) => {
                    bail!(error.unwrap_or_default())
                }
                Some(_) => {}
                None if self.flow.is_none() && self.connection.is_attached(link) => self.drain(link),
                None => self.exchange().await?,
            }
        }
        Ok(None)
    }

    pub(super) async fn accept(&mut self, ids: &[u32]) -> Result<()> {
        self.settle(ids, &Accepted {}.into()).await
    }

    /// Returns these deliveries to the head of their queue. `released` would put them at the end of a quorum queue that has no delivery limit.
    pub(super) async fn give_back(&mut self, ids: &[u32]) -> Result<()> {
        let unchanged = Modified {
            delivery_failed: Some(false),
            undeliverable_here: Some(false),
            message_annotations: None,
        };
        self.settle(ids, &unchanged.into()).await
    }

    /// Ends the link, which makes room for another single active consumer.
    pub(super) async fn detach(&mut self) -> Result<()> {
        let Some(link) = self.link.take() else {
            return Ok(());
        };
        self.used_at = Instant::now();
        self.connection.detach(link);
        loop {
            match self.connection.take()? {
                Some(Event::Detached { .. }) => return Ok(()),
                Some(Event::Closed(error)) => bail!(error.unwrap_or_default()),
                Some(_) => {}
                None => self.exchange().await?,
            }
        }
    }

    /// A disposition has no answer. The queue answers the drain that follows it.
    async fn settle(&mut self, ids: &[u32], outcome: &DeliveryState) -> Result<()> {
        let Some(link) = self.link.filter(|_| !ids.is_empty()) else {
            return Ok(());
        };
        for run in ids.chunk_by(|one, next| one.checked_add(1) == Some(*next)) {
            self.connection
                .settle(run[0]..=run[run.len() - 1], outcome.clone());
        }
        self.drain(link);
        self.next().await.map(drop)
    }

    fn drain(&mut self, link: Link) {
        self.flow = Some(false);
        self.connection.flow(link, self.wanted, true);
    }

    async fn exchange(&mut self) -> Result<()> {
        (timeout(REPLY_WITHIN, self.connection.exchange()).await).context("it does not answer")?
    }
}

/// Whether RabbitMQ's session has crashed, as it does when it cannot convert a message of 0-9-1. Its report may quote bytes of that
/// message that are not UTF-8, and then cannot be decoded.
pub(super) fn has_crashed(error: &anyhow::Error) -> bool {
    (error.downcast_ref::<Refusal>()).is_some_and(|it| it.text.starts_with("Session error"))
        || error.is::<NotAmqp>()
}
