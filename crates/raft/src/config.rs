//! Settings of the consensus layer: addresses, peers, timeouts and log retention.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::MachineVersion;
use quorate_core::ids::ShardId;

use crate::election::contact::SILENCE_MAX;
use crate::environment::clock::Clock;
use crate::environment::transport::{Tcp, Transport};
use crate::error::StartError;
use crate::recovery::Recovery;

/// Settings of one node's consensus layer.
#[derive(Clone, Debug)]
pub struct Config {
    /// The Raft group: the root, or a shard of which this is a [replica](crate::Consensus::start_replica).
    pub shard: ShardId,
    /// The directory for all of the node's data. An empty one creates a new node.
    pub data_dir: PathBuf,
    /// The peer listener; port 0 picks one.
    pub listen: SocketAddr,
    /// `host:port` under which other nodes reach the peer listener. None = the
    /// bound address, which must then be a real one (not 0.0.0.0).
    pub advertise_peer: Option<String>,
    /// `host:port` at which clients reach this node. It is advertised to the whole cluster.
    pub client_address: String,
    /// A human-readable name.
    pub name: String,
    /// No setting has named the node, so `name` is that of its host.
    pub has_default_name: bool,
    /// `host:port` of the peer listeners of all initial members, with or without this node's own. A member
    /// probes them for other members that do not respond at their known addresses. If empty, the node waits
    /// to be added to an existing cluster.
    pub peers: Vec<String>,
    /// The node is the only entry of `peers`. Before it forms a cluster, it waits for calls from an existing one that
    /// had a member at its address.
    pub is_standalone: bool,
    /// A node without data asks the cluster at `peers` to add it, in place of a member that had its address.
    pub auto_join: bool,
    /// The node requires logins by its setting. It adds no member until the state requires them too.
    pub requires_login: bool,
    /// Overrides the address that is dialled for a node, by node id (decimal) or by peer address. For address
    /// translation, and for tests that put a faulty proxy between two nodes.
    pub peer_dial: BTreeMap<String, String>,
    /// Interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Lower end of the random part of the election timeout.
    pub election_timeout_min: Duration,
    /// Upper end of the random part, and the lease of a leader.
    ///
    /// A follower stands for election when it has heard nothing for this long
    /// plus a random time between the two; if the leader's port refuses
    /// connections, at once. The wait grows while leaders are late.
    pub election_timeout_max: Duration,
    /// An append stream is reopened if it has outstanding requests, and for this long gets no response and sends nothing. The
    /// time doubles whenever that happens.
    pub stream_stall: Duration,
    /// A snapshot transfer without progress for this long starts again.
    pub snapshot_stall: Duration,
    /// The least timeout for establishing a connection.
    pub connect: Duration,
    /// A snapshot is due when the log since the last one exceeds both this many bytes and a threshold that
    /// grows with the last image (see `compaction`).
    pub snapshot_log_bytes: u64,
    /// Caps the part of that threshold that exceeds the size of the last image, in bytes.
    pub replay_bytes_max: u64,
    /// Bytes of log kept behind a snapshot, so that a briefly absent follower does not need the snapshot.
    pub log_keep_bytes: u64,
    /// Maximum entries of log kept behind a snapshot.
    pub log_keep_entries: u64,
    /// The newest machine version that this node agrees to. A lower one than the program's keeps a rollback possible.
    pub machine_version_max: MachineVersion,
    /// Turns the data directory into that of a new cluster before the node starts.
    pub recovery: Option<Recovery>,
    /// Passed on to storage.
    pub storage: quorate_storage::Options,
    /// The transport between nodes: TCP, except in tests.
    pub transport: Arc<dyn Transport>,
    /// This node's clock: the system clock, except in tests.
    pub clock: Clock,
}

impl Default for Config {
    /// A node in `quorate-data` that listens on a free loopback port and waits
    /// to be added. With these timings a cluster is without a leader for about
    /// 50 ms when the leader's process is killed, and for about a second
    /// when its machine vanishes. Shorter heartbeats cost an idle cluster CPU.
    fn default() -> Self {
        Self {
            shard: ShardId::ROOT,
            data_dir: PathBuf::from("quorate-data"),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise_peer: None,
            client_address: String::new(),
            name: String::new(),
            peers: Vec::new(),
            is_standalone: false,
            has_default_name: false,
            auto_join: false,
            requires_login: false,
            peer_dial: BTreeMap::new(),
            heartbeat: Duration::from_millis(125),
            election_timeout_min: Duration::from_millis(250),
            election_timeout_max: Duration::from_millis(400),
            stream_stall: Duration::from_millis(1_500),
            snapshot_stall: Duration::from_secs(30),
            connect: Duration::from_millis(500),
            snapshot_log_bytes: 128 << 20,
            replay_bytes_max: u64::MAX,
            log_keep_bytes: 64 << 20,
            log_keep_entries: 200_000,
            machine_version_max: MachineVersion::NEWEST,
            recovery: None,
            storage: quorate_storage::Options::default(),
            transport: Arc::new(Tcp),
            clock: Clock::system(),
        }
    }
}

/// Ping interval of an idle connection between nodes. `network::traffic` closes one that stays silent.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(3);
/// HTTP/2's own timeout of a ping, which may wait behind a long transfer.
pub(crate) const PING_WITHIN: Duration = Duration::from_secs(3_600);
/// Maximum bytes of entries in one append frame, unless a single entry is larger.
pub(crate) const APPEND_BYTES_MAX: usize = 1 << 20;
/// Maximum entries in one append frame.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 256;
/// Maximum bytes of one message on the peer port.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// openraft's settings. A test below asserts every value that data safety depends on.
pub(crate) fn raft_config(config: &Config) -> Result<Arc<openraft::Config>, StartError> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: "quorate".to_owned(),
        heartbeat_interval: ms(config.heartbeat),
        heartbeat_min_interval: None,
        election_timeout_min: ms(config.election_timeout_min),
        // It is the leader's lease, without which openraft refuses writes. `failover` ends the lease sooner.
        election_timeout_max: ms(config.election_timeout_max.max(SILENCE_MAX)),
        // A restarted leader would campaign at once, without a pre-vote, and depose its successor.
        enable_leader_restore: Some(false),
        // A follower that was restored from an older copy is sent the entries it lacks. Leaving it behind
        // protects nothing: it still votes, and the next leader would catch it up. A wiped node has another
        // id, and `history` checks leaders.
        allow_log_reversion: Some(true),
        enable_pre_vote: Some(true),
        // `health` makes a leader step down that only a minority answers, and sooner.
        quorum_loss_probe_interval: None,
        // `compaction` triggers snapshots, by bytes.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        replication_lag_threshold: 1_000,
        max_payload_entries: APPEND_ENTRIES_MAX,
        install_snapshot_timeout: ms(config.snapshot_stall),
        backoff: Some("50ms 100ms 200ms ...500ms".to_owned()),
        api_channel_size: Some(4_096),
        ..openraft::Config::default()
    }
    .validate()
    .map(Arc::new)
    .map_err(|error| StartError::Config(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_that_keep_data_safe() {
        let raft = raft_config(&Config::default()).unwrap();
        assert_eq!(raft.enable_leader_restore, Some(false));
        assert_eq!(raft.allow_log_reversion, Some(true));
        assert_eq!(raft.enable_pre_vote, Some(true));
        assert!(raft.enable_tick && raft.enable_heartbeat && raft.enable_elect);
        assert_eq!(raft.snapshot_policy, openraft::SnapshotPolicy::Never);
    }
}
