//! What a gateway reports of a connection's handshake and channels. Only listings read it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::ids::{ConsumerId, QueueName};

use crate::access::without_secrets;

/// What a client and its gateway have negotiated.
#[derive(Clone, Debug, Default)]
pub struct Handshake {
    /// The protocol's name in listings, if it differs from the listener's.
    pub protocol: Option<&'static str>,
    /// The SASL mechanism.
    pub auth_mechanism: String,
    /// Zero means no heartbeats.
    pub heartbeat: Duration,
    /// Maximum bytes of a frame.
    pub frame_max: u32,
    /// The highest channel number.
    pub channel_max: u16,
    /// A JSON object. The size of a frame before the login bounds it.
    pub client_properties: String,
    /// Empty unless the protocol is AMQP 1.0. It has the same bound.
    pub container_id: String,
}

/// The state of a channel, which its gateway keeps current. The counts change with every message, so they take no lock.
#[derive(Debug, Default)]
pub struct ChannelStatus {
    unacked: AtomicU64,
    published: AtomicU64,
    confirmed: AtomicU64,
    has_published: AtomicBool,
    setup: Mutex<ChannelSetup>,
}

/// The part of a channel's state that does not change with a message.
#[derive(Clone, Debug, Default)]
pub struct ChannelSetup {
    /// For consumers that start from now on; 0 = unlimited.
    pub prefetch: u16,
    /// For all its consumers together; 0 = unlimited.
    pub global_prefetch: u16,
    /// How its publishes are answered.
    pub mode: ChannelMode,
    /// Its consumers.
    pub consumers: BTreeMap<ConsumerId, ChannelConsumer>,
}

/// How the publishes of a channel are answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChannelMode {
    /// They are not answered.
    #[default]
    Plain,
    /// Each is confirmed.
    Confirm,
    /// They wait for a commit.
    Transaction,
}

/// A consumer, as its client asked for it.
#[derive(Clone, Debug)]
pub struct ChannelConsumer {
    /// Its name within the channel.
    pub tag: String,
    /// The consumed queue.
    pub queue: QueueName,
    /// Whether the gateway acks for it.
    pub no_ack: bool,
    /// Whether it excludes other consumers.
    pub is_exclusive: bool,
    /// 0 = unlimited.
    pub prefetch: u16,
    /// A JSON object.
    pub arguments: String,
}

/// A channel, for listings.
#[derive(Clone, Debug)]
pub struct ChannelInfo {
    /// Its number within the connection.
    pub number: u16,
    /// Deliveries that wait for an ack.
    pub unacked: u64,
    /// Publishes that wait for a confirm.
    pub unconfirmed: u64,
    /// Whether it has published, in any mode.
    pub has_published: bool,
    /// Its mode, prefetch and consumers.
    pub setup: ChannelSetup,
}

impl ChannelStatus {
    /// Sets the count of deliveries that wait for an ack.
    #[inline]
    pub fn set_unacked(&self, count: usize) {
        self.unacked.store(count as u64, Relaxed);
    }

    /// Marks it as a publisher.
    #[inline]
    pub fn note_publish(&self) {
        self.has_published.store(true, Relaxed);
    }

    /// Sets the number of the last publish in confirm mode.
    #[inline]
    pub fn set_published(&self, number: u64) {
        self.published.store(number, Relaxed);
    }

    /// Sets the number of the last publish that was answered.
    #[inline]
    pub fn set_confirmed(&self, number: u64) {
        self.confirmed.store(number, Relaxed);
    }

    /// Changes the mode, the prefetch or the consumers.
    pub fn update<T>(&self, change: impl FnOnce(&mut ChannelSetup) -> T) {
        change(&mut self.setup.lock());
    }

    /// For a channel that has released everything and waits for the end of its close.
    pub fn reset(&self) {
        self.set_unacked(0);
        self.set_published(0);
        self.update(std::mem::take);
    }

    pub(super) fn info(&self, number: u16) -> ChannelInfo {
        let mut setup = self.setup.lock().clone();
        for ChannelConsumer { queue, .. } in setup.consumers.values_mut() {
            if let Ok(public) = QueueName::from_stored(&without_secrets(queue.stored())) {
                *queue = public;
            }
        }
        ChannelInfo {
            number,
            unacked: self.unacked.load(Relaxed),
            unconfirmed: self
                .published
                .load(Relaxed)
                .saturating_sub(self.confirmed.load(Relaxed)),
            has_published: self.has_published.load(Relaxed),
            setup,
        }
    }
}
