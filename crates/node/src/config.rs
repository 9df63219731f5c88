//! A node's settings and limits.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::MachineVersion;
use quorate_raft::{Clock, LogEngine, Recovery, Transport};

use crate::audit::Audit;

/// Largest body of a message: 16 MiB.
pub const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Most bytes of names and values of a message's headers: 64 KiB.
pub const HEADERS_BYTES_MAX: usize = 64 * 1024;
/// Most messages that one command publishes or operates on, and settlements in one.
pub const MESSAGES_PER_REQUEST_MAX: usize = 4096;
/// Most encoded bytes that one request, or one frame of a publish stream, puts into the log: 48 MiB. With what else
/// joins it, an entry stays below the 64 MiB that a peer accepts.
pub const PROPOSAL_BYTES_MAX: usize = 48 * 1024 * 1024;
/// Most messages in one frame of a publish stream.
pub const PROPOSAL_MESSAGES_MAX: usize = 65_536;
/// Most [steps](quorate_core::work) that one request may take to apply: a fraction of a second.
pub const REQUEST_STEPS_MAX: usize = 8_000_000;

/// Settings of one node.
#[derive(Clone, Debug)]
pub struct Config {
    /// Shown in status and logs; free text.
    pub name: String,
    /// Everything the node keeps is below this directory.
    pub data_dir: PathBuf,
    /// The log engine of a new data directory; `None` is sled. An existing directory keeps its engine.
    pub log_engine: Option<LogEngine>,
    /// Where the node listens for its peers. Port 0 picks one.
    pub peer_listen: SocketAddr,
    /// `host:port` under which peers reach this node; default: where it listens.
    pub peer_advertise: Option<String>,
    /// `host:port` under which clients reach this node, as told in redirects.
    pub client_advertise: String,
    /// `host:port` of the peer listeners of all first members of the cluster.
    /// A node with data looks for members there that have moved. Empty: wait to be added.
    pub peers: Vec<String>,
    /// Dial another address than a peer advertises: `advertised -> dialled`.
    pub peer_dial: BTreeMap<String, String>,
    /// Between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// Least random part of the time without a leader after which a node campaigns.
    pub election_timeout_min: Duration,
    /// Most of it; also the lease of a leader.
    pub election_timeout_max: Duration,
    /// A snapshot is taken when the log since the last one is larger than this, and than the last image calls for.
    pub snapshot_log_bytes: u64,
    /// Log kept behind a snapshot for followers that were away.
    pub log_keep_bytes: u64,
    /// Most entries of that kept log.
    pub log_keep_entries: u64,
    /// Most bytes of the journal, in which [`Broker::trace`](crate::Broker::trace)
    /// looks; the oldest goes first. 0 = no journal.
    pub journal_bytes: u64,
    /// What happened longer ago, in cluster time, goes from the journal.
    pub journal_age: Duration,
    /// Sessions of a node that is not heard of end after this long; so do those
    /// whose connection is gone and whose client has not resumed them.
    pub node_down_after: Duration,
    /// The newest machine version that this node agrees to.
    pub machine_version_max: MachineVersion,
    /// Makes the data directory that of a new cluster before the node starts.
    pub recovery: Option<Recovery>,
    /// Publishes are refused while less disk space is free, besides what the next snapshot needs. None = a quarter of
    /// the file system, at most 1 GiB; 0 = never.
    pub disk_free_min: Option<u64>,
    /// Publishes are refused while the process has more resident memory. None = 60 % of what its machine or cgroup has;
    /// 0 = never.
    pub memory_max: Option<u64>,
    /// Makes the connections between nodes: TCP, but in a simulation.
    pub transport: Arc<dyn Transport>,
    /// The time as this node sees it: the machine's, but in a simulation.
    pub clock: Clock,
    /// Keeps everything on this disk of memory instead of in the data directory,
    /// without a journal.
    #[cfg(feature = "simulation")]
    pub disk: Option<quorate_raft::simulation::Disk>,
    /// Lets a leader that restarts lead on, which loses acknowledged entries: so
    /// that a simulation can show that it would notice.
    #[cfg(feature = "simulation")]
    #[doc(hidden)]
    pub restore_leader: bool,
    /// Where what this node applies is written down, for fault injection;
    /// nowhere by default.
    pub audit: Audit,
    /// Bounds of what may wait in this node.
    pub limits: Limits,
}

/// Bounds of what may wait in one node.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Most bytes of publishes that gateways are receiving, or hold until there is room for them in `proposal_bytes`.
    /// Callers beyond are refused as overloaded at once.
    pub receive_bytes: usize,
    /// Most bytes of requests and contents that wait for their entry to commit.
    /// Callers beyond wait for a tenth of their time, and are then refused as overloaded.
    pub proposal_bytes: usize,
    /// Most encoded bytes in one log entry, each message counted with 2 KiB more for the work that it makes;
    /// a single larger request shares its entry only with requests without messages.
    pub entry_bytes: usize,
    /// Most requests in one log entry, unless its first frame of publishes brings it beyond.
    pub entry_requests: usize,
    /// Most log entries handed to consensus and not yet applied.
    pub entries_in_flight: usize,
    /// For a call that brings no deadline of its own.
    pub request_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            receive_bytes: 128 * 1024 * 1024,
            proposal_bytes: 64 * 1024 * 1024,
            entry_bytes: 1024 * 1024,
            entry_requests: 4096,
            entries_in_flight: 4,
            request_timeout: Duration::from_secs(10),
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
            transport: raft.transport,
            clock: raft.clock,
            #[cfg(feature = "simulation")]
            disk: None,
            #[cfg(feature = "simulation")]
            restore_leader: false,
            audit: Audit::default(),
            limits: Limits::default(),
        }
    }
}
