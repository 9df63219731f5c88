//! The connection pool and leader discovery.
//!
//! The client finds the leader by following a redirect or by probing all known nodes in parallel. If several
//! nodes claim to be the leader, the one with the highest term wins. The pool remembers the members that
//! nodes report, so one live endpoint is enough.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate_mutants::mutant;
use quorate_proto::v1;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};

use crate::config::{Config, bare};
use crate::error::{CallTarget, Error, Refusal};
use crate::failure::{Failure, describe};
use crate::method::{Call as _, Method as _};
use crate::reason::Reason;
use crate::vhost::Vhost;

/// How long to wait for a leader of a higher term after a first one was found.
const GRACE: Duration = Duration::from_millis(30);

/// The error with which a TLS port closes a plaintext connection. HTTP/2 wraps it in several other errors.
const NEEDS_TLS: &str = "this port needs TLS";

/// Maximum number of discovered members, in addition to the configured endpoints.
const LEARNED_MAX: usize = 64;

/// Streams opened on one connection before the pool replaces it. A node allows 1,000 concurrent streams per
/// connection, including unary calls.
const STREAMS_MAX: usize = 500;

#[derive(Debug)]
pub(crate) struct Pool {
    config: Config,
    state: Mutex<State>,
    /// Held during discovery, so that concurrent callers share the result. Stores the start time and result
    /// of the last [`rediscover`](Self::rediscover).
    discovery: tokio::sync::Mutex<Option<(Instant, Result<String, String>)>>,
}

#[derive(Debug, Default)]
struct State {
    leader: Option<String>,
    learned: BTreeSet<String>,
    /// Why the last discovery could not log in.
    refusal: Option<Refusal>,
    connections: BTreeMap<String, Connection>,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    vhost: Option<Arc<Vhost>>,
    /// The total number of streams opened on this connection.
    streams: usize,
}

/// A node, and a connection to it.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) address: String,
    pub(crate) channel: Channel,
    pub(crate) vhost: Option<Arc<Vhost>>,
    pub(crate) authorization: Option<AsciiMetadataValue>,
}

impl Pool {
    pub(crate) fn new(config: Config) -> Self {
        Self {
            config,
            state: Mutex::default(),
            discovery: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the shared connection to the leader. The error describes why there is none; the caller backs
    /// off and retries.
    pub(crate) async fn leader(&self) -> Result<Link, String> {
        let address = self.leader_address().await?;
        let link = self.link(&address).await;
        link.map_err(|cause| format!("{address}: {cause}"))
    }

    /// A long-lived stream is opened on a connection. Streams share it, so that data sent on several at once wakes each
    /// end only once.
    pub(crate) fn count_stream(&self, link: &Link) {
        let mut state = self.lock();
        if let Some(connection) = state.connections.get_mut(&link.address) {
            connection.streams += 1;
            if connection.streams == STREAMS_MAX {
                state.connections.remove(&link.address);
            }
        }
    }

    /// The shared connection to a node.
    pub(crate) async fn link(&self, address: &str) -> Result<Link, String> {
        self.connected(address).await.inspect_err(|_| self.lost(address))
    }

    /// Records `address` as the leader.
    pub(crate) fn follow(&self, address: &str) {
        self.lock().leader = Some(bare(address).to_owned());
    }

    /// Drops the connection to a node that is not the leader or does not respond, and clears it as the leader.
    pub(crate) fn lost(&self, address: &str) {
        if mutant!("redirect-loop") {
            return;
        }
        let mut state = self.lock();
        state.connections.remove(address);
        if state.leader.as_deref() == Some(address) {
            state.leader = None;
        }
    }

    /// Returns all known nodes: the configured endpoints, then the discovered members.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let state = self.lock();
        let learned = state
            .learned
            .iter()
            .filter(|address| !self.config.endpoints.contains(address));
        self.config.endpoints.iter().chain(learned).cloned().collect()
    }

    /// Requests a node's status, within the probe timeout.
    pub(crate) fn status<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<v1::StatusResponse, Error>> {
        self.status_within(address, Duration::ZERO)
    }

    /// Like [`status`](Self::status), but waits for `limit` if that is longer.
    #[inline(never)]
    pub(crate) fn status_within<'a>(
        &'a self,
        address: &'a str,
        limit: Duration,
    ) -> BoxFuture<'a, Result<v1::StatusResponse, Error>> {
        Box::pin(async move {
            let limit = limit.max(self.config.probe_timeout);
            let unreachable = |cause| Error::Unreachable {
                who: CallTarget::Node(address.to_owned()),
                cause,
                request_id: None,
            };
            let ask = async {
                let link = self.connected(address).await.map_err(unreachable)?;
                let answer = v1::StatusRequest {}.send(&link, None).await;
                answer
                    .map(v1::StatusRequest::answer)
                    .map_err(|status| match Failure::from_status(&status) {
                        Failure::Final(refusal) if refusal.reason == Reason::LoginRefused => refusal.into(),
                        _ if describe(&status).contains(NEEDS_TLS) => unreachable(NEEDS_TLS.to_owned()),
                        _ => unreachable(describe(&status)),
                    })
            };
            let answer = match timeout(limit, ask).await {
                Ok(answer) => answer,
                Err(_) => Err(unreachable(format!("no answer within {limit:?}"))),
            };
            if answer.is_err() {
                self.lock().connections.remove(address);
            }
            answer
        })
    }

    /// Returns the login refusal from the last discovery, if no node accepted the client's credentials.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        self.lock().refusal.clone()
    }

    async fn leader_address(&self) -> Result<String, String> {
        if let Some(address) = self.known_leader() {
            return Ok(address);
        }
        let _alone = self.discovery.lock().await;
        if let Some(address) = self.known_leader() {
            return Ok(address);
        }
        let address = self.discover().await?;
        self.follow(&address);
        Ok(address)
    }

    /// Runs discovery even though a leader is known, and returns the current leader. Concurrent callers share
    /// one discovery, because all streams to a busy leader stall together and read nothing while they wait
    /// here.
    pub(crate) async fn rediscover(&self) -> Result<String, String> {
        let called = Instant::now();
        let mut last = self.discovery.lock().await;
        if let Some((began, found)) = &*last
            && *began >= called
        {
            return found.clone();
        }
        let began = Instant::now();
        let found = self.discover().await.inspect(|address| self.follow(address));
        *last = Some((began, found.clone()));
        found
    }

    /// Finds the leader by probing all known nodes and the members that they report.
    async fn discover(&self) -> Result<String, String> {
        let mut asked = BTreeSet::new();
        let mut probes = FuturesUnordered::new();
        let probe = |address: String| async move {
            let answer = self.status(&address).await;
            (address, answer)
        };
        for address in self.addresses() {
            if asked.insert(address.clone()) {
                probes.push(probe(address));
            }
        }
        let mut best: Option<(u64, String)> = None;
        let mut decide_at = None;
        let (mut roles, mut unreachable) = (Vec::new(), BTreeMap::new());
        // The term and the advertised address of the newest leader that a node has named.
        let mut named: Option<(u64, String)> = None;
        let (mut refused, mut is_admitted) = (None, false);
        loop {
            let next = match decide_at {
                None => probes.next().await,
                Some(at) => timeout_at(at, probes.next()).await.unwrap_or(None),
            };
            let Some((address, answer)) = next else { break };
            let status = match answer {
                Ok(status) => status,
                Err(Error::Refused(refusal)) => {
                    refused = Some((address, *refusal));
                    continue;
                }
                Err(Error::Unreachable { cause, .. }) => {
                    unreachable.insert(address, cause);
                    continue;
                }
                Err(other) => return Err(other.to_string()),
            };
            is_admitted = true;
            for member in self.learn(&status.members) {
                if asked.insert(member.clone()) {
                    probes.push(probe(member));
                }
            }
            if status.role != "leader" {
                roles.push((address, status.role));
                // A node that is not ready may still name a leader that has died.
                let leader = status.leader.filter(|_| status.not_ready.is_none());
                named = named.max(leader.map(|leader| (status.term, leader.client_address)));
            } else if best.as_ref().is_none_or(|(term, _)| *term < status.term) {
                best = Some((status.term, address));
                decide_at.get_or_insert_with(|| Instant::now() + GRACE);
            }
        }
        // Treat a node that refuses the login as the leader, so that the call sent there fails with the reason.
        let (refusing, refusal) = refused.filter(|_| !is_admitted).unzip();
        self.lock().refusal = refusal;
        best.map(|(_, address)| address).or(refusing).ok_or_else(|| {
            why_no_leader(
                named.as_ref().map(|(_, address)| bare(address)),
                roles,
                unreachable,
            )
        })
    }

    /// Remembers members, and returns their addresses.
    fn learn(&self, members: &[v1::Member]) -> Vec<String> {
        let addresses: Vec<String> = members
            .iter()
            .map(|member| bare(&member.client_address).to_owned())
            .filter(|address| !address.is_empty())
            .take(LEARNED_MAX)
            .collect();
        if !addresses.is_empty() {
            self.lock().learned = addresses.iter().cloned().collect();
        }
        addresses
    }

    async fn connected(&self, address: &str) -> Result<Link, String> {
        let link = |connection: &Connection| Link {
            address: address.to_owned(),
            channel: connection.channel.clone(),
            vhost: connection.vhost.clone(),
            authorization: self.config.authorization.clone(),
        };
        if let Some(connection) = self.lock().connections.get(address) {
            return Ok(link(connection));
        }
        let channel = self.dial(address).await?;
        let mut state = self.lock();
        let connection = state.connections.entry(address.to_owned()).or_insert(Connection {
            channel,
            vhost: Vhost::new(&self.config.vhost),
            streams: 0,
        });
        Ok(link(connection))
    }

    async fn dial(&self, address: &str) -> Result<Channel, String> {
        let config = &self.config;
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| error.to_string())?
            .connect_timeout(config.connect_timeout)
            .http2_keep_alive_interval(config.keepalive_interval)
            .keep_alive_timeout(config.keepalive_timeout)
            .initial_connection_window_size(quorate_http2::CONNECTION_WINDOW)
            .max_frame_size(quorate_http2::FRAME_BYTES_MAX);
        match timeout(
            config.connect_timeout,
            config.connector.connect(address, endpoint, config.tls.clone()),
        )
        .await
        {
            Ok(connected) => connected.map_err(|error| in_words(&error)),
            Err(_) => Err(format!("no connection within {:?}", config.connect_timeout)),
        }
    }

    fn known_leader(&self) -> Option<String> {
        self.lock().leader.clone()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Describes a failed discovery, from the roles of the nodes that answered and the errors of the others, by address.
fn why_no_leader(
    named_leader: Option<&str>,
    roles: Vec<(String, String)>,
    mut unreachable: BTreeMap<String, String>,
) -> String {
    let leader = named_leader.and_then(|address| unreachable.remove_entry(address));
    let others = roles.into_iter().chain(unreachable);
    let others: Vec<_> = others
        .map(|(address, state)| format!("{address}: {state}"))
        .collect();
    let others = others.join("; ");
    match leader {
        Some((address, cause)) => format!(
            "the leader's advertised address {address} is not reachable from this client: {cause}. Give the \
             client an endpoint that reaches the leader, or set advertise-client or client-alias on the nodes \
             ({others})"
        ),
        None => others,
    }
}

/// Returns the text of the innermost error, which is the root cause.
fn in_words(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    innermost.to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use crate::Client;

    #[tokio::test]
    async fn streams_that_fall_silent_together_do_not_ask_around_one_by_one() {
        let dials = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&dials);
        let client = Client::builder().endpoints(["node:7400"]).connector(move |_| {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<std::io::Result<tokio::net::TcpStream>>()
        });
        let client = client.connect_lazy().unwrap();
        let pool = &client.caller.pool;
        join_all((0..10).map(|_| pool.rediscover())).await;
        assert!(dials.swap(0, Ordering::Relaxed) <= 2);
        pool.rediscover().await.unwrap_err();
        assert_eq!(dials.load(Ordering::Relaxed), 1, "an old answer does not count");
    }
}
