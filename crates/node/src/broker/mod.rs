//! The handle that gateways use, with one method per client operation. A method authorizes its caller, finds the Raft groups,
//! and proposes or queries.
//!
//! | file | purpose |
//! | --- | --- |
//! | `login` | logins, and what a gateway needs to know of a handle's caller |
//! | `clients` | this node's sockets, sessions, connections and relays |
//! | `services` | the parts of a node that all handles share |
//! | `propose` | prepares a command, and proposes it in the groups that it concerns |
//! | `pacing` | delays costly declares and updates |
//! | `builtin` | commands as a gateway builds them, and the exchanges that every vhost has |
//! | `queues` | declare, update, purge, pause, delete and describe queues |
//! | `activity`, `gauges` | the counters and the gauges that monitoring agents read |
//! | `explain` | explains why a queue does not deliver |
//! | `exchanges` | declare, update, delete and describe exchanges; bindings |
//! | `publish` | publishes to queues and exchanges |
//! | `imports` | keeps imports and replays within the limit of a queue with several partitions |
//! | `leasing` | pull leases and settlements |
//! | `transact` | transactions of settlements and publishes |
//! | `messages` | browse, trace, redrive and operator actions on individual messages |
//! | `reader`, `stream_tag` | reads a stream, and names the stream of an offset |
//! | `streams` | describes and trims a stream or a history |
//! | `stream_reads`, `replay` | browses those, and publishes their messages again |
//! | `dead_letters` | groups dead letters by origin, reason and error |
//! | `access` | vhosts, users, permissions, tokens and quotas |
//! | `setup` | what a node's settings ask of the cluster at its start |
//! | `issuers` | identity providers, their mappings, and the explanation of a token |
//! | `policies` | sets, clears and lists policies |
//! | `schedules` | adds, changes, runs and lists schedules |
//! | `time` | cluster time and wall time |
//! | `cluster` | status, events, membership, backup |
//! | `readiness` | whether this node is ready |
//! | `placements`, `moves` | placements, and moves of queues between them |
//! | `sites` | zones, standbys and switches |
//! | `recovery` | the recovery from lost nodes, and salvage |

mod access;
mod activity;
mod builtin;
mod clients;
mod cluster;
mod dead_letters;
mod exchanges;
mod explain;
mod gauges;
mod imports;
mod issuers;
mod leasing;
mod login;
mod messages;
mod moves;
mod pacing;
mod placements;
mod policies;
mod propose;
pub(crate) mod publish;
mod queues;
mod reader;
mod readiness;
mod recovery;
mod replay;
mod schedules;
mod services;
mod setup;
mod sites;
mod stream_reads;
mod stream_tag;
mod streams;
mod time;
mod transact;

use std::sync::Arc;

pub use quorate_core::browse::ErrorPattern;
pub use quorate_core::command::CopyId;
use quorate_raft::ErasedArc;

pub use self::access::AccessView;
pub use self::builtin::{standard_exchanges, standard_kind, undeclared};
pub use self::dead_letters::{DeadLetterGroup, DeadLetterGroups};
pub use self::explain::Finding;
pub use self::gauges::{HeadReads, QueueGauges};
pub use self::issuers::{IssuerRequest, IssuerView, ProviderLogin, TokenExplanation};
pub use self::leasing::SubmittedSettle;
pub use self::moves::{MoveOptions, PAUSE_MAX_DEFAULT};
pub use self::publish::SubmittedPublishes;
pub use self::queues::Explanation;
pub use self::reader::{
    FILTER_HEADER, FILTER_VALUES_MAX, ReadOptions, StreamFilter, StreamPage, StreamReader,
};
pub use self::recovery::{Salvaged, SalvagedMessage};
pub use self::replay::{REPLAY_HEADER, Replay, ReplayCursor, Replayed};
pub use self::schedules::{NewSchedule, ScheduleView};
pub(crate) use self::services::Services;
pub use self::setup::SetupStep;
pub use self::stream_tag::StreamTag;
pub use self::streams::StreamInfo;
pub use self::transact::Transacted;
pub use crate::access::MembershipChange;
use crate::access::Rights;
use crate::common::error::BrokerError;
pub use crate::common::position::{Answered, Position};
pub use crate::common::publication::{Publication, Publish, Published, exchange_target};
pub use crate::controllers::moves::{MoveMember, MoveStatus, MoveView, RunningMove};
pub use crate::controllers::placed::{
    PlacementView, PlacementsView, ReplicaRole, ReplicaView, ShardState, ShardView,
};
pub use crate::controllers::recovery::{GroupRecovery, RecoveryOptions, RecoveryView};
pub use crate::controllers::sites::{SitesView, StandbyView, ZoneRisk};
pub use crate::controllers::step_check::CriticalGroup;
use crate::groups::RaftGroups;
pub use crate::groups::{Counter, Order, Publisher};
use crate::requests::Requester;
pub use crate::requests::{
    Browse, BrowsedMessage, ContentFilter, LeaseOptions, Leases, NamedReaderInfo, Page, Redrive, Redriven,
    StreamMessage, Undone,
};
pub use crate::services::claim::{Claim, Unsettled};
pub use crate::services::readers::{ReaderInfo, ReaderProgress};
use crate::shard::Shard;

/// A handle on a node's broker that acts for [one caller](crate::access). Cheap to clone.
#[derive(Clone)]
pub struct Broker {
    requester: Requester,
    services: ErasedArc<Services>,
}

impl Broker {
    /// The anonymous handle.
    pub(crate) fn new(services: Arc<Services>) -> Self {
        Self {
            requester: Requester::of_node(&services.groups),
            services: services.into(),
        }
    }

    pub(crate) fn with_requester(&self, requester: Requester) -> Self {
        Self {
            requester,
            services: self.services.clone(),
        }
    }

    pub(crate) fn services(&self) -> &Services {
        &self.services
    }

    pub(crate) fn groups(&self) -> &RaftGroups {
        self.requester.groups()
    }

    pub(crate) fn root(&self) -> &Arc<Shard> {
        self.groups().root()
    }

    pub(crate) fn rights(&self) -> Result<Rights<'_>, BrokerError> {
        self.requester.login().rights()
    }
}
