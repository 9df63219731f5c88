//! The connection pool and leader discovery.
//!
//! The client finds the leader by following a redirect or by probing all known nodes in parallel. If several
//! nodes claim to be the leader, the one with the highest term wins. The pool remembers the members that
//! nodes report, so one live endpoint is enough.
//!
//! One discovery waits only briefly, so that a frozen node does not delay it. A probe that is late goes on in a task, and a
//! following discovery uses its answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quorate_mutants::mutant;
use quorate_proto::v1;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};

use crate::config::{ANSWER_MAX, BUSY_ANSWER_WITHIN, Config, bare};
use crate::error::{CallTarget, Error, Refusal};
use crate::failure::{Failure, describe};
use crate::login::Credentials;
use crate::method::{Call as _, Method as _};
use crate::reason::Reason;
use crate::traffic::Traffic;
use crate::vhost;

const WRONG_PORT: &str = "this is not the client port of a node, which is 7400 by default";

/// How long to wait for a leader of a higher term after a first one was found.
const GRACE: Duration = Duration::from_millis(30);

/// The error with which a TLS port closes a plaintext connection. HTTP/2 wraps it in several other errors.
const NEEDS_TLS: &str = "this port needs TLS";

/// Maximum number of discovered members, in addition to the configured endpoints.
const LEARNED_MAX: usize = 64;

/// Streams opened on one connection before the pool replaces it. A node allows 1,000 concurrent streams per
/// connection, including unary calls.
const STREAMS_MAX: usize = 500;

/// With more addresses than this, the pool forgets which node is at each.
const IDENTIFIED_MAX: usize = 4 * LEARNED_MAX;

/// Clones share the connections.
#[derive(Clone, Debug)]
pub(crate) struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    config: Config,
    state: Mutex<State>,
    transferred_bytes: Arc<AtomicU64>,
    /// Held during discovery, so that concurrent callers share the result. Stores the start time and result
    /// of the last [`rediscover`](Pool::rediscover).
    discovery: tokio::sync::Mutex<Option<(Instant, Result<String, String>)>>,
}

#[derive(Debug, Default)]
struct State {
    leader: Option<String>,
    learned: BTreeSet<String>,
    /// Why the last discovery could not log in.
    refusal: Option<Refusal>,
    connections: BTreeMap<String, Connection>,
    /// The node at each address. A node may have several.
    node_ids: BTreeMap<String, u64>,
    /// The results of late probes, with their times of arrival. Each is used once, within [`BUSY_ANSWER_WITHIN`].
    late: BTreeMap<String, (Instant, Probed)>,
}

/// A node's status, and the connection on which it came.
type Probed = Result<(v1::StatusResponse, Link), Error>;

#[derive(Debug)]
struct Connection {
    link: Link,
    /// When a probe was last answered in time.
    answered_at: Option<Instant>,
    /// The total number of streams opened on this connection.
    streams: usize,
}

/// A node, and a connection to it.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) address: String,
    pub(crate) channel: Channel,
    pub(crate) vhost: Option<AsciiMetadataValue>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) traffic: Arc<Traffic>,
}

impl Pool {
    pub(crate) fn new(config: Config) -> Self {
        Self(Arc::new(Shared {
            config,
            state: Mutex::default(),
            transferred_bytes: Arc::default(),
            discovery: tokio::sync::Mutex::default(),
        }))
    }

    pub(crate) fn config(&self) -> &Config {
        &self.0.config
    }

    /// The bytes that all connections have sent and received.
    pub(crate) fn transferred_bytes(&self) -> u64 {
        self.0.transferred_bytes.load(Ordering::Relaxed)
    }

    /// While no leader is known, waits until one endpoint's name has been looked up. Returns the time that it took.
    pub(crate) async fn resolve_any(&self) -> Duration {
        if self.lock().leader.is_some() {
            return Duration::ZERO;
        }
        let (config, began) = (self.config(), Instant::now());
        let lookups = config.endpoints.iter().map(|it| config.connector.resolve(it));
        lookups.collect::<FuturesUnordered<_>>().next().await;
        began.elapsed()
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
        self.link_within(address, Duration::ZERO).await
    }

    /// Like [`link`](Self::link), but waits for `limit` if that is longer than the default connect timeout.
    pub(crate) async fn link_within(&self, address: &str, limit: Duration) -> Result<Link, String> {
        let link = self.connected(address, limit).await;
        link.inspect_err(|_| self.lost(address))
    }

    /// Makes later calls and probes use another connection than this one.
    pub(crate) fn retire(&self, link: &Link) {
        let is_other = |it: &Connection| !Arc::ptr_eq(&it.link.traffic, &link.traffic);
        self.lock().connections.retain(|_, it| is_other(it));
    }

    /// Whether two addresses are known to reach the same node.
    pub(crate) fn is_same_node(&self, one: &str, other: &str) -> bool {
        let ids = &self.lock().node_ids;
        one == other || ids.get(one).is_some_and(|id| ids.get(other) == Some(id))
    }

    /// The addresses that have answered a probe in time since then.
    pub(crate) fn answered_since(&self, since: Instant) -> Vec<String> {
        let state = self.lock();
        let answered = state
            .connections
            .values()
            .filter(|it| it.answered_at >= Some(since));
        answered.map(|it| it.link.address.clone()).collect()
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
            .filter(|address| !self.config().endpoints.contains(address));
        self.config().endpoints.iter().chain(learned).cloned().collect()
    }

    /// Requests a node's status, within the probe timeout, or within `limit` if that is longer.
    #[inline(never)]
    pub(crate) fn status_within<'a>(
        &'a self,
        address: &'a str,
        limit: Duration,
    ) -> BoxFuture<'a, Result<v1::StatusResponse, Error>> {
        Box::pin(async move {
            let limit = limit.max(self.config().probe_timeout());
            self.config().connector.resolve(address).await;
            match timeout(limit, self.ask(address)).await {
                Ok(probed) => probed.map(|(status, _)| status),
                Err(_) => Err(self.no_answer(address, limit)),
            }
        })
    }

    /// Requests a node's status, within the probe timeout. After that it returns the late answer to an earlier probe, if there is one.
    pub(crate) async fn probe(&self, address: &str) -> Result<v1::StatusResponse, Error> {
        let (mut ask, limit) = (self.ask(address), self.config().probe_timeout());
        if let Ok(probed) = timeout(limit, &mut ask).await {
            let (status, _) = probed?;
            if let Some(connection) = self.lock().connections.get_mut(address) {
                connection.answered_at = Some(Instant::now());
            }
            return Ok(status);
        }
        let error = self.no_answer(address, limit);
        if self.config().fixed.probe.is_none() {
            let (pool, address) = (self.clone(), address.to_owned());
            tokio::spawn(timeout(ANSWER_MAX, async move {
                let probed = ask.await;
                pool.lock().late.insert(address, (Instant::now(), probed));
            }));
        }
        let mut state = self.lock();
        state.late.retain(|_, (at, _)| at.elapsed() < BUSY_ANSWER_WITHIN);
        let (status, link) = state.late.remove(address).ok_or(error)?.1?;
        // A new connection would be late too.
        state.share(link);
        Ok(status)
    }

    fn ask(&self, address: &str) -> BoxFuture<'static, Probed> {
        let (pool, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            let failed = |cause| unreachable(&address, cause);
            let link = pool.connected(&address, ANSWER_MAX).await.map_err(failed)?;
            let answer = v1::StatusRequest {}.send(&link, None).await;
            let answer = answer.inspect_err(|_| pool.retire(&link));
            if let Err(status) = &answer
                && link.credentials.renew_after(&Failure::from_status(status))
            {
                return pool.ask(&address).await;
            }
            let status = answer.map(v1::StatusRequest::answer);
            let status = status.map_err(|status| match Failure::from_status(&status) {
                Failure::Final(refusal) if refusal.reason == Reason::LoginRefused => refusal.into(),
                _ if describe(&status).contains(NEEDS_TLS) => failed(NEEDS_TLS.to_owned()),
                // The peer port has other services, an HTTP port answers with a body that is not gRPC, and the other ports do not speak HTTP/2.
                _ if status.code() == Code::Unimplemented
                    || status.message().contains("compression flag")
                    || describe(&status).contains("frame with invalid size") =>
                {
                    failed(WRONG_PORT.to_owned())
                }
                // The connection has ended before the request was sent, which hides its error.
                _ if describe(&status).ends_with("connection closed") => failed(format!(
                    "connection closed; unless the node has just stopped, {WRONG_PORT}"
                )),
                _ if status.message().contains("status code 431") => {
                    failed("the node refuses the size of the token".to_owned())
                }
                _ => failed(describe(&status)),
            })?;
            pool.identify(&address, status.node_id);
            Ok((status, link))
        })
    }

    /// Drops the connection of a probe that has timed out, and returns the error.
    fn no_answer(&self, address: &str, limit: Duration) -> Error {
        self.lock().connections.remove(address);
        unreachable(address, format!("no answer within {limit:?}"))
    }

    fn identify(&self, address: &str, node_id: u64) {
        let ids = &mut self.lock().node_ids;
        if ids.len() > IDENTIFIED_MAX {
            ids.clear();
        }
        if node_id != 0 {
            ids.insert(address.to_owned(), node_id);
        }
    }

    /// Returns the login refusal from the last discovery, if no node accepted the client's credentials.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        self.lock().refusal.clone()
    }

    async fn leader_address(&self) -> Result<String, String> {
        if let Some(address) = self.known_leader() {
            return Ok(address);
        }
        let _alone = self.0.discovery.lock().await;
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
        let mut last = self.0.discovery.lock().await;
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
            let answer = self.probe(&address).await;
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
        let (mut refused, mut is_admitted) = (BTreeMap::new(), false);
        loop {
            let next = match decide_at {
                None => probes.next().await,
                Some(at) => timeout_at(at, probes.next()).await.unwrap_or(None),
            };
            let Some((address, answer)) = next else { break };
            let status = match answer {
                Ok(status) => status,
                Err(Error::Refused(refusal)) => {
                    refused.insert(address, *refusal);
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
        // Treat a node that refuses the login as the leader, so that the call sent there fails with the reason. If other nodes
        // admit the login, as while a cluster secret changes, only the leader that they name counts.
        let refused = match is_admitted {
            true => (named.as_ref().filter(|_| best.is_none()))
                .and_then(|(_, leader)| refused.remove_entry(bare(leader))),
            false => refused.pop_first(),
        };
        let (refusing, refusal) = refused.unzip();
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
        for member in members.iter().take(LEARNED_MAX) {
            self.identify(bare(&member.client_address), member.node_id);
        }
        if !addresses.is_empty() {
            self.lock().learned = addresses.iter().cloned().collect();
        }
        addresses
    }

    async fn connected(&self, address: &str, limit: Duration) -> Result<Link, String> {
        if let Some(connection) = self.lock().connections.get(address)
            && !connection.link.credentials.is_stale()
        {
            return Ok(connection.link.clone());
        }
        let link = Box::pin(self.dial(address, limit)).await?;
        Ok(self.lock().share(link))
    }

    async fn dial(&self, address: &str, limit: Duration) -> Result<Link, String> {
        let config = self.config();
        let credentials = config.login.credentials().await?;
        let limit = config
            .fixed
            .connect
            .unwrap_or(limit.max(config.connect_timeout()));
        let (ping_after, ping_within) = config.keepalive();
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| error.to_string())?
            .connect_timeout(limit)
            .http2_keep_alive_interval(ping_after)
            .keep_alive_timeout(ping_within)
            .initial_connection_window_size(quorate_http2::CONNECTION_WINDOW)
            .max_frame_size(quorate_http2::FRAME_BYTES_MAX);
        let traffic = Traffic::new(self.0.transferred_bytes.clone());
        config.connector.resolve(address).await;
        let connect = config
            .connector
            .connect(address, endpoint, config.tls.clone(), traffic.clone());
        let connected = timeout(limit, connect).await;
        let connected = connected.map_err(|_| format!("no connection within {limit:?}"))?;
        Ok(Link {
            address: address.to_owned(),
            channel: connected.map_err(|error| in_words(&error))?,
            vhost: vhost::metadata(&config.vhost),
            credentials,
            traffic,
        })
    }

    fn known_leader(&self) -> Option<String> {
        self.lock().leader.clone()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Adds a connection unless its node has one, and returns that of the node.
    fn share(&mut self, link: Link) -> Link {
        self.connections.retain(|_, it| !it.link.credentials.is_stale());
        let connection = self
            .connections
            .entry(link.address.clone())
            .or_insert(Connection {
                link,
                answered_at: None,
                streams: 0,
            });
        connection.link.clone()
    }
}

fn unreachable(address: &str, cause: String) -> Error {
    Error::Unreachable {
        who: CallTarget::Node(address.to_owned()),
        cause,
        request_id: None,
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
