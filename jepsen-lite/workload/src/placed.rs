//! The workload `placed`: queues in a placement of several partitions, whose definitions and replicas change.
//!
//! | queue or role | purpose |
//! | --- | --- |
//! | `jobs`, `grouped` | the [queue workload](crate::queue), without keys and with groups |
//! | `single`, `spread` | consumers with prefetch 1 and 3 that hold each delivery for a while |
//! | probes | one connection on each node publishes to `spread` under dedup ids, to show which shards confirm |
//! | definer | deletes, declares and binds a queue again and again, and uses it at once |
//! | administrator | rebalances, creates and deletes another placement, and records where the replicas are |
//!
//! Parameters are those of [`Mix`], which apply to `jobs` and `grouped`, and `partitions`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{BoxFuture, join_all, try_join4};
use jepsen_lite_core::history::{Delivery, Mark, SettleKind};
use jepsen_lite_core::verdict::Finding;
use jepsen_lite_core::view::Settings;
use quorate_client::placement::Shard;
use quorate_client::{Client, ExchangeKind, Target};
use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::access::Access;
use crate::crew::{Post, Side};
use crate::gateway::Gateway;
use crate::letter::Letter;
use crate::mix::Mix;
use crate::native::Native;
use crate::operator::once_upgraded;
use crate::parameters::Parameters;
use crate::participant::{Participant, published};
use crate::protocol::{Answer, Consuming, Leased, Protocol, Settlement};
use crate::queue::{self, Queue};
use crate::recorder::Recorder;
use crate::workload::Workload;

/// The name of the workload, and of its placement.
pub const NAME: &str = "placed";
/// The placement that is created and deleted under faults. It never holds a message.
const SCRATCH: &str = "scratch";

pub(crate) const SINGLE: &str = "single";
const SPREAD: &str = "spread";
const FEEDER: &str = "feeder";
const PROBE: &str = "probe";
const DEFINER: &str = "definer";
const ADMINISTRATOR: &str = "administrator";

/// The most nodes that have a probe.
const PROBES_MAX: u32 = 7;
/// Between two publishes of a probe or the feeder.
const PUBLISH_PAUSE: Duration = Duration::from_millis(100);
/// Between two rounds of the definer or the administrator, and between two polls.
const PAUSE: Duration = Duration::from_millis(400);
/// How long a placement may take to be ready, and the consumer with prefetch 1 to shorten its queue.
const LIMIT: Duration = Duration::from_secs(30);
/// How long a caught-up preferred replica waits before it takes the leadership back.
const LEADER_RETURN: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Clone, Debug)]
pub struct Placed {
    mix: Mix,
    partitions: u32,
    parts: [Queue; 2],
    /// Numbers the definer's messages, queues and exchanges.
    count: Arc<AtomicU32>,
}

/// A lease whose record names its consumer.
struct OfConsumer<L>(L, (u64, u32));

impl Placed {
    /// With the parameters of a schedule.
    ///
    /// # Errors
    ///
    /// When one is unknown.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mut parameters = Parameters::new(NAME, given);
        let mix = Mix {
            publishers: 2,
            per_second: 30,
            consumers: 2,
            pullers: 1,
            ..Mix::default()
        }
        .with(&mut parameters);
        let partitions = parameters.number("partitions", 3);
        parameters.finish()?;
        let grouped = Mix {
            groups: 10,
            deliveries_max: 0,
            action_weights: crate::mix::ActionWeights::without_dead_letters(),
            ..mix.clone()
        };
        let parts = [Queue::new(mix.clone()), Queue::alone("grouped", grouped)];
        Ok(Self {
            mix,
            partitions,
            parts,
            count: Arc::default(),
        })
    }

    fn next(&self) -> u32 {
        self.count.fetch_add(1, Ordering::Relaxed)
    }

    /// A request that failed may still be applied, so the definer goes on under new names.
    async fn define(self, me: Participant) {
        let operator = me.operator();
        let gateway = (self.mix.gateway_percent > 0).then(|| me.connect());
        while me.is_running() {
            let name = format!("temporary-{}", self.next());
            let mut exists = false;
            while me.is_running() {
                tokio::select! {
                    biased;
                    result = self.redeclare_and_use(&me, gateway.as_ref(), &name, exists) => if result.is_err() { break },
                    () = churn(operator.client()) => {}
                }
                exists = true;
                me.rest(PAUSE).await;
            }
            me.rest(PAUSE).await;
        }
    }

    async fn redeclare_and_use(
        &self,
        me: &Participant,
        gateway: Option<&Gateway>,
        name: &str,
        exists: bool,
    ) -> Result<()> {
        let (operator, native) = (me.operator(), me.connect::<Native>());
        // The declares do not wait for the delete, so a shard can get both in one step.
        let is_created = AtomicBool::new(false);
        let declare = || async {
            while !is_created.load(Ordering::Relaxed) {
                let created = operator.declare(name, settings()).await?;
                is_created.fetch_or(created || !exists, Ordering::Relaxed);
            }
            Ok(())
        };
        if exists {
            let deleter = me.operator();
            Box::pin(try_join4(
                deleter.delete_queue(name),
                declare(),
                declare(),
                declare(),
            ))
            .await?;
        } else {
            let exchange = operator.client().declare_exchange(name, ExchangeKind::Fanout);
            exchange.placement(NAME).send().await?;
            declare().await?;
        }
        operator.bind(name, name, "").await?;
        let native = &native;
        let publishes = (0..4).map(|way| async move {
            let count = self.next();
            let letters = [Letter::new(me.key(count)).group(count.to_string())];
            let asked = me.publishing(name, true, &letters);
            let answer = match gateway.filter(|_| way > 0) {
                Some(gateway) => gateway.publish_to_exchange(name, &letters).await,
                None => {
                    native
                        .publish_to(Target::exchange(name).mandatory(), &letters)
                        .await
                }
            };
            published(asked, &answer);
            answer.outcome.is_done()
        });
        let is_confirmed = join_all(publishes).await.contains(&true);
        me.pull(native, name, 1, LIMIT, Duration::ZERO).await;
        ensure!(is_confirmed, "no publish to {name} was confirmed");
        Ok(())
    }

    async fn administer(self, me: Participant) {
        let (operator, mut rng, mut seen) = (me.operator(), me.rng(), BTreeMap::new());
        let cluster = operator.client().with_timeout(Duration::from_secs(2)).cluster();
        let change = async {
            while me.is_running() {
                // A failed change is tried again in a later round.
                match rng.random_range(0..6) {
                    0 => drop(cluster.create_placement(SCRATCH, 1).await),
                    1 => drop(cluster.delete_placement(SCRATCH).await),
                    _ => drop(cluster.rebalance().await),
                }
                me.rest(PAUSE).await;
            }
        };
        let record = async {
            while me.is_running() {
                let listed = cluster.placements().await.unwrap_or_default();
                for shard in listed.shards().filter(|shard| shard.placement == NAME) {
                    let nodes = nodes_of(shard);
                    if seen.insert(shard.id, nodes.clone()).as_ref() != Some(&nodes) {
                        mark(&me, shard);
                    }
                }
                me.rest(PAUSE).await;
            }
        };
        tokio::join!(change, record);
    }

    /// Holds each delivery for a while. The consumer of `single` goes on until its queue is empty.
    async fn consume<P: Protocol>(self, me: Participant, queue: &str, prefetch: u32) {
        let (protocol, mut rng, mut acks) = (me.connect::<P>(), me.rng(), JoinSet::new());
        let consume = async {
            loop {
                let Some(mut consumer) = protocol.consume(queue, prefetch, self.mix.lease).await else {
                    sleep(PAUSE).await;
                    continue;
                };
                let number = me.recorder().number();
                while let Some(lease) = consumer.next().await {
                    let mut held = me.received(OfConsumer(lease, (number, prefetch)));
                    let (me, work) = (me.clone(), Duration::from_millis(rng.random_range(1..40)));
                    acks.spawn(async move {
                        sleep(work).await;
                        me.settle(&mut held, Settlement::of(SettleKind::Ack)).await;
                    });
                }
                consumer.close().await;
            }
        };
        let end = async {
            me.told_to_end().await;
            if queue == SINGLE {
                wait_while_draining(&me, queue).await;
            }
        };
        tokio::select! {
            biased;
            () = end => {}
            () = consume => {}
        }
        acks.join_all().await;
    }
}

impl Workload for Placed {
    fn queues(&self) -> Vec<(String, Settings)> {
        let of_parts = self.parts.iter().flat_map(Workload::queues);
        let of_parts = of_parts.map(|(queue, of)| {
            (
                queue,
                Settings {
                    placement: settings().placement,
                    ..of
                },
            )
        });
        of_parts
            .chain([SINGLE, SPREAD].map(|queue| (queue.to_owned(), settings())))
            .collect()
    }

    fn before_queues<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { create(caretaker.operator().client(), NAME, self.partitions).await })
    }

    fn posts(&self) -> Vec<Post> {
        let probes = if self.mix.gateway_percent > 0 {
            PROBES_MAX
        } else {
            1
        };
        let roles = [
            (FEEDER, Side::Publisher, 1),
            (PROBE, Side::Publisher, probes),
            (DEFINER, Side::Publisher, 1),
            (ADMINISTRATOR, Side::Publisher, 1),
            (SINGLE, Side::Worker, 1),
            (SPREAD, Side::Worker, 3),
        ];
        let own = roles
            .into_iter()
            .flat_map(|(role, side, count)| self.mix.posts(role, side, count));
        let own = own.map(|post| Post {
            timeout: self.mix.timeout,
            ..post
        });
        own.chain(queue::posts(&self.parts)).collect()
    }

    fn work(&self, me: Participant) -> BoxFuture<'static, ()> {
        let (this, post) = (self.clone(), me.post());
        let prefetch = if post.role == SINGLE { 1 } else { 3 };
        match post.role {
            PROBE if self.mix.gateway_percent > 0 => match me.connect::<Gateway>().pinned(post.place) {
                Some(gateway) => Box::pin(publish(me, gateway, SPREAD)),
                None => Box::pin(async {}),
            },
            PROBE => Box::pin(publish(me.clone(), me.connect::<Native>(), SPREAD)),
            FEEDER => Box::pin(publish(me.clone(), me.connect::<Native>(), SINGLE)),
            DEFINER => Box::pin(this.define(me)),
            ADMINISTRATOR => Box::pin(this.administer(me)),
            SINGLE | SPREAD if me.is_among(self.mix.gateway_percent) => {
                Box::pin(this.consume::<Gateway>(me, post.role, prefetch))
            }
            SINGLE | SPREAD => Box::pin(this.consume::<Native>(me, post.role, prefetch)),
            _ => self.parts[post.part].work(me),
        }
    }

    /// I35: new definitions reach every shard, each shard has three replicas at the same index, and the first one leads.
    fn check_end<'a>(&'a self, access: &'a Access, limit: Duration) -> BoxFuture<'a, Vec<Finding>> {
        Box::pin(async move {
            let (client, give_up) = (access.client(LIMIT), Instant::now() + LEADER_RETURN + limit);
            let me = Participant::alone(0, access, &Recorder::default());
            let mut result = Box::pin(self.redeclare_and_use(&me, None, "last", false)).await;
            while result.is_ok()
                && let Err(error) = check_settled(&client).await
            {
                if Instant::now() >= give_up {
                    result = Err(error);
                }
                sleep(PAUSE).await;
            }
            let violations = Vec::from_iter(result.err().map(|error| format!("{error:#}")));
            vec![Finding::of_one("I35", "placements converge", violations)]
        })
    }
}

impl<L: Leased> Leased for OfConsumer<L> {
    fn delivery(&self) -> Delivery {
        Delivery {
            consumer: Some(self.1),
            ..self.0.delivery()
        }
    }

    async fn settle(&mut self, settlement: Settlement) -> Answer<Option<u64>> {
        self.0.settle(settlement).await
    }
}

/// Waits until a queue is empty, or has not become shorter for [`LIMIT`]. The checker reports what is left.
async fn wait_while_draining(me: &Participant, queue: &str) {
    let (operator, mut shortest, mut give_up) = (me.operator(), u64::MAX, Instant::now() + LIMIT);
    while Instant::now() < give_up
        && let Ok(described) = timeout_at(give_up, operator.describe(queue)).await
    {
        match described.map(|it| crate::native::counts(&it.counts).here()) {
            Ok(0) => return,
            Ok(length) if length < shortest => (shortest, give_up) = (length, Instant::now() + LIMIT),
            _ => {}
        }
        sleep(PAUSE).await;
    }
}

/// Creates a placement, and waits until it is ready.
pub(crate) async fn create(client: &Client, name: &str, partitions: u32) -> Result<()> {
    let (cluster, give_up) = (client.cluster(), Instant::now() + LIMIT);
    while !once_upgraded(|| cluster.create_placement(name, partitions))
        .await?
        .placement
        .ready
    {
        ensure!(
            Instant::now() < give_up,
            "the placement is not ready after {LIMIT:?}"
        );
        sleep(PAUSE).await;
    }
    Ok(())
}

fn settings() -> Settings {
    Settings {
        deliveries_max: Some(0),
        placement: Some(NAME.to_owned()),
        ..Settings::default()
    }
}

/// Keeps changing other definitions, so that a shard's leader is still applying one change when the next arrives.
async fn churn(client: &Client) {
    loop {
        let declare = client
            .declare_exchange("churn", ExchangeKind::Fanout)
            .placement(NAME);
        if declare.send().await.is_err() || client.delete_exchange("churn").send().await.is_err() {
            sleep(PAUSE).await;
        }
    }
}

/// Publishes at a steady rate, to all partitions, and does not wait for one that is unavailable.
async fn publish<P: Protocol>(me: Participant, protocol: P, queue: &str) {
    let letter = |count| Letter::new(me.key(count)).dedup_id(me.key(count).to_string());
    me.stream(&protocol, queue, 256, PUBLISH_PAUSE, letter).await;
}

/// Records where a shard's replicas are.
pub(crate) fn mark(me: &Participant, shard: &Shard) {
    let detail = format!("{} on nodes {}", shard.id, nodes_of(shard));
    me.recorder().mark(Mark::SHARD, detail, None);
}

/// The nodes of a shard's replicas, numbered from 0 as in a schedule.
fn nodes_of(shard: &Shard) -> String {
    let number = |name: &str| {
        name.trim_start_matches(|c: char| !c.is_ascii_digit())
            .parse::<usize>()
            .ok()?
            .checked_sub(1)
    };
    let mut nodes = Vec::from_iter(
        shard
            .replicas
            .iter()
            .filter_map(|it| number(it.node_name.as_ref()?)),
    );
    nodes.sort_unstable();
    Vec::from_iter(nodes.iter().map(usize::to_string)).join(" ")
}

async fn check_settled(client: &Client) -> Result<()> {
    let listed = client.cluster().placements().await?;
    for shard in listed.shards() {
        let roles = shard.replicas.iter().map(|replica| replica.role.as_str());
        let is_level = shard
            .replicas
            .iter()
            .all(|it| it.applied_index == shard.replicas[0].applied_index);
        ensure!(
            shard.state == "ok" && roles.eq(["leader", "follower", "follower"]) && is_level,
            "{shard:?}"
        );
    }
    ensure!(
        listed.get(NAME).is_some() && !listed.rebalancing && listed.draining_node_ids.is_empty(),
        "{listed:?}"
    );
    Ok(())
}
