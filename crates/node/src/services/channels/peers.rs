//! Broadcasts pub/sub messages to the other nodes, with one batch in flight per node and no retries.
//!
//! A node that had no subscribers is first sent an empty batch. If it still has none, the messages that were published before that are
//! discarded. So a subscriber gets every message that is published after its subscription was confirmed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::ids::{NodeId, VhostName};
use quorate_proto::internal::forward_client::ForwardClient;
use quorate_proto::internal::{BroadcastMessage, BroadcastRequest, BroadcastResponse};
use quorate_raft::Consensus;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Message;
use super::subscriptions::{MAILBOX_BYTES_MAX, Subscriptions};
use crate::shard::forward::transfer::transfer_time;

/// A batch is closed at this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// Pause after a batch that was not full. One call per message would cost more than its local deliveries.
const PAUSE: Duration = Duration::from_millis(1);

/// A node that is down would otherwise be dialled for each message.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(50);

/// Timeout for sending a batch, which is then dropped. The time for its bytes is added.
const SEND_WITHIN: Duration = Duration::from_secs(5);

/// How long the list of members is used before it is read again.
const MEMBERS_FOR: Duration = Duration::from_millis(200);

type Outgoing = (VhostName, Arc<Message>);

#[derive(Default)]
pub(crate) struct Peers(Mutex<Members>);

#[derive(Default)]
struct Members {
    read_at: Option<Instant>,
    published: u64,
    dropped: Arc<AtomicU64>,
    /// Each member's send queue, and the bytes in it.
    queues: BTreeMap<NodeId, (mpsc::UnboundedSender<Outgoing>, Arc<AtomicUsize>)>,
}

impl Peers {
    /// Messages that this node's clients have published.
    pub(crate) fn published(&self) -> u64 {
        self.0.lock().published
    }

    /// Messages that another node may have missed, counted once for each such node.
    pub(crate) fn dropped(&self) -> u64 {
        self.0.lock().dropped.load(Ordering::Relaxed)
    }

    /// Queues a message for every other node. A node with a backlog of [`MAILBOX_BYTES_MAX`] misses it.
    pub(crate) fn send(&self, consensus: &Consensus, vhost: &VhostName, message: &Arc<Message>) {
        let weight = message.weight();
        let mut members = self.0.lock();
        members.published += 1;
        if members.read_at.is_none_or(|at| at.elapsed() > MEMBERS_FOR) {
            members.read(consensus);
        }
        for (queue, waiting_bytes) in members.queues.values() {
            if waiting_bytes.load(Ordering::Relaxed) + weight <= MAILBOX_BYTES_MAX {
                waiting_bytes.fetch_add(weight, Ordering::Relaxed);
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the task ends only with its sender"
                )]
                let _ = queue.send((vhost.clone(), message.clone()));
            } else {
                members.dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

impl Members {
    fn read(&mut self, consensus: &Consensus) {
        let mut before = std::mem::take(&mut self.queues);
        for member in consensus.status().members {
            let node = member.node_id;
            let start = || {
                let (queue, outgoing) = mpsc::unbounded_channel();
                let waiting_bytes = Arc::<AtomicUsize>::default();
                tokio::spawn(run(
                    consensus.clone(),
                    node,
                    outgoing,
                    waiting_bytes.clone(),
                    self.dropped.clone(),
                ));
                (queue, waiting_bytes)
            };
            if node != consensus.node_id() && !member.standby {
                self.queues
                    .insert(node, before.remove(&node).unwrap_or_else(start));
            }
        }
        self.read_at = Some(Instant::now());
    }
}

async fn run(
    consensus: Consensus,
    node: NodeId,
    mut outgoing: mpsc::UnboundedReceiver<Outgoing>,
    waiting_bytes: Arc<AtomicUsize>,
    dropped: Arc<AtomicU64>,
) {
    let mut had_no_subscribers = false;
    while let Some(first) = outgoing.recv().await {
        let earlier = outgoing.len();
        if had_no_subscribers
            && broadcast(&consensus, node, Vec::new(), 0)
                .await
                .is_some_and(|response| response.has_no_subscribers)
        {
            let mut discarded = vec![first];
            outgoing.recv_many(&mut discarded, earlier).await;
            let bytes = discarded.into_iter().map(|(_, message)| message.weight()).sum();
            waiting_bytes.fetch_sub(bytes, Ordering::Relaxed);
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        let (mut messages, mut bytes, mut next) = (Vec::new(), 0, Some(first));
        while let Some((vhost, message)) = next {
            waiting_bytes.fetch_sub(message.weight(), Ordering::Relaxed);
            bytes += message.weight() + vhost.as_str().len();
            messages.push(BroadcastMessage {
                vhost: vhost.as_str().to_owned(),
                frames: message.frames.clone(),
                is_sharded: message.is_sharded,
            });
            next = (bytes < BATCH_BYTES).then(|| outgoing.try_recv().ok()).flatten();
        }
        let count = messages.len() as u64;
        let response = broadcast(&consensus, node, messages, bytes).await;
        had_no_subscribers = response.is_some_and(|response| response.has_no_subscribers);
        if response.is_none() {
            dropped.fetch_add(count, Ordering::Relaxed);
            tracing::debug!(node = node.0, "a node may have missed pub/sub messages");
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        } else if bytes < BATCH_BYTES {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// None if the node has not answered.
async fn broadcast(
    consensus: &Consensus,
    node: NodeId,
    messages: Vec<BroadcastMessage>,
    bytes: usize,
) -> Option<BroadcastResponse> {
    let mut client = ForwardClient::new(consensus.peer_channel(node)?);
    let envelope = Some(consensus.envelope(node));
    let sent = client.broadcast(BroadcastRequest { envelope, messages });
    match tokio::time::timeout(SEND_WITHIN + transfer_time(bytes), sent).await {
        Ok(Ok(response)) => Some(response.into_inner()),
        _ => None,
    }
}

impl Subscriptions {
    /// Queues the messages of another node for delivery.
    pub(crate) fn receive(&self, messages: Vec<BroadcastMessage>) {
        if self.is_empty() {
            return;
        }
        for BroadcastMessage {
            vhost,
            frames,
            is_sharded,
        } in messages
        {
            if let Ok(vhost) = VhostName::new(&vhost) {
                self.deliver_later(&vhost, &frames, is_sharded);
            }
        }
    }
}
