//! `quorate bench --stream`: fills a stream over AMQP, and reads it from its first message with one reader and with ten.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Instant;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, confirm};
use amq_protocol::types::{AMQPValue, FieldTable};
use anyhow::{Context as _, Result, bail, ensure};
use quorate_amqp_client::{Connection, REPLY_WITHIN, Received, STREAM_OFFSET, Url};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::progress::grouped;

/// The unconfirmed messages of the publisher, and the prefetch of a reader.
const WINDOW: u16 = 1_000;
/// A reader acks this many deliveries at once.
const ACK_EVERY: u64 = 100;

/// Messages per second.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    messages: u64,
    publish_rate: u64,
    one_reader_rate: u64,
    /// Of one reader with a stored offset. A broker without those ignores its name.
    named_reader_rate: u64,
    /// Of all ten together.
    ten_readers_rate: u64,
}

/// The stream exists and is empty. The publisher and a single reader use the first URL, and ten readers are spread over all.
pub(crate) async fn measure(urls: &[Url], stream: &str, messages: u64, body: &[u8]) -> Result<Report> {
    let rate = |count: u64, began: Instant| (count as f64 / began.elapsed().as_secs_f64()) as u64;
    let read_with = async |readers: usize, name: Option<&'static str>| {
        let (mut connections, mut reads) = (Vec::new(), JoinSet::new());
        for url in urls.iter().cycle().take(readers) {
            connections.push(Connection::open(url).await?);
        }
        let began = Instant::now();
        for connection in connections {
            reads.spawn(read(connection, stream.to_owned(), messages, name));
        }
        while let Some(read) = reads.join_next().await {
            read?.context("read the stream")?;
        }
        anyhow::Ok(rate(readers as u64 * messages, began))
    };
    let (publisher, began) = (Connection::open(&urls[0]).await?, Instant::now());
    let filled = fill(publisher, stream, messages, body).await;
    filled.context("fill the stream")?;
    Ok(Report {
        messages,
        publish_rate: rate(messages, began),
        one_reader_rate: read_with(1, None).await?,
        named_reader_rate: read_with(1, Some("bench")).await?,
        ten_readers_rate: read_with(10, None).await?,
    })
}

async fn fill(mut connection: Connection, stream: &str, messages: u64, body: &[u8]) -> Result<()> {
    let select = confirm::AMQPMethod::Select(confirm::Select::default());
    connection.call(AMQPClass::Confirm(select)).await?;
    let publish = basic::Publish {
        routing_key: stream.into(),
        ..basic::Publish::default()
    };
    let (mut sent, mut unconfirmed) = (0, BTreeSet::new());
    while sent < messages || !unconfirmed.is_empty() {
        while sent < messages && unconfirmed.len() < WINDOW.into() {
            connection.publish(publish.clone(), body);
            sent += 1;
            unconfirmed.insert(sent);
        }
        exchange(&mut connection).await?;
        while let Some(received) = connection.take()? {
            let Received::Method(AMQPClass::Basic(Basic::Ack(ack))) = received else {
                bail!("the broker answered a publish with {received:?}");
            };
            if ack.multiple {
                unconfirmed = unconfirmed.split_off(&ack.delivery_tag);
            }
            unconfirmed.remove(&ack.delivery_tag);
        }
    }
    connection.close().await;
    Ok(())
}

/// Fails unless the offsets rise.
async fn read(mut connection: Connection, stream: String, messages: u64, name: Option<&str>) -> Result<()> {
    let mut arguments = FieldTable::default();
    arguments.insert(STREAM_OFFSET.into(), AMQPValue::LongString("first".into()));
    if let Some(name) = name {
        arguments.insert("x-stream-reader".into(), AMQPValue::LongString(name.into()));
    }
    connection.send(AMQPClass::Basic(Basic::Qos(basic::Qos {
        prefetch_count: WINDOW,
        global: false,
    })));
    connection.send(AMQPClass::Basic(Basic::Consume(basic::Consume {
        queue: stream.as_str().into(),
        arguments,
        ..basic::Consume::default()
    })));
    let (mut count, mut last) = (0, None);
    while count < messages {
        exchange(&mut connection).await?;
        while let Some(received) = connection.take()? {
            let Received::Delivery(delivery) = received else {
                continue;
            };
            let offset = delivery.stream_offset();
            ensure!(offset > last, "the offset {offset:?} came after {last:?}");
            (count, last) = (count + 1, offset);
            if count % ACK_EVERY == 0 {
                connection.send(AMQPClass::Basic(Basic::Ack(basic::Ack {
                    delivery_tag: delivery.delivery_tag,
                    multiple: true,
                })));
            }
        }
    }
    connection.close().await;
    Ok(())
}

async fn exchange(connection: &mut Connection) -> Result<()> {
    let exchanged = tokio::time::timeout(REPLY_WITHIN, connection.exchange()).await;
    exchanged.context("the broker does not answer")?
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "a stream of {} messages", grouped(self.messages))?;
        let rates = [
            ("publish", self.publish_rate),
            ("one reader", self.one_reader_rate),
            ("named reader", self.named_reader_rate),
            ("ten readers", self.ten_readers_rate),
        ];
        (rates.iter()).try_for_each(|(what, rate)| writeln!(f, "{what:<12}{:>12} msg/s", grouped(*rate)))
    }
}
