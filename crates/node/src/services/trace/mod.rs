//! Traces messages in the journals of this node.
//!
//! | file | purpose |
//! | --- | --- |
//! | `contents` | finds the messages to trace by their contents |

mod contents;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::event::Change;
use quorate_core::ids::{MessageId, VhostName};
use tokio::time::Instant;

use self::contents::find_contents;
use crate::access::{Action, without_secrets};
use crate::common::error::BrokerError;
use crate::groups::Member;
use crate::requests::Requester;
use crate::shard::journal::{EVENTS_MAX, Search, Trace, TraceOf};

/// Qualifies the trace of a member's Raft group.
fn qualify_trace(member: &Member, trace: &mut Trace) {
    let shard = member.consensus().shard();
    for event in trace.events.iter_mut().map(|traced| &mut traced.event) {
        event.message = event.message.in_shard(shard);
        match &mut event.change {
            Change::Duplicate { refused: other } | Change::Replaced { successor: other } => {
                *other = other.in_shard(shard);
            }
            Change::Leased { holder, .. } => member.groups().name_origin(holder),
            _ => {}
        }
    }
}

/// Searches the root, and the shards of which this node has a replica.
pub(crate) async fn trace_all(
    requester: &Requester,
    vhost: &VhostName,
    of: TraceOf,
) -> Result<Trace, BrokerError> {
    requester.shard().check_not_diverged()?;
    if let TraceOf::Message(id) = of {
        return trace_message(requester, vhost, id).await;
    }
    let mut trace = trace_in_group(requester, vhost, &of).await?;
    // The ranges of the journal are those of the root.
    for replica in requester.groups().replicas() {
        let found = trace_in_group(&requester.served_by(replica), vhost, &of).await?;
        trace.events.extend(found.events);
        trace.truncated |= found.truncated || trace.events.len() > EVENTS_MAX;
        trace.events.truncate(EVENTS_MAX);
    }
    Ok(trace)
}

/// The ranges of the journal are those of the group in which the message was published. A move can take it to any other.
async fn trace_message(
    requester: &Requester,
    vhost: &VhostName,
    id: MessageId,
) -> Result<Trace, BrokerError> {
    let (published_in, local) = id.split();
    let mut trace = match requester.groups().member(published_in) {
        Some(member) => trace_in_group(&requester.served_by(member), vhost, &TraceOf::Message(local)).await?,
        None => Trace::default(),
    };
    if requester.groups().has_moved_messages() {
        for member in std::iter::once(requester.groups().root_member()).chain(requester.groups().replicas()) {
            let moved = TraceOf::Message(id.moved_to(member.consensus().shard()));
            trace.events.extend(
                trace_in_group(&requester.served_by(member), vhost, &moved)
                    .await?
                    .events,
            );
        }
        trace.events.sort_by_key(|traced| traced.at);
    }
    Ok(trace)
}

async fn trace_in_group(
    requester: &Requester,
    vhost: &VhostName,
    of: &TraceOf,
) -> Result<Trace, BrokerError> {
    let patience = requester.groups().limits().request_timeout;
    let turns = Arc::clone(&requester.shard().observers.journal.searches);
    let turn = tokio::time::timeout(patience, turns.acquire_owned())
        .await
        .map_err(|_| BrokerError::Overloaded)?;
    let search = match of {
        TraceOf::Message(id) => Search::of(vhost, BTreeSet::from([*id]), None),
        TraceOf::DedupId(id) => Search::of(vhost, BTreeSet::new(), Some(id.clone())),
        TraceOf::Content(filter) => {
            let (messages, truncated) = find_contents(requester, vhost, &**filter).await?;
            let mut search = Search::of(vhost, messages, None);
            search.truncated = truncated;
            search
        }
    };
    wait_for_journal(requester).await;
    let journal = Arc::clone(&requester.shard().observers.journal);
    // The search holds its permit until it ends, even if the caller has stopped waiting.
    let on_disk = journal.is_on();
    let search = move || {
        let _turn = turn;
        journal.trace(search)
    };
    let mut trace = if on_disk {
        crate::net::panics::spawn_blocking(search).await?
    } else {
        search()
    };
    requester.groups().root().refresh().await;
    let rights = requester.login().rights()?;
    trace
        .events
        .retain(|traced| rights.allows(Action::Read, &traced.event.queue_name));
    for traced in &mut trace.events {
        match &mut traced.event.change {
            Change::Left { to, .. } => to.retain(|queue| rights.allows(Action::Inspect, queue)),
            Change::Unroutable { routing_key, .. } => *routing_key = without_secrets(routing_key),
            _ => {}
        }
    }
    qualify_trace(requester.member(), &mut trace);
    Ok(trace)
}

/// Waits until the journal has reached the applied index, because a caller can get a response just before
/// its events are recorded.
async fn wait_for_journal(requester: &Requester) {
    const LOOK_EVERY: Duration = Duration::from_millis(1);
    let index = requester
        .consensus()
        .with_state(quorate_core::StateMachine::index);
    let until = Instant::now() + requester.groups().limits().request_timeout;
    while !requester.shard().observers.journal.has_reached(index) && Instant::now() < until {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
