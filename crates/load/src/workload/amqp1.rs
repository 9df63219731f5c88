//! One connection of a publisher or a consumer over AMQP 1.0. [`super::amqp`] reconnects it.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use quorate_amqp_client::v1::types::messaging::DeliveryState;
use quorate_amqp_client::v1::{Connection, Event, Message, queue_address};
use quorate_amqp_client::{REPLY_WITHIN, Url};
use tokio::sync::watch;

use super::amqp::count_delivery;
use super::{Sent, Shared, Source, Stop, stopped};

/// `unconfirmed` is keyed by delivery id.
pub(super) async fn publish_to(
    url: &Url,
    source: &mut Source,
    unconfirmed: &mut BTreeMap<u64, Sent>,
) -> Result<()> {
    let shared = Arc::clone(&source.shared);
    let mut connection = Connection::open(url).await?;
    let link = connection.attach_sender(&queue_address(&shared.queue)).await?;
    let mut has_more = true;
    while has_more || !unconfirmed.is_empty() {
        tokio::select! {
            biased;
            next = source.next(), if has_more => match next {
                Some((sent, body)) => {
                    let id = connection.send(link, &Message::new(&body));
                    unconfirmed.insert(id.into(), sent);
                }
                None => has_more = false,
            },
            exchanged = connection.exchange() => exchanged?,
            () = tokio::time::sleep(REPLY_WITHIN), if !unconfirmed.is_empty() => bail!("the broker does not confirm"),
        }
        while let Some(event) = take(&mut connection)? {
            let Event::Outcome { ids, state } = event else {
                continue;
            };
            // Delivery ids wrap.
            let (first, last) = ids.into_inner();
            let ids = (0..=last.wrapping_sub(first)).map(|offset| first.wrapping_add(offset));
            for sent in ids.filter_map(|id| unconfirmed.remove(&id.into())) {
                match &state {
                    Some(DeliveryState::Accepted(_)) => shared.on_confirmed(&sent, ""),
                    other => shared.on_not_confirmed(&sent, true, &format_args!("the outcome is {other:?}")),
                }
            }
        }
    }
    connection.close().await;
    Ok(())
}

/// Each delivery gets its own disposition, as it gets its own ack over 0-9-1. The credit is renewed only when all deliveries that were read
/// are settled, so it limits the unacked messages as a prefetch does.
pub(super) async fn consume_from(url: &Url, shared: &Shared, stop: &mut watch::Receiver<Stop>) -> Result<()> {
    let mut connection = Connection::open(url).await?;
    let link = connection.attach_receiver(&queue_address(&shared.queue)).await?;
    let mut stopped = std::pin::pin!(stopped(stop));
    loop {
        while let Some(event) = take(&mut connection)? {
            if let Event::Delivery(delivery) = event {
                connection.accept(delivery.id..=delivery.id);
                // A message without a data section is from another program.
                count_delivery(shared, &delivery.body().unwrap_or_default());
            }
        }
        if connection.credit(link) < shared.shape.prefetch {
            connection.flow(link, shared.shape.prefetch, false);
        }
        tokio::select! {
            exchanged = connection.exchange() => exchanged?,
            () = &mut stopped => break,
        }
    }
    connection.close().await;
    Ok(())
}

/// The next event that has been read. The end of the link or of the connection is an error.
fn take(connection: &mut Connection) -> Result<Option<Event>> {
    match connection.take()? {
        Some(Event::Detached { error, .. } | Event::Closed(error)) => bail!(error.unwrap_or_default()),
        event => Ok(event),
    }
}
