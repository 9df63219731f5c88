//! A pool of connections to other nodes. Each is opened on first use and then reused.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::peer_client::PeerClient;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

use super::traffic::Traffic;
use crate::config::{Config, KEEPALIVE, MESSAGE_BYTES_MAX, PING_WITHIN};
use crate::election::adaptive_timeout::AdaptiveTimeout;
use crate::environment::transport::{Connector, Transport};
use crate::members::bootstrap::ANSWER_WITHIN;

/// The least age of a connection that is dropped for reaching the wrong node. A wiped node refuses every heartbeat.
const RECONNECT_AFTER: Duration = Duration::from_secs(1);
/// The longest timeouts of a connect, of an answer to `Hello`, and of a silent append stream.
const CONNECT_MAX: Duration = Duration::from_secs(8);
const ANSWER_MAX: Duration = Duration::from_secs(4);
const STREAM_STALL_MAX: Duration = Duration::from_secs(60);

/// What a connection is for. Heartbeats and votes, snapshots and probes have their own, so that
/// none waits behind a large append, nor appends behind a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ChannelKind {
    Log,
    Heartbeat,
    Snapshot,
    Forward,
    Probe,
}

/// What is known about the link to one address. It outlasts the connections.
#[derive(Clone)]
pub(crate) struct Link {
    connect: AdaptiveTimeout,
    /// For an answer that waits for no disk.
    pub(crate) answer: AdaptiveTimeout,
    pub(crate) stream_stall: AdaptiveTimeout,
    /// Of the connections that carry entries and snapshots.
    pub(crate) replication: Traffic,
    /// Of the connections that carry clients' commands.
    forwarding: Traffic,
}

/// The cache. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Pool {
    shared: Arc<Shared>,
}

struct Shared {
    dial: BTreeMap<String, String>,
    /// Addresses of members that have moved, by node id. They override the address that a caller passes.
    addresses: Mutex<BTreeMap<u64, String>>,
    /// What members say their peer addresses are, unverified.
    announced: Mutex<BTreeMap<u64, String>>,
    /// Until when each node is sent entries and commits without a pause.
    urgent_until: Mutex<BTreeMap<u64, Instant>>,
    connect: Duration,
    stream_stall: Duration,
    /// By the address that is dialled.
    links: Mutex<BTreeMap<String, Link>>,
    transport: Arc<dyn Transport>,
    /// Runs the connections. A caller may be on the runtime of a replica, which ends sooner.
    runtime: tokio::runtime::Handle,
    /// Several node ids may share an address, when one replaces another: what
    /// they share is a connection, and the envelope tells them apart.
    channels: Mutex<HashMap<(String, ChannelKind), (Channel, Instant)>>,
}

impl Pool {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            shared: Arc::new(Shared {
                dial: config.peer_dial.clone(),
                addresses: Mutex::default(),
                announced: Mutex::default(),
                urgent_until: Mutex::default(),
                connect: config.connect,
                stream_stall: config.stream_stall,
                links: Mutex::default(),
                transport: Arc::clone(&config.transport),
                runtime: tokio::runtime::Handle::current(),
                channels: Mutex::default(),
            }),
        }
    }

    /// A pool on the [lenient](Transport::lenient) transport, if there is one.
    pub(crate) fn lenient(config: &Config) -> Option<Self> {
        Some(Self::new(&Config {
            transport: config.transport.lenient()?,
            ..config.clone()
        }))
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.shared.transport
    }

    pub(crate) fn set_urgent(&self, node: u64, time: Duration) {
        self.shared
            .urgent_until
            .lock()
            .insert(node, Instant::now() + time);
    }

    pub(crate) fn is_urgent(&self, node: u64) -> bool {
        self.shared
            .urgent_until
            .lock()
            .get(&node)
            .is_some_and(|until| Instant::now() < *until)
    }

    /// From now on a node is dialled at this address.
    pub(crate) fn set_address(&self, node: u64, address: &str) {
        self.shared.addresses.lock().insert(node, address.to_owned());
    }

    /// The last address that was [set](Self::set_address) for a node.
    pub(crate) fn address(&self, node: u64) -> Option<String> {
        self.shared.addresses.lock().get(&node).cloned()
    }

    pub(crate) fn set_announced(&self, member: u64, address: String) {
        self.shared.announced.lock().insert(member, address);
    }

    pub(crate) fn announced(&self, member: u64) -> Option<String> {
        self.shared.announced.lock().get(&member).cloned()
    }

    /// The address to dial for a node: its own, unless overridden.
    pub(crate) fn dial(&self, node: Option<u64>, address: &str) -> String {
        let dial = &self.shared.dial;
        let moved = node.and_then(|id| self.address(id));
        let address = moved.as_deref().unwrap_or(address);
        node.and_then(|id| dial.get(&id.to_string()))
            .or_else(|| dial.get(address))
            .map_or_else(|| address.to_owned(), Clone::clone)
    }

    pub(crate) fn link(&self, node: Option<u64>, address: &str) -> Link {
        let (dialed, shared) = (self.dial(node, address), &self.shared);
        let new = || Link {
            connect: AdaptiveTimeout::new(shared.connect, CONNECT_MAX),
            answer: AdaptiveTimeout::new(ANSWER_WITHIN, ANSWER_MAX),
            stream_stall: AdaptiveTimeout::new(shared.stream_stall, STREAM_STALL_MAX),
            replication: Traffic::default(),
            forwarding: Traffic::default(),
        };
        shared.links.lock().entry(dialed).or_insert_with(new).clone()
    }

    /// Whether bytes of entries or of a snapshot are moving to any node.
    pub(crate) fn is_replicating(&self) -> bool {
        self.has_moved(|link| &link.replication, self.shared.stream_stall)
    }

    /// Whether bytes of clients' commands are moving to any node.
    pub(crate) fn is_forwarding(&self) -> bool {
        self.has_moved(|link| &link.forwarding, KEEPALIVE)
    }

    fn has_moved(&self, traffic: fn(&Link) -> &Traffic, within: Duration) -> bool {
        let links = self.shared.links.lock();
        let mut moved = links.values().filter_map(|link| traffic(link).moved_at());
        moved.any(|at| at.elapsed() < within)
    }

    /// Whether a connection for commands and deliveries has fallen silent since the last call. Nothing else shows that deliveries
    /// do not arrive, because no command waits for them.
    pub(crate) fn has_silent_forwarding(&self) -> bool {
        let links = self.shared.links.lock();
        links.values().any(|link| link.forwarding.take_suspicion())
    }

    /// A channel to a node, or None if the address is invalid.
    pub(crate) fn channel(&self, node: Option<u64>, address: &str, usage: ChannelKind) -> Option<Channel> {
        let dialed = self.dial(node, address);
        let mut channels = self.shared.channels.lock();
        if let Some((channel, _)) = channels.get(&(dialed.clone(), usage)) {
            return Some(channel.clone());
        }
        let _entered = self.shared.runtime.enter();
        let (endpoint, link) = (endpoint(&dialed)?, self.link(node, address));
        let channel = endpoint.connect_with_connector_lazy(Connector {
            timeout: link.connect,
            traffic: match usage {
                ChannelKind::Log | ChannelKind::Snapshot => link.replication,
                ChannelKind::Forward => link.forwarding,
                ChannelKind::Heartbeat | ChannelKind::Probe => Traffic::default(),
            },
            transport: Arc::clone(&self.shared.transport),
            address: dialed.clone(),
        });
        channels.insert((dialed, usage), (channel.clone(), Instant::now()));
        Some(channel)
    }

    /// Drops the connections to a node, because another node has answered on one. Its name may have been stale, and the
    /// next call resolves it again.
    pub(crate) fn disconnect(&self, node: Option<u64>, address: &str) {
        let dialed = self.dial(node, address);
        let mut channels = self.shared.channels.lock();
        channels.retain(|(to, _), (_, opened)| *to != dialed || opened.elapsed() < RECONNECT_AFTER);
    }

    /// Makes the next call of one kind open a new connection. The old one ends with its calls.
    pub(crate) fn close(&self, node: u64, address: &str, usage: ChannelKind) {
        let dialed = self.dial(Some(node), address);
        self.shared.channels.lock().remove(&(dialed, usage));
    }

    /// A client on such a channel.
    pub(crate) fn client(
        &self,
        node: Option<u64>,
        address: &str,
        usage: ChannelKind,
    ) -> Option<PeerClient<Channel>> {
        self.channel(node, address, usage).map(|channel| {
            PeerClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        })
    }
}

fn endpoint(address: &str) -> Option<Endpoint> {
    Some(
        Endpoint::from_shared(format!("http://{address}"))
            .ok()?
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(PING_WITHIN)
            .keep_alive_while_idle(true)
            // A frame of a megabyte should not wait for window updates.
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20),
    )
}
