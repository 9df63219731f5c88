//! Rust client for the Quorate message broker.
//!
//! A [`Client`] connects through the addresses of one or more nodes. It finds the leader, follows leader
//! changes, and is cheap to clone.
//!
//! ```no_run
//! use quorate_client::Client;
//!
//! # async fn example() -> quorate_client::Result<()> {
//! let client = Client::connect(["127.0.0.1:7400", "127.0.0.1:7410", "127.0.0.1:7420"]).await?;
//! client.declare_queue("jobs").send().await?;
//! client.publish("jobs", "hello").await?;
//!
//! let mut consumer = client.consume("jobs").open().await?;
//! if let Some(delivery) = consumer.next().await {
//!     let delivery = delivery?;
//!     println!("{:?}", delivery.body());
//!     delivery.ack().await?;
//! }
//! consumer.close().await;
//! # Ok(()) }
//! ```
//!
//! # Outcomes and retries
//!
//! Every call has one of three outcomes:
//!
//! * **Done** (`Ok`): the change is on disk on a majority of the nodes.
//! * **Refused** ([`Error::Refused`], and likewise [`Error::Unreachable`] and [`Error::Invalid`]): nothing
//!   was changed.
//! * **Unknown** ([`Error::Unknown`]): the request was sent, but no response arrived before the deadline. It
//!   may have been applied.
//!
//! A timeout is never treated as a refusal. Before the library reports an unknown outcome, it retries the
//! request on the current leader, with the same request id, until the deadline (30 s [by
//! default](Builder::timeout)). The broker applies each request id once and answers a retry with the original
//! response, so a failover during a publish adds latency but no duplicate. Use [`Error::is_retryable`] and
//! [`Error::may_have_applied`] to decide how to handle an error.
//!
//! # Publishing and consuming
//!
//! [`Client::publish`] publishes one message and waits for its confirm. [`Client::publish_all`] publishes
//! several atomically. A [`Publisher`] keeps up to 1,000 publishes in flight. A client multiplexes its
//! traffic over one connection to the leader, which makes small messages cheap.
//!
//! [`Client::lease`] pulls messages, and a [`Consumer`] has them pushed. Either way, each [`Delivery`] is a
//! lease: unless it is settled before it expires, the message is redelivered. Any client can settle a
//! delivery by its [token](Delivery::token), with [`Client::ack`] and related methods. Its
//! [fence](Delivery::fence) lets an external store reject a worker whose lease has passed to another. A
//! consumer skips buffered deliveries whose leases have expired, and can [extend](Consume::auto_extend) its
//! leases automatically.
//!
//! As a publish target, a string names a queue and [`Target::exchange`] names an exchange. An exchange routes
//! a message atomically to all queues with a matching [binding](Binding). The priority, group and schedule of
//! a [`Message`] control when it is delivered, and its dedup id suppresses duplicates.
//!
//! [`Client::set_schedule`] makes the broker publish a message repeatedly; see [`schedule`].
//!
//! # Exactly-once processing
//!
//! A [`Transaction`] settles leases and publishes messages atomically. For example, [`Delivery::ack_and`]
//! acks a message and publishes its result, or does neither. [`idempotent`] gives the same guarantee for
//! effects in your own database.
//!
//! # Inspecting and managing messages
//!
//! [`Client::browse`] and [`Client::get_message`] read messages without leasing them. [`Client::trace`]
//! returns a message's history, even after it has left its queue. [`Client::explain_queue`] reports why a
//! queue is not delivering. [`Client::delete_messages`] and related methods delete, move and reschedule
//! individual messages. [`Client::redrive`] requeues dead letters, and [`Client::undo_redrive`] reverses
//! that.
//!
//! # Streams and replay
//!
//! A queue of the [type](DeclareQueue::queue_type) `stream` keeps its messages until retention removes them, and
//! [`Client::read_stream`] reads it from any offset. Any other queue can [keep](UpdateQueue::keep_acked) its acked messages, and
//! [`Client::replay`] publishes those again.
//!
//! # Vhosts and users
//!
//! A client works in one vhost, `/` unless [`Builder::vhost`] names another.
//! [`Builder::tls`] encrypts its connections, and [`Builder::password`] or
//! [`Builder::api_token`] logs it in. [`Client::declare_vhost`] and
//! [`Client::add_user`] create vhosts and users; [`Client::list_connections`] and
//! [`Client::list_consumers`] show who is connected.
//!
//! # Scaling
//!
//! A queue in a [`placement`] keeps its messages in Raft groups of its own, so more nodes add throughput and space.
//!
//! # Failover
//!
//! The client detects a broken connection immediately. When a response or a ping is about a second late, it asks
//! all known nodes in parallel for the leader, and moves there if that is another node. Publishers resend
//! unconfirmed messages in order, and consumers resume their sessions with their leases.
//!
//! # Slow networks
//!
//! With the default timeouts, a request is not sent again while its node still leads and answers, and the
//! time that large messages need at 1 Mbit/s is [added](Builder::base_timeout) to a call's timeout. Leader discovery
//! accepts answers that take up to 15 s. The client keeps the last good address of each name, so only the first
//! look-up delays it. A timeout that the application sets is a fixed limit.

mod access;
mod backoff;
mod backup;
mod batches;
mod binding;
mod browse;
mod call;
mod client;
mod cluster;
mod config;
mod connections;
mod connector;
mod consumer;
mod definitions;
mod delivery;
mod error;
mod exchange;
mod explain;
mod failure;
mod filter;
pub mod idempotent;
mod import;
mod issuer;
#[cfg(feature = "json")]
pub mod json;
mod lease;
mod lease_timer;
mod login;
mod message;
mod method;
pub mod monitoring;
mod moves;
mod offsets;
mod operate;
mod pages;
mod pipeline;
pub mod placement;
mod policy;
mod pool;
mod prefetch;
mod publisher;
mod queue;
mod queue_settings;
mod random;
mod reader;
mod reason;
pub mod recovery;
mod redrive;
mod replay;
mod request_id;
mod resources;
mod retry_policy;
mod route;
pub mod schedule;
mod session;
mod setting;
mod settle;
mod side_effects;
mod sites;
mod state;
mod stream;
mod target;
mod tls;
mod trace;
mod traffic;
mod transaction;
mod vhost;
mod vhosts;
mod watchdog;
mod wire;

pub use access::{Access, Permissions, Quota, QuotaOwner, Role, TokenInfo, TopicPermissions, UserInfo};
pub use backup::{Backup, BackupPart};
pub use binding::{Binding, Destination, HeaderMatch};
pub use browse::{
    Browse, DeadInfo, DeadLetterGroup, DeadLetterGroups, DetailedPage, GetMessage, LeaseInfo, MessageDetails,
    MessageInfo, Page, Selector,
};
pub use client::Client;
pub use cluster::{
    Cluster, CriticalGroup, DiskUse, Member, NodeAddress, NodeDetails, NodeFinding, NodeStatus, Usage,
};
pub use config::Builder;
pub use connections::{ChannelConsumer, ChannelInfo, ConnectionInfo, Connections, ConsumerInfo, Consumers};
pub use consumer::{CREDIT_MAX, Consume, Consumer};
pub use definitions::{DefinitionCounts, Definitions, ImportReport};
pub use delivery::{DeadLetterInfo, Delivery, SettleFuture};
pub use error::{CallTarget, Error, Refusal, RefusedPart, Result, TransactionPart};
pub use exchange::{
    DeclareExchange, DeleteExchange, ExchangeDetails, ExchangeInfo, ExchangeKind, ExchangeSettings, Route,
    UpdateExchange,
};
pub use explain::{Explanation, Obstacle};
pub use filter::MessageFilter;
pub use import::ImportedMessage;
pub use issuer::{IssuerInfo, IssuerMapping, IssuerSettings, KEY_FETCH_TIMEOUT, TokenRights, TokenRule};
pub use lease::Lease;
pub use message::{
    Commit, Duplicate, Message, PUBLISH_BYTES_MAX, PUBLISH_MESSAGES_MAX, PublishDetails, Published,
    Replacement,
};
pub use offsets::{NamedReaderInfo, ReaderReset};
pub use operate::{OPERATE_MAX, OperateResponse, OperateResult, Schedule};
pub use policy::{AppliedPolicies, Cleared, Policy, PolicyKind, SettingSource};
pub use publisher::{Confirm, Publisher, PublisherBuilder};
pub use queue::{
    DeclareQueue, Declared, DeleteQueue, Partial, PurgeQueue, QueueCounts, QueueDeclaration, QueueInfo,
    Removed, UpdateQueue,
};
pub use queue_settings::{Overflow, QUEUE_SETTINGS, QueueSettings};
#[doc(hidden)]
pub use quorate_proto::redact::without_tokens;
pub use reader::{ReadStream, StreamItem, StreamReader};
pub use reason::{Reason, ReasonClass};
pub use redrive::{Redrive, RedriveBatch, Redriven, UndoReport, Undone};
pub use replay::{Replay, Replayed};
pub use request_id::RequestId;
pub use resources::{ListenerInfo, NodeResources};
pub use setting::{Setting, SettingKind, SettingPurpose, SettingValue};
pub use settle::{SETTLE_MAX, SettleResults, Settled, Verdict};
pub use side_effects::{BeforeChange, SideEffect};
pub use sites::{Standby, ZoneRisk};
pub use state::MessageState;
pub use stream::{StreamInfo, StreamMessage, StreamReaderInfo, StreamStart};
pub use target::Target;
pub use tls::Tls;
pub use trace::{JournalGap, Trace, TraceEvent, TraceQuery, TracedNode};
pub use transaction::{LeaseRef, Transacted, Transaction};
pub use vhosts::DeleteVhost;

/// Compiles the README's example as a doctest.
#[cfg(doctest)]
#[doc = include_str!(concat!("../", env!("CARGO_PKG_README")))]
struct Readme;
