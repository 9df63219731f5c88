//! Exchanges of type `x-delayed-message`, which route a message when its delay ends.
//!
//! Until then the message is in the exchange's *delay queue*, whose dead-letter exchange is that exchange. It leaves as a
//! dead letter would, and arrives like a message that was moved. The delay queue outlives its exchange while it may hold
//! messages, so that they reach an exchange that is declared again.

use xxhash_rust::xxh3::xxh3_128;

use super::ExchangeId;
use crate::command::{DELAY_QUEUE_PREFIX, ExchangeSettings, Settings};
use crate::effect::DeadReason;
use crate::ids::{ExchangeName, Millis, QueueId, QueueName};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::capacity::Evictions;
use crate::queue::invalid;

impl ExchangeSettings {
    /// Whether it was declared with the type `x-delayed-message`.
    #[must_use]
    pub fn is_delaying(&self) -> bool {
        names_delayed_type(self.declared_arguments.as_deref())
    }
}

/// Whether the arguments of an exchange's declare are those of the type `x-delayed-message`.
#[must_use]
pub fn names_delayed_type(declared_arguments: Option<&str>) -> bool {
    declared_arguments.is_some_and(|json| json.contains(r#""x-delayed-type":"#))
}

impl StateMachine {
    /// Gives a new exchange its delay queue, if its type has one. It takes over the one that a predecessor has left.
    pub(crate) fn add_delay_queue(
        &mut self,
        id: ExchangeId,
        exchange: &ExchangeName,
        settings: &mut ExchangeSettings,
    ) -> Result<(), Rejection> {
        if !settings.is_delaying() || self.rules.has(OldRule::DelayedExchangeRoutesAtOnce) {
            return Ok(());
        }
        let name = delay_queue_name(exchange);
        if let Some(&left) = self.names.get(&name) {
            let of = &self.existing_queue(left).head.settings;
            if !of.is_delay_queue() || of.placement != settings.placement {
                let problem =
                    format!("its delayed messages need the name of queue {name}; delete that queue");
                return Err(invalid("name", problem));
            }
            self.set_expiry(left, None);
        } else {
            self.check_queue_count()?;
            let settings = Settings {
                holds_delayed: Some(()),
                dead_letter_exchange: Some(exchange.clone()),
                discard_dead_letters: true,
                dedup_window: Millis(0),
                declared_by: settings.declared_by.clone(),
                placement: settings.placement.clone(),
                placed_by: settings.placed_by,
                ..Settings::default()
            };
            // The exchange's own id names its unroutable messages in events. No entry has enough requests to reach this one.
            self.insert_queue(QueueId(id.0 ^ u64::from(u16::MAX)), &name, settings);
        }
        settings.delay_queue = Some(name);
        Ok(())
    }

    /// Sends a message whose delay has ended through the exchange.
    pub(crate) fn release_delayed(&mut self, queue: QueueId, position: u64) {
        self.dead_letter(queue, position, DeadReason::Expired, &mut Evictions::default());
        // So that it is deleted if this was its last message.
        self.dirty_queues.insert(queue);
    }

    /// Whether this is the delay queue of an exchange that exists.
    #[must_use]
    pub fn delays_for_an_exchange(&self, queue: &QueueName) -> bool {
        let exchange = || self.exchange_settings(self.settings(queue)?.dead_letter_exchange.as_ref()?);
        exchange().is_some_and(|(_, settings)| settings.delay_queue.as_ref() == Some(queue))
    }
}

impl Settings {
    /// Whether the queue holds the delayed messages of an exchange of type `x-delayed-message`.
    #[must_use]
    pub fn is_delay_queue(&self) -> bool {
        self.holds_delayed.is_some()
    }
}

fn delay_queue_name(exchange: &ExchangeName) -> QueueName {
    let named = |suffix: &str| QueueName::join(exchange.vhost(), &format!("{DELAY_QUEUE_PREFIX}{suffix}"));
    named(exchange.as_str())
        .or_else(|_| named(&format!("{:032x}", xxh3_128(exchange.as_str().as_bytes()))))
        .expect("a digest is short enough")
}
