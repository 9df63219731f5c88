//! The commands and queries of one caller, for any Raft group.
//!
//! A [`Requester`] joins a login to a way of reaching leaders. It proposes in the root and in shards alike, and each query runs
//! the same code in both. The node's own tasks use one that is anonymous.
//!
//! | file | purpose |
//! | --- | --- |
//! | `propose` | how a command reaches one group's leader, which authorizes it |
//! | `partitions` | splits a command among its groups, and joins their replies |
//! | `connection` | the steps of a connection that depend on groups and leaders |
//! | `definitions` | waits until a change of definitions has reached the shards |
//! | `polling` | pull leases that choose a partition |
//! | `empty` | shows that a placed queue is empty |
//! | `queries` | the reads that a replica serves for any node |
//! | `browse` | reads messages and their contents |
//! | `streams` | reads a page of a stream or a history |
//! | `operate` | redrives and their undo |
//! | `summary`, `gauges` | reads the counts of one partition |
//! | `export` | reads the state that a move copies |

mod browse;
mod connection;
mod definitions;
mod empty;
mod export;
mod gauges;
mod operate;
mod partitions;
mod polling;
pub(crate) mod propose;
mod queries;
mod streams;
mod summary;

use std::net::IpAddr;
use std::sync::Arc;

use quorate_core::StateMachine;
use quorate_core::ids::{RequestId, SessionId, ShardId};
use quorate_raft::Consensus;

pub(crate) use self::browse::warn_unreadable;
pub use self::browse::{Browse, BrowsedMessage, ContentFilter, Page};
pub(crate) use self::definitions::InOutage;
pub(crate) use self::empty::{DeleteIfEmpty, delete_check_command};
pub(crate) use self::gauges::Head;
pub use self::operate::{Redrive, Redriven, Undone};
pub use self::polling::{LeaseOptions, Leases};
pub(crate) use self::queries::serve_query;
pub(crate) use self::streams::StreamRead;
pub use self::streams::{NamedReaderInfo, StreamMessage};
pub(crate) use self::summary::{QueueSummary, Scope, ShardSummary, stored};
use crate::access::{Login, Rights};
use crate::common::caller::{Caller, Route};
use crate::common::error::BrokerError;
use crate::groups::{Member, Order, RaftGroups};
use crate::shard::Shard;

/// Proposes and queries for one caller. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Requester {
    /// The group that serves its calls. The root passes those for placed queues on.
    member: Member,
    login: Arc<Login>,
    route: Route,
    /// Of the connection that it acts for.
    order: Option<Arc<Order>>,
}

impl Requester {
    /// The node's own, which is anonymous and has a new memory account.
    pub(crate) fn of_node(groups: &RaftGroups) -> Self {
        let login = Login::of_node(groups.access().clone(), groups.sockets().memory.open_account());
        Self {
            member: groups.root_member(),
            login: Arc::new(login),
            route: Route::Redirect,
            order: None,
        }
    }

    /// For a caller that another node vouches for, with a memory account of its own.
    pub(crate) fn for_peer(groups: &RaftGroups, caller: Caller) -> Self {
        let node = Self::of_node(groups);
        node.acting_for(Arc::new(node.login.for_caller(caller)), Route::Redirect)
    }

    pub(crate) fn acting_for(&self, login: Arc<Login>, route: Route) -> Self {
        Self {
            member: self.member.clone(),
            login,
            route,
            order: None,
        }
    }

    /// For a connection with this session. Its clones share one [`Order`].
    pub(crate) fn for_connection(&self, session: SessionId) -> Self {
        let login = Arc::new(self.login.for_stream(Some(session)));
        Self {
            order: Some(Arc::default()),
            ..self.acting_for(login, Route::Pipeline)
        }
    }

    /// The same caller, [whose token does not expire](Login::without_expiry).
    pub(crate) fn without_expiry(&self) -> Self {
        Self {
            login: self.login.without_expiry(),
            ..self.clone()
        }
    }

    /// The same caller, whose commands this node forwards and retries.
    pub(crate) fn on_any_node(&self) -> Self {
        Self {
            route: Route::Forward,
            ..self.clone()
        }
    }

    /// The same caller, served by another member of this node.
    pub(crate) fn served_by(&self, member: Member) -> Self {
        Self {
            member,
            login: self.login.clone(),
            route: self.route,
            order: self.order.clone(),
        }
    }

    /// [`served_by`](Self::served_by) this node's replica of a shard.
    pub(crate) fn in_replica(&self, shard: ShardId) -> Option<Self> {
        Some(self.served_by(self.groups().replica(shard)?))
    }

    /// Runs a future on the thread of its member. Dropping the result cancels it.
    pub(crate) async fn on_own_thread<T, F>(&self, work: impl FnOnce(Self) -> F) -> Result<T, BrokerError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, BrokerError>> + Send + 'static,
    {
        self.member
            .on_own_thread(|member| work(self.served_by(member)))
            .await
    }

    pub(crate) fn member(&self) -> &Member {
        &self.member
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        self.member.groups()
    }

    pub(crate) fn shard(&self) -> &Arc<Shard> {
        self.member.shard()
    }

    pub(crate) fn consensus(&self) -> &Consensus {
        self.member.consensus()
    }

    pub(crate) fn login(&self) -> &Arc<Login> {
        &self.login
    }

    pub(crate) fn caller(&self) -> &Arc<Caller> {
        &self.login.caller
    }

    pub(crate) fn route(&self) -> Route {
        self.route
    }

    pub(crate) fn order(&self) -> Option<&Arc<Order>> {
        self.order.as_ref()
    }

    /// Waits until the state is current, and returns the index that it includes and the caller's rights in it. The read
    /// is linearizable unless `local` is set.
    pub(crate) async fn begin_read(&self, local: bool) -> Result<(u64, Rights<'_>), BrokerError> {
        let index = if local {
            self.shard().check_not_diverged()?;
            self.groups().root().refresh().await;
            0
        } else {
            self.read_barrier().await?
        };
        Ok((index, self.login.rights()?))
    }

    /// Reads the state for a caller. Also returns the log index that the read includes. `look` runs under the state's
    /// lock.
    pub(crate) async fn look<T>(
        &self,
        local: bool,
        look: impl FnOnce(&StateMachine, &Rights<'_>) -> Result<T, BrokerError>,
    ) -> Result<(u64, T), BrokerError> {
        let (index, rights) = self.begin_read(local).await?;
        self.consensus()
            .with_state(|state| Ok((index.max(state.index()), look(state, &rights)?)))
    }

    pub(crate) async fn read_barrier(&self) -> Result<u64, BrokerError> {
        if self.route == Route::Redirect {
            return self
                .shard()
                .read_barrier(self.groups().limits().request_timeout)
                .await;
        }
        self.shard().check_not_diverged()?;
        self.shard().catch_up().await?;
        Ok(self.consensus().with_state(StateMachine::index))
    }

    /// Whether requests keep the ids that their caller gave them.
    fn uses_callers_ids(&self) -> bool {
        self.route == Route::Redirect
    }

    /// The number by which the keyless messages of a call choose their partition. Without a client id it is the caller's
    /// host, because each of its calls may come from another port.
    pub(crate) fn publisher_of(&self, id: Option<RequestId>) -> u64 {
        match id.filter(|_| self.uses_callers_ids()) {
            Some(id) => id.client.0,
            None => self
                .login
                .origin()
                .map_or(0, |origin| match origin.address.ip().to_canonical() {
                    IpAddr::V4(host) => host.to_bits().into(),
                    IpAddr::V6(host) => host.to_bits() as u64,
                }),
        }
    }
}
