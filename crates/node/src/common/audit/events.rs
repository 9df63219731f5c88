//! The message events of an entry, under the names that the API's trace uses.

use quorate_core::effect::DeadReason;
use quorate_core::event::{Change, Event, LeasedBy, Returned};
use quorate_core::ids::{ShardId, Timestamp};
use quorate_core::outcome::RemovalReason;

use super::json::{Object, list, object, text, unless_empty};

pub(super) fn event(event: &Event, shard: ShardId) -> Object {
    let (change, details) = change(&event.change);
    let (message, queue) = (text(event.message), text(&event.queue_name));
    let client_id = event
        .message
        .is_moved()
        .then(|| text(event.message.in_shard(shard)));
    object! { message: message, client_id: client_id, queue: queue, queue_id: event.queue.0, change: change }
        .and(details)
}

fn change(change: &Change) -> (&'static str, Object) {
    let until = |at: Option<Timestamp>| object! { until_ms: at.map(|at| at.0) };
    match change {
        Change::Published {
            exchange,
            delayed_until,
            dedup_id,
        } => {
            let details = object! {
                exchange: exchange.as_ref().map(text),
                until_ms: delayed_until.map(|at| at.0),
                dedup_id: unless_empty(text(dedup_id)),
            };
            ("published", details)
        }
        Change::Arrived { from, removal } => ("arrived", object! { from: text(from), exit: name(*removal) }),
        Change::Duplicate { refused } => ("duplicate", object! { refused: text(refused) }),
        Change::Unroutable { .. } => ("unroutable", object! {}),
        Change::Due => ("due", object! {}),
        Change::Replaced { successor } => ("replaced", object! { successor: text(successor) }),
        Change::Cancel { .. } => ("cancel", object! {}),
        Change::Leased {
            grant,
            attempt,
            holder,
            until,
            waited: _,
        } => {
            let lease = object! { fence: *grant, attempt: *attempt, until_ms: until.0 };
            ("leased", lease.and(held_by(*holder)))
        }
        Change::Extended { until: at } => ("extended", until(Some(*at))),
        Change::Returned {
            reason,
            until: at,
            error,
        } => {
            let change = match reason {
                Returned::Nacked => "nacked",
                Returned::LeaseExpired => "lease-expired",
                Returned::Released => "released",
                Returned::SessionEnded if error.is_empty() => "session-ended",
                Returned::SessionEnded => "connection-broke",
            };
            (change, until(*at))
        }
        Change::Rescheduled { until: at } => ("rescheduled", until(*at)),
        Change::Died { reason, .. } => ("died", object! { reason: reason.name() }),
        Change::Redriven => ("redriven", object! {}),
        Change::RedriveUndone => ("redrive-undone", object! {}),
        Change::Left {
            removal, reason, to, ..
        } => {
            let reason = reason.filter(|_| *removal == RemovalReason::DeadLettered);
            let has_targets = matches!(removal, RemovalReason::DeadLettered | RemovalReason::Moved);
            let to = unless_empty(list(to.iter().filter(|_| has_targets).map(text)));
            (
                name(*removal),
                object! { reason: reason.map(DeadReason::name), to: to },
            )
        }
    }
}

fn held_by(holder: LeasedBy) -> Object {
    match holder {
        LeasedBy::Puller(client) => object! { client: client.map(|client| text(client.0)) },
        LeasedBy::Consumer {
            session,
            consumer,
            node,
        } => object! { session: text(session.0), consumer: consumer.0, node: text(node.0) },
    }
}

fn name(removal: RemovalReason) -> &'static str {
    quorate_core::outcome::MessageState::Gone(removal).as_str()
}
