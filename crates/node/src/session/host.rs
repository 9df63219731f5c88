//! Hosts a session in this node's replica of a shard, for an origin on any node.
//!
//! The shard sees an ordinary session of this replica. The host passes its deliveries on with their contents, one chunk
//! for each that the origin asks for, so a slow client never blocks the connection between two nodes. Whatever ends the
//! hosting only detaches the session, which keeps its leases and uses no attempt.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, SessionId, ShardId, Timestamp};
use quorate_core::{Broker as State, MachineVersion};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::attachment::Feed;
use super::local::{self, BYTES_AT_ONCE};
use super::{Event, Notice};
use crate::access::Caller;
use crate::broker::{Broker, Position};
use crate::content::Content;
use crate::error::BrokerError;

/// How often the host checks that its replica is still of use.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The least time between two looks at the consumers, while one of them waits for credit to move, and otherwise.
const URGENT_PAUSE: Duration = Duration::from_millis(2);
const PAUSE: Duration = Duration::from_millis(25);

/// What a host sends. A format between nodes: new variants go to the end.
#[derive(Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "a session has a few at a time")]
pub(crate) enum Frame {
    /// The first frame.
    Attached { epoch: u64, is_resumed: bool },
    /// The answer to one request of the origin, with the shard's time.
    Deliveries(Timestamp, Vec<(ConsumerId, Leased, Position, Content)>),
    /// The consumers as of a log index. Sent on a change, if the placement has several partitions.
    Consumers(u64, Vec<(ConsumerId, Usage)>),
    /// In place of `Deliveries`, from machine version 4 on: one whose content is larger than a chunk. The origin reads the
    /// content when it has the memory for it.
    Large(Timestamp, ConsumerId, Leased, Position),
}

/// A consumer in one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(super) credit: u32,
    /// Its credit, or its unsettled deliveries if those are more.
    pub(super) occupied: u32,
    /// It would get a message if it had more credit.
    pub(super) has_backlog: bool,
    /// Its queue has suspects, so it may hold the messages of only one partition.
    pub(super) isolates: bool,
}

impl Broker {
    /// Attaches the session of a caller. Each item of `requests` asks for one chunk of deliveries. The hosting ends with
    /// either stream.
    pub(crate) fn host_session(
        &self,
        shard: ShardId,
        caller: Caller,
        requests: BoxStream<'static, ()>,
    ) -> BoxStream<'static, Frame> {
        let (frames, stream) = mpsc::channel(4);
        if let Some((replica, id)) = self
            .for_peer(caller.clone())
            .on_any_node()
            .in_replica(shard)
            .zip(caller.session)
        {
            replica.consensus().runtime().clone().spawn(async move {
                tokio::select! {
                    biased;
                    () = frames.closed() => {}
                    () = replica.until_closing() => {}
                    () = until_unfit(&replica, id) => {}
                    Err(error) = serve(&replica, id, requests, &frames) => tracing::debug!(%error, "a hosted session was detached"),
                }
            });
        }
        ReceiverStream::new(stream).boxed()
    }

    /// Whether the replica that this handle is bound to follows its shard's leader, and stays a member.
    pub(super) fn can_host(&self) -> bool {
        let (shard, node) = (self.consensus().shard(), self.node_id());
        let stays = self.look_at_root(|state| {
            let record = state.placements().shards.get(&shard);
            record.is_some_and(|record| record.wanted().any(|it| it.node == node))
        });
        let is_running = self
            .in_replica(shard)
            .is_some_and(|now| std::sync::Arc::ptr_eq(now.shard(), self.shard()));
        is_running
            && (self.shard().is_leading()
                || stays && self.consensus().hears_leader() && self.status().behind.is_none())
    }
}

async fn serve(
    replica: &Broker,
    id: SessionId,
    mut requests: BoxStream<'static, ()>,
    frames: &mpsc::Sender<Frame>,
) -> Result<(), BrokerError> {
    let send = async |frame| frames.send(frame).await.map_err(|_| BrokerError::ClientGone);
    let (position, mut session) = replica.attach(id).await?;
    session.keep_for_resume();
    replica.dispatch().wait_applied(position.index).await;
    let Feed::Local(local) = &session.attachments[0].feed else {
        unreachable!("a session is first attached in the group of its handle")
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
        let partitions = replica.look_at_root(|state| Some(state.placements().of_shard(shard)?.shards.len()));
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
            replica.dispatch().wait_applied(index + 1).await;
        }
    };
    tokio::select! {
        biased;
        result = deliver => result,
        result = report => result,
    }
}

/// The root tells the origin of a cancelled consumer.
async fn frame(replica: &Broker, mut notices: Vec<Notice>) -> Result<Frame, BrokerError> {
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
        && replica.root().machine_version() >= MachineVersion::V4
    {
        local::authorize(replica, &notices)?;
        return Ok(Frame::Large(
            replica.cluster_time(),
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
    Ok(Frame::Deliveries(replica.cluster_time(), deliveries.collect()))
}

fn usages(state: &State, session: SessionId) -> Vec<(ConsumerId, Usage)> {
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
async fn until_unfit(replica: &Broker, id: SessionId) {
    let mut failed_checks = 0;
    while failed_checks < 2 {
        tokio::time::sleep(CHECK_EVERY).await;
        let is_detached = replica
            .consensus()
            .with_state(|state| state.detached_epoch(id).is_some());
        let is_orphan =
            || replica.look_at_root(|root| root.session(id).is_none() || root.detached_epoch(id).is_some());
        failed_checks = if is_detached
            || !replica.can_host()
            || is_orphan() && replica.catch_up_if_possible().await && is_orphan()
        {
            failed_checks + 1
        } else {
            0
        };
    }
}
