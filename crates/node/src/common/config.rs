//! A node's settings and limits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::MachineVersion;
use quorate_core::ids::UserName;
use quorate_core::limits::{TRANSACTION_MESSAGES_MAX, TRANSACTION_ROUTES_MAX, TRANSACTION_SETTLEMENTS_MAX};
use quorate_raft::{Clock, LogEngine, Recovery, Transport};

use crate::common::audit::Audit;
pub use crate::common::content::{AMQP_HEADERS_BYTES_MAX, HEADERS_BYTES_MAX};
use crate::common::content::{AmqpRouting, ReadAmqpRouting};
use crate::common::error::BrokerError;

/// Largest body of a message: 16 MiB.
pub const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum bytes of bodies and headers in a command with several messages.
pub const COMMAND_BYTES_MAX: usize = BODY_BYTES_MAX + HEADERS_BYTES_MAX;

/// Maximum messages that one command publishes, operates on or settles.
pub const MESSAGES_PER_REQUEST_MAX: usize = 4096;

/// Maximum encoded bytes that one request, or one frame of a publish stream, adds to the log: 48 MiB.
/// Together with the requests batched with it, an entry stays below the 64 MiB that a peer accepts.
pub const PROPOSAL_BYTES_MAX: usize = 48 * 1024 * 1024;

/// Maximum messages in one frame of a publish stream.
pub const PROPOSAL_MESSAGES_MAX: usize = 65_536;

/// Maximum [steps](quorate_core::work) that applying one request may take, which is a fraction of a second.
pub const REQUEST_STEPS_MAX: usize = 8_000_000;

/// Maximum batches that a node has in flight to one Raft group. More would only wait for the leader's entries in flight.
pub(crate) const BATCHES_MAX: usize = 4;

/// A node's own rules on logins. They add to the cluster's.
#[derive(Clone, Debug, Default)]
pub struct Logins {
    /// Who can reach the client ports.
    pub exposure: Exposure,
    /// These users can log in only from a loopback address.
    pub loopback_users: BTreeSet<UserName>,
    /// The rules of RabbitMQ's image: `guest` may log in from a network, permissions restrict an administrator too, and
    /// a publish to a queue needs the default exchange.
    pub follows_rabbitmq: bool,
}

/// Who can reach a node's client ports, and whether they need a login for that reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Exposure {
    /// Only its own machine. A request needs a login if a proxy has passed it on.
    #[default]
    Loopback,
    /// A network. Anonymous callers and `guest` are refused.
    Closed,
    /// The operator admits anonymous callers and `guest` from anywhere.
    Open,
}

/// Settings of one node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Shown in status and logs; free text.
    pub name: String,
    /// No setting has named the node, so `name` is that of its host.
    pub has_default_name: bool,
    /// The directory for all of the node's data.
    pub data_dir: PathBuf,
    /// The log engine of a new data directory; `None` is sled. An existing directory keeps its engine.
    pub log_engine: Option<LogEngine>,
    /// Where the node listens for its peers. Port 0 picks one.
    pub peer_listen: SocketAddr,
    /// `host:port` at which peers reach this node. Default: the listen address.
    pub peer_advertise: Option<String>,
    /// `host:port` at which clients reach this node, as given in redirects.
    pub client_advertise: String,
    /// `host:port` of the peer listeners of all initial members. A node with data probes them for members
    /// that have moved. If empty, a new node waits to be added.
    pub peers: Vec<String>,
    /// The node is the only entry of `peers`, and forms no cluster if an existing one calls its address.
    pub is_standalone: bool,
    /// A node without data asks the cluster at `peers` to add it, in place of a member that had its address.
    pub auto_join: bool,
    /// The node requires logins by its setting. It adds no member until the cluster [does](crate::Broker::set_login_rule).
    pub requires_login: bool,
    /// Who needs a login on this node.
    pub logins: Logins,
    /// The nodes that can fail together with this one. The replicas of a shard are spread over the zones.
    pub zone: Option<quorate_core::ids::ZoneName>,
    /// Overrides the address that is dialled for a peer: `advertised -> dialled`.
    pub peer_dial: BTreeMap<String, String>,
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower bound of the random part of the election timeout.
    pub election_timeout_min: Duration,
    /// Upper bound of the random part of the election timeout. Also the leader's lease.
    pub election_timeout_max: Duration,
    /// A snapshot is taken when the log since the last one exceeds both this many bytes and a threshold that
    /// grows with the last image.
    pub snapshot_log_bytes: u64,
    /// Bytes of log kept behind a snapshot for lagging followers.
    pub log_keep_bytes: u64,
    /// Maximum entries of log kept behind a snapshot.
    pub log_keep_entries: u64,
    /// Maximum bytes of the journal that [`Broker::trace`](crate::Broker::trace) searches. The oldest events
    /// are dropped first. 0 disables the journal.
    pub journal_bytes: u64,
    /// Events older than this, in cluster time, are dropped from the journal.
    pub journal_age: Duration,
    /// Sessions end after this long if their node is silent, or if their connection is gone and their client
    /// has not resumed them.
    pub node_down_after: Duration,
    /// A shard's preferred replica takes the leadership back when it has kept up for this long, so that a node that keeps
    /// failing causes no elections.
    pub leader_return_after: Duration,
    /// The newest machine version that this node agrees to.
    pub machine_version_max: MachineVersion,
    /// Turns the data directory into that of a new cluster before the node starts.
    pub recovery: Option<Recovery>,
    /// Publishes are refused while less disk space is free, besides what the next snapshot needs. None = a quarter of
    /// the file system, at most 1 GiB; 0 = never.
    pub disk_free_min: Option<u64>,
    /// Publishes are refused while the process has more resident memory. None = 60 % of what its machine or cgroup has;
    /// 0 = never.
    pub memory_max: Option<u64>,
    /// Reads the AMQP properties of a dead letter, which this crate cannot parse.
    pub amqp_routing: ReadAmqpRouting,
    /// The transport between nodes: TCP, except in a simulation.
    pub transport: Arc<dyn Transport>,
    /// This node's clock: the system clock, except in a simulation.
    pub clock: Clock,
    /// Stores all data on this in-memory disk instead of in the data directory, without a journal.
    #[cfg(feature = "simulation")]
    pub disk: Option<quorate_raft::simulation::Disk>,
    /// With `disk`: the disks of its replicas of shards.
    #[cfg(feature = "simulation")]
    pub shard_disks: Option<Arc<dyn ShardDisks>>,
    /// The audit log of applied entries, for fault-injection tests. Off by default.
    pub audit: Audit,
    /// Buffer and batching limits.
    pub limits: Limits,
}

/// Buffer and batching limits of one node.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Largest body that the node accepts, at most [`BODY_BYTES_MAX`]. A 32nd of the machine's memory applies if that is
    /// less, because a body is copied about ten times on its way through a leader.
    pub body_bytes: usize,
    /// The [budget](crate::memory) of all client connections, in bytes. It is a quarter of the memory watermark or of the
    /// machine's memory, whichever is less. This value applies if neither is known.
    pub connection_bytes: usize,
    /// Maximum bytes of memory that a parsed definitions file may take.
    pub file_bytes: usize,
    /// Maximum bytes of requests and contents that wait for their entry to commit. Further callers wait for a
    /// tenth of their timeout, and are then refused as overloaded. A 16th of the memory watermark applies if that is less.
    pub proposal_bytes: usize,
    /// Maximum encoded bytes in one log entry, counting an extra 2 KiB per message for its processing cost. A
    /// single larger request shares its entry only with requests that carry no messages.
    pub entry_bytes: usize,
    /// Maximum requests in one log entry. Only the entry's first frame of publishes may exceed it.
    pub entry_requests: usize,
    /// Maximum log entries that are proposed and not yet applied. Twice as many while all are small and their rounds long.
    pub entries_in_flight: usize,
    /// Timeout for a call that has no deadline of its own.
    pub request_timeout: Duration,
    /// Most queues, and most exchanges, that have metric series of their own.
    pub metrics_queues_max: usize,
}

/// The disks of a simulated node's replicas, in place of their directories.
#[cfg(feature = "simulation")]
pub trait ShardDisks: std::fmt::Debug + Send + Sync {
    /// The names of all.
    fn names(&self) -> Vec<String>;
    /// The disk of this name, which is created if there is none.
    fn open(&self, name: &str) -> quorate_raft::simulation::Disk;
    /// Deletes one, if it exists.
    fn delete(&self, name: &str);
}

impl Limits {
    /// Maximum bytes of bodies and headers in the transaction of a connection. It follows the memory, because the leader
    /// copies them several times.
    pub(crate) fn transaction_bytes(&self) -> usize {
        (self.connection_bytes / 3).clamp(COMMAND_BYTES_MAX, PROPOSAL_BYTES_MAX)
    }

    /// Maximum messages in the transaction of a connection. Every node plans and applies them in one entry, at about 4 KiB each.
    pub(crate) fn transaction_messages(&self) -> usize {
        (self.connection_bytes / 4_096).clamp(MESSAGES_PER_REQUEST_MAX, TRANSACTION_MESSAGES_MAX)
    }

    /// Maximum copies that the messages of one request make in their queues, at about 1 KiB each.
    pub(crate) fn request_copies(&self) -> usize {
        (self.connection_bytes / 1_024).clamp(MESSAGES_PER_REQUEST_MAX, TRANSACTION_ROUTES_MAX)
    }

    /// Maximum settlements in the transaction of a connection, at about 1 KiB each.
    pub(crate) fn transaction_settlements(&self) -> usize {
        (self.connection_bytes / 1_024).clamp(MESSAGES_PER_REQUEST_MAX, TRANSACTION_SETTLEMENTS_MAX)
    }

    /// Adapts the limits to a memory watermark and a machine's memory, both in bytes. The largest number stands for none.
    pub(crate) fn fit(&mut self, watermark: usize, machine: usize) {
        const MIB: usize = 1024 * 1024;
        self.body_bytes = self.body_bytes.min((machine / 32).next_multiple_of(MIB));
        if watermark.min(machine) < usize::MAX {
            self.connection_bytes = watermark.min(machine) / 4;
        }
        self.file_bytes = self.file_bytes.min(watermark / 2);
        self.proposal_bytes = self.proposal_bytes.min((watermark / 16).max(4 * MIB));
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            body_bytes: BODY_BYTES_MAX,
            connection_bytes: 128 * 1024 * 1024,
            file_bytes: usize::MAX,
            proposal_bytes: 64 * 1024 * 1024,
            entry_bytes: 1024 * 1024,
            entry_requests: 4096,
            entries_in_flight: 4,
            request_timeout: Duration::from_secs(10),
            metrics_queues_max: 1_000,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        let raft = quorate_raft::Config::default();
        Self {
            name: String::new(),
            data_dir: PathBuf::from("quorate-data"),
            log_engine: raft.storage.log_engine,
            peer_listen: (Ipv4Addr::UNSPECIFIED, 7401).into(),
            peer_advertise: None,
            client_advertise: "127.0.0.1:7400".to_owned(),
            peers: Vec::new(),
            is_standalone: false,
            has_default_name: false,
            auto_join: false,
            requires_login: false,
            logins: Logins::default(),
            zone: None,
            amqp_routing: |_, _| AmqpRouting::default(),
            peer_dial: BTreeMap::new(),
            heartbeat: raft.heartbeat,
            election_timeout_min: raft.election_timeout_min,
            election_timeout_max: raft.election_timeout_max,
            snapshot_log_bytes: raft.snapshot_log_bytes,
            log_keep_bytes: raft.log_keep_bytes,
            log_keep_entries: raft.log_keep_entries,
            journal_bytes: raft.storage.journal_bytes,
            journal_age: raft.storage.journal_age,
            machine_version_max: MachineVersion::NEWEST,
            recovery: None,
            disk_free_min: None,
            memory_max: None,
            node_down_after: Duration::from_secs(10),
            leader_return_after: Duration::from_secs(30),
            transport: raft.transport,
            clock: raft.clock,
            #[cfg(feature = "simulation")]
            disk: None,
            #[cfg(feature = "simulation")]
            shard_disks: None,
            audit: Audit::default(),
            limits: Limits::default(),
        }
    }
}

/// Checks that a count is at least one and within the limit for one request.
pub(crate) fn check_count(field: &'static str, count: usize) -> Result<(), BrokerError> {
    check_count_up_to(field, count, MESSAGES_PER_REQUEST_MAX)
}

pub(crate) fn check_count_up_to(field: &'static str, count: usize, max: usize) -> Result<(), BrokerError> {
    if (1..=max).contains(&count) {
        return Ok(());
    }
    let problem = format!("1 to {max}, not {count}");
    Err(BrokerError::Invalid { field, problem })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_the_memory() {
        let fitted = |watermark: usize, machine: usize| {
            let mut limits = Limits::default();
            limits.fit(watermark << 20, machine << 20);
            [limits.body_bytes, limits.connection_bytes, limits.proposal_bytes].map(|bytes| bytes >> 20)
        };
        assert_eq!(fitted(1_200, 2_000), [16, 300, 64]);
        assert_eq!(fitted(160, 2_000), [16, 40, 10]);
        assert_eq!(fitted(160, 256), [8, 40, 10]);
    }
}
