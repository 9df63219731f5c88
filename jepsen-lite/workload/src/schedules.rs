//! The workload `schedules`: the broker publishes recurring messages, beside an ordinary load.
//!
//! Four schedules publish to one short queue, so some occurrences are refused while its workers stall. One has a cron
//! expression, one skips while its last message is pending, and an operator pauses and resumes one. After the faults
//! each must fire again, and is then deleted. Parameters are those of [`Mix`].

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;
use jepsen_lite_core::view::Settings;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};

use crate::crew::{Post, Side};
use crate::letter::Letter;
use crate::mix::{ActionWeights, Mix};
use crate::operator::{Timing, once_upgraded};
use crate::participant::Participant;
use crate::queue::{self, QUEUE, Queue};
use crate::workload::Workload;

/// The queue of the scheduled messages.
const TICKS: &str = "ticks";
/// About a second of occurrences.
const TICKS_MAX: u64 = 10;
/// The key in the body of the first schedule. No participant has keys this high.
const FIRST_KEY: u64 = 1 << 62;
const OPERATOR: &str = "operator";
/// The schedule that the operator pauses.
const PAUSED: &str = "paused";
/// A schedule must fire within this time after the faults. It is longer than I27 lets one be overdue.
const FIRE_LIMIT: Duration = Duration::from_secs(20);
/// Between two reads of a schedule.
const PAUSE: Duration = Duration::from_millis(100);

/// Each schedule's name and timing.
const SCHEDULES: [(&str, Timing); 4] = [
    ("interval", |new| new.every(Duration::from_millis(250))),
    ("cron", |new| new.cron("*/1 * * * * *").zone("Europe/Berlin")),
    ("skipping", |new| {
        new.every(Duration::from_millis(170)).skip_if_pending(true)
    }),
    (PAUSED, |new| new.every(Duration::from_millis(200))),
];

/// A queue with publishers, and a queue with schedules.
#[derive(Clone, Debug)]
pub struct Schedules {
    mix: Mix,
    parts: [Queue; 2],
}

impl Schedules {
    /// Creates it from the parameters of a run.
    ///
    /// # Errors
    ///
    /// When one is unknown.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mix = Mix {
            publishers: 2,
            per_second: Mix::PER_SECOND / 2,
            consumers: 2,
            pullers: 1,
            deliveries_max: 0,
            action_weights: ActionWeights::without_dead_letters(),
            ..Mix::default()
        }
        .given("schedules", given)?;
        let workers = Mix {
            publishers: 0,
            ..mix.clone()
        };
        let short = Settings {
            messages_max: Some(TICKS_MAX),
            ..Settings::default()
        };
        Ok(Self {
            parts: [
                Queue::alone(QUEUE, mix.clone()),
                Queue::alone(TICKS, workers).set(short),
            ],
            mix,
        })
    }
}

impl Workload for Schedules {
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
            OPERATOR => Box::pin(pause_and_resume(me)),
            _ => self.parts[me.post().part].work(me),
        }
    }

    fn prepare<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let operator = caretaker.operator();
            for (key, (name, timing)) in (FIRST_KEY..).zip(SCHEDULES) {
                let letter = Letter::new(key);
                let letter = if name == PAUSED {
                    letter.group(name)
                } else {
                    letter
                };
                let set = once_upgraded(|| operator.schedule(name, TICKS, &letter, timing));
                set.await.with_context(|| format!("set the schedule {name}"))?;
            }
            Ok(())
        })
    }

    fn finish<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let operator = caretaker.operator();
            let client = operator.client();
            client
                .resume_schedule(PAUSED)
                .await
                .context("resume a schedule")?;
            for (name, _) in SCHEDULES {
                let fires = async {
                    let before = client.get_schedule(name).await?.last;
                    while client.get_schedule(name).await?.last == before {
                        sleep(PAUSE).await;
                    }
                    anyhow::Ok(())
                };
                // If the time runs out, the log shows that the schedule is overdue.
                timeout(FIRE_LIMIT, fires).await.unwrap_or(Ok(()))?;
                let deleted = client.delete_schedule(name).await;
                deleted.with_context(|| format!("delete the schedule {name}"))?;
            }
            Ok(())
        })
    }
}

async fn pause_and_resume(me: Participant) {
    let (operator, mut rng) = (me.operator(), me.rng());
    while me.is_running() {
        me.rest(Duration::from_millis(rng.random_range(0..1_500))).await;
        // The log has the outcomes. A third of the pauses end at once, close to the last occurrence.
        let _ = operator.client().pause_schedule(PAUSED).await;
        me.rest(Duration::from_millis(rng.random_range(0..3) * 300)).await;
        let _ = operator.client().resume_schedule(PAUSED).await;
    }
}
