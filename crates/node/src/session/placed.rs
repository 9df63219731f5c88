//! The part of a session that is in shards. It has the same id there as in the root, which decides how long it lives.
//!
//! For each shard, a task keeps the session attached to a [host](super::host): this node's replica if it has one, or else
//! the leader's. A new host delivers all leases again, in grant order, so those up to the highest grant that was passed
//! on from that shard are dropped as duplicates.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_core::command::Command;
use quorate_core::effect::Leased;
use quorate_core::ids::{ConsumerId, Millis, NodeId, SessionId, ShardId, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::host::{Frame, Usage};
use super::{Event, credit};
use crate::access::Caller;
use crate::broker::{Broker, Position, Route};
use crate::content::Content;
use crate::error::BrokerError;
use crate::memory::{Charge, Use};
use crate::pipeline::Pending;
use crate::placed::{Task, wire};

/// Most chunks of one shard that are on their way or wait for the connection.
const CHUNKS_MAX: usize = 2;
/// How long one host may take to attach the session.
const ATTACH_WITHIN: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

pub(super) struct Placed {
    shared: Arc<Shared>,
    shards: BTreeMap<ShardId, InShard>,
    consumers: BTreeMap<ConsumerId, Consumer>,
    /// The chunk that is being passed on.
    current: Option<Chunk>,
}

/// What the tasks of a session share.
pub(super) struct Shared {
    pub(super) broker: Broker,
    pub(super) id: SessionId,
    /// Of the shards in which it has been attached.
    pub(super) attachments: watch::Sender<BTreeMap<ShardId, Attachment>>,
    chunks: Mutex<VecDeque<Chunk>>,
    /// A shard has ended the session.
    is_lost: Mutex<bool>,
    changed: AtomicWaker,
}

/// What a shard's host has last said.
#[derive(Default)]
pub(super) struct Attachment {
    pub(super) epoch: u64,
    pub(super) index: u64,
    pub(super) consumers: BTreeMap<ConsumerId, Usage>,
}

struct InShard {
    /// The highest grant that was passed on.
    last_grant: u64,
    _task: Task,
}

struct Consumer {
    shards: Vec<ShardId>,
    prefetch: watch::Sender<u32>,
    _task: Task,
}

struct Chunk {
    shard: ShardId,
    deliveries: VecDeque<(ConsumerId, Leased, Position, Content)>,
    /// The shard's time, and when the chunk arrived.
    time: (Timestamp, Instant),
    _held: (Option<OwnedSemaphorePermit>, Charge),
}

impl Placed {
    pub(super) fn new(broker: Broker, id: SessionId) -> Self {
        let shared = Shared {
            broker,
            id,
            attachments: watch::Sender::default(),
            chunks: Mutex::default(),
            is_lost: Mutex::new(false),
            changed: AtomicWaker::new(),
        };
        Self {
            shared: Arc::new(shared),
            shards: BTreeMap::new(),
            consumers: BTreeMap::new(),
            current: None,
        }
    }

    fn enter(&mut self, shard: ShardId) {
        self.shards.entry(shard).or_insert_with(|| InShard {
            last_grant: 0,
            _task: Task::spawn(stay_attached(self.shared.clone(), shard)),
        });
    }

    /// Waits until the session exists in a shard.
    pub(super) async fn attach(&mut self, shard: ShardId) -> Result<(), BrokerError> {
        self.enter(shard);
        let mut attachments = self.shared.attachments.subscribe();
        let attached = attachments.wait_for(|all| all.contains_key(&shard));
        let attached = tokio::time::timeout_at(self.shared.broker.deadline(), attached).await;
        attached
            .map(drop)
            .map_err(|_| BrokerError::ShardUnavailable(shard))
    }

    /// Adds a consumer in these shards, and returns when it is in all of them, or after a moment in one. The others follow
    /// when they are available.
    pub(super) async fn subscribe(
        &mut self,
        asked: credit::Consumer,
        prefetch: u32,
    ) -> Result<(), BrokerError> {
        asked.shards.iter().for_each(|shard| self.enter(*shard));
        let (id, shards) = (asked.id, asked.shards.clone());
        let ((prefetch, changes), (done, subscribed)) = (watch::channel(prefetch), oneshot::channel());
        let unavailable = BrokerError::ShardUnavailable(shards[0]);
        let _task = Task::spawn(credit::run(self.shared.clone(), asked, changes, done));
        self.consumers.insert(
            id,
            Consumer {
                shards,
                prefetch,
                _task,
            },
        );
        match tokio::time::timeout_at(self.shared.broker.deadline(), subscribed).await {
            Ok(Ok(result)) => result,
            _ => Err(unavailable),
        }
    }

    /// Removes a consumer from its shards, and returns those.
    pub(super) fn cancel(&mut self, consumer: ConsumerId) -> Vec<ShardId> {
        let Some(Consumer { shards, prefetch, .. }) = self.consumers.remove(&consumer) else {
            return Vec::new();
        };
        // The task may be running on another thread, and must submit nothing after the cancel.
        prefetch.send_replace(credit::CANCELLED);
        // A session that can be resumed ends with its consumer, and a late cancel could remove that of a later resume.
        for shard in shards
            .iter()
            .filter(|_| self.shared.broker.route() == Route::Pipeline)
        {
            let cancel = Command::CancelConsumer {
                session: self.shared.id,
                consumer,
            };
            drop(self.shared.broker.submit_to(*shard, Some(cancel)));
        }
        shards
    }

    pub(super) fn prefetch(&self, consumer: ConsumerId) -> Option<&watch::Sender<u32>> {
        Some(&self.consumers.get(&consumer)?.prefetch)
    }

    pub(super) fn shards_of(&self, consumer: ConsumerId) -> Option<&[ShardId]> {
        Some(&self.consumers.get(&consumer)?.shards)
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.shards.keys().copied()
    }

    pub(super) fn has_delivered(&self, shard: ShardId, leased: &Leased) -> bool {
        self.shards
            .get(&shard)
            .is_some_and(|it| leased.token.grant <= it.last_grant)
    }

    /// Ends the session in every shard, after the commands that were submitted so far.
    pub(super) fn end(self, command: impl Fn(u64) -> Command) -> Vec<Pending> {
        let attachments = self.shared.attachments.borrow();
        let end = |(shard, attachment): (&ShardId, &Attachment)| {
            self.shared
                .broker
                .submit_to(*shard, Some(command(attachment.epoch)))
        };
        attachments.iter().map(end).collect()
    }

    /// Whether a shard has ended the session.
    pub(super) fn is_lost(&self) -> bool {
        *self.shared.is_lost.lock()
    }

    pub(super) fn ready_events(&self) -> usize {
        self.current.as_ref().map_or(0, |chunk| chunk.deliveries.len())
    }

    pub(super) fn poll_event(
        &mut self,
        context: &Context<'_>,
        can_deliver: bool,
    ) -> Poll<Result<(), BrokerError>> {
        self.shared.changed.register(context.waker());
        if self.is_lost() {
            return Poll::Ready(Err(BrokerError::SessionLost));
        }
        if can_deliver && self.current.is_none() {
            self.current = self.shared.chunks.lock().pop_front();
        }
        if can_deliver && self.current.is_some() {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    /// Takes the next delivery of the current chunk. None if it is a duplicate, has expired or has no consumer.
    pub(super) fn take_event(&mut self) -> Option<Event> {
        let chunk = self.current.as_mut()?;
        let (consumer, leased, position, content) = chunk.deliveries.pop_front()?;
        let now = chunk
            .time
            .0
            .after(Millis(chunk.time.1.elapsed().as_millis() as u64));
        let in_shard = self.shards.get_mut(&chunk.shard)?;
        self.current.take_if(|chunk| chunk.deliveries.is_empty());
        let is_new = leased.token.grant > in_shard.last_grant
            && leased.leased_until > now
            && self.consumers.contains_key(&consumer);
        is_new.then(|| {
            in_shard.last_grant = leased.token.grant;
            Event::Deliver {
                consumer,
                leased,
                position,
                content,
            }
        })
    }
}

async fn stay_attached(shared: Arc<Shared>, shard: ShardId) {
    let (broker, link) = (&shared.broker, shared.broker.link(shard));
    let (mut leadership, space, mut pause) = (
        link.leadership.subscribe(),
        Arc::new(Semaphore::new(CHUNKS_MAX)),
        RETRY_PAUSE,
    );
    while leadership.wait_for(|now| now.leader.is_some()).await.is_ok() {
        let is_local = match broker.in_replica(shard) {
            Some(replica) => replica
                .on_own_thread(|replica| async move { Ok(replica.can_host()) })
                .await
                .unwrap_or(false),
            None => false,
        };
        let host = if is_local {
            Some(broker.node_id())
        } else {
            link.leader()
        };
        let began = Instant::now();
        tokio::select! {
            biased;
            is_lost = receive(&shared, shard, host, &space) => if is_lost == Some(true) {
                *shared.is_lost.lock() = true;
                return shared.changed.wake();
            },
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
    space: &Arc<Semaphore>,
) -> Option<bool> {
    let ((requests, asked), stalls) = (mpsc::channel(CHUNKS_MAX), shared.broker.stalls().count_long());
    let attach = async {
        let mut frames = open(shared, shard, host?, ReceiverStream::new(asked).boxed()).await?;
        Some((frames.next().await?, frames))
    };
    let (Frame::Attached { epoch, is_resumed }, mut frames) =
        tokio::time::timeout(ATTACH_WITHIN, attach).await.ok()??
    else {
        return None;
    };
    let is_lost = !is_resumed && shared.attachments.borrow().contains_key(&shard);
    let attachment = Attachment {
        epoch,
        ..Attachment::default()
    };
    shared
        .attachments
        .send_modify(|all| drop(all.insert(shard, attachment)));
    if is_lost {
        return Some(true);
    }
    let (account, mut permits) = (shared.broker.account(), Vec::new());
    loop {
        let has_space = async {
            account.wait_for_space(Use::Output, 1).await;
            space.clone().acquire_owned().await
        };
        tokio::select! {
            biased;
            Ok(permit) = has_space, if permits.len() < CHUNKS_MAX => {
                permits.push(permit);
                requests.try_send(()).ok()?;
            }
            frame = frames.next() => match frame? {
                Frame::Deliveries(_, deliveries) if deliveries.is_empty() => drop(permits.pop()),
                // They may have waited in a buffer while their leases ended. The next host sends those that remain.
                Frame::Deliveries(..) if shared.broker.stalls().count_long() != stalls => return None,
                Frame::Deliveries(now, deliveries) => {
                    let bytes = deliveries.iter().map(|(_, leased, ..)| leased.content_bytes as usize).sum();
                    let _held = (permits.pop(), account.charge(Use::Output, bytes));
                    let chunk = Chunk { shard, deliveries: deliveries.into(), time: (now, Instant::now()), _held };
                    shared.chunks.lock().push_back(chunk);
                    shared.changed.wake();
                }
                Frame::Consumers(index, consumers) => shared.attachments.send_modify(|all| {
                    all.insert(shard, Attachment { epoch, index, consumers: consumers.into_iter().collect() });
                }),
                Frame::Attached { .. } => return None,
            },
        }
    }
}

async fn open(
    shared: &Shared,
    shard: ShardId,
    host: NodeId,
    requests: BoxStream<'static, ()>,
) -> Option<BoxStream<'static, Frame>> {
    let broker = &shared.broker;
    let caller = Caller {
        session: Some(shared.id),
        ..Caller::clone(broker.ignoring_password().caller())
    };
    if host == broker.node_id() {
        return Some(broker.host_session(shard, caller, requests));
    }
    let (mut client, first) = broker.call_node(host, shard, wire::encode(&caller)).ok()?;
    let requests = stream::iter([first]).chain(requests.map(|()| wire::message(bytes::Bytes::new())));
    let call: futures_util::future::BoxFuture<'_, _> = Box::pin(client.host_session(requests.boxed()));
    let frames = call.await.ok()?.into_inner();
    Some(
        tokio_stream::StreamExt::map_while(frames, |message| wire::decode(&message.ok()?.payload).ok())
            .boxed(),
    )
}
