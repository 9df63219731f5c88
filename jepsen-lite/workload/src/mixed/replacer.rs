//! I53: publishes numbered versions of a few ids to a queue that replaces, and checks which of them are leased.
//!
//! One client publishes, and waits for each confirm. It gives up an id after an unknown outcome, which may still be applied.
//! A version may come through a TTL queue, may be retried by its worker, and may also go to a queue that keeps every version.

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
/// Its messages expire into [`QUEUE`].
const DELAY_QUEUE: &str = "latest.later";
/// It is bound with the keys of the other two.
const LOG: &str = "latest.log";
/// The ids that are in use at a time.
const IDS: u32 = 4;

/// What has become of the versions of all ids.
#[derive(Debug, Default)]
pub(super) struct Versions {
    by_id: BTreeMap<u32, Vec<Version>>,
    violations: Vec<String>,
}

#[derive(Debug, Default)]
struct Version {
    is_cancel: bool,
    is_confirmed: bool,
    is_refused: bool,
    /// When it was known to have reached the queue: its confirm, or after a TTL queue its first lease.
    arrived_at: Option<Instant>,
    leases: u32,
    /// It has had this many leases when its last retry was sent.
    leases_before_retry: u32,
    /// It was confirmed for [`LOG`], and has not been found there.
    is_missing_in_log: bool,
}

impl Mixed {
    /// They are bound to an exchange of the plan, so they move with the other queues.
    pub(super) async fn declare_replacing_queue(&self, caretaker: &Participant) -> Result<()> {
        if !self.has(Feature::Replacements) {
            return Ok(());
        }
        let operator = caretaker.operator();
        let client = operator.client();
        let declare = |queue| {
            let declare = client.declare_queue(queue).placement(self.plan.home);
            let declare = declare.lease(Duration::from_millis(700)).max_deliveries(0);
            declare.backoff_initial(Duration::ZERO)
        };
        let replacing = (declare(QUEUE).dedup_mode("replace")).dedup_delay_max(Duration::from_millis(900));
        replacing
            .send()
            .await
            .context("declare the queue that replaces")?;
        declare(DELAY_QUEUE).dead_letter_queue(QUEUE).send().await?;
        declare(LOG).send().await?;
        let log_keys = [QUEUE, DELAY_QUEUE].map(|key| self.has(Feature::KeyFanOut).then_some((LOG, key)));
        let own_keys = [QUEUE, DELAY_QUEUE, LOG].map(|queue| (queue, queue));
        for (queue, key) in own_keys.into_iter().chain(log_keys.into_iter().flatten()) {
            let binding = Binding::new(DIRECT, Destination::queue(queue)).routing_key(key);
            client.bind(binding).await?;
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
            let mut message = self.keyed(Message::new(format!("{id} {number}")), id);
            if self.uses(Feature::Priorities, 0.2, &mut rng) {
                message = message.priority(1);
            }
            let mut queue = QUEUE;
            if self.uses(Feature::DelayQueues, 0.3, &mut rng) {
                (queue, message) = (
                    DELAY_QUEUE,
                    message.ttl(Duration::from_millis(rng.random_range(1..1_500))),
                );
            } else if rng.random_bool(0.3) {
                message = message.delay(Duration::from_millis(rng.random_range(1..600)));
            }
            if is_cancel {
                message = message.cancel();
            }
            let is_routed = rng.random_bool(0.5);
            let published = match is_routed {
                true => (client.publish(Target::exchange(DIRECT), message.routing_key(queue))).await,
                false => client.publish(queue, message).await,
            };
            match published {
                Ok(_) => {
                    let mut shared = self.shared();
                    let version = shared.versions.get(id, number);
                    version.is_confirmed = true;
                    // The copy of a version with a TTL expires there.
                    version.is_missing_in_log = is_routed && queue == QUEUE && self.has(Feature::KeyFanOut);
                    version.arrived_at = version.arrived_at.or((queue == QUEUE).then(Instant::now));
                }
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
                if self.uses(Feature::Republishes, 0.3, &mut rng) {
                    // The check judges a retry that was confirmed.
                    drop(Box::pin(self.retry(&client, delivery, rng.random_bool(0.5))).await);
                    continue;
                }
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

    /// Empties the queues. The last version of each id must then have been leased, also after its last retry, unless it is a cancel.
    pub(super) async fn check_versions(&self, client: &Client) -> Result<Vec<String>> {
        while !is_empty(client, DELAY_QUEUE).await? || !is_empty(client, QUEUE).await? {
            for delivery in self.lease_versions(client).await? {
                drop(delivery.ack().await);
            }
            sleep(PAUSE).await;
        }
        while !is_empty(client, LOG).await? {
            for delivery in client.lease(LOG).max(100).wait(PAUSE).send().await? {
                let (id, number) = version_of(&delivery)?;
                self.shared().versions.get(id, number).is_missing_in_log = false;
                drop(delivery.ack().await);
            }
        }
        let Versions {
            by_id,
            mut violations,
        } = std::mem::take(&mut self.shared().versions);
        for (id, versions) in by_id {
            if let Some(missing) = versions.iter().position(|version| version.is_missing_in_log) {
                violations.push(format!("version {missing} of id {id} did not enter {LOG}"));
            }
            let Some(last) = versions.iter().rposition(|version| version.is_confirmed) else {
                continue;
            };
            let mut candidates = versions[last..].iter().filter(|version| !version.is_refused);
            if !candidates.any(|version| version.is_cancel || version.leases > version.leases_before_retry) {
                violations.push(format!(
                    "version {last} of id {id} was its last, and was never leased after its publish or its retry"
                ));
            }
        }
        Ok(violations)
    }

    fn keyed(&self, message: Message, id: u32) -> Message {
        let message = message.dedup_id(id.to_string());
        match self.has(Feature::Groups) && id.is_multiple_of(2) {
            true => message.group(id.to_string()),
            false => message,
        }
    }

    /// Publishes a message again with all its headers, as a framework does, before or after its ack.
    async fn retry(&self, client: &Client, delivery: Delivery, acks_first: bool) -> Result<()> {
        let (id, number) = version_of(&delivery)?;
        let retry = Message::new(delivery.body().to_vec()).headers(delivery.headers().clone());
        let mut unacked = Some(delivery);
        if let Some(delivery) = unacked.take_if(|_| acks_first) {
            delivery.ack().await?;
        }
        let leases = self.shared().versions.get(id, number).leases;
        if client
            .publish(QUEUE, self.keyed(retry, id))
            .await?
            .duplicates
            .is_empty()
        {
            let mut shared = self.shared();
            let version = shared.versions.get(id, number);
            version.leases_before_retry = version.leases_before_retry.max(leases);
        }
        if let Some(delivery) = unacked {
            delivery.ack().await?;
        }
        Ok(())
    }

    async fn lease_versions(&self, client: &Client) -> Result<Vec<Delivery>> {
        let asked_at = Instant::now();
        let deliveries = client.lease(QUEUE).max(2).send().await?;
        for delivery in &deliveries {
            let (id, number) = version_of(delivery)?;
            self.shared().versions.note_lease(id, number, asked_at);
        }
        Ok(deliveries)
    }
}

async fn is_empty(client: &Client, queue: &str) -> Result<bool> {
    let counts = client.describe_queue(queue).await?.counts;
    Ok(counts.ready + counts.delayed + counts.leased + counts.dead == 0)
}

fn version_of(delivery: &Delivery) -> Result<(u32, usize)> {
    let (id, number) = (str::from_utf8(delivery.body())?.split_once(' ')).context("a version")?;
    Ok((id.parse()?, number.parse()?))
}

impl Versions {
    /// Returns the number of the new version.
    fn add(&mut self, id: u32, is_cancel: bool) -> usize {
        let versions = self.by_id.entry(id).or_default();
        versions.push(Version {
            is_cancel,
            ..Version::default()
        });
        versions.len() - 1
    }

    fn get(&mut self, id: u32, number: usize) -> &mut Version {
        &mut self.by_id.get_mut(&id).expect("it was published")[number]
    }

    fn note_lease(&mut self, id: u32, number: usize, asked_at: Instant) {
        let version = self.get(id, number);
        version.leases += 1;
        version.arrived_at.get_or_insert_with(Instant::now);
        if version.is_cancel || version.is_refused {
            self.violations.push(format!(
                "version {number} of id {id} was leased, and is a cancel or was refused"
            ));
        }
        let mut later = self.by_id[&id][number + 1..].iter();
        if later.any(|version| version.arrived_at.is_some_and(|at| at < asked_at)) {
            self.violations.push(format!(
                "version {number} of id {id} was leased after a later one had arrived"
            ));
        }
    }
}
