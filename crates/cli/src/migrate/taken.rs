//! A message that was taken from RabbitMQ, over either version of AMQP.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use clap::ValueEnum;
use quorate_amqp_client::{Delivery, STREAM_OFFSET, v1};

/// A version of AMQP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Version {
    #[value(name = "0-9-1")]
    Basic,
    #[value(name = "1.0")]
    Amqp1,
}

/// What settles a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tag {
    Basic(u64),
    Amqp1(u32),
}

#[derive(Debug)]
pub(super) struct Taken {
    pub(super) exchange: Bytes,
    pub(super) routing_key: Bytes,
    /// As a consumer of 0-9-1 gets it.
    pub(super) body: Bytes,
    pub(super) form: Form,
    pub(super) fidelity: Fidelity,
}

/// The delivery as it was on the wire.
#[derive(Debug)]
pub(super) enum Form {
    Basic(Delivery),
    Amqp1(v1::Delivery),
}

/// Whether a message is as it was published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fidelity {
    Exact,
    /// It has a twin of the other version, for which a read may have taken it.
    Unsure,
    /// RabbitMQ may have converted it, and a read over the other version would not tell. So it stays.
    Unclear,
    /// RabbitMQ may have converted it, and would drop it at its return.
    Unreturnable,
    /// RabbitMQ may have converted it, so it is not moved in this round.
    Parked,
}

impl From<Delivery> for Taken {
    fn from(delivery: Delivery) -> Self {
        Self {
            exchange: delivery.exchange.clone(),
            routing_key: delivery.routing_key.clone(),
            body: delivery.body.clone(),
            form: Form::Basic(delivery),
            fidelity: Fidelity::Exact,
        }
    }
}

impl From<v1::Delivery> for Taken {
    fn from(delivery: v1::Delivery) -> Self {
        Self {
            exchange: delivery.text_annotation("x-exchange").unwrap_or_default(),
            routing_key: delivery.text_annotation("x-routing-key").unwrap_or_default(),
            body: delivery.payload(),
            form: Form::Amqp1(delivery),
            fidelity: Fidelity::Exact,
        }
    }
}

impl Taken {
    pub(super) fn tag(&self) -> Tag {
        match &self.form {
            Form::Basic(delivery) => Tag::Basic(delivery.delivery_tag),
            Form::Amqp1(delivery) => Tag::Amqp1(delivery.id),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        let content = match &self.form {
            Form::Basic(delivery) => delivery.body.len() + delivery.properties.len(),
            Form::Amqp1(delivery) => delivery.sections.len(),
        };
        content + self.routing_key.len() + self.exchange.len()
    }

    pub(super) fn id(&self) -> Option<&[u8]> {
        match &self.form {
            Form::Basic(delivery) => delivery.message_id(),
            Form::Amqp1(delivery) => delivery.message_id(),
        }
    }

    /// Its own TTL.
    pub(super) fn expiration(&self) -> Option<Duration> {
        match &self.form {
            Form::Basic(delivery) => delivery.expiration(),
            Form::Amqp1(delivery) => delivery.ttl(),
        }
    }

    /// Of a quorum queue's message: whether it has been returned to the queue.
    pub(super) fn is_redelivered(&self) -> bool {
        match &self.form {
            Form::Basic(delivery) => delivery.redelivered,
            // A dead letter has no first acquirer either.
            Form::Amqp1(delivery) => {
                let has = |name| delivery.number_annotation(name).is_some();
                !delivery.is_first_acquirer() && (has("x-delivery-count") || has("x-acquired-count"))
            }
        }
    }

    /// Of a quorum queue's message: whether it was in the queue's list of returned messages. One that was delayed enters that when it is due.
    pub(super) fn is_of_returns(&self) -> bool {
        self.is_redelivered()
            || matches!(&self.form, Form::Amqp1(it) if it.number_annotation("x-opt-delivery-time").is_some())
    }

    /// Of a quorum queue's message: the returns that count toward the delivery limit. Unless `counts_all_returns`, a dead letter keeps
    /// those of its last queue.
    pub(super) fn used_attempts(&self, counts_all_returns: bool) -> u64 {
        let count = match &self.form {
            _ if counts_all_returns && !self.is_redelivered() => None,
            Form::Basic(delivery) => delivery.delivery_count(),
            Form::Amqp1(delivery) if counts_all_returns => delivery.number_annotation("x-delivery-count"),
            Form::Amqp1(delivery) => delivery.delivery_count(),
        };
        count.unwrap_or(0)
    }

    pub(super) fn stream_offset(&self) -> Result<u64> {
        let offset = match &self.form {
            Form::Basic(delivery) => delivery.stream_offset(),
            Form::Amqp1(delivery) => delivery.number_annotation(STREAM_OFFSET),
        };
        offset.context("a delivery from the stream has no offset")
    }

    /// It is the same over both versions.
    pub(super) fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        // Over 1.0, such an id is no text.
        let id = self.id().filter(|id| !id.starts_with(b"urn:uuid:"));
        (&self.exchange, &self.routing_key, &self.body, id).hash(&mut hasher);
        hasher.finish()
    }
}
