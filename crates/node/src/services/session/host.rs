//! Hosts a session in this node's replica of a shard, for an origin on any node.
//!
//! The shard sees an ordinary session of this replica. The host passes its deliveries on with their contents, one chunk
//! for each that the origin asks for, so a slow client never blocks the connection between two nodes. Whatever ends the
//! hosting only detaches the session, which keeps its leases and uses no attempt.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use quorate_core::StateMachine;
use quorate_core::ids::{ConsumerId, SessionId, ShardId};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::Session;
use super::attachment::Feed;
use super::local::{self, BYTES_AT_ONCE};
use crate::common::caller::Caller;
use crate::common::error::BrokerError;
use crate::groups::wire::{Frame, Usage};
use crate::groups::{Member, RaftGroups};
use crate::requests::Requester;
use crate::shard::outbox::{Event, Notice};

/// How often the host checks that its replica is still of use.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The least time between two looks at the consumers, while one of them waits for credit to move, and otherwise.
const URGENT_PAUSE: Duration = Duration::from_millis(2);

const PAUSE: Duration = Duration::from_millis(25);

/// Attaches the session of a caller. Each item of `requests` asks for one chunk of deliveries. The hosting ends with
/// either stream.
pub(crate) fn host_session(
    groups: &RaftGroups,
    shard: ShardId,
    caller: Caller,
    requests: BoxStream<'static, ()>,
) -> BoxStream<'static, Frame> {
    let (frames, stream) = mpsc::channel(4);
    if let Some((replica, id)) = Requester::for_peer(groups, caller.clone())
        .on_any_node()
        .in_replica(shard)
        .zip(caller.session)
    {
        replica.consensus().runtime().clone().spawn(async move {
                tokio::select! {
                    biased;
                    () = frames.closed() => {}
                    () = replica.groups().until_closing() => {}
                    () = until_unfit(&replica, id) => {}
                    Err(error) = serve(&replica, id, requests, &frames) => tracing::debug!(%error, "a hosted session was detached"),
                }
            });
    }
    ReceiverStream::new(stream).boxed()
}

/// Whether a replica follows its shard's leader, and stays a member.
pub(super) fn can_host(replica: &Member) -> bool {
    let (shard, node) = (replica.consensus().shard(), replica.groups().node_id());
    let stays = replica.groups().look_at_root(|state| {
        let record = state.placements().shards.get(&shard);
        record.is_some_and(|record| record.wanted().any(|it| it.node == node))
    });
    let is_running = replica
        .groups()
        .replica(shard)
        .is_some_and(|now| std::sync::Arc::ptr_eq(now.shard(), replica.shard()));
    is_running
        && (replica.shard().is_leading()
            || stays && replica.consensus().hears_leader() && replica.consensus().status().behind.is_none())
}

async fn serve(
    replica: &Requester,
    id: SessionId,
    mut requests: BoxStream<'static, ()>,
    frames: &mpsc::Sender<Frame>,
) -> Result<(), BrokerError> {
    let send = async |frame| frames.send(frame).await.map_err(|_| BrokerError::ClientGone);
    let (position, mut session) = Session::open(replica, id).await?;
    session.keep_for_resume();
    replica.shard().dispatch().wait_applied(position.index).await;
    let Feed::Local(local) = &session.attachments[0].feed else {
        unreachable!("a session is first attached in the group of its requester")
    };
    send(Frame::Attached {
        epoch: local.epoch,
        is_resumed: local.is_resumed,
    })
    .await?;

    let deliver = async {
        let mut asked = 0_usize;
        loop {
            let is_asked = asked > 0;
            tokio::select! {
                biased;
                request = requests.next() => asked += request.map(|()| 1).ok_or(BrokerError::ClientGone)?,
                notices = poll_fn(|context| local.poll_notices(context, is_asked)) => {
                    send(frame(replica, notices.ok_or(BrokerError::SessionLost)?).await?).await?;
                    asked -= 1;
                }
            }
        }
    };
    let report = async {
        let shard = replica.consensus().shard();
        let partitions = replica
            .groups()
            .look_at_root(|state| Some(state.placements().of_shard(shard)?.shards.len()));
        if partitions == Some(1) {
            return std::future::pending().await;
        }
        let mut reported = Vec::new();
        loop {
            let (index, consumers) = replica
                .consensus()
                .with_state(|state| (state.index(), usages(state, id)));
            let is_urgent = consumers
                .iter()
                .any(|(_, usage)| usage.credit == 0 || usage.occupied > usage.credit);
            if consumers != reported {
                reported.clone_from(&consumers);
                send(Frame::Consumers(index, consumers)).await?;
            }
            tokio::time::sleep(if is_urgent { URGENT_PAUSE } else { PAUSE }).await;
            replica.shard().dispatch().wait_applied(index + 1).await;
        }
    };
    tokio::select! {
        biased;
        result = deliver => result,
        result = report => result,
    }
}

/// The root tells the origin of a cancelled consumer.
async fn frame(replica: &Requester, mut notices: Vec<Notice>) -> Result<Frame, BrokerError> {
    for notice in &mut notices {
        if let Event::Deliver { leased, .. } = notice {
            leased.message = leased.message.in_shard(replica.consensus().shard());
        }
    }
    if let [
        Event::Deliver {
            consumer,
            leased,
            position,
            ..
        },
    ] = &notices[..]
        && leased.content_bytes as usize > BYTES_AT_ONCE
    {
        local::authorize(replica, &notices)?;
        return Ok(Frame::Large(
            replica.shard().time(),
            *consumer,
            leased.clone(),
            *position,
        ));
    }
    let mut events = local::read(replica, notices).await?.events;
    // A queue that has moved away drops its contents in any order, and the origin must get no lease after one that is left out.
    replica.consensus().with_state(|state| {
        events.retain(|it| matches!(it, Event::Deliver { leased, .. } if state.name_of_queue(leased.token.queue).is_some()));
    });
    let deliveries = events.into_iter().filter_map(|event| match event {
        Event::Deliver {
            consumer,
            leased,
            position,
            content,
        } => Some((consumer, leased, position, content)),
        Event::Cancelled { .. } => None,
    });
    Ok(Frame::Deliveries(replica.shard().time(), deliveries.collect()))
}

fn usages(state: &StateMachine, session: SessionId) -> Vec<(ConsumerId, Usage)> {
    let consumers = state
        .session(session)
        .into_iter()
        .flat_map(|session| session.consumers);
    let usage = |view: quorate_core::ConsumerView| {
        let usage = Usage {
            credit: view.credit,
            occupied: view.credit.max(view.in_flight),
            has_backlog: state.can_deliver(&view.queue),
            isolates: state.isolates(session, view.id),
        };
        (view.id, usage)
    };
    consumers.map(usage).collect()
}

/// Returns when two checks in a row find that the replica cannot host, or that the session is detached or gone, in the
/// shard or in the root. An origin that has lost power ends no stream, and only the root watches that node.
async fn until_unfit(replica: &Requester, id: SessionId) {
    let mut failed_checks = 0;
    while failed_checks < 2 {
        tokio::time::sleep(CHECK_EVERY).await;
        let is_detached = replica
            .consensus()
            .with_state(|state| state.detached_epoch(id).is_some());
        let is_orphan = || {
            replica
                .groups()
                .look_at_root(|root| root.session(id).is_none() || root.detached_epoch(id).is_some())
        };
        failed_checks = if is_detached
            || !can_host(replica.member())
            || is_orphan() && replica.groups().root().catch_up_if_possible().await && is_orphan()
        {
            failed_checks + 1
        } else {
            0
        };
    }
}
