//! A node's certificates and [secrets](ClusterSecrets), and TLS on its ports.
//!
//! A node certificate is one that the nodes' CA has signed for server use. A client certificate from the same
//! CA is for client use only, so the peer port rejects it.

mod checks;
mod files;
mod restrictions;
mod secrets;
mod x509;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use quorate_tls::rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use quorate_tls::rustls::sign::CertifiedKey;
use quorate_tls::rustls::{RootCertStore, ServerConfig};
use quorate_tls::server::{StartHandshake, TlsStream};
use quorate_tls::{Connector, provider};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use self::files::{Files, NodePaths, Paths};
use self::restrictions::ChainLimit;
pub use self::restrictions::Restrictions;
pub use self::secrets::ClusterSecrets;
pub(crate) use self::secrets::Overlap;

/// A reload that takes this long is reported as a refusal, until it ends.
const RELOAD_WITHIN: Duration = Duration::from_secs(5);

/// A kind of listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Port {
    /// For the other nodes.
    Peer,
    /// The native API.
    Client,
    /// AMQP.
    Amqp,
    /// Health and metrics.
    Http,
    /// The HTTP API.
    Web,
    /// The line protocol.
    Line,
    /// Redis pub/sub.
    Redis,
    /// Both ports of ZeroMQ.
    Zmq,
}

impl Port {
    fn is_for_clients(self) -> bool {
        !matches!(self, Self::Peer | Self::Http)
    }
}

/// The certificate files, and which ports require TLS.
#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// This node's certificate chain.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CA of the nodes, or of one listener's clients.
    pub ca: PathBuf,
    /// Whom the certificate is shown to.
    pub usage: Usage,
    /// Another chain and its key, for all ports but the peer port and the health port.
    pub client_ports: Option<(PathBuf, PathBuf)>,
    /// The CA of clients' certificates; None = that of the nodes.
    pub client_ca: Option<PathBuf>,
    /// All but the health port refuse a TLS client that has no certificate.
    pub require_client_cert: bool,
    /// These also accept plain text.
    pub optional: BTreeSet<Port>,
}

/// Whom a certificate is shown to.
#[derive(Clone, Debug)]
pub enum Usage {
    /// To nodes and clients. It must name this host, by which the other nodes reach this one.
    Node(String),
    /// To the clients of one listener.
    Listener {
        /// Whether clients are asked for their certificates.
        verifies: bool,
        /// Whether a client's certificate can log it in.
        logs_in: bool,
        /// What it refuses besides.
        restrictions: Restrictions,
    },
}

/// The purpose of a file with certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certificate {
    /// [`TlsSettings::cert`].
    Node,
    /// [`TlsSettings::client_ports`].
    ClientPorts,
    /// [`TlsSettings::ca`].
    Ca,
    /// [`TlsSettings::client_ca`].
    ClientCa,
}

/// When the first of the certificates that were loaded from a file expires.
#[derive(Clone, Debug)]
pub struct Expiry {
    /// The file's purpose.
    pub certificate: Certificate,
    /// Its path.
    pub file: PathBuf,
    /// The last moment of validity.
    pub at: jiff::Timestamp,
}

/// When changed files are loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reload {
    /// At once.
    Now,
    /// If the previous call read the same, so that files that are being written are neither used nor reported.
    OnceSettled,
}

/// Cheap to clone. Each handshake uses the certificates that are loaded at that moment.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

struct Shared {
    settings: TlsSettings,
    /// Those of the node and of the client ports. Only a reload locks them, so a slow file system delays nothing else.
    files: Mutex<(Files, Option<Files>)>,
    loaded: RwLock<Arc<Loaded>>,
    refusals: Mutex<Vec<String>>,
}

struct Loaded {
    node_roots: Arc<RootCertStore>,
    client_cas: RootCertStore,
    chain_limit: Option<ChainLimit>,
    connector: Connector,
    peer: Arc<ServerConfig>,
    client: Arc<ServerConfig>,
    without_alpn: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    expiries: Vec<Expiry>,
}

/// Presents the certificate of the client ports, unless a client asks for a name that only the node's has. A redirect
/// names a node's own host, for which no public CA may sign.
#[derive(Debug)]
struct Identities {
    node: Arc<CertifiedKey>,
    client_ports: Option<Arc<CertifiedKey>>,
}

impl Certificate {
    /// As the metric spells it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::ClientPorts => "client-ports",
            Self::Ca => "ca",
            Self::ClientCa => "client-ca",
        }
    }
}

impl Expiry {
    /// By this machine's clock; negative once it has expired.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        self.at.as_second() - jiff::Timestamp::now().as_second()
    }
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// If one cannot be read or used; the text names it.
    pub fn load(settings: TlsSettings) -> Result<Self, String> {
        let node = Files::load(Paths {
            cert: settings.cert.clone(),
            key: settings.key.clone(),
            node: Some(NodePaths {
                ca: settings.ca.clone(),
                client_ca: settings.client_ca.clone(),
                host: match &settings.usage {
                    Usage::Node(host) => Some(host.clone()),
                    Usage::Listener { .. } => None,
                },
            }),
        })?;
        let client_ports = settings.client_ports.clone();
        let client_ports = client_ports
            .map(|(cert, key)| {
                Files::load(Paths {
                    cert,
                    key,
                    node: None,
                })
            })
            .transpose()?;
        Ok(Self(Arc::new(Shared {
            loaded: RwLock::new(Arc::new(Loaded::new(&settings, &node, client_ports.as_ref()))),
            files: Mutex::new((node, client_ports)),
            refusals: Mutex::default(),
            settings,
        })))
    }

    /// Reads the files again, and logs the result. Certificates that peers or clients would refuse are not loaded. Open
    /// connections are not touched. It does not return while a read hangs, so a caller that awaits it occupies at most one thread.
    pub async fn reload(&self, when: Reload) {
        let own = self.clone();
        let mut reload = tokio::task::spawn_blocking(move || own.reload_blocking(when));
        if tokio::time::timeout(RELOAD_WITHIN, &mut reload).await.is_ok() {
            return;
        }
        let file = self.0.settings.cert.display();
        let why = format!("a read of {file} or of another TLS file does not end");
        tracing::error!("certificates not reloaded, the previous ones stay in use: {why}");
        self.0.refusals.lock().push(why.clone());
        #[expect(
            clippy::let_underscore_must_use,
            reason = "it fails only if the runtime stops"
        )]
        let _ = reload.await;
        self.0.refusals.lock().retain(|refusal| *refusal != why);
    }

    fn reload_blocking(&self, when: Reload) {
        let (node, client_ports) = &mut *self.0.files.lock();
        let (mut has_changed, mut refusals) = (false, Vec::new());
        for files in [&mut *node].into_iter().chain(client_ports.as_mut()) {
            has_changed |= files.reload(when);
            refusals.extend(files.refusal.clone());
        }
        if has_changed {
            let loaded = Loaded::new(&self.0.settings, node, client_ports.as_ref());
            *self.0.loaded.write() = Arc::new(loaded);
            tracing::info!("certificates reloaded");
        }
        *self.0.refusals.lock() = refusals;
    }

    /// Why files differ from the certificates in use.
    pub(crate) fn refusals(&self) -> Vec<String> {
        self.0.refusals.lock().clone()
    }

    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        self.0.loaded.read().expiries.clone()
    }

    pub(crate) fn is_optional(&self, port: Port) -> bool {
        self.0.settings.optional.contains(&port)
    }

    pub(crate) fn connector(&self) -> Connector {
        self.0.loaded.read().connector.clone()
    }

    /// The server's side of a handshake. Returns the stream, and the common name of the client's certificate.
    pub(crate) async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        port: Port,
        handshake: StartHandshake<IO>,
    ) -> Result<(TlsStream<IO>, Option<String>), String> {
        let loaded = self.0.loaded.read().clone();
        let config = match port {
            Port::Peer => &loaded.peer,
            Port::Client => &loaded.client,
            Port::Http => &loaded.http,
            _ => &loaded.without_alpn,
        };
        let stream = handshake
            .into_stream(config.clone())
            .await
            .map_err(|error| quorate_tls::cause(&error))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if port == Port::Peer {
            checks::is_peer(chain, &loaded.node_roots, &loaded.client_cas)
                .map_err(|why| format!("it has no node certificate: {why}"))?;
        }
        if let Some(limit) = &loaded.chain_limit {
            limit.check(chain)?;
        }
        let logs_in = !matches!(self.0.settings.usage, Usage::Listener { logs_in: false, .. });
        let name = chain.first().filter(|_| logs_in).and_then(x509::common_name);
        Ok((stream, name))
    }
}

/// Leaves out the keys.
impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.0.settings).finish()
    }
}

impl Loaded {
    fn new(settings: &TlsSettings, node: &Files, client_ports: Option<&Files>) -> Self {
        let (node, client_ports) = (&node.credentials, client_ports.map(|files| &files.credentials));
        let server = |port: Port, needs_certificate: bool, alpn: Option<&[u8]>| {
            let roots = if port == Port::Peer {
                &node.node_roots
            } else {
                &node.client_roots
            };
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
            let verifier = if needs_certificate {
                verifier
            } else {
                verifier.allow_unauthenticated()
            };
            let verifier = match settings.usage {
                Usage::Listener { verifies: false, .. } => WebPkiClientVerifier::no_client_auth(),
                _ => verifier.build().expect("a file without a CA is refused"),
            };
            let identities = Identities {
                node: node.identity.clone(),
                client_ports: client_ports
                    .filter(|_| port.is_for_clients())
                    .map(|it| it.identity.clone()),
            };
            let suites = match &settings.usage {
                Usage::Listener { restrictions, .. } => restrictions.provider(),
                Usage::Node(_) => provider(),
            };
            let mut config = ServerConfig::builder_with_provider(suites)
                .with_safe_default_protocol_versions()
                .expect("ring has the default versions")
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(Arc::new(identities));
            config.alpn_protocols.extend(alpn.map(<[u8]>::to_vec));
            // A resumed session would skip the check of a certificate that has expired since.
            config.session_storage = Arc::new(quorate_tls::rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Arc::new(config)
        };
        let all = [node].into_iter().chain(client_ports);
        Self {
            peer: server(Port::Peer, true, Some(quorate_tls::HTTP2)),
            client: server(
                Port::Client,
                settings.require_client_cert,
                Some(quorate_tls::HTTP2),
            ),
            without_alpn: server(Port::Amqp, settings.require_client_cert, None),
            http: server(Port::Http, false, None),
            connector: Connector::new(node.node_roots.clone(), Some(node.identity.clone())),
            node_roots: node.node_roots.clone(),
            client_cas: checks::separate_client_cas(
                &node.identity.cert,
                &node.node_roots,
                &node.client_roots,
            ),
            chain_limit: match &settings.usage {
                Usage::Listener { restrictions, .. } => restrictions.chain_limit(&node.client_bundle),
                Usage::Node(_) => None,
            },
            expiries: all.flat_map(|credentials| credentials.expiries.clone()).collect(),
        }
    }
}

impl ResolvesServerCert for Identities {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_asked = |identity: &CertifiedKey| {
            let both = identity.cert.first().zip(hello.server_name());
            both.is_some_and(|(leaf, name)| x509::has_name(leaf, name))
        };
        let client_ports = self.client_ports.as_ref();
        let chosen = client_ports.filter(|identity| is_asked(identity) || !is_asked(&self.node));
        Some(chosen.unwrap_or(&self.node).clone())
    }
}
