//! The workload `probes`: a light, steady load that shows which clients make progress while a resource is degraded.
//!
//! | queue | clients |
//! | --- | --- |
//! | `probe` | native: a streaming publisher, a calling one, and a consumer |
//! | `probe-node-N` | the same on node N only: through the simulator's gateway if `gateway_percent` is set, and otherwise through AMQP |
//! | `large`, `large-node-0` | with `large_every_ms`: a message of 15 MiB that often, to each in turn |
//! | `flood` | with `flood_window`: a native publisher keeps that many messages of up to 1.2 MiB unconfirmed |
//!
//! With `partitions` the queues are placed, and each stream goes to all partitions in turn. With `work_ms` a consumer takes that
//! long for a message, so that its backlog must be read from the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::BoxFuture;
use jepsen_lite_core::body;
use jepsen_lite_core::check::degraded::{FLOOD, WORKLOAD, queue_of};
use jepsen_lite_core::check::placed::group_of_partition;
use jepsen_lite_core::history::SettleKind;
use jepsen_lite_core::view::Settings;
use tokio::task::JoinSet;

use crate::amqp::Amqp;
use crate::crew::{Post, Side};
use crate::gateway::{self, Gateway};
use crate::letter::Letter;
use crate::native::Native;
use crate::parameters::Parameters;
use crate::participant::{Pace, Participant};
use crate::placed;
use crate::protocol::{Consuming, Protocol, Settlement};
use crate::workload::Workload;

/// The parameter that places the queues.
pub const PARTITIONS: &str = "partitions";

const PROBE: &str = "probe";
const LARGE: &str = "large";
const CALLING: &str = "calling publisher";
const CONSUMER: &str = "consumer";

/// The most nodes that have clients of their own.
const NODES_MAX: usize = 5;
/// Between two publishes of a stream. A pause that begins with a refusal is measured in such steps.
const STREAM_EVERY: Duration = Duration::from_millis(150);
/// Between two calls, and before a consumer tries again.
const CALL_EVERY: Duration = Duration::from_millis(400);
/// Unconfirmed messages of a stream: more than it sends in a stall.
const WINDOW: usize = 256;
const PREFETCH: u32 = 16;
const LEASE: Duration = Duration::from_secs(5);
/// Longer than a large message needs on a slow link.
const TIMEOUT: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Clone, Copy, Debug)]
pub struct Probes {
    uses_gateway: bool,
    partitions: u32,
    large_every: Duration,
    flood_window: usize,
    work: Duration,
}

impl Probes {
    /// With the parameters of a schedule.
    ///
    /// # Errors
    ///
    /// When one is unknown, or AMQP is to use a placement.
    pub fn with_parameters(given: &BTreeMap<String, u64>) -> Result<Self> {
        let mut parameters = Parameters::new(WORKLOAD, given);
        let probes = Self {
            uses_gateway: parameters.number(gateway::PERCENT, 0_u32) > 0,
            partitions: parameters.number(PARTITIONS, 0),
            large_every: parameters.time("large_every_ms", Duration::ZERO),
            flood_window: parameters.number("flood_window", 0),
            work: parameters.time("work_ms", Duration::ZERO),
        };
        parameters.finish()?;
        ensure!(
            probes.uses_gateway || probes.partitions == 0,
            "the checks of shards need message ids, which AMQP does not return"
        );
        Ok(probes)
    }

    async fn run<P: Protocol>(self, me: Participant, protocol: P) {
        let queue = queue(me.post());
        match me.post().role {
            PROBE => {
                let letter = |count: u32| match count.checked_rem(self.partitions) {
                    Some(partition) => {
                        Letter::new(me.key(count)).group(group_of_partition(partition, self.partitions))
                    }
                    None => Letter::new(me.key(count)),
                };
                me.stream(&protocol, &queue, WINDOW, STREAM_EVERY, letter).await;
            }
            FLOOD => {
                let letter = |count| Letter::new(body::large(me.key(count)));
                me.stream(&protocol, &queue, self.flood_window, STREAM_EVERY / 2, letter)
                    .await;
            }
            LARGE => {
                me.rest(self.large_every * me.post().place + self.large_every / 3)
                    .await;
                call(&me, &protocol, 2 * self.large_every, body::largest).await;
            }
            CALLING => call(&me, &protocol, CALL_EVERY, |key| key).await,
            _ => tokio::select! {
                biased;
                () = me.told_to_end() => {}
                () = self.consume(&me, &protocol, &queue) => {}
            },
        }
    }

    async fn consume<P: Protocol>(self, me: &Participant, protocol: &P, queue: &str) {
        let (prefetch, mut acks) = (if self.work.is_zero() { PREFETCH } else { 1 }, JoinSet::new());
        loop {
            if let Some(mut consumer) = protocol.consume(queue, prefetch, LEASE).await {
                while let Some(lease) = consumer.next().await {
                    let (mut held, me) = (me.received(lease), me.clone());
                    acks.spawn(async move {
                        me.rest(self.work).await;
                        me.settle(&mut held, Settlement::of(SettleKind::Ack)).await;
                    });
                    while acks.try_join_next().is_some() {}
                }
                consumer.close().await;
            }
            me.rest(CALL_EVERY).await;
        }
    }
}

impl Workload for Probes {
    fn queues(&self) -> Vec<(String, Settings)> {
        let settings = Settings {
            deliveries_max: Some(0),
            placement: (self.partitions > 0).then(|| placed::NAME.to_owned()),
            ..Settings::default()
        };
        let queues = self
            .posts()
            .into_iter()
            .map(|post| (queue(post), settings.clone()));
        BTreeMap::from_iter(queues).into_iter().collect()
    }

    fn before_queues<'a>(&'a self, caretaker: &'a Participant) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.partitions > 0 {
                let operator = caretaker.operator();
                placed::create(operator.client(), placed::NAME, self.partitions).await?;
                let listed = operator.client().cluster().placements().await?;
                listed.shards().for_each(|shard| placed::mark(caretaker, shard));
            }
            Ok(())
        })
    }

    /// The first post of each role is native, and the others stay on a node each.
    fn posts(&self) -> Vec<Post> {
        let roles = [
            (PROBE, Side::Publisher, 1 + NODES_MAX),
            (CALLING, Side::Publisher, 1 + NODES_MAX),
            (CONSUMER, Side::Worker, 1 + NODES_MAX),
            (
                LARGE,
                Side::Publisher,
                2 * usize::from(!self.large_every.is_zero()),
            ),
            (FLOOD, Side::Publisher, usize::from(self.flood_window > 0)),
        ];
        let posts = roles.into_iter().flat_map(|(role, side, count)| {
            (0..).take(count).map(move |place| Post {
                role,
                side,
                place,
                part: 0,
                timeout: TIMEOUT,
                attempt: None,
            })
        });
        posts.collect()
    }

    fn work(&self, me: Participant) -> BoxFuture<'static, ()> {
        let Some(node) = node(me.post()) else {
            return Box::pin(self.run(me.clone(), me.connect::<Native>()));
        };
        match me.on_node(node) {
            Some(me) if self.uses_gateway => Box::pin(self.run(me.clone(), me.connect::<Gateway>())),
            Some(me) => Box::pin(self.run(me.clone(), me.connect::<Amqp>())),
            None => Box::pin(async {}),
        }
    }
}

fn node(post: Post) -> Option<usize> {
    (post.place as usize).checked_sub(1)
}

fn queue(post: Post) -> String {
    match post.role {
        LARGE | FLOOD => queue_of(post.role, node(post)),
        _ => queue_of(PROBE, node(post)),
    }
}

/// Publishes one message at a time.
async fn call<P: Protocol>(me: &Participant, protocol: &P, every: Duration, key: fn(u64) -> u64) {
    let (queue, mut pace) = (queue(me.post()), Pace::new(Some(every)));
    for count in 0.. {
        tokio::select! {
            biased;
            () = me.told_to_end() => return,
            () = pace.wait(1) => {}
        }
        me.publish(protocol, &queue, &[Letter::new(key(me.key(count)))])
            .await;
    }
}
