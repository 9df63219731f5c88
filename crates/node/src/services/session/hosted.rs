//! The events of a session in a shard. It has the same id there as in the root, which decides how long it lives.
//!
//! A task keeps the session attached to a [host](super::host): this node's replica if it has one, or else the leader's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, NodeId, SessionId, ShardId};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::attachment::Chunk;
use super::host::{can_host, host_session};
use crate::common::caller::Caller;
use crate::common::content::Content;
use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::groups::wire::{self, Frame, Usage};
use crate::net::memory::Use;
use crate::net::panics;
use crate::requests::Requester;
use crate::shard::outbox::Event;

/// Most chunks of one shard that are on their way or wait for the connection.
const CHUNKS_MAX: usize = 2;

/// How long one host may take to attach the session. It doubles with each attempt in a row that times out, up to the maximum.
const ATTACH_WITHIN: Duration = Duration::from_secs(3);

const ATTACH_WITHIN_MAX: Duration = Duration::from_secs(24);

const RETRY_PAUSE: Duration = Duration::from_millis(20);

const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

pub(super) struct Hosted {
    shard: ShardId,
    shared: Arc<Shared>,
    chunks: mpsc::Receiver<Chunk>,
    /// It ends when the shard has ended the session.
    task: Task,
}

/// What the tasks of a session share.
pub(super) struct Shared {
    pub(super) requester: Requester,
    pub(super) id: SessionId,
    /// Of the shards in which it has been attached.
    pub(super) reports: watch::Sender<BTreeMap<ShardId, Report>>,
}

/// What a shard's host has last said.
#[derive(Default)]
pub(super) struct Report {
    pub(super) epoch: u64,
    pub(super) index: u64,
    pub(super) consumers: BTreeMap<ConsumerId, Usage>,
}

impl Hosted {
    pub(super) fn start(shared: Arc<Shared>, shard: ShardId) -> Self {
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        Self {
            task: panics::spawn_owned(stay_attached(shared.clone(), shard, sender)),
            shard,
            shared,
            chunks,
        }
    }

    /// With `can_deliver`, fills an empty chunk. Otherwise it registers the waker.
    pub(super) fn fill(
        &mut self,
        context: &mut Context<'_>,
        chunk: &mut Chunk,
        can_deliver: bool,
    ) -> Result<(), BrokerError> {
        let has_event = can_deliver && !chunk.events.is_empty();
        if self.is_lost() || !has_event && self.task.0.poll_unpin(context).is_ready() {
            return Err(BrokerError::SessionLost);
        }
        if can_deliver
            && !has_event
            && let Poll::Ready(Some(next)) = self.chunks.poll_recv(context)
        {
            *chunk = next;
        }
        Ok(())
    }

    pub(super) fn is_lost(&self) -> bool {
        self.task.0.is_finished()
    }

    /// None until the session has been attached.
    pub(super) fn epoch(&self) -> Option<u64> {
        Some(self.shared.reports.borrow().get(&self.shard)?.epoch)
    }
}

async fn stay_attached(shared: Arc<Shared>, shard: ShardId, chunks: mpsc::Sender<Chunk>) {
    let (requester, link) = (&shared.requester, shared.requester.groups().link(shard));
    let (mut leadership, space, mut pause) = (
        link.leadership.subscribe(),
        Arc::new(Semaphore::new(CHUNKS_MAX)),
        RETRY_PAUSE,
    );
    let mut attach_within = ATTACH_WITHIN;
    while leadership.wait_for(|now| now.leader.is_some()).await.is_ok() {
        let is_local = match requester.groups().replica(shard) {
            // Discarded: if the replica has stopped, the leader hosts the session.
            Some(replica) => replica
                .on_own_thread(|replica| async move { Ok(can_host(&replica)) })
                .await
                .unwrap_or(false),
            None => false,
        };
        let host = if is_local {
            Some(requester.groups().node_id())
        } else {
            link.leader()
        };
        let began = Instant::now();
        tokio::select! {
            biased;
            is_lost = receive(&shared, shard, host, &mut attach_within, &space, &chunks) => if is_lost == Some(true) { return },
            // A host that has vanished ends no stream.
            _ = leadership.wait_for(|now| now.leader.as_ref().is_some_and(|it| Some(it.node_id) != host)), if !is_local => {}
        }
        pause = if began.elapsed() > RETRY_PAUSE_MAX {
            RETRY_PAUSE
        } else {
            (pause * 2).min(RETRY_PAUSE_MAX)
        };
        tokio::time::sleep(pause).await;
    }
}

/// Attaches the session to one host, and receives until that ends. Returns true if the shard has ended the session.
async fn receive(
    shared: &Shared,
    shard: ShardId,
    host: Option<NodeId>,
    attach_within: &mut Duration,
    space: &Arc<Semaphore>,
    chunks: &mpsc::Sender<Chunk>,
) -> Option<bool> {
    let ((requests, asked), stalls) = (
        mpsc::channel(CHUNKS_MAX),
        shared.requester.groups().sockets().stalls.count_long(),
    );
    let attach = async {
        let mut frames = open(shared, shard, host?, ReceiverStream::new(asked).boxed()).await?;
        Some((frames.next().await?, frames))
    };
    let attached = tokio::time::timeout(*attach_within, attach).await;
    *attach_within = match attached {
        Ok(_) => ATTACH_WITHIN,
        Err(_) => (2 * *attach_within).min(ATTACH_WITHIN_MAX),
    };
    let (Frame::Attached { epoch, is_resumed }, mut frames) = attached.ok()?? else {
        return None;
    };
    let is_lost = !is_resumed && shared.reports.borrow().contains_key(&shard);
    let report = |report| shared.reports.send_modify(|all| drop(all.insert(shard, report)));
    report(Report {
        epoch,
        ..Report::default()
    });
    if is_lost {
        return Some(true);
    }
    let (account, mut permits) = (shared.requester.login().account(), Vec::new());
    loop {
        let has_space = async {
            account.wait_for_space(Use::Output, 1).await;
            space.clone().acquire_owned().await
        };
        let frame = tokio::select! {
            biased;
            Ok(permit) = has_space, if permits.len() < CHUNKS_MAX => {
                permits.push(permit);
                requests.try_send(()).ok()?;
                continue;
            }
            frame = frames.next() => frame?,
        };
        let arrived = Instant::now();
        let (now, deliveries, charge) = match frame {
            Frame::Deliveries(now, deliveries) => {
                let bytes = deliveries
                    .iter()
                    .map(|(_, leased, ..)| leased.content_bytes as usize)
                    .sum();
                (now, deliveries, account.charge(Use::Output, bytes))
            }
            Frame::Large(now, consumer, leased, position) => {
                let charge = account.reserve(Use::Output, leased.content_bytes as usize).await;
                // If it is gone, its queue may have moved. No later lease may then be passed on, so the session attaches again.
                // Discarded: the session attaches again.
                let content = fetch(&shared.requester, shard, host?, leased.clone())
                    .await
                    .ok()??;
                (now, vec![(consumer, leased, position, content)], charge)
            }
            Frame::Consumers(index, consumers) => {
                let consumers = consumers.into_iter().collect();
                report(Report {
                    epoch,
                    index,
                    consumers,
                });
                continue;
            }
            Frame::Attached { .. } => return None,
        };
        // They may have waited in a buffer while their leases ended. The next host sends those that remain.
        if shared.requester.groups().sockets().stalls.count_long() != stalls {
            return None;
        }
        let events = deliveries
            .into_iter()
            .map(|(consumer, leased, position, content)| Event::Deliver {
                consumer,
                leased,
                position,
                content,
            });
        let chunk = Chunk {
            events: events.collect(),
            time: Some((now, arrived)),
            _held: (Some(charge), permits.pop()),
        };
        if !chunk.events.is_empty() {
            // Discarded: the session has ended.
            chunks.send(chunk).await.ok()?;
        }
    }
}

/// None if the message is gone.
async fn fetch(
    requester: &Requester,
    shard: ShardId,
    host: NodeId,
    leased: Leased,
) -> Result<Option<Content>, BrokerError> {
    match requester
        .in_replica(shard)
        .filter(|_| host == requester.groups().node_id())
    {
        Some(replica) => {
            let read = |it: Requester| async move { Ok(it.read_leased(&leased).await) };
            replica.on_own_thread(read).await
        }
        None => requester.query_content(shard, leased).await,
    }
}

async fn open(
    shared: &Shared,
    shard: ShardId,
    host: NodeId,
    requests: BoxStream<'static, ()>,
) -> Option<BoxStream<'static, Frame>> {
    let requester = &shared.requester;
    let caller = Caller {
        session: Some(shared.id),
        ..Caller::clone(&requester.login().ignoring_password().caller)
    };
    if host == requester.groups().node_id() {
        return Some(host_session(requester.groups(), shard, caller, requests));
    }
    let (mut client, first) = requester
        .groups()
        .call_node(host, shard, wire::Encoding::Positional, wire::encode(&caller))
        .ok()?;
    let requests = stream::iter([first]).chain(requests.map(|()| wire::message(bytes::Bytes::new())));
    let call: futures_util::future::BoxFuture<'_, _> = Box::pin(client.host_session(requests.boxed()));
    // Discarded: the session attaches again.
    let frames = call.await.ok()?.into_inner();
    Some(
        tokio_stream::StreamExt::map_while(frames, |message| wire::decode(&message.ok()?.payload).ok())
            .boxed(),
    )
}
