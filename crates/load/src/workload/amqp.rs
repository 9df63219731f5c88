//! Publishers and consumers over AMQP, each with its own connection. One that loses it goes on with the next URL.
//!
//! AMQP does not confirm an ack, so the first ack of a message counts as done when it is sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, confirm, queue};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use anyhow::{Result, anyhow, bail};
use quorate_amqp_client::{Connection, REPLY_WITHIN, Received, Url};
use tokio::sync::watch;

use super::{AmqpVersion, Sent, Shared, Source, Stop, amqp1, stopped};
use crate::ledger::AckOutcome;

const RECONNECT_AFTER: Duration = Duration::from_millis(20);
/// A publisher gives up once it has failed to connect so many times in a row.
const CONNECTS_MAX: usize = 1_000;

/// How long a node may take to accept a connection before the next is tried too.
const NEXT_NODE_AFTER: Duration = Duration::from_millis(500);

pub(super) async fn declare(urls: &[Url], queue: &str, queue_type: &str) -> Result<()> {
    let declare = durable_queue(queue, queue_type)?;
    // A queue that exists keeps its arguments.
    if ready(urls, queue).await.is_err() {
        call(urls, declare).await?;
    }
    Ok(())
}

/// The method that declares a queue of a run.
pub(crate) fn durable_queue(queue: &str, queue_type: &str) -> Result<queue::AMQPMethod> {
    let mut arguments = FieldTable::default();
    arguments.insert("x-queue-type".into(), AMQPValue::LongString(queue_type.into()));
    Ok(queue::AMQPMethod::Declare(queue::Declare {
        queue: name(queue)?,
        durable: true,
        arguments,
        ..queue::Declare::default()
    }))
}

pub(super) async fn ready(urls: &[Url], queue: &str) -> Result<u64> {
    let declare = queue::Declare {
        queue: name(queue)?,
        passive: true,
        ..queue::Declare::default()
    };
    match call(urls, queue::AMQPMethod::Declare(declare)).await? {
        AMQPClass::Queue(queue::AMQPMethod::DeclareOk(declared)) => Ok(declared.message_count.into()),
        other => bail!("the broker answered a declare with {other:?}"),
    }
}

pub(super) async fn delete(urls: &[Url], queue: &str) -> Result<()> {
    let delete = queue::Delete {
        queue: name(queue)?,
        ..queue::Delete::default()
    };
    call(urls, queue::AMQPMethod::Delete(delete)).await.map(drop)
}

fn name(queue: &str) -> Result<ShortString> {
    ShortString::try_new(queue).map_err(|_| anyhow!("an AMQP queue name has at most 255 bytes"))
}

/// Calls a method on the first node that accepts a connection.
async fn call(urls: &[Url], method: queue::AMQPMethod) -> Result<AMQPClass> {
    let attempts = (0..).zip(urls).map(|(earlier, url)| {
        Box::pin(async move {
            tokio::time::sleep(NEXT_NODE_AFTER * earlier).await;
            Connection::open(url).await
        })
    });
    let (mut connection, _) = futures_util::future::select_ok(attempts).await?;
    let reply = connection.call(AMQPClass::Queue(method)).await?;
    connection.close().await;
    Ok(reply)
}

pub(super) async fn publish(urls: Vec<Url>, version: AmqpVersion, mut source: Source) {
    let mut failures = 0;
    for url in urls.iter().cycle().skip(source.index) {
        let mut unconfirmed = BTreeMap::new();
        let published = match version {
            AmqpVersion::V091 => publish_to(url, &mut source, &mut unconfirmed).await,
            AmqpVersion::V1 => amqp1::publish_to(url, &mut source, &mut unconfirmed).await,
        };
        let Err(error) = published else {
            return;
        };
        source.shared.failed("publish", &error);
        failures = if unconfirmed.is_empty() { failures + 1 } else { 0 };
        for sent in unconfirmed.into_values() {
            source.shared.on_not_confirmed(&sent, true, &error);
        }
        if source.is_stopped() || failures == CONNECTS_MAX {
            return;
        }
        tokio::time::sleep(RECONNECT_AFTER).await;
    }
}

async fn publish_to(url: &Url, source: &mut Source, unconfirmed: &mut BTreeMap<u64, Sent>) -> Result<()> {
    let shared = Arc::clone(&source.shared);
    let mut connection = Connection::open(url).await?;
    let select = confirm::AMQPMethod::Select(confirm::Select::default());
    connection.call(AMQPClass::Confirm(select)).await?;
    let publish = basic::Publish {
        routing_key: name(&shared.queue)?,
        ..basic::Publish::default()
    };
    let (mut last_tag, mut has_more) = (0, true);
    while has_more || !unconfirmed.is_empty() {
        tokio::select! {
            biased;
            next = source.next(), if has_more => match next {
                Some((sent, body)) => {
                    connection.publish(publish.clone(), &body);
                    last_tag += 1;
                    unconfirmed.insert(last_tag, sent);
                }
                None => has_more = false,
            },
            exchanged = connection.exchange() => exchanged?,
            () = tokio::time::sleep(REPLY_WITHIN), if !unconfirmed.is_empty() => bail!("the broker does not confirm"),
        }
        while let Some(Received::Method(method)) = connection.take()? {
            let (tag, multiple, is_ack) = match method {
                AMQPClass::Basic(Basic::Ack(ack)) => (ack.delivery_tag, ack.multiple, true),
                AMQPClass::Basic(Basic::Nack(nack)) => (nack.delivery_tag, nack.multiple, false),
                _ => continue,
            };
            let tags = if multiple { 0 } else { tag }..=tag;
            while let Some((&tag, _)) = unconfirmed.range(tags.clone()).next()
                && let Some(sent) = unconfirmed.remove(&tag)
            {
                if is_ack {
                    shared.on_confirmed(&sent, "");
                } else {
                    shared.on_not_confirmed(&sent, true, &"the broker sent a nack");
                }
            }
        }
    }
    connection.close().await;
    Ok(())
}

pub(super) async fn consume(
    urls: Vec<Url>,
    version: AmqpVersion,
    shared: Arc<Shared>,
    index: usize,
    mut stop: watch::Receiver<Stop>,
) {
    for url in urls.iter().cycle().skip(index) {
        let consumed = match version {
            AmqpVersion::V091 => consume_from(url, &shared, &mut stop).await,
            AmqpVersion::V1 => amqp1::consume_from(url, &shared, &mut stop).await,
        };
        let Err(error) = consumed else {
            return;
        };
        shared.failed("consume", &error);
        if *stop.borrow() == Stop::All {
            return;
        }
        tokio::time::sleep(RECONNECT_AFTER).await;
    }
}

async fn consume_from(url: &Url, shared: &Shared, stop: &mut watch::Receiver<Stop>) -> Result<()> {
    let mut connection = Connection::open(url).await?;
    let qos = basic::Qos {
        prefetch_count: shared.shape.prefetch.try_into()?,
        global: false,
    };
    connection.call(AMQPClass::Basic(Basic::Qos(qos))).await?;
    connection.send(AMQPClass::Basic(Basic::Consume(basic::Consume {
        queue: name(&shared.queue)?,
        ..basic::Consume::default()
    })));
    let mut stopped = std::pin::pin!(stopped(stop));
    loop {
        tokio::select! {
            exchanged = connection.exchange() => exchanged?,
            () = &mut stopped => break,
        }
        while let Some(received) = connection.take()? {
            let Received::Delivery(delivery) = received else {
                continue;
            };
            connection.send(AMQPClass::Basic(Basic::Ack(basic::Ack {
                delivery_tag: delivery.delivery_tag,
                multiple: false,
            })));
            count_delivery(shared, &delivery.body);
        }
    }
    connection.close().await;
    Ok(())
}

/// Counts a delivery and its ack.
pub(super) fn count_delivery(shared: &Shared, body: &[u8]) {
    let (stamp, before) = shared.on_delivered(body, "").unzip();
    if before.is_none_or(|before| before == 0) {
        shared.on_acked(stamp, AckOutcome::Done);
    }
}
