//! `quorate bench --pattern`: the latency of one step of an application, with one step in flight.

use std::convert::Infallible;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, channel, confirm, queue, tx};
use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use quorate_amqp_client::{Connection, Delivery, REPLY_WITHIN, Received, Url};
use serde::Serialize;

use crate::report::Latency;
use crate::workload::latencies;

/// The size of the neighbour's bodies.
const BULK_BODY_BYTES: usize = 16 << 10;
/// The neighbour's unconfirmed publishes, which are more than a broker buffers.
const BULK_WINDOW: u64 = 1_024;
/// The neighbour purges its queue after this many publishes, so that a long run fills no disk.
const BULK_PURGE_EVERY: u64 = 32_768;
/// The channels that take a step together.
const CHANNELS: Range<u16> = 2..52;
const COMMIT: AMQPClass = AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {}));

#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Pattern {
    /// A request on the queue, and its reply on an exclusive queue
    RequestReply,
    /// A confirm, while another connection to the same node publishes 16 KiB bodies to another queue at full speed
    Neighbour,
    /// A publish and a commit on each of 50 channels of one connection
    ChannelsCommit,
    /// A `basic.get` on each of 50 channels of one connection
    ChannelsGet,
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
}

impl Pattern {
    /// How many queues it needs.
    pub(crate) fn queues(self) -> usize {
        match self {
            Self::RequestReply | Self::ChannelsCommit | Self::ChannelsGet => 1,
            Self::Neighbour => 2,
        }
    }
}

impl Run<'_> {
    /// The timed client uses the first URL, and the server of its requests the second, if there is one.
    pub(crate) async fn measure(&self) -> Result<Report> {
        let mut client = Connection::open(&self.urls[0]).await?;
        let reply_queue = match self.pattern {
            Pattern::RequestReply => Some(subscribe(&mut client).await?),
            Pattern::Neighbour => select_confirms(&mut client).await.map(|()| None)?,
            Pattern::ChannelsCommit | Pattern::ChannelsGet => {
                self.open_channels(&mut client).await.map(|()| None)?
            }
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
        let latency = tokio::select! {
            latency = self.time_steps(&mut client) => {
                latency.with_context(|| format!("the timed connection, to {}", self.urls[0].address()))?
            }
            Err(error) = other => return Err(error),
        };
        client.close().await;
        let pattern = self.pattern;
        Ok(Report { pattern, latency })
    }

    async fn time_steps(&self, client: &mut Connection) -> Result<Latency> {
        let (mut latencies, start) = (latencies(), Instant::now());
        while latencies.is_empty() || start.elapsed() < self.warm_up.saturating_add(self.duration) {
            let began = tokio::time::timeout(REPLY_WITHIN, self.step(client)).await;
            let began = began.context("the broker does not answer")??;
            if began - start >= self.warm_up {
                latencies.saturating_record(began.elapsed().as_micros().try_into()?);
            }
        }
        Ok(Latency::of(&latencies))
    }

    /// Returns when its timed part began.
    async fn step(&self, client: &mut Connection) -> Result<Instant> {
        let (queue, mut began) = (self.queues[0].as_str(), Instant::now());
        let answers = match self.pattern {
            Pattern::RequestReply | Pattern::Neighbour => {
                client.publish(to(queue), &self.body);
                1
            }
            Pattern::ChannelsCommit => {
                for number in CHANNELS {
                    client.on_channel(number).publish(to(queue), &self.body);
                    client.send(COMMIT);
                }
                CHANNELS.len()
            }
            Pattern::ChannelsGet => {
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
        };
        for _ in 0..answers {
            next(client).await?;
        }
        Ok(began)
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
                server.send(AMQPClass::Basic(Basic::Ack(basic::Ack {
                    delivery_tag,
                    multiple: false,
                })));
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

/// Declares an exclusive queue and consumes it with automatic acks. Returns its name.
async fn subscribe(connection: &mut Connection) -> Result<String> {
    let declare = queue::AMQPMethod::Declare(queue::Declare {
        exclusive: true,
        ..queue::Declare::default()
    });
    let declared = connection.call(AMQPClass::Queue(declare)).await?;
    let AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) = declared else {
        bail!("the broker answered a declare with {declared:?}");
    };
    consume(connection, declared.queue.as_str(), true).await?;
    Ok(declared.queue.to_string())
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
            Pattern::Neighbour => "  until confirmed",
            Pattern::ChannelsCommit | Pattern::ChannelsGet => "  until all are answered",
        };
        self.latency.row(f, name)
    }
}
