//! `quorate bench --pattern`: the latency of one step of an application, with one step in flight.

use std::convert::Infallible;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, channel, confirm, connection, exchange, queue, tx};
use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use futures_util::future::{join_all, try_join_all};
use hdrhistogram::Histogram;
use quorate_amqp_client::{Connection, Delivery, REPLY_WITHIN, Received, Url};
use serde::Serialize;

use crate::progress::grouped;
use crate::report::{Latency, row};
use crate::workload::{durable_queue, latencies};

/// The `x-queue-type` of the queues of a run.
pub(crate) const QUEUE_TYPE: &str = "quorum";

/// The size of the neighbour's bodies.
const BULK_BODY_BYTES: usize = 16 << 10;
/// The neighbour's unconfirmed publishes, which are more than a broker buffers.
const BULK_WINDOW: u64 = 1_024;
/// The neighbour purges its queue after this many publishes, so that a long run fills no disk.
const BULK_PURGE_EVERY: u64 = 32_768;
/// The channels that take a step together.
const CHANNELS: Range<u16> = 2..52;
/// The connections that receive each message of a fan-out.
const SUBSCRIBERS: usize = 50;
/// The messages of one burst: so many that the rate limits a step, not the latency.
const BURST_MESSAGES: usize = 500;
/// The messages that are published, untimed, whenever a consumer with a prefetch of 1 has emptied the queue.
const REFILL_MESSAGES: u64 = 1_000;
/// Properties with only `delivery_mode` 1.
const TRANSIENT: &[u8] = &[0x10, 0, 1];
const COMMIT: AMQPClass = AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {}));

#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Pattern {
    /// A publish and its confirm, on a queue without consumers
    Confirm,
    /// An ack and the next delivery, for one consumer with a prefetch of 1
    PrefetchOne,
    /// A request on the queue, and its reply on an exclusive queue
    RequestReply,
    /// A confirm, while another connection to the same node publishes 16 KiB bodies to another queue at full speed
    Neighbour,
    /// A publish and a commit on each of 50 channels of one connection
    ChannelsCommit,
    /// A `basic.get` on each of 50 channels of one connection
    ChannelsGet,
    /// Connect, redeclare the queue, publish with a confirm, and close
    ConnectPublish,
    /// Connect, declare an exclusive queue, bind it, consume it, and close
    ConnectSubscribe,
    /// A transient message to 50 subscribers, each with its own connection and exclusive queue
    FanOut,
    /// 500 transient messages at once to 50 such subscribers; also reports the deliveries per second
    FanOutBurst,
}

/// What to run. The queues exist and are empty.
pub(crate) struct Run<'a> {
    pub(crate) pattern: Pattern,
    pub(crate) urls: &'a [Url],
    pub(crate) queues: &'a [String],
    pub(crate) body: Vec<u8>,
    pub(crate) warm_up: Duration,
    pub(crate) duration: Duration,
}

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pattern: Pattern,
    latency: Latency,
    /// Deliveries to all subscribers together. Only a burst reports it.
    #[serde(skip_serializing_if = "Option::is_none")]
    deliveries_per_second: Option<f64>,
}

/// The connections that stay open between the steps.
struct Clients {
    /// Idle in the patterns whose step opens its own connection.
    timed: Connection,
    /// `None` unless the pattern is a fan-out.
    fan_out: Option<FanOut>,
    /// The messages of the last refill that `timed` has not received.
    backlog: u64,
}

/// A temporary exchange, which the broker deletes with the queue of its last subscriber.
struct FanOut {
    exchange: String,
    subscribers: Vec<Connection>,
}

impl Pattern {
    /// How many queues it needs.
    pub(crate) fn queues(self) -> usize {
        match self {
            Self::ConnectSubscribe | Self::FanOut | Self::FanOutBurst => 0,
            Self::Confirm
            | Self::PrefetchOne
            | Self::RequestReply
            | Self::ChannelsCommit
            | Self::ChannelsGet
            | Self::ConnectPublish => 1,
            Self::Neighbour => 2,
        }
    }
}

impl Run<'_> {
    /// The timed client uses the first URL, and the server of its requests the second, if there is one. The
    /// subscribers of a fan-out are spread over all URLs.
    pub(crate) async fn measure(&self) -> Result<Report> {
        let mut client = Connection::open(&self.urls[0]).await?;
        let mut reply_queue = None;
        let mut fan_out = None;
        match self.pattern {
            Pattern::RequestReply => reply_queue = Some(subscribe(&mut client, None).await?),
            Pattern::Confirm | Pattern::Neighbour => select_confirms(&mut client).await?,
            Pattern::PrefetchOne => consume_one_by_one(&mut client, &self.queues[0]).await?,
            Pattern::ChannelsCommit | Pattern::ChannelsGet => self.open_channels(&mut client).await?,
            Pattern::ConnectPublish | Pattern::ConnectSubscribe => {}
            Pattern::FanOut | Pattern::FanOutBurst => {
                fan_out = Some(FanOut::open(&mut client, self.urls).await?);
            }
        }
        let mut clients = Clients {
            timed: client,
            fan_out,
            backlog: 0,
        };
        let other = async {
            let (url, ended) = match (&reply_queue, self.pattern) {
                (Some(reply_queue), _) => {
                    let url = &self.urls[1 % self.urls.len()];
                    (url, self.serve(url, reply_queue).await)
                }
                (None, Pattern::Neighbour) => (&self.urls[0], self.publish_in_bulk().await),
                (None, _) => std::future::pending().await,
            };
            ended.with_context(|| format!("the other connection, to {}", url.address()))
        };
        let latencies = tokio::select! {
            latencies = self.time_steps(&mut clients) => {
                latencies.with_context(|| format!("the timed connection, to {}", self.urls[0].address()))?
            }
            Err(error) = other => return Err(error),
        };
        clients.timed.close().await;
        if let Some(fan_out) = clients.fan_out {
            join_all(fan_out.subscribers.into_iter().map(Connection::close)).await;
        }
        let steps_per_second = 1e6 / latencies.mean();
        Ok(Report {
            pattern: self.pattern,
            latency: Latency::of(&latencies),
            deliveries_per_second: matches!(self.pattern, Pattern::FanOutBurst)
                .then_some(steps_per_second * (SUBSCRIBERS * BURST_MESSAGES) as f64),
        })
    }

    /// Returns the time of each step in microseconds.
    async fn time_steps(&self, clients: &mut Clients) -> Result<Histogram<u64>> {
        let (mut latencies, start) = (latencies(), Instant::now());
        while latencies.is_empty() || start.elapsed() < self.warm_up.saturating_add(self.duration) {
            let began = tokio::time::timeout(REPLY_WITHIN, self.step(clients)).await;
            let began = began.context("the broker does not answer")??;
            if began - start >= self.warm_up {
                latencies.saturating_record(began.elapsed().as_micros().try_into()?);
            }
        }
        Ok(latencies)
    }

    /// Returns when its timed part began.
    async fn step(&self, clients: &mut Clients) -> Result<Instant> {
        let client = &mut clients.timed;
        let mut began = Instant::now();
        let answers = match self.pattern {
            Pattern::PrefetchOne => {
                if clients.backlog == 0 {
                    self.refill().await?;
                    clients.backlog = REFILL_MESSAGES;
                    began = Instant::now();
                }
                clients.backlog -= 1;
                // The ack is written when the next step waits for its delivery.
                if let Received::Delivery(delivery) = next(client).await? {
                    client.send(ack(delivery.delivery_tag));
                }
                return Ok(began);
            }
            Pattern::Confirm | Pattern::RequestReply | Pattern::Neighbour => {
                client.publish(to(&self.queues[0]), &self.body);
                1
            }
            Pattern::ChannelsCommit => {
                for number in CHANNELS {
                    client.on_channel(number).publish(to(&self.queues[0]), &self.body);
                    client.send(COMMIT);
                }
                CHANNELS.len()
            }
            Pattern::ChannelsGet => {
                let queue = self.queues[0].as_str();
                CHANNELS.for_each(|_| client.on_channel(1).publish(to(queue), &self.body));
                client.call(COMMIT).await?;
                began = Instant::now();
                for number in CHANNELS {
                    client
                        .on_channel(number)
                        .send(AMQPClass::Basic(Basic::Get(basic::Get {
                            queue: queue.into(),
                            no_ack: true,
                        })));
                }
                CHANNELS.len()
            }
            Pattern::ConnectPublish => return self.connect_and_publish().await.map(|()| began),
            Pattern::ConnectSubscribe => return self.connect_and_subscribe().await.map(|()| began),
            Pattern::FanOut | Pattern::FanOutBurst => {
                let fan_out = clients.fan_out.as_mut().expect("`measure` has opened it");
                let is_burst = matches!(self.pattern, Pattern::FanOutBurst);
                let count = if is_burst { BURST_MESSAGES } else { 1 };
                return fan_out.deliver(client, &self.body, count).await.map(|()| began);
            }
        };
        for _ in 0..answers {
            next(client).await?;
        }
        Ok(began)
    }

    async fn refill(&self) -> Result<()> {
        let mut publisher = Connection::open(&self.urls[0]).await?;
        select_confirms(&mut publisher).await?;
        (0..REFILL_MESSAGES).for_each(|_| publisher.publish(to(&self.queues[0]), &self.body));
        let mut confirmed = 0;
        while confirmed < REFILL_MESSAGES {
            if let Received::Method(AMQPClass::Basic(Basic::Ack(ack))) = next(&mut publisher).await? {
                confirmed = ack.delivery_tag;
            }
        }
        publisher.close().await;
        Ok(())
    }

    async fn connect_and_publish(&self) -> Result<()> {
        let queue = &self.queues[0];
        let mut publisher = Connection::open(&self.urls[0]).await?;
        select_confirms(&mut publisher).await?;
        publisher
            .call(AMQPClass::Queue(durable_queue(queue, QUEUE_TYPE)?))
            .await?;
        publisher.publish(to(queue), &self.body);
        next(&mut publisher).await?;
        close(publisher).await
    }

    async fn connect_and_subscribe(&self) -> Result<()> {
        let mut subscriber = Connection::open(&self.urls[0]).await?;
        subscribe(&mut subscriber, Some("amq.direct")).await?;
        close(subscriber).await
    }

    /// Channel 1 commits the messages for the gets.
    async fn open_channels(&self, client: &mut Connection) -> Result<()> {
        let select = || AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}));
        client.call(select()).await?;
        for number in CHANNELS {
            let open = AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {}));
            client.on_channel(number).call(open).await?;
            if matches!(self.pattern, Pattern::ChannelsCommit) {
                client.call(select()).await?;
            }
        }
        Ok(())
    }

    async fn serve(&self, url: &Url, reply_queue: &str) -> Result<Infallible> {
        let mut server = Connection::open(url).await?;
        consume(&mut server, &self.queues[0], false).await?;
        loop {
            if let Received::Delivery(Delivery { delivery_tag, .. }) = next(&mut server).await? {
                server.publish(to(reply_queue), &self.body);
                server.send(ack(delivery_tag));
            }
        }
    }

    async fn publish_in_bulk(&self) -> Result<Infallible> {
        let mut bulk = Connection::open(&self.urls[0]).await?;
        select_confirms(&mut bulk).await?;
        let (body, queue) = (vec![0; BULK_BODY_BYTES], self.queues[1].as_str());
        let (mut sent, mut confirmed) = (0, 0);
        loop {
            // Half a window at a time, so that the output empties in between.
            while sent - confirmed > BULK_WINDOW / 2 {
                if let Received::Method(AMQPClass::Basic(Basic::Ack(ack))) = next(&mut bulk).await? {
                    confirmed = ack.delivery_tag.clamp(confirmed, sent);
                }
            }
            (0..BULK_WINDOW / 2).for_each(|_| bulk.publish(to(queue), &body));
            sent += BULK_WINDOW / 2;
            if sent % BULK_PURGE_EVERY == 0 {
                bulk.send(AMQPClass::Queue(queue::AMQPMethod::Purge(queue::Purge {
                    queue: queue.into(),
                    nowait: true,
                })));
            }
        }
    }
}

impl FanOut {
    /// Not on `amq.fanout`, where the queues of an application would receive the messages too.
    async fn open(publisher: &mut Connection, urls: &[Url]) -> Result<Self> {
        let exchange = format!("bench-{:08x}", rand::random::<u32>());
        let mut subscribers = Vec::new();
        for url in urls.iter().cycle().skip(1).take(SUBSCRIBERS) {
            subscribers.push(Connection::open(url).await?);
        }
        // After the connections, because an exchange that never had a binding is not deleted.
        let declare = exchange::AMQPMethod::Declare(exchange::Declare {
            exchange: exchange.as_str().into(),
            kind: "fanout".into(),
            auto_delete: true,
            ..exchange::Declare::default()
        });
        publisher
            .call(AMQPClass::Exchange(declare))
            .await
            .context("declare the exchange")?;
        for subscriber in &mut subscribers {
            subscribe(subscriber, Some(&exchange))
                .await
                .context("subscribe")?;
        }
        Ok(Self {
            exchange,
            subscribers,
        })
    }

    /// Publishes `count` messages, and waits until every subscriber has them all.
    async fn deliver(&mut self, publisher: &mut Connection, body: &[u8], count: usize) -> Result<()> {
        let publish = basic::Publish {
            exchange: self.exchange.as_str().into(),
            ..basic::Publish::default()
        };
        (0..count).for_each(|_| publisher.publish_with(publish.clone(), TRANSIENT, body));
        let receive_all = self
            .subscribers
            .iter_mut()
            .map(|subscriber| receive(subscriber, count));
        tokio::select! {
            received = try_join_all(receive_all) => received.map(drop).context("a subscriber's connection"),
            // The publisher expects no answer, but writes only while it is awaited.
            answer = next(publisher) => bail!("the broker answered a publish with {:?}", answer?),
        }
    }
}

async fn receive(subscriber: &mut Connection, count: usize) -> Result<()> {
    for _ in 0..count {
        next(subscriber).await?;
    }
    Ok(())
}

/// Declares an exclusive queue, binds it to `exchange` if there is one, and consumes it with automatic acks. Returns
/// its name.
async fn subscribe(connection: &mut Connection, exchange: Option<&str>) -> Result<String> {
    let declare = queue::AMQPMethod::Declare(queue::Declare {
        exclusive: true,
        ..queue::Declare::default()
    });
    let declared = connection.call(AMQPClass::Queue(declare)).await?;
    let AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) = declared else {
        bail!("the broker answered a declare with {declared:?}");
    };
    if let Some(exchange) = exchange {
        let bind = queue::AMQPMethod::Bind(queue::Bind {
            queue: declared.queue.clone(),
            exchange: exchange.into(),
            ..queue::Bind::default()
        });
        connection.call(AMQPClass::Queue(bind)).await?;
    }
    consume(connection, declared.queue.as_str(), true).await?;
    Ok(declared.queue.to_string())
}

async fn consume_one_by_one(connection: &mut Connection, queue: &str) -> Result<()> {
    let qos = Basic::Qos(basic::Qos {
        prefetch_count: 1,
        global: false,
    });
    connection.call(AMQPClass::Basic(qos)).await?;
    consume(connection, queue, false).await
}

async fn consume(connection: &mut Connection, queue: &str, no_ack: bool) -> Result<()> {
    let consume = Basic::Consume(basic::Consume {
        queue: queue.into(),
        no_ack,
        ..basic::Consume::default()
    });
    connection.call(AMQPClass::Basic(consume)).await.map(drop)
}

async fn select_confirms(connection: &mut Connection) -> Result<()> {
    let select = confirm::AMQPMethod::Select(confirm::Select::default());
    connection.call(AMQPClass::Confirm(select)).await.map(drop)
}

/// Unlike [`Connection::close`], it reports a failure, because the close is part of a timed step.
async fn close(mut connection: Connection) -> Result<()> {
    let close = connection::AMQPMethod::Close(connection::Close {
        reply_code: 200,
        ..connection::Close::default()
    });
    connection.call(AMQPClass::Connection(close)).await.map(drop)
}

fn ack(delivery_tag: u64) -> AMQPClass {
    AMQPClass::Basic(Basic::Ack(basic::Ack {
        delivery_tag,
        multiple: false,
    }))
}

fn to(queue: &str) -> basic::Publish {
    basic::Publish {
        routing_key: queue.into(),
        mandatory: true,
        ..basic::Publish::default()
    }
}

/// The next confirm, delivery or answer to a commit or a get.
async fn next(connection: &mut Connection) -> Result<Received> {
    loop {
        match connection.take()? {
            Some(Received::Method(AMQPClass::Basic(Basic::Nack(_)))) => bail!("the broker refused a publish"),
            Some(Received::Method(AMQPClass::Basic(Basic::Return(_)))) => {
                bail!("a queue of the run was deleted")
            }
            Some(
                next @ (Received::Method(AMQPClass::Basic(_) | AMQPClass::Tx(_)) | Received::Delivery(_)),
            ) => return Ok(next),
            Some(_) => {}
            None => connection.exchange().await?,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Latency::heading(f)?;
        let name = match self.pattern {
            Pattern::RequestReply => "  until replied",
            Pattern::Confirm | Pattern::Neighbour => "  until confirmed",
            Pattern::PrefetchOne => "  until delivered",
            Pattern::ChannelsCommit | Pattern::ChannelsGet => "  until all are answered",
            Pattern::ConnectPublish | Pattern::ConnectSubscribe => "  until closed",
            Pattern::FanOut | Pattern::FanOutBurst => "  until all are delivered",
        };
        self.latency.row(f, name)?;
        if let Some(rate) = self.deliveries_per_second {
            writeln!(f)?;
            row(f, "delivered", format!("{} /s", grouped(rate as u64)))?;
        }
        Ok(())
    }
}
