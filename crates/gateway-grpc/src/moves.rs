//! RPCs for moves of queues and exchanges to another placement.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use quorate_node::broker::{MoveMember, MoveOptions, PAUSE_MAX_DEFAULT, RunningMove};
use quorate_node::types::{Destination, EndedMove, Millis, PlacementName, Selection, VhostName};
use quorate_node::{Broker, BrokerError};
use quorate_proto::v1;

use crate::convert;
use crate::error::invalid;

type Answer<T> = Result<T, BrokerError>;

/// Most names in a request, which the root stores, and most members or changes in a response. Either stays below 1 MiB.
const LISTED_MAX: usize = 1_000;
/// Most names in the description of a selection, which is part of a line.
const DESCRIBED_MAX: usize = 3;

pub(crate) async fn move_queues(
    broker: Broker,
    request: v1::MoveQueuesRequest,
) -> Answer<v1::MoveQueuesResponse> {
    let vhost = convert::optional(&request.vhost, |name| {
        convert::named("vhost", name, VhostName::new)
    })?;
    let (vhost, pause_max) = (
        vhost.unwrap_or_default(),
        request.max_pause_ms.map_or(PAUSE_MAX_DEFAULT, Millis),
    );
    let options = MoveOptions {
        selection: selection(&vhost, &request)?,
        vhost,
        to: convert::named("to", &request.to, PlacementName::new)?,
        pause_max,
        is_dry_run: request.dry_run,
        is_forced: request.force,
    };
    let view = broker.move_queues(options).await?;
    let (mut members, mut changes) = (view.members, view.changes);
    let sum = |of: fn(&MoveMember) -> u64| members.iter().map(of).sum::<u64>();
    let (messages, bytes) = (sum(|it| it.messages), sum(|it| it.bytes));
    let queues = sum(|it| matches!(it.name, Destination::Queue(_)).into());
    let exchanges = members.len() as u64 - queues;
    members.sort_by_key(|it| Reverse(it.messages));
    members.truncate(LISTED_MAX);
    members.sort_by(|one, other| one.name.cmp(&other.name));
    if changes.len() > LISTED_MAX {
        let more = changes.split_off(LISTED_MAX - 1).len();
        changes.push(format!("{more} more changes are not listed."));
    }
    Ok(v1::MoveQueuesResponse {
        move_id: view.id.unwrap_or_default(),
        members: members.iter().map(member).collect(),
        queues,
        exchanges,
        messages,
        bytes,
        estimated_pause_ms: view.estimated_pause.0,
        max_pause_ms: pause_max.0,
        changes,
    })
}

pub(crate) async fn cancel_move(broker: Broker, _: v1::CancelMoveRequest) -> Answer<v1::CancelMoveResponse> {
    let ended = broker.cancel_move().await?.map(ended);
    Ok(v1::CancelMoveResponse { ended })
}

pub(crate) async fn get_move_status(
    broker: Broker,
    _: v1::GetMoveStatusRequest,
) -> Answer<v1::GetMoveStatusResponse> {
    let status = broker.move_status().await?;
    Ok(v1::GetMoveStatusResponse {
        running: status.running.as_ref().map(running),
        last: status.last.map(ended),
    })
}

/// The names are sorted, so that the same names in another order find the running move.
fn selection(vhost: &VhostName, request: &v1::MoveQueuesRequest) -> Answer<Selection> {
    match (request.all, request.queues.len() + request.exchanges.len()) {
        (true, 0) => Ok(Selection::All),
        (false, 1..=LISTED_MAX) => {
            let queues = request
                .queues
                .iter()
                .map(|it| convert::queue_name(vhost, it).map(Destination::Queue));
            let exchanges = request
                .exchanges
                .iter()
                .map(|it| convert::exchange_name(vhost, it).map(Destination::Exchange));
            let names = queues.chain(exchanges).collect::<Answer<BTreeSet<_>>>()?;
            Ok(Selection::Named(Vec::from_iter(names)))
        }
        _ => Err(invalid(
            "queues",
            format!("either name 1 to {LISTED_MAX} queues and exchanges, or move all"),
        )),
    }
}

fn member(member: &MoveMember) -> v1::MoveMember {
    v1::MoveMember {
        kind: member.name.kind().to_owned(),
        name: member.name.name().to_owned(),
        from: member
            .from
            .as_ref()
            .map_or("root", PlacementName::as_str)
            .to_owned(),
        messages: member.messages,
        bytes: member.bytes,
        leased: member.leased,
    }
}

pub(crate) fn running(running: &RunningMove) -> v1::RunningMove {
    v1::RunningMove {
        id: running.id,
        vhost: running.request.vhost.to_string(),
        selection: described(&running.request.selection),
        to: running.request.to.to_string(),
        paused_ms: running.paused.0,
        messages: running.request.messages,
        copied: running.copied,
        copies: running.copies,
    }
}

fn ended(ended: EndedMove) -> v1::EndedMove {
    v1::EndedMove {
        id: ended.id,
        vhost: ended.request.vhost.to_string(),
        selection: described(&ended.request.selection),
        to: ended.request.to.to_string(),
        paused_ms: ended.ended_at.since(ended.began_at).0,
        undone: ended.undone,
    }
}

fn described(selection: &Selection) -> String {
    match selection {
        Selection::Named(names) if names.len() > DESCRIBED_MAX => {
            let first = Selection::Named(names[..DESCRIBED_MAX].to_vec());
            format!("{first} and {} more", names.len() - DESCRIBED_MAX)
        }
        _ => selection.to_string(),
    }
}
