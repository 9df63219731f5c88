//! The workload `rate-limits`: two queues with a backlog, whose limits hold deliveries back.
//!
//! One queue has a rate limit and `max_leased`. The other has message groups with a limit each, and a limit of its own
//! that an operator changes. Each burst takes seconds to earn, so a bucket that a failover refilled would exceed its
//! limit. Parameters are those of [`Mix`].

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;
use jepsen_lite_core::view::Settings;
use rand::RngExt as _;

use crate::crew::{Post, Side};
use crate::mix::{ActionWeights, Mix};
use crate::operator::once_upgraded;
use crate::participant::Participant;
use crate::queue::{self, QUEUE, Queue};
use crate::workload::Workload;

/// The queue with groups.
const TENANTS: &str = "tenants";
const OPERATOR: &str = "operator";
/// Between two changes of a limit.
const CHANGE_EVERY: Duration = Duration::from_secs(4);

/// Two limited queues, and an operator.
#[derive(Clone, Debug)]
pub struct RateLimits {
    mix: Mix,
    parts: [Queue; 2],
}

impl RateLimits {
    /// Creates it from the parameters of a run.
    ///
    /// # Errors
    ///
    /// When one is unknown.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mix = Mix {
            publishers: 2,
            consumers: 2,
            pullers: 1,
            lease: Duration::from_millis(750),
            deliveries_max: 0,
            groups: 8,
            backlog_max: 80,
            action_weights: ActionWeights::without_dead_letters(),
            ..Mix::default()
        }
        .given("rate-limits", given)?;
        let ungrouped = Mix {
            groups: 0,
            ..mix.clone()
        };
        Ok(Self {
            parts: [Queue::alone(QUEUE, ungrouped), Queue::alone(TENANTS, mix.clone())],
            mix,
        })
    }
}

impl Workload for RateLimits {
    fn queues(&self) -> Vec<(String, Settings)> {
        self.parts.iter().flat_map(Workload::queues).collect()
    }

    fn posts(&self) -> Vec<Post> {
        [
            queue::posts(&self.parts),
            self.mix.posts(OPERATOR, Side::Publisher, 1),
        ]
        .concat()
    }

    fn work(&self, me: Participant) -> BoxFuture<'static, ()> {
        match me.post().role {
            OPERATOR => Box::pin(change_limit(me)),
            _ => self.parts[me.post().part].work(me),
        }
    }

    fn prepare<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let operator = caretaker.operator();
            let update = |queue| operator.client().update_queue(queue);
            // Neither rate is a whole number of milliseconds per grant.
            let jobs = || {
                update(QUEUE)
                    .rate_limit("23/s")
                    .rate_burst(60)
                    .max_leased(8)
                    .send()
            };
            once_upgraded(jobs).await.context("limit the queue")?;
            let tenants = update(TENANTS).group_rate_limit("170/min").group_rate_burst(6);
            tenants.send().await.context("limit the groups")?;
            Ok(())
        })
    }
}

/// Sets the limit of the queue with groups to less or more than the sum of theirs, or clears it.
async fn change_limit(me: Participant) {
    let (operator, mut rng) = (me.operator(), me.rng());
    while me.is_running() {
        me.rest(CHANGE_EVERY).await;
        let rate = ["none", "12/s", "35/2s", "40/s"][rng.random_range(0..4)];
        let update = operator.client().update_queue(TENANTS).rate_limit(rate);
        // The log has the outcome.
        let _ = update.rate_burst(rng.random_range(0..3) * 10).send().await;
    }
}
