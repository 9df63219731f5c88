//! The TCP listener for every port. It limits open connections, so that clients cannot exhaust the node's
//! file descriptors, and returns a connection only after its PROXY header, its TLS handshake and its first bytes.

mod encryption;
mod first_request;
mod peers;
mod proxy;
mod stream;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_raft::transport::Connection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};

use self::encryption::Encryption;
use self::first_request::{Frame, PREFACE};
pub use self::peers::PeerTransport;
pub use self::proxy::Proxies;
use self::stream::Accepted;
use crate::common::wait;
use crate::common::warnings::Warnings;
use crate::net::growth::Kind;
use crate::net::panics::Scope;
use crate::net::socket::{Origin, Socket, Sockets};
use crate::net::tls::{Port, Tls};

/// Pause after a failed `accept`, which may keep failing.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// Timeout for the PROXY header, the TLS handshake and the protocol's opening bytes together.
const OPEN_WITHIN: Duration = Duration::from_secs(10);
/// When the node shuts down, connections have this long to send their deliveries, release what they hold and tell their clients.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(4);
/// The content type of a TLS record with a handshake. No protocol here begins with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// How long a refusal waits for the first HTTP/2 request. Some clients send none before the server's settings.
const REQUEST_WITHIN: Duration = Duration::from_millis(500);

/// A boxed future. A gateway returns one, so that its code is compiled in its own crate and not in the caller's.
pub type Task = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// How the connections of a protocol begin.
#[derive(Clone, Copy, Debug)]
pub struct Opening {
    /// Whether these bytes are enough for the gateway to take over. Must be true after a few KiB at most.
    /// With None the gateway takes over at once and clients may stay silent, unless their first byte is
    /// needed to detect TLS.
    pub is_complete: Option<fn(&[u8]) -> bool>,
    /// Tells a client, in the protocol, that it must use TLS.
    pub needs_tls: &'static [u8],
}

impl Opening {
    /// The connection preface. The refusal is an empty SETTINGS and a GOAWAY with INADEQUATE_SECURITY.
    pub const HTTP2: Self = Self {
        is_complete: Some(|bytes| bytes.len() >= PREFACE.len() || !PREFACE.starts_with(bytes)),
        needs_tls: b"\0\0\0\x04\0\0\0\0\0\0\0\x1b\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0cthis port needs TLS",
    };
}

/// Accepts connections up to a limit, and closes further ones at once.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    connections_max: usize,
    free: Arc<Semaphore>,
    encryption: Encryption,
    proxies: Proxies,
    opening: Opening,
    handshakes: JoinSet<(SocketAddr, Result<Option<Accepted>, String>)>,
    /// Some if the oldest handshake gives way to a new connection at the limit. It may have handshakes that have ended.
    displaceable: Option<VecDeque<AbortHandle>>,
    warnings: Warnings,
}

/// A listener, for listings.
#[derive(Clone, Copy, Debug)]
pub struct ListenerInfo {
    /// The name of its port, such as `amqp`.
    pub protocol: &'static str,
    /// Where it is bound.
    pub address: SocketAddr,
    /// Whether it accepts TLS.
    pub is_tls: bool,
}

impl Listener {
    /// Keeps at most `connections_max` connections of `tcp` open. They speak HTTP/2 in plain text.
    #[must_use]
    pub fn new(tcp: TcpListener, connections_max: usize) -> Self {
        Self {
            tcp,
            connections_max,
            free: Arc::new(Semaphore::new(connections_max.min(Semaphore::MAX_PERMITS))),
            encryption: Encryption::default(),
            proxies: Proxies::default(),
            opening: Opening::HTTP2,
            handshakes: JoinSet::new(),
            displaceable: None,
            warnings: Warnings::default(),
        }
    }

    /// A listener on another port whose connections count against the same limit, behind the same proxies.
    #[must_use]
    pub fn sharing_limit(&self, tcp: TcpListener) -> Self {
        Self {
            free: Arc::clone(&self.free),
            proxies: self.proxies.clone(),
            ..Self::new(tcp, self.connections_max)
        }
    }

    /// Enables TLS with the settings for that kind of port, if the node has certificates.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<&Tls>, port: Port) -> Self {
        self.encryption.certificates = tls.map(|tls| (tls.clone(), port));
        self
    }

    /// Takes the address of a client that comes through one of these proxies from its PROXY header.
    #[must_use]
    pub fn with_proxies(self, proxies: Proxies) -> Self {
        Self { proxies, ..self }
    }

    /// Sets the opening of a protocol other than HTTP/2.
    #[must_use]
    pub fn with_opening(self, opening: Opening) -> Self {
        Self { opening, ..self }
    }

    /// Where it is bound.
    ///
    /// # Errors
    ///
    /// If the system cannot tell.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Adds it to the node's [listeners](Sockets::listeners).
    pub fn announce(&self, sockets: &Sockets, protocol: &'static str) {
        let is_tls = self.encryption.has_tls();
        let info = self.local_addr().map(|address| ListenerInfo {
            protocol,
            address,
            is_tls,
        });
        sockets.listeners.lock().extend(info);
        let mut limits = sockets.connection_limits.lock();
        if limits.iter().all(|(free, _)| !Arc::ptr_eq(free, &self.free)) {
            limits.push((
                self.free.clone(),
                self.connections_max.min(Semaphore::MAX_PERMITS),
            ));
        }
        if let Some((tls, _)) = &self.encryption.certificates {
            sockets.tls.get_or_init(|| tls.clone());
        }
    }

    /// How many connections count against its limit, not counting its own that are still opening.
    #[must_use]
    pub fn open(&self) -> usize {
        let taken = self.connections_max.min(Semaphore::MAX_PERMITS) - self.free.available_permits();
        taken.saturating_sub(self.handshakes.len())
    }

    /// The next client of a protocol. Cancel-safe.
    #[inline(never)]
    pub fn accept_client<'a>(
        &'a mut self,
        sockets: &'a Sockets,
        protocol: &'static str,
    ) -> BoxFuture<'a, Socket> {
        Box::pin(async move {
            let (accepted, address) = loop {
                let accepted = self.accept().await;
                match sockets.growth.check(Kind::Connections) {
                    // Health checks and metrics must get through, and few connections speak HTTP.
                    Err(limit) if protocol != "http" => {
                        self.warn(None, format!("closing new connections ({limit})"));
                    }
                    _ => break accepted,
                }
            };
            let (certificate_name, probe) = (accepted.certificate_name.clone(), accepted.probe.clone());
            sockets.admit_from(
                Connection::new(accepted),
                Origin { protocol, address },
                certificate_name,
                Some(probe),
            )
        })
    }

    /// The next connection that has opened, and where it comes from. Cancel-safe.
    async fn accept(&mut self) -> (Accepted, SocketAddr) {
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.handshakes.join_next() => match ended {
                    Ok((from, Ok(Some(accepted)))) => {
                        if !self.encryption.has_tls() && accepted.unread().first() == Some(&TLS_HANDSHAKE) {
                            // The gateway responds in its own protocol, which shows the client the mismatch.
                            self.warn(Some(from), "received a TLS handshake on a plain-text port; give this node --tls-cert, or on the peer port the cluster secret, or connect without TLS".to_owned());
                        }
                        return (accepted, from);
                    }
                    // It has closed, or a newer connection has displaced it.
                    Ok((_, Ok(None))) | Err(_) => {}
                    Ok((from, Err(why))) => self.warn(Some(from), format!("closed a connection: {why}")),
                },
                accepted = self.tcp.accept() => match accepted {
                    Ok((stream, from)) => self.start_handshake(stream, from),
                    Err(error) => {
                        self.warn(None, format!("cannot accept a connection: {error}"));
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                },
            }
        }
    }

    /// Gives each client a task, until `shutdown` resolves and they have ended.
    #[inline(never)]
    pub(crate) fn serve(
        mut self,
        sockets: Arc<Sockets>,
        protocol: &'static str,
        mut shutdown: Task,
        serve: Box<dyn Fn(Socket) -> Task + Send>,
    ) -> Task {
        Box::pin(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    () = &mut shutdown => break,
                    socket = self.accept_client(&sockets, protocol) => {
                        connections.spawn(Scope::of(socket.control()).around(serve(socket)));
                    }
                    // Discarded: the panic hook has reported a panic.
                    Some(_) = connections.join_next() => {}
                }
            }
            drop(self);
            let closed = async { while connections.join_next().await.is_some() {} };
            wait::at_most(SHUTDOWN_GRACE, closed).await;
        })
    }

    fn start_handshake(&mut self, stream: TcpStream, mut from: SocketAddr) {
        let free = Arc::clone(&self.free);
        let permit = Arc::clone(&free).try_acquire_owned();
        if permit.is_err() && !self.displace_oldest_handshake() {
            let max = self.connections_max;
            return self.warn(None, format!("closing new connections: {max} are open, which is the limit; raise the limit of open files (ulimit -n)"));
        }
        let (is_proxy, opening) = (self.proxies.contains(from.ip()), self.opening);
        let encryption = self.encryption.clone();
        let handshake = self.handshakes.spawn(async move {
            let opened = async {
                let permit = match permit {
                    Ok(permit) => permit,
                    Err(_) => free.acquire_owned().await.expect("the semaphore is never closed"),
                };
                let mut connection = Accepted::new(stream, from, permit);
                if is_proxy && !proxy::read_header(&mut connection, &mut from).await? {
                    return Ok(None);
                }
                open(connection, from, &encryption, opening).await
            };
            let opened = Scope::HANDSHAKE.catch(Box::pin(opened));
            let opened = tokio::time::timeout(OPEN_WITHIN, opened).await;
            // The panic hook has reported a panic.
            let opened = opened.map(|caught| caught.unwrap_or(Ok(None)));
            (
                from,
                opened.unwrap_or_else(|_| Err(format!("its handshake took more than {OPEN_WITHIN:?}"))),
            )
        });
        if let Some(handshakes) = &mut self.displaceable {
            handshakes.retain(|handshake| !handshake.is_finished());
            handshakes.push_back(handshake);
        }
    }

    /// Returns whether there was one to end.
    fn displace_oldest_handshake(&mut self) -> bool {
        let oldest = self.displaceable.as_mut().and_then(|handshakes| {
            handshakes.retain(|handshake| !handshake.is_finished());
            handshakes.pop_front()
        });
        oldest.inspect(AbortHandle::abort).is_some()
    }

    fn warn(&mut self, from: Option<SocketAddr>, what: String) {
        if self.warnings.is_new(&what) {
            let port = self.local_addr().ok().map(|address| address.port());
            tracing::warn!(port, from = from.map(tracing::field::display), "{what}");
        }
    }
}

/// Performs the handshake. None if the client closed before completing its opening, as a port probe does.
async fn open(
    mut connection: Accepted,
    from: SocketAddr,
    encryption: &Encryption,
    opening: Opening,
) -> Result<Option<Accepted>, String> {
    if !encryption.has_tls() && opening.is_complete.is_none() {
        return Ok(Some(connection));
    }
    if connection.unread().is_empty() && !connection.read_ahead().await {
        return Ok(None);
    }
    if proxy::is_header(connection.unread()) {
        return Err(
            "it sent a PROXY header, and its address is not in --proxy-protocol-from for this port"
                .to_owned(),
        );
    }
    let is_tls = connection.unread().first() == Some(&TLS_HANDSHAKE);
    match encryption.check_plain_text() {
        _ if is_tls && !encryption.has_tls() => return Ok(Some(connection)),
        _ if is_tls => {
            connection = connection
                .accept_tls(encryption)
                .await
                .map_err(|why| format!("TLS failed: {why}"))?;
        }
        Ok(()) => connection = connection.in_plain_text(encryption),
        Err(why) => {
            // An HTTP/2 client reports the reason of a GOAWAY only to the requests that it has sent.
            let last = encryption
                .secrets
                .as_ref()
                .map_or(Frame::Headers, |_| Frame::Data);
            let requested = async {
                while first_request::awaits(connection.unread(), last) && connection.read_ahead().await {}
            };
            wait::at_most(REQUEST_WITHIN, requested).await;
            if let Some(secrets) = &encryption.secrets
                && first_request::is_of_member(connection.unread())
            {
                secrets.note_refused_member(from.ip());
            }
            // Input that is left unread would reset the connection before the client has the answer.
            let told = async {
                connection.write_all(opening.needs_tls).await?;
                connection.shutdown().await?;
                tokio::io::copy(&mut (&mut connection).take(1 << 16), &mut tokio::io::sink()).await
            };
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the connection is refused in any case"
            )]
            let _ = tokio::time::timeout(Duration::from_secs(1), told).await;
            return Err(why.to_owned());
        }
    }
    while opening
        .is_complete
        .is_some_and(|is_complete| connection.unread().is_empty() || !is_complete(connection.unread()))
    {
        if !connection.read_ahead().await {
            return Ok(None);
        }
    }
    Ok(Some(connection))
}
