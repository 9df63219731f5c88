//! A node's certificates, and TLS on its ports.
//!
//! A node certificate is one that the nodes' CA has signed for server use. A client certificate from the same
//! CA is for client use only, so the peer port rejects it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use quorate_tls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use quorate_tls::rustls::pki_types::{CertificateDer, UnixTime};
use quorate_tls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use quorate_tls::rustls::sign::SingleCertAndKey;
use quorate_tls::rustls::{RootCertStore, ServerConfig};
use quorate_tls::server::TlsStream;
use quorate_tls::{Connector, TlsAcceptor, provider};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

/// The attribute type of X.520's commonName.
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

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

/// The certificate files, and which ports require TLS.
#[derive(Clone, Debug)]
pub struct TlsSettings {
    /// This node's certificate chain.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CA of the nodes.
    pub ca: PathBuf,
    /// The CA of clients' certificates; None = that of the nodes.
    pub client_ca: Option<PathBuf>,
    /// All but the health port refuse a TLS client that has no certificate.
    pub require_client_cert: bool,
    /// These also accept plain text.
    pub optional: BTreeSet<Port>,
}

/// Cheap to clone. Each handshake uses the certificates that are loaded at that moment.
#[derive(Clone, Debug)]
pub struct Tls(Arc<(TlsSettings, RwLock<Arc<Loaded>>)>);

#[derive(Debug)]
struct Loaded {
    node_roots: Arc<RootCertStore>,
    connector: Connector,
    peer: Arc<ServerConfig>,
    client: Arc<ServerConfig>,
    without_alpn: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    ///
    /// If one cannot be read or used; the text names it.
    pub fn load(settings: TlsSettings) -> Result<Self, String> {
        let loaded = Loaded::read(&settings)?;
        Ok(Self(Arc::new((settings, RwLock::new(Arc::new(loaded))))))
    }

    /// Reads the files again. Open connections are not touched.
    ///
    /// # Errors
    ///
    /// As [`load`](Self::load); then the certificates in use stay.
    pub fn reload(&self) -> Result<(), String> {
        let loaded = Loaded::read(&self.0.0)?;
        *self.0.1.write() = Arc::new(loaded);
        Ok(())
    }

    pub(crate) fn is_optional(&self, port: Port) -> bool {
        self.0.0.optional.contains(&port)
    }

    pub(crate) fn connector(&self) -> Connector {
        self.0.1.read().connector.clone()
    }

    /// The server's side of a handshake. Returns the stream, and the common name of the client's certificate.
    pub(crate) async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        port: Port,
        io: IO,
    ) -> Result<(TlsStream<IO>, Option<String>), String> {
        let loaded = self.0.1.read().clone();
        let config = match port {
            Port::Peer => &loaded.peer,
            Port::Client => &loaded.client,
            Port::Amqp | Port::Web | Port::Line | Port::Redis | Port::Zmq => &loaded.without_alpn,
            Port::Http => &loaded.http,
        };
        let stream = TlsAcceptor::from(config.clone())
            .accept(io)
            .await
            .map_err(|error| quorate_tls::cause(&error))?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if port == Port::Peer {
            check_is_node(chain, &loaded.node_roots)
                .map_err(|why| format!("it has no node certificate: {why}"))?;
        }
        let name = chain.first().and_then(common_name);
        Ok((stream, name))
    }
}

impl Loaded {
    fn read(settings: &TlsSettings) -> Result<Self, String> {
        let read = |path: &Path| std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()));
        let roots = |path: &Path| {
            let roots = quorate_tls::roots(&read(path)?).map(Arc::new);
            roots.map_err(|why| format!("{}: {why}", path.display()))
        };
        let TlsSettings { cert, key, ca, .. } = settings;
        let identity = quorate_tls::identity(&read(cert)?, &read(key)?);
        let identity = identity.map_err(|why| format!("{} with {}: {why}", cert.display(), key.display()))?;
        let (node_roots, client_roots) = (roots(ca)?, roots(settings.client_ca.as_ref().unwrap_or(ca))?);
        if let Err(why) = check_is_node(&identity.cert, &node_roots) {
            tracing::warn!(file = %cert.display(), "other nodes will refuse this node's certificate: {why}");
        }
        let server = |roots: &Arc<RootCertStore>, needs_certificate: bool, alpn: Option<&[u8]>| {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());
            let verifier = if needs_certificate {
                verifier
            } else {
                verifier.allow_unauthenticated()
            };
            let mut config = ServerConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .map_err(|error| error.to_string())?
                .with_client_cert_verifier(verifier.build().map_err(|error| error.to_string())?)
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.clone())));
            config.alpn_protocols.extend(alpn.map(<[u8]>::to_vec));
            // A resumed session would skip the check of a certificate that has expired since.
            config.session_storage = Arc::new(quorate_tls::rustls::server::NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, String>(Arc::new(config))
        };
        Ok(Self {
            peer: server(&node_roots, true, Some(quorate_tls::HTTP2))?,
            client: server(
                &client_roots,
                settings.require_client_cert,
                Some(quorate_tls::HTTP2),
            )?,
            without_alpn: server(&client_roots, settings.require_client_cert, None)?,
            http: server(&client_roots, false, None)?,
            connector: Connector::new(node_roots.clone(), Some(identity.clone())),
            node_roots,
        })
    }
}

fn check_is_node(chain: &[CertificateDer<'_>], roots: &RootCertStore) -> Result<(), String> {
    let (leaf, intermediates) = chain.split_first().ok_or("there is no certificate")?;
    let algorithms = provider().signature_verification_algorithms.all;
    ParsedCertificate::try_from(leaf)
        .and_then(|leaf| {
            verify_server_cert_signed_by_trust_anchor(
                &leaf,
                roots,
                intermediates,
                UnixTime::now(),
                algorithms,
            )
        })
        .map_err(|error| quorate_tls::explain(&error))
}

/// The one common name of a certificate's subject.
fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let subject = yasna::construct_der(|writer| {
        writer.write_sequence(|writer| writer.next().write_der(certificate.subject()));
    });
    let mut names = Vec::new();
    let attribute = |names: &mut Vec<String>, reader: yasna::BERReader<'_, '_>| {
        reader.read_sequence(|reader| {
            let (kind, value) = (reader.next().read_oid()?, reader.next().read_tagged_der()?);
            names.extend(
                value
                    .as_str()
                    .filter(|_| kind.components() == &COMMON_NAME)
                    .map(str::to_owned),
            );
            Ok(())
        })
    };
    yasna::parse_der(&subject, |reader| {
        reader.read_sequence_of(|reader| reader.read_set_of(|reader| attribute(&mut names, reader)))
    })
    .ok()?;
    names.pop().filter(|_| names.is_empty())
}
