//! The frames of a snapshot's stream. They are a stored format.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::{Access, LoginRule, TopicPermissions};
use crate::cluster::leadership::LeadershipStart;
use crate::cluster::wall_time::{DeliveryTime, WallOffset};
use crate::command::{Binding, CopyLimits};
use crate::delivery::assign::Waiter;
use crate::delivery::link_credit::LinkCredit;
use crate::delivery::poison::{Period, Suspect, Trial};
use crate::delivery::quantum::Quantum;
use crate::delivery::session::{Consumer, SessionHead};
use crate::delivery::timed_out::TimedOut;
use crate::exchange::Head as ExchangeHead;
use crate::fork::Forks;
use crate::history::DeathRecords;
use crate::ids::{
    ClientId, ConsumerId, ExchangeName, Incarnation, IssuerName, Millis, NodeId, QueueId, SessionId, ShardId,
    Timestamp, UserName, VhostName,
};
use crate::issuer::Issuer;
use crate::legacy::v1;
use crate::machine::requests::{ClientHead, Executed};
use crate::message::annotations::Annotations;
use crate::message::contents::MovedContent;
use crate::message::dead_letter::{Ceilings, Fields, Unread};
use crate::message::dedup::{DedupEntry, Newest, Succession, Transit};
use crate::placement::{AwaitedConsumers, Moves, Placements, Replica, ShardRole, TtlExtension};
use crate::policy::{Policy, Sweep};
use crate::queue::pending_deletes::PendingDeleteHead;
use crate::queue::{GroupHead, Head, Page, Record};
use crate::rate_limit::Bucket;
use crate::schedule::{Owner, Schedule};
use crate::sites::Sites;
use crate::stream::{Chunk, ReadersByName, StreamHead};
use crate::vhost::VhostInfo;

/// Maximum frame length in bytes. Real frames are far shorter, so a longer one is corrupt.
pub(super) const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The frames of a snapshot. Persisted: new kinds are added last, and any other change needs a new version.
/// Those that are not serialized occur only in old snapshots.
#[derive(Serialize, Deserialize)]
pub(super) enum Frame<'a> {
    Root(Cow<'a, Root>),
    #[serde(skip_serializing)]
    QueueV1(v1::QueueHead),
    /// Of the queue before it.
    Groups {
        number: u64,
        page: Cow<'a, Page<GroupHead>>,
    },
    /// Records that belong to no queue any more.
    PendingDelete(Cow<'a, PendingDeleteHead>),
    /// A page of the records of the preceding queue or pending delete.
    Page {
        number: u64,
        page: Cow<'a, Page<Record>>,
    },
    /// A page of the dedup ids of the queue or exchange before it.
    Window {
        number: u64,
        page: Cow<'a, Page<DedupEntry>>,
    },
    Session {
        id: SessionId,
        head: SessionHead,
        consumers: Cow<'a, [(ConsumerId, Consumer)]>,
    },
    /// After all queues.
    #[serde(skip_serializing)]
    ExchangeV1(v1::ExchangeHead),
    /// After all exchanges.
    Binding(Cow<'a, Binding>),
    Waiter(Cow<'a, Waiter>),
    Client {
        id: ClientId,
        head: ClientHead,
    },
    /// Of the client before it.
    Outcome {
        sequence: u64,
        executed: Cow<'a, Executed>,
    },
    End {
        checksum: u64,
    },
    /// Behind its session, unless it is that of a new consumer.
    Quantum(SessionId, ConsumerId, Quantum),

    Queue(Cow<'a, Head>),

    Exchange(Cow<'a, ExchangeHead>),
    /// The position of an isolated message of the queue before it.
    #[serde(skip_serializing)]
    Isolated(u64),
    /// Oldest first.
    Leadership(LeadershipStart),
    /// Unless they are those of a new cluster.
    Access(Cow<'a, Access>),
    /// Of the message at a position of the queue before it.
    DeathRecords(u64, Cow<'a, DeathRecords>),
    /// Behind its session: a group and its credit.
    SharedCredit(SessionId, u16, u32),
    /// The position and the state of a suspect of the queue before it.
    Suspect(u64, Suspect),
    /// Of the queue before it.
    SuspectsWait(Period),
    /// Behind its session.
    Trial(SessionId, ConsumerId, Trial),
    /// Behind the session that cannot be resumed.
    NotResumable(SessionId),
    /// Behind the history of the message at this position.
    LastDeathExchange(u64, ExchangeName),
    /// Behind `Access`: a user's tags and topic permissions.
    User(
        UserName,
        Cow<'a, [String]>,
        Cow<'a, BTreeMap<ExchangeName, TopicPermissions>>,
    ),
    /// Behind `Access`.
    Vhost(VhostName, Cow<'a, VhostInfo>),
    /// Behind `Access`: the name and the value of a global parameter.
    Parameter(Cow<'a, str>, Cow<'a, str>),
    Policy(Box<Cow<'a, Policy>>),
    Sweep(VhostName, Cow<'a, Sweep>),
    /// The number and the items of a page of the due times of the queue before it.
    DueTimes(u64, Cow<'a, Page<Timestamp>>),
    /// The number and the items of a page of the buckets of the queue before it.
    Buckets(u64, Cow<'a, Page<Bucket>>),
    Schedule(Box<Cow<'a, Schedule>>),
    /// Unless there has never been one.
    Placements(Cow<'a, Placements>),
    ShardRole(ShardRole),
    /// Where unknown clients are accepted: the last sequences of evicted ones.
    Evicted(Cow<'a, VecDeque<(ClientId, u64)>>),
    /// Unless it is 0.
    WallOffset(WallOffset),
    /// The number and the items of a page of the delivery times of the queue before it.
    DeliveryTimes(u64, Cow<'a, Page<DeliveryTime>>),
    /// The number and the items of a page of the kept fields of the queue before it.
    Fields(u64, Cow<'a, Page<Arc<Fields>>>),
    /// The number and the items of a page of the unread dead letters of the queue before it.
    Unread(u64, Cow<'a, Page<Unread>>),
    /// Unless it is 0.
    HeaderGeneration(u64),
    /// Unless there are none.
    CopyLimits(Cow<'a, CopyLimits>),
    /// Unless there are none.
    Ceilings(Cow<'a, Ceilings>),
    /// After `Placements`, unless there are none.
    UnavailableShards(Cow<'a, BTreeSet<ShardId>>),
    /// In place of `Binding`, for one with declared arguments.
    DeclaredBinding(Cow<'a, Binding>, Cow<'a, str>),
    /// Unless there has been none.
    Moves(Box<Cow<'a, Moves>>),
    /// The number and the items of a page of the contents of moved messages.
    MovedContents(u64, Cow<'a, Page<MovedContent>>),
    /// The position of a leased message of the queue before it, and the position in its token.
    TokenPosition(u64, u64),
    /// The messages of the pending delete before it have moved.
    Moved,
    /// Unless they are empty.
    Sites(Cow<'a, Sites>),
    /// After `Placements`: a shard's number of replicas and the replicas of standbys, unless it has neither.
    ShardReplicas(ShardId, Option<u8>, Cow<'a, [Replica]>),
    /// After `ShardRole`, unless the shard has all of its last definitions.
    PartialRevision(u64),
    /// Behind its session.
    TimedOut(SessionId, ConsumerId, Cow<'a, TimedOut>),
    /// The number and the items of a page of the full targets of the queue before it.
    FullTargets(u64, Cow<'a, Page<QueueId>>),
    /// For each record of the next `Page`, unless all are 0.
    PropertiesBytes(Vec<u32>),
    /// Unless there are none.
    Forks(Cow<'a, Forks>),
    /// Behind `Access`, unless it is the default.
    LoginRule(LoginRule),
    /// Behind `Moves`: the longest pause of the running move, if it has one.
    PauseMax(Millis),
    /// Behind `Access`.
    Issuer(IssuerName, Box<Cow<'a, Issuer>>),
    /// Of the queue before it.
    Stream(StreamHead),
    /// Whether they are loose, and the number and the items of a page of the chunks of the stream before it.
    Chunks(bool, u64, Cow<'a, Page<Chunk>>),
    /// Whether it begins a pending delete, and the number and the items of a page of its chunks.
    PendingChunks(bool, u64, Cow<'a, Page<Chunk>>),
    /// Behind its session.
    PausesOnExpiry(SessionId, ConsumerId),
    /// Of the queue before it.
    AwaitedConsumers(Cow<'a, AwaitedConsumers>),
    /// Of the queue before it.
    TtlExtensions(Cow<'a, [TtlExtension]>),
    /// The position of a replayed message of the queue before it.
    Replayed(u64),
    /// Of the message at a position of the queue before it.
    Succession(u64, Succession),
    /// The count of replaced messages of the queue before it, unless it is 0.
    Replaced(u64),
    /// Of the stream before it, if it has any.
    NamedReaders(Cow<'a, ReadersByName>),
    /// Behind its session.
    LinkCredit(SessionId, ConsumerId, Cow<'a, LinkCredit>),
    /// Of the message at a position of the queue before it.
    Annotations(u64, Arc<Annotations>),
    /// Behind `NamedReaders`: one of those names, and its owner.
    ReaderOwner(Arc<str>, Arc<Owner>),
    /// Of the message at a position of the queue before it.
    Transit(u64, Transit),
    /// The number and the items of a page of the newest messages that the queue before it remembers.
    Newest(u64, Cow<'a, Page<Newest>>),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Root {
    pub(super) index: u64,
    pub(super) now: Timestamp,
    pub(super) hash: u128,
    pub(super) grants: u64,
    pub(super) epochs: u64,
    pub(super) uses: u64,
    pub(super) nodes: BTreeMap<NodeId, Incarnation>,
}
