//! AMQP 0-9-1, through lapin.
//!
//! AMQP returns no message id, token or log position, and has no response to an ack. Its records carry
//! [`MessageId::UNTOLD`] and are checked by the keys in the bodies. A participant stays connected to one node,
//! leader or not, and moves to the next when its connection fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use jepsen_lite_core::body;
use jepsen_lite_core::history::{self, MessageId, Outcome, SettleKind};
use lapin::options::{BasicAckOptions, BasicNackOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Acker, Channel, Connection, ConnectionProperties, PublisherConfirm};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::access::Access;
use crate::letter::{Letter, millis};
use crate::protocol::{Answer, Consuming, Leased, Placed, Protocol, Publishing, Settlement};

const PLACED: Placed = Placed {
    message: MessageId::UNTOLD,
    duplicate: false,
};

/// Numbers connections, consumers and deliveries of the whole run.
static NUMBERS: AtomicU32 = AtomicU32::new(1);

/// One participant's connection.
#[derive(Clone, Debug)]
pub struct Amqp(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    endpoints: Vec<String>,
    timeout: Duration,
    link: tokio::sync::Mutex<Option<Link>>,
    next_node: AtomicU32,
    /// Deliveries that are not settled, by the token that they were given here.
    unsettled: Mutex<BTreeMap<String, Acker>>,
}

#[derive(Clone, Debug)]
struct Link {
    connection: Arc<Connection>,
    confirming: Channel,
    transacting: Channel,
}

/// Publishes with confirms.
#[derive(Debug)]
pub struct AmqpPublisher {
    amqp: Amqp,
    queue: String,
    window: Arc<Semaphore>,
}

/// A consumer on a channel of its own.
#[derive(Debug)]
pub struct AmqpConsumer {
    amqp: Amqp,
    channel: Channel,
    consumer: lapin::Consumer,
    stream: u32,
}

/// A delivery, until it is settled.
#[derive(Debug)]
pub struct AmqpLease {
    amqp: Amqp,
    told: history::Delivery,
}

impl Amqp {
    /// Runs something on the connection. Refused: there is no connection, so nothing was sent. After a failure or a
    /// timeout the outcome is unknown, and the connection is given up.
    async fn call<T, F>(&self, work: impl FnOnce(Link) -> F) -> Outcome<T>
    where
        F: Future<Output = lapin::Result<T>>,
    {
        let mut link = self.0.link.lock().await;
        link.take_if(|link| !link.connection.status().connected());
        if link.is_none() {
            *link = timeout(self.0.timeout, self.open())
                .await
                .ok()
                .and_then(Result::ok);
        }
        let Some(open) = link.clone() else {
            // A refused connection takes no time, and the next attempt should not follow at once.
            tokio::time::sleep(Duration::from_millis(20)).await;
            return Outcome::Refused(None);
        };
        if let Ok(Ok(done)) = timeout(self.0.timeout, work(open)).await {
            return Outcome::Done(done);
        }
        // Dropping is not enough: lapin keeps a connection open for a consumer whose `basic.consume` was answered late.
        if let Some(Link { connection, .. }) = link.take() {
            tokio::spawn(async move { connection.close(200, "".into()).await });
        }
        Outcome::Unknown
    }

    async fn open(&self) -> lapin::Result<Link> {
        let node = self.0.next_node.fetch_add(1, Ordering::Relaxed) as usize % self.0.endpoints.len();
        let url = format!("amqp://{}/%2f", self.0.endpoints[node]);
        let connection = Connection::connect(&url, ConnectionProperties::default()).await?;
        let (confirming, transacting) = (
            connection.create_channel().await?,
            connection.create_channel().await?,
        );
        confirming.confirm_select(Default::default()).await?;
        transacting.tx_select().await?;
        Ok(Link {
            connection: Arc::new(connection),
            confirming,
            transacting,
        })
    }

    fn lease(&self, queue: &str, stream: u32, delivery: lapin::message::Delivery) -> AmqpLease {
        let told = history::Delivery {
            queue: queue.to_owned(),
            message: MessageId::UNTOLD,
            key: body::key(&delivery.data),
            token: format!("amqp-{}", number()),
            redelivered: delivery.redelivered,
            stream,
            ..history::Delivery::default()
        };
        self.unsettled().insert(told.token.clone(), delivery.acker);
        AmqpLease {
            amqp: self.clone(),
            told,
        }
    }

    fn unsettled(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Acker>> {
        self.0.unsettled.lock().expect("nothing panics under this lock")
    }
}

impl Protocol for Amqp {
    type Lease = AmqpLease;
    type Publisher = AmqpPublisher;
    type Consumer = AmqpConsumer;

    fn connect(access: &Access, timeout: Duration) -> Self {
        Self(Arc::new(Shared {
            endpoints: access.amqp_endpoints().to_vec(),
            timeout,
            link: tokio::sync::Mutex::default(),
            next_node: number().into(),
            unsettled: Mutex::default(),
        }))
    }

    async fn publish(&self, queue: &str, letters: &[Letter]) -> Answer<Vec<Placed>> {
        let committed = self.call(|link| async move {
            for letter in letters {
                publish(&link.transacting, queue, letter).await?;
            }
            link.transacting.tx_commit().await
        });
        Answer::without_place(committed.await.map(|()| vec![PLACED; letters.len()]))
    }

    fn publisher(&self, queue: &str, window: usize) -> AmqpPublisher {
        AmqpPublisher {
            amqp: self.clone(),
            queue: queue.to_owned(),
            window: Arc::new(Semaphore::new(window)),
        }
    }

    async fn consume(&self, queue: &str, prefetch: u32, lease: Duration) -> Option<AmqpConsumer> {
        let opened = self.call(|link| async move {
            let channel = link.connection.create_channel().await?;
            channel
                .basic_qos(prefetch.try_into().unwrap_or(u16::MAX), Default::default())
                .await?;
            let mut arguments = FieldTable::default();
            arguments.insert(
                "x-consumer-timeout".into(),
                AMQPValue::LongLongInt(millis(lease).cast_signed()),
            );
            let consumer = channel
                .basic_consume(queue.into(), "".into(), Default::default(), arguments)
                .await?;
            Ok(AmqpConsumer {
                amqp: self.clone(),
                channel,
                consumer,
                stream: number(),
            })
        });
        match opened.await {
            Outcome::Done(consumer) => Some(consumer),
            _ => None,
        }
    }

    /// One `basic.get`, which does not wait and whose lease lasts as long as the connection.
    async fn pull(&self, queue: &str, _: u32, _: Duration, _: Duration) -> Answer<Vec<AmqpLease>> {
        let got = self
            .call(|link| async move { link.confirming.basic_get(queue.into(), Default::default()).await });
        Answer::without_place(got.await.map(|got| {
            got.map(|got| self.lease(queue, 0, got.delivery))
                .into_iter()
                .collect()
        }))
    }

    /// AMQP has no extend, and closes a channel for a second settlement: neither is sent.
    async fn settle(&self, token: &str, settlement: Settlement) -> Answer<Option<u64>> {
        let acker = settlement.wish.is_final().then(|| self.unsettled().remove(token));
        let Some(acker) = acker.flatten().filter(Acker::usable) else {
            return Answer::without_place(Outcome::Refused(None));
        };
        let settled = async {
            match settlement.wish {
                SettleKind::Ack => acker.ack(BasicAckOptions::default()).await,
                wish => {
                    acker
                        .nack(BasicNackOptions {
                            requeue: wish != SettleKind::DeadLetter,
                            multiple: false,
                        })
                        .await
                }
            }
        };
        // Whether it was sent or not, no answer comes.
        let _ = timeout(self.0.timeout, settled).await;
        Answer::unknown()
    }
}

impl Publishing for AmqpPublisher {
    async fn send(&self, letter: &Letter) -> impl Future<Output = Answer<Placed>> + Send + 'static {
        let permit = Arc::clone(&self.window).acquire_owned().await;
        let sent = self
            .amqp
            .call(|link| async move { publish(&link.confirming, &self.queue, letter).await })
            .await;
        let within = self.amqp.0.timeout;
        async move {
            let outcome = match sent {
                Outcome::Done(confirm) => match timeout(within, confirm).await {
                    Ok(Ok(confirmation)) if confirmation.is_ack() => Outcome::Done(PLACED),
                    _ => Outcome::Unknown,
                },
                failed => failed.map(|_| PLACED),
            };
            drop(permit);
            Answer::without_place(outcome)
        }
    }

    async fn close(self) {}
}

impl Consuming for AmqpConsumer {
    type Lease = AmqpLease;

    async fn next(&mut self) -> Option<AmqpLease> {
        let delivery = self.consumer.next().await?.ok()?;
        Some(
            self.amqp
                .lease(self.consumer.queue().as_str(), self.stream, delivery),
        )
    }

    async fn close(self) {
        // A channel that cannot be closed has gone with its connection.
        let _ = timeout(self.amqp.0.timeout, self.channel.close(200, "".into())).await;
    }
}

impl Leased for AmqpLease {
    fn delivery(&self) -> history::Delivery {
        self.told.clone()
    }

    async fn settle(&mut self, settlement: Settlement) -> Answer<Option<u64>> {
        self.amqp.settle(&self.told.token, settlement).await
    }
}

async fn publish(channel: &Channel, queue: &str, letter: &Letter) -> lapin::Result<PublisherConfirm> {
    let (body, properties) = (body::of(letter.key()), lapin::BasicProperties::default());
    channel
        .basic_publish("".into(), queue.into(), Default::default(), &body, properties)
        .await
}

fn number() -> u32 {
    NUMBERS.fetch_add(1, Ordering::Relaxed)
}
