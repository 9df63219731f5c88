//! Snapshots: the whole state at one log index, captured cheaply, then written and read as a stream.
//!
//! A [`Snapshot`] shares pages with the broker, which copies a page before changing it. Another thread can therefore
//! write the snapshot out at its own pace.
//!
//! The stream is one byte of machine version followed by frames, each a length (`u32`, little-endian) and a `Frame` in
//! postcard. The last frame has a checksum of all bytes before it. The boundaries between pieces have no meaning.
//! Indexes are not written: [`StateMachine::restore`] rebuilds them from the records and then checks the
//! [invariants](crate::invariants).

mod format;
mod mutants;
mod restore;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use self::format::Root;
pub use self::restore::RestoreError;
use crate::access::Access;
use crate::cluster::leadership::LeadershipStart;
use crate::cluster::wall_time::{DeliveryTime, WallOffset};
use crate::command::{Binding, CopyLimits};
use crate::delivery::assign::Waiter;
use crate::delivery::poison::Period;
use crate::delivery::session::{Consumer, SessionHead};
use crate::delivery::shared_credit::SharedCredit;
use crate::exchange::{BindingArguments, Head as ExchangeHead};
use crate::fork::Forks;
use crate::ids::{ClientId, ConsumerId, MessageId, QueueId, SessionId, Timestamp};
use crate::machine::requests::Client;
use crate::machine::state_machine::StateMachine;
use crate::message::contents::MovedContent;
use crate::message::dead_letter::{Ceilings, Fields, Unread};
use crate::message::dedup::{DedupEntry, Newest, Window};
use crate::placement::{AwaitedConsumers, Moves, Placements, ShardRole, TtlExtensions};
use crate::policy::PolicyTable;
use crate::queue::pending_deletes::PendingDeletes;
use crate::queue::{GroupHead, Head, Pages, Record};
use crate::rate_limit::Bucket;
use crate::schedule::Schedule;
use crate::sites::Sites;
use crate::stream::Stream;
use crate::version::MachineVersion;

/// Pieces of a snapshot have at most this many bytes.
pub const PIECE_BYTES_MAX: usize = 16 * 1024;

/// The state of a broker at one index.
#[derive(Clone, Debug)]
pub struct Snapshot {
    version: MachineVersion,
    root: Root,
    queues: Vec<SavedQueue>,
    exchanges: Vec<SavedExchange>,
    pending_deletes: PendingDeletes,
    sessions: Vec<SavedSession>,
    waiters: Vec<Waiter>,
    clients: BTreeMap<ClientId, Arc<Client>>,
    leaderships: VecDeque<LeadershipStart>,
    access: Access,
    policies: PolicyTable,
    schedules: Vec<Arc<Schedule>>,
    readers: crate::stream::NamedReaders,
    placements: Placements,
    moves: Moves,
    ttl_extensions: TtlExtensions,
    sites: Sites,
    forks: Forks,
    moved_contents: Pages<MovedContent>,
    shard_role: Option<ShardRole>,
    evicted: Option<VecDeque<(ClientId, u64)>>,
    wall_offset: WallOffset,
    header_generation: u64,
    copy_limits: CopyLimits,
    ceilings: Ceilings,
    bytes: u64,
}

/// It is written on another thread than that of the broker.
const _: () = {
    const fn can_be_sent<T: Send + Sync + 'static>() {}
    can_be_sent::<Snapshot>();
};

/// A queue without its indexes.
#[derive(Clone, Debug)]
struct SavedQueue {
    head: Head,
    groups: Pages<GroupHead>,
    records: Pages<Record>,
    due_times: Pages<Timestamp>,
    delivery_times: Pages<DeliveryTime>,
    fields: Pages<Arc<Fields>>,
    unread: Pages<Unread>,
    full_targets: Pages<QueueId>,
    dedup: Pages<DedupEntry>,
    newest: Pages<Newest>,
    buckets: Pages<Bucket>,
    suspects_wait: Option<Period>,
    awaited_consumers: Option<Box<AwaitedConsumers>>,
    stream: Option<Box<Stream>>,
}

/// An exchange without its indexes.
#[derive(Clone, Debug)]
struct SavedExchange {
    head: ExchangeHead,
    bindings: Arc<BTreeSet<Arc<Binding>>>,
    binding_arguments: Arc<BindingArguments>,
    dedup: Pages<DedupEntry>,
}

/// A session without its index of leases.
#[derive(Clone, Debug)]
struct SavedSession {
    id: SessionId,
    head: SessionHead,
    consumers: Vec<(ConsumerId, Consumer)>,
    shared_credits: BTreeMap<u16, SharedCredit>,
    is_resumable: bool,
}

impl StateMachine {
    /// The state as it is now. Costs a handle for each page of messages and for
    /// each client, and a copy of the heads of queues and sessions.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let root = Root {
            index: self.index,
            now: self.now,
            hash: self.state_hash(),
            grants: self.grants,
            epochs: self.epochs,
            uses: self.requests.uses(),
            nodes: self.nodes.clone(),
        };
        let sessions = self.sessions.by_id.iter().map(|(id, session)| {
            let consumers = session
                .consumers
                .iter()
                .map(|(id, consumer)| (*id, consumer.clone()));
            SavedSession {
                id: *id,
                head: session.head,
                consumers: consumers.collect(),
                shared_credits: session.shared_credits.clone(),
                is_resumable: session.is_resumable,
            }
        });
        Snapshot {
            version: self.rules.version,
            root,
            queues: self
                .queues
                .values()
                .map(|queue| SavedQueue {
                    head: queue.head.clone(),
                    groups: queue.groups.heads.clone(),
                    records: queue.records.clone(),
                    due_times: queue.due_times.clone(),
                    delivery_times: queue.delivery_times.clone(),
                    fields: queue.fields.by_position.clone(),
                    unread: queue.unread.clone(),
                    full_targets: queue.backlog.full_targets.clone(),
                    dedup: queue.dedup.remembered().clone(),
                    newest: queue.newest.entries().clone(),
                    buckets: queue.buckets.clone(),
                    suspects_wait: queue.suspects_wait,
                    awaited_consumers: queue.awaited_consumers.clone(),
                    stream: queue.stream.clone(),
                })
                .collect(),
            exchanges: self
                .exchanges
                .by_id
                .values()
                .map(|exchange| SavedExchange {
                    head: exchange.head.clone(),
                    bindings: exchange.bindings.clone(),
                    binding_arguments: exchange.binding_arguments.clone(),
                    dedup: exchange.dedup.remembered().clone(),
                })
                .collect(),
            pending_deletes: self.pending_deletes.clone(),
            sessions: sessions.collect(),
            waiters: self.waiters.by_request.values().cloned().collect(),
            clients: self.requests.clients().clone(),
            leaderships: self.leaderships.clone(),
            access: self.access.clone(),
            policies: self.policies.clone(),
            schedules: self.schedules(None).cloned().collect(),
            readers: self.readers.clone(),
            placements: self.placements.clone(),
            moves: self.moves.clone(),
            ttl_extensions: self.ttl_extensions.clone(),
            sites: self.sites.clone(),
            forks: self.forks.clone(),
            moved_contents: self.moved_contents.entries.clone(),
            shard_role: self.shard_role,
            evicted: self.requests.evicted.clone(),
            wall_offset: self.wall_offset,
            header_generation: self.exchanges.header_generation,
            copy_limits: self.copy_limits.clone(),
            ceilings: self.ceilings.clone(),
            bytes: self.approximate_bytes(),
        }
    }

    /// Estimates the encoded size from typical sizes per item.
    fn approximate_bytes(&self) -> u64 {
        let messages: u64 = self.queues.values().map(|queue| queue.tallies.all().count).sum();
        let streams = self.queues.values().filter_map(|queue| queue.stream.as_ref());
        let rest = streams
            .map(|it| it.packed.count() + it.loose.count())
            .sum::<usize>()
            + self.queues.len()
            + self.exchanges.by_id.len()
            + self.exchanges.bindings
            + self.schedules.by_name.len()
            + self.sessions.by_id.len()
            + self.requests.clients().len();
        let queues = self.queues.values().map(|queue| &queue.dedup);
        let exchanges = self.exchanges.by_id.values().map(|exchange| &exchange.dedup);
        let dedup_ids: usize = queues.chain(exchanges).map(Window::ids).sum();
        let dedup_ids = dedup_ids
            + self
                .queues
                .values()
                .map(|queue| queue.newest.len())
                .sum::<usize>();
        256 + messages * 24 + dedup_ids as u64 * 40 + rest as u64 * 64 + self.schedules.bytes as u64
    }
}

impl Snapshot {
    /// Index of the last entry that it contains.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.root.index
    }

    /// The broker's state hash at that index.
    #[must_use]
    pub fn state_hash(&self) -> u128 {
        self.root.hash
    }

    /// The keys of the contents that its messages refer to, each once, and their lengths. Not those of messages that are gone,
    /// except for moved ones that are still to be dropped: another copy of such a message may yet arrive.
    pub fn contents(&self) -> impl Iterator<Item = (MessageId, u32)> + '_ {
        let contents = self.queues.iter().flat_map(|queue| {
            let chunks = queue.stream.iter().flat_map(|it| it.chunks());
            (queue.records.iter().map(|(_, record)| record.content())).chain(chunks.map(|it| it.content))
        });
        let mut seen = BTreeSet::new();
        contents
            .filter(move |it| !it.is_shared || !it.id.is_moved() && seen.insert(it.id))
            .map(|it| (it.id, it.bytes))
            .chain(self.moved_contents.iter().map(|(_, it)| (it.key, it.bytes)))
    }

    /// The number of messages in its queues, which is about the number of [`contents`](Self::contents).
    #[must_use]
    pub fn message_count(&self) -> usize {
        self.queues.iter().map(|queue| queue.records.count()).sum()
    }

    /// About how many bytes [`write`](Self::write) gives.
    #[must_use]
    pub fn approximate_bytes(&self) -> u64 {
        self.bytes
    }
}
