//! Consumer bias: throttles publishers while consumers fall behind in an overloaded cluster.
//!
//! A consumer has a fixed number of messages in flight, so its rate falls as the round trip of delivery and
//! ack gets longer. Queued publishers are not slowed down by that latency. Without throttling they would take
//! the larger share of the cluster's capacity, and queues would grow although their consumers could keep up.
//! The term is RabbitMQ's.

/// Publishes may lead settlements by this many messages without throttling, to allow for those in flight.
const LEAD: usize = 2_048;
/// The lead is capped at this many messages.
const MEMORY: usize = 16_384;
/// Consumers that settle fewer than one in this many messages are slow for their own reasons, and publishers
/// are not throttled for them.
const SHARE: usize = 4;
/// Number of throttling steps.
const STEPS: usize = 3;

/// The recent balance of publishes and settlements in the log, over all queues.
#[derive(Debug, Default)]
pub(crate) struct ConsumerBias {
    /// Publishes minus settlements.
    lead: usize,
    /// [`SHARE`] times the settlements, minus publishes.
    claim: usize,
}

impl ConsumerBias {
    /// Counts the messages that an entry publishes and settles.
    pub(crate) fn add(&mut self, published: usize, settled: usize) {
        self.lead = (self.lead + published).saturating_sub(settled).min(MEMORY);
        self.claim = (self.claim + SHARE * settled)
            .saturating_sub(published)
            .min(MEMORY);
    }

    /// If consumers are busy and still fall behind, returns the publishers' share of `whole`: from all of it
    /// down to a quarter.
    pub(crate) fn throttle(&self, whole: usize) -> Option<usize> {
        let lag = self.lead.checked_sub(LEAD).filter(|_| self.claim > LEAD)?;
        Some(whole - whole * 3 / 4 / STEPS * (lag * STEPS / (MEMORY - LEAD)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumers_lag_if_they_settle_much_and_not_all() {
        let mut consumer_bias = ConsumerBias::default();
        for (settled, lag) in [
            (100, false),
            (70, true),
            (120, false),
            (40, true),
            (10, false),
            (0, false),
        ] {
            (0..1_000).for_each(|_| consumer_bias.add(100, settled));
            assert_eq!(consumer_bias.throttle(100).is_some(), lag, "{settled} of 100");
        }
    }

    #[test]
    fn the_more_they_lag_the_less_publishers_get_but_never_nothing() {
        let mut consumer_bias = ConsumerBias::default();
        let shares = [(); 5].map(|()| {
            consumer_bias.add(10_000, 5_000);
            consumer_bias.throttle(100)
        });
        assert_eq!(shares, [100, 75, 50, 25, 25].map(Some));
    }
}
