//! Names the changes that a migration makes to the order and the timing of messages. It only reads.

use serde_json::Value;

use super::delays::advice;
use super::report::Report;
use super::selection::{Queue, Selection};
use crate::exit::Failure;

/// They hold for any queue, so only a dry run has them.
const GENERAL: [&str; 2] = [
    "a message that is published here overtakes those still on RabbitMQ; \
     if order matters, stop a publisher until its queues there are empty",
    "RabbitMQ does not tell a message's age, so the expiration of a moved message starts again; \
     here a message expires anywhere in its queue, not only at the head",
];

/// How to copy a stream that has more messages on RabbitMQ than its retention keeps here.
pub(super) const RAISE_RETENTION: &str = "run this command with --no-messages, raise the stream's max-bytes and max-age here, \
     in its policy if that has them, and then run it with --no-definitions";

pub(super) async fn note_all(
    selection: &Selection<'_>,
    queues: &[Queue],
    report: &mut Report,
) -> Result<(), Failure> {
    for exchange in selection.exchanges().await? {
        if let Some(change) = of_exchange(&exchange) {
            report.note(format!("{} {change}", exchange_label(&exchange)));
        }
    }
    for queue in queues.iter().filter(|queue| queue.why_immovable().is_none()) {
        for change in [
            of_ttl(queue, report.is_dry_run()),
            of_consumers(queue),
            of_retention(queue).filter(|_| report.is_dry_run()),
        ]
        .into_iter()
        .flatten()
        {
            report.note(format!("{} {change}", queue.label()));
        }
    }
    if report.is_dry_run() && !queues.is_empty() {
        for change in GENERAL {
            report.note(change.to_owned());
        }
    }
    Ok(())
}

/// How a sentence names an exchange of RabbitMQ's listing.
pub(super) fn exchange_label(exchange: &Value) -> String {
    let [name, vhost] = ["name", "vhost"].map(|field| exchange[field].as_str().unwrap_or_default());
    format!("exchange '{name}' in vhost '{vhost}'")
}

fn of_exchange(exchange: &Value) -> Option<&'static str> {
    match exchange["type"].as_str()? {
        "x-consistent-hash" | "x-modulus-hash" => Some(
            "is a hash exchange, and chooses other queues for its keys here, so a key's new messages can overtake its moved ones; \
             to keep their order, stop its publishers, and start them here once its queues are empty on both brokers",
        ),
        "x-delayed-message" => {
            Some("does not hand out the messages that wait in it; --follow moves each when it is due")
        }
        _ => None,
    }
}

/// A run names a message's own expiration when it meets one.
fn of_ttl(queue: &Queue, is_dry_run: bool) -> Option<String> {
    let may_delay = queue.has_dead_letter_exchange() && !queue.restarts_ttl;
    let subject = match (may_delay, queue.has_ttl()) {
        (true, true) => "has a TTL and a dead-letter exchange: its messages",
        (true, false) if is_dry_run => "has a dead-letter exchange: its messages with an expiration",
        (false, true) => return Some("has a TTL, which starts again for each moved message".to_owned()),
        _ => return None,
    };
    Some(format!(
        "{subject} start their TTL again here if it has consumers on either broker; otherwise {}",
        advice(queue)
    ))
}

fn of_consumers(queue: &Queue) -> Option<String> {
    let change = "has a single active consumer on each broker; to keep its order, stop its consumers on RabbitMQ before you start them here";
    queue.has_single_active_consumer().then(|| change.to_owned())
}

fn of_retention(queue: &Queue) -> Option<String> {
    queue.has_retention().then(|| {
        format!(
            "has a retention, which removes single messages here and only whole segments on RabbitMQ, so the copy may keep fewer; \
             to keep all, {RAISE_RETENTION}"
        )
    })
}
