//! I53: publishes numbered versions of a few ids to a queue that replaces, and checks which of them are leased.
//!
//! One client publishes, and waits for each confirm. It gives up an id after an unknown outcome, which may still be applied.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use quorate_client::{Binding, Client, Delivery, Destination, Message, Target};
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use super::plan::DIRECT;
use super::{Feature, Mixed, PAUSE};
use crate::native::Native;
use crate::participant::Participant;

const QUEUE: &str = "latest";
/// The ids that are in use at a time.
const IDS: u32 = 4;

/// What has become of the versions of all ids.
#[derive(Debug, Default)]
pub(super) struct Versions {
    by_id: BTreeMap<u32, Vec<Version>>,
    violations: Vec<String>,
}

#[derive(Debug)]
struct Version {
    is_cancel: bool,
    /// None while its outcome is unknown, or if it was refused.
    confirmed_at: Option<Instant>,
    is_refused: bool,
    was_leased: bool,
}

impl Mixed {
    /// It is bound to an exchange of the plan, so it moves with the other queues.
    pub(super) async fn declare_replacing_queue(&self, caretaker: &Participant) -> Result<()> {
        if self.has(Feature::Replacements) {
            let operator = caretaker.operator();
            let declare = operator.client().declare_queue(QUEUE).placement(self.plan.home);
            let declare = declare
                .dedup_mode("replace")
                .dedup_delay_max(Duration::from_millis(900));
            let declare = declare.lease(Duration::from_millis(700)).max_deliveries(0);
            declare.send().await.context("declare the queue that replaces")?;
            let binding = Binding::new(DIRECT, Destination::queue(QUEUE)).routing_key(QUEUE);
            operator.client().bind(binding).await?;
        }
        Ok(())
    }

    pub(super) async fn keep_replacing(self, me: Participant) {
        let (Native(client), mut rng) = (me.connect(), me.rng());
        let mut ids = Vec::from_iter(0..IDS);
        while me.is_running() {
            let place = rng.random_range(0..ids.len());
            let (id, is_cancel) = (ids[place], rng.random_bool(0.1));
            let number = self.shared().versions.add(id, is_cancel);
            let mut message = Message::new(format!("{id} {number}")).dedup_id(id.to_string());
            if self.has(Feature::Groups) && id % 2 == 0 {
                message = message.group(id.to_string());
            }
            if self.uses(Feature::Priorities, 0.2, &mut rng) {
                message = message.priority(1);
            }
            if rng.random_bool(0.3) {
                message = message.delay(Duration::from_millis(rng.random_range(1..600)));
            }
            if is_cancel {
                message = message.cancel();
            }
            let published = match rng.random_bool(0.5) {
                true => client.publish(QUEUE, message).await,
                false => {
                    client
                        .publish(Target::exchange(DIRECT), message.routing_key(QUEUE))
                        .await
                }
            };
            match published {
                Ok(_) => self.shared().versions.get(id, number).confirmed_at = Some(Instant::now()),
                Err(error) if error.may_have_applied() => ids[place] += IDS,
                Err(_) => self.shared().versions.get(id, number).is_refused = true,
            }
            me.rest(Duration::from_millis(rng.random_range(0..150))).await;
        }
    }

    /// Holds each lease while further versions come, and ends it in any way.
    pub(super) async fn keep_leasing_versions(self, me: Participant) {
        let (Native(client), mut rng) = (me.connect(), me.rng());
        while me.is_running() {
            // A failed call has leased nothing that the check needs.
            for delivery in self.lease_versions(&client).await.unwrap_or_default() {
                me.rest(Duration::from_millis(rng.random_range(0..400))).await;
                match rng.random_range(0..6) {
                    0 => drop(delivery.nack("failed").await),
                    1 => drop(delivery.release().await),
                    2 => drop(delivery),
                    _ => drop(delivery.ack().await),
                }
            }
            me.rest(PAUSE).await;
        }
    }

    /// Empties the queue. The last version of each id must then have been leased, unless it is a cancel.
    pub(super) async fn check_versions(&self, client: &Client) -> Result<Vec<String>> {
        loop {
            for delivery in self.lease_versions(client).await? {
                drop(delivery.ack().await);
            }
            let counts = client.describe_queue(QUEUE).await?.counts;
            if counts.ready + counts.delayed + counts.leased == 0 {
                break;
            }
            sleep(PAUSE).await;
        }
        let Versions {
            by_id,
            mut violations,
        } = std::mem::take(&mut self.shared().versions);
        for (id, versions) in by_id {
            let Some(last) = versions
                .iter()
                .rposition(|version| version.confirmed_at.is_some())
            else {
                continue;
            };
            let mut candidates = versions[last..].iter().filter(|version| !version.is_refused);
            if !candidates.any(|version| version.is_cancel || version.was_leased) {
                violations.push(format!(
                    "version {last} of id {id} was its last, and was never leased"
                ));
            }
        }
        Ok(violations)
    }

    async fn lease_versions(&self, client: &Client) -> Result<Vec<Delivery>> {
        let asked_at = Instant::now();
        let deliveries = client.lease(QUEUE).max(2).send().await?;
        for delivery in &deliveries {
            let (id, number) = str::from_utf8(delivery.body())?
                .split_once(' ')
                .context("a version")?;
            self.shared()
                .versions
                .note_lease(id.parse()?, number.parse()?, asked_at);
        }
        Ok(deliveries)
    }
}

impl Versions {
    /// Returns the number of the new version.
    fn add(&mut self, id: u32, is_cancel: bool) -> usize {
        let versions = self.by_id.entry(id).or_default();
        versions.push(Version {
            is_cancel,
            confirmed_at: None,
            is_refused: false,
            was_leased: false,
        });
        versions.len() - 1
    }

    fn get(&mut self, id: u32, number: usize) -> &mut Version {
        &mut self.by_id.get_mut(&id).expect("it was published")[number]
    }

    fn note_lease(&mut self, id: u32, number: usize, asked_at: Instant) {
        let version = self.get(id, number);
        version.was_leased = true;
        if version.is_cancel || version.is_refused {
            self.violations.push(format!(
                "version {number} of id {id} was leased, and is a cancel or was refused"
            ));
        }
        let mut later = self.by_id[&id][number + 1..].iter();
        if later.any(|version| version.confirmed_at.is_some_and(|at| at < asked_at)) {
            self.violations.push(format!(
                "version {number} of id {id} was leased after the confirm of a later one"
            ));
        }
    }
}
