//! Publishes the copy that replaces a message at RabbitMQ's delivery limit.

use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Basic};
use amq_protocol::protocol::{AMQPClass, confirm, queue};
use anyhow::{Result, bail};
use quorate_amqp_client::Connection;
use quorate_amqp_client::v1::types::messaging::DeliveryState;
use quorate_amqp_client::v1::{self, Event};
use tokio::time::timeout;

use super::selection::Queue;
use super::source::Source;
use super::taken::{Form, Taken};

/// Long enough for a large message on a slow link, and shorter than the heartbeat timeout of the connection that holds it.
const COPY_WITHIN: Duration = Duration::from_secs(80);

/// Publishes a copy to the queue `to`, and returns false if that queue is full.
///
/// The copy goes through the default exchange, because any other route could reach other queues. It needs a connection of its own
/// for a confirm: the commit of a transaction succeeds although a full quorum queue has refused the message.
pub(super) async fn publish(source: &Source, queue: &Queue, to: &str, original: &Taken) -> Result<bool> {
    let mut connection = source.open(&queue.vhost).await?;
    if to != queue.name {
        let declare = queue::Declare {
            queue: to.into(),
            durable: true,
            ..queue::Declare::default()
        };
        connection
            .call(AMQPClass::Queue(queue::AMQPMethod::Declare(declare)))
            .await?;
    }
    let select = confirm::AMQPMethod::Select(confirm::Select::default());
    connection.call(AMQPClass::Confirm(select)).await?;
    // An empty publish that reaches no queue tests for an alarm. A copy that an alarm blocks would arrive later, unconfirmed.
    connection.publish(basic::Publish::default(), &[]);
    confirmed(&mut connection).await?;
    let is_stored = match &original.form {
        Form::Basic(delivery) => {
            let publish = basic::Publish {
                routing_key: to.into(),
                mandatory: true,
                ..basic::Publish::default()
            };
            let properties = delivery.properties_for(&source.amqp_login.user);
            connection.publish_with(publish, &properties, &delivery.body);
            confirmed(&mut connection).await?
        }
        Form::Amqp1(delivery) => {
            let sections = delivery.sections_for(&source.amqp_login.user);
            timeout(
                COPY_WITHIN,
                send(source.open_amqp1(&queue.vhost).await?, to, &sections),
            )
            .await??
        }
    };
    connection.close().await;
    Ok(is_stored)
}

/// False for a nack.
async fn confirmed(connection: &mut Connection) -> Result<bool> {
    match timeout(COPY_WITHIN, connection.reply()).await?? {
        AMQPClass::Basic(Basic::Ack(_)) => Ok(true),
        AMQPClass::Basic(Basic::Nack(_)) => Ok(false),
        _ => bail!("the publish was blocked or returned"),
    }
}

/// Sends a message of AMQP 1.0. False for a rejection.
async fn send(mut connection: v1::Connection, to: &str, sections: &[u8]) -> Result<bool> {
    let link = connection.attach_sender(&v1::queue_address(to)).await?;
    connection.send_encoded(link, sections, &[]);
    let is_stored = loop {
        match connection.next_event().await? {
            Event::Flow { .. } => {}
            Event::Outcome {
                state: Some(DeliveryState::Accepted(_)),
                ..
            } => break true,
            Event::Outcome {
                state: Some(DeliveryState::Rejected(_)),
                ..
            } => break false,
            _ => bail!("the publish was refused or returned"),
        }
    };
    connection.close().await;
    Ok(is_stored)
}
