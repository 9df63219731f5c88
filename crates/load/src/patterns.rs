//! `quorate bench --pattern`: the latency of one step of an application, with one step in flight.

use std::convert::Infallible;
use std::fmt;
use std::time::{Duration, Instant};

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, confirm, queue};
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

#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Pattern {
    /// A request on the queue, and its reply on an exclusive queue
    RequestReply,
    /// A confirm, while another connection to the same node publishes 16 KiB bodies to another queue at full speed
    Neighbour,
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
            Self::RequestReply => 1,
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
        };
        let other = async {
            let (url, ended) = match &reply_queue {
                Some(reply_queue) => {
                    let url = &self.urls[1 % self.urls.len()];
                    (url, self.serve(url, reply_queue).await)
                }
                None => (&self.urls[0], self.publish_in_bulk().await),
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
            let began = Instant::now();
            client.publish(to(&self.queues[0]), &self.body);
            let answer = tokio::time::timeout(REPLY_WITHIN, next(client)).await;
            answer.context("the broker does not answer")??;
            if began - start >= self.warm_up {
                latencies.saturating_record(began.elapsed().as_micros().try_into()?);
            }
        }
        Ok(Latency::of(&latencies))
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

/// The next confirm or delivery.
async fn next(connection: &mut Connection) -> Result<Received> {
    loop {
        match connection.take()? {
            Some(Received::Method(AMQPClass::Basic(Basic::Nack(_)))) => bail!("the broker refused a publish"),
            Some(Received::Method(AMQPClass::Basic(Basic::Return(_)))) => {
                bail!("a queue of the run was deleted")
            }
            Some(next @ (Received::Method(AMQPClass::Basic(_)) | Received::Delivery(_))) => return Ok(next),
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
        };
        self.latency.row(f, name)
    }
}
