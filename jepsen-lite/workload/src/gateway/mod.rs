//! The client of the simulator's gateway, which stands for the protocols that every node serves.
//!
//! AMQP, Redis, ZeroMQ, the line protocol and the WebSocket share one path through a node: a connection, the
//! pipeline, and forwarding to the leader. HTTP's calls are forwarded one by one. The gateway exposes both paths
//! with a minimal protocol, and a client alternates between them. Unlike AMQP the gateway returns message ids and
//! tokens, so the usual checkers apply. It returns no request ids, so unknown outcomes stay unknown.
//!
//! A participant stays connected to one node, leader or not, and moves to the next when its connection ends. It
//! never retries a request: every retry in the log is the node's.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`wire`] | the requests and responses |
//! | `link` | one connection |

mod link;
pub mod wire;

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jepsen_lite_core::history::{self, Delivery, Outcome, SettleKind};
use jepsen_lite_core::schedule;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{sleep, timeout};

use self::link::Link;
use self::wire::{Call, NodeCall, Reply};
use crate::access::Access;
use crate::letter::{Letter, millis};
use crate::protocol::{Answer, Consuming, Leased, Placed, Protocol, Publishing, Settlement, Transacting};

/// The workload parameter for the share of participants that use the gateway.
pub const PERCENT: &str = "gateway_percent";

/// A node that takes longer to accept a connection is skipped.
const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// After a failed connection attempt.
const CONNECT_PAUSE: Duration = Duration::from_millis(20);
/// A consumer that receives nothing for this long moves on, because its node may have lost power.
const SILENCE_LIMIT: Duration = Duration::from_secs(10);

/// Numbers the clients and consumers of the whole run.
static NUMBERS: AtomicU32 = AtomicU32::new(1);

/// One participant's client.
#[derive(Clone, Debug)]
pub struct Gateway(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    access: Access,
    timeout: Duration,
    link: Mutex<Option<Arc<Link>>>,
    next_node: AtomicU32,
    /// The only node that it connects to.
    pinned: OnceLock<u32>,
    rng: std::sync::Mutex<StdRng>,
}

/// Publishes on one connection, without waiting for each confirm.
#[derive(Debug)]
pub struct GatewayPublisher {
    gateway: Gateway,
    queue: String,
    window: Arc<Semaphore>,
}

/// A consumer. It ends with its connection.
#[derive(Debug)]
pub struct GatewayConsumer {
    gateway: Gateway,
    link: Arc<Link>,
    stream: u32,
}

/// A delivery, until it is settled.
#[derive(Debug)]
pub struct GatewayLease {
    gateway: Gateway,
    delivery: Delivery,
}

/// Whether some participants of this workload use the gateway.
#[must_use]
pub fn is_used(workload: &schedule::Workload) -> bool {
    workload
        .parameters
        .get(PERCENT)
        .is_some_and(|percent| *percent > 0)
}

/// Waits until the node at this address has applied every command that its connections submitted. False if it
/// has not within the limit. A node that does not run has none.
pub(crate) async fn flush(access: &Access, address: &str, limit: Duration) -> bool {
    let flushed = async {
        loop {
            match Link::open(access, address, CONNECT_LIMIT).await {
                Ok(link) if link.call(Call::CatchUp, limit).await.is_done() => return,
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return,
                _ => sleep(CONNECT_PAUSE).await,
            }
        }
    };
    timeout(limit, flushed).await.is_ok()
}

impl Gateway {
    /// Keeps it on one node. None if there is no such node.
    pub(crate) fn pinned(self, node: u32) -> Option<Self> {
        self.0.access.gateway_endpoints().get(node as usize)?;
        self.0.pinned.set(node).ok()?;
        Some(self)
    }

    /// A publish without a route is refused.
    pub(crate) async fn publish_to_exchange(
        &self,
        exchange: &str,
        letters: &[Letter],
    ) -> Answer<Vec<Placed>> {
        let mut messages = records(exchange, letters);
        messages.iter_mut().for_each(|message| message.exchange = true);
        self.publish_records(messages).await
    }

    async fn publish_records(&self, messages: Vec<history::Publish>) -> Answer<Vec<Placed>> {
        let call = match self.choose(3) {
            0 => Call::Publish(messages),
            1 => Call::Transact(messages),
            _ => Call::OnAnyNode(NodeCall::Publish(messages)),
        };
        self.call(call).await.map(|reply| reply.placed)
    }

    /// The current connection, or a new one to the next node.
    async fn link(&self) -> Option<Arc<Link>> {
        let mut link = self.0.link.lock().await;
        link.take_if(|link| link.is_retired());
        if link.is_none() {
            let endpoints = self.0.access.gateway_endpoints();
            let next = self.0.next_node.fetch_add(1, Ordering::Relaxed);
            let node = *self.0.pinned.get().unwrap_or(&next) as usize % endpoints.len();
            *link = Link::open(&self.0.access, &endpoints[node], CONNECT_LIMIT)
                .await
                .ok();
            if link.is_none() {
                sleep(CONNECT_PAUSE).await;
            }
        }
        link.clone()
    }

    /// Sends a call, and returns its future outcome. Without a connection, nothing is sent and the call is refused.
    async fn send(&self, call: Call) -> impl Future<Output = Answer<Reply>> + Send + use<> {
        let sent = self.link().await.map(|link| link.call(call, self.0.timeout));
        async move {
            let outcome = match sent {
                Some(response) => response.await,
                None => Outcome::Refused(None),
            };
            Answer {
                place: outcome.done().and_then(|reply| reply.place),
                outcome,
                request: None,
            }
        }
    }

    async fn call(&self, call: Call) -> Answer<Reply> {
        self.send(call).await.await
    }

    /// Chooses one of several ways to make a call.
    fn choose(&self, ways: u32) -> u32 {
        let mut rng = self.0.rng.lock().expect("nothing panics under this lock");
        rng.random_range(0..ways)
    }

    fn lease(&self, delivery: Delivery) -> GatewayLease {
        GatewayLease {
            gateway: self.clone(),
            delivery,
        }
    }
}

impl Protocol for Gateway {
    type Lease = GatewayLease;
    type Publisher = GatewayPublisher;
    type Consumer = GatewayConsumer;

    fn connect(access: &Access, timeout: Duration) -> Self {
        let number = number();
        Self(Arc::new(Shared {
            access: access.clone(),
            timeout,
            link: Mutex::default(),
            next_node: number.into(),
            pinned: OnceLock::new(),
            rng: StdRng::seed_from_u64(number.into()).into(),
        }))
    }

    async fn publish(&self, queue: &str, letters: &[Letter]) -> Answer<Vec<Placed>> {
        self.publish_records(records(queue, letters)).await
    }

    fn publisher(&self, queue: &str, window: usize) -> GatewayPublisher {
        GatewayPublisher {
            gateway: self.clone(),
            queue: queue.to_owned(),
            window: Arc::new(Semaphore::new(window)),
        }
    }

    async fn consume(&self, queue: &str, prefetch: u32, lease: Duration) -> Option<GatewayConsumer> {
        let link = self.link().await?;
        let subscribe = Call::Subscribe {
            queue: queue.to_owned(),
            credit: prefetch,
            lease_ms: millis(lease),
        };
        if !link.call(subscribe, self.0.timeout).await.is_done() {
            link.retire_after(Duration::ZERO);
            return None;
        }
        Some(GatewayConsumer {
            gateway: self.clone(),
            link,
            stream: number(),
        })
    }

    async fn pull(
        &self,
        queue: &str,
        max: u32,
        lease: Duration,
        wait: Duration,
    ) -> Answer<Vec<GatewayLease>> {
        let Some(link) = self.link().await else {
            return Answer::without_place(Outcome::Refused(None));
        };
        let (queue, is_get) = (queue.to_owned(), self.choose(2) == 0);
        let call = if is_get {
            Call::Get { queue }
        } else {
            let (lease_ms, wait_ms) = (millis(lease), millis(wait));
            Call::OnAnyNode(NodeCall::Lease {
                queue,
                max,
                lease_ms,
                wait_ms,
            })
        };
        let leased = link
            .call(call, self.0.timeout + wait)
            .await
            .map(|reply| reply.leased);
        if is_get && leased.done().is_some_and(|leased| !leased.is_empty()) {
            // Its lease lasts as long as the connection, and the worker may abandon it.
            link.retire_after(lease);
        }
        Answer::without_place(leased.map(|leased| leased.into_iter().map(|one| self.lease(one)).collect()))
    }

    async fn settle(&self, token: &str, settlement: Settlement) -> Answer<Option<u64>> {
        let token = token.to_owned();
        let call = match (self.choose(5), settlement.wish) {
            // Rarely, because an unknown outcome weakens the checks.
            (0, SettleKind::Ack) => Call::Settle { token, settlement },
            (0..3, _) => Call::SettleOne { token, settlement },
            _ => Call::OnAnyNode(NodeCall::Settle { token, settlement }),
        };
        self.call(call).await.map(|reply| reply.leased_until_ms)
    }
}

impl Publishing for GatewayPublisher {
    async fn send(&self, letter: &Letter) -> impl Future<Output = Answer<Placed>> + Send + 'static {
        let permit = Arc::clone(&self.window).acquire_owned().await;
        let messages = records(&self.queue, std::slice::from_ref(letter));
        let confirm = self.gateway.send(Call::Publish(messages.clone())).await;
        let gateway = self.gateway.clone();
        async move {
            let mut answer = confirm.await;
            // One shard without a leader blocks the connection of a probe, which must go on testing the others.
            if gateway.0.pinned.get().is_some() && matches!(answer.outcome, Outcome::Refused(Some(_))) {
                answer = gateway.call(Call::OnAnyNode(NodeCall::Publish(messages))).await;
            }
            drop(permit);
            answer.map(|reply| reply.placed[0])
        }
    }

    async fn close(self) {}
}

impl Consuming for GatewayConsumer {
    type Lease = GatewayLease;

    async fn next(&mut self) -> Option<GatewayLease> {
        let delivery = timeout(SILENCE_LIMIT, self.link.next_delivery()).await.ok()??;
        let stream = self.stream;
        Some(self.gateway.lease(Delivery { stream, ..delivery }))
    }

    async fn close(self) {
        self.link.retire_after(Duration::ZERO);
    }
}

impl Leased for GatewayLease {
    fn delivery(&self) -> Delivery {
        self.delivery.clone()
    }

    async fn settle(&mut self, settlement: Settlement) -> Answer<Option<u64>> {
        self.gateway.settle(&self.delivery.token, settlement).await
    }
}

impl Transacting for GatewayLease {
    /// Not through the connection, whose transactions publish even if the lease has ended.
    async fn ack_and_publish(&mut self, queue: &str, letters: &[Letter]) -> Answer<Vec<Placed>> {
        let (token, messages) = (self.delivery.token.clone(), records(queue, letters));
        let call = Call::OnAnyNode(NodeCall::Transact { token, messages });
        self.gateway.call(call).await.map(|reply| reply.placed)
    }
}

fn records(queue: &str, letters: &[Letter]) -> Vec<history::Publish> {
    letters.iter().map(|letter| letter.record(0, queue)).collect()
}

fn number() -> u32 {
    NUMBERS.fetch_add(1, Ordering::Relaxed)
}
