//! TLS code that nodes and clients share: reading PEM, dialling, naming the cause of a failed handshake, and the
//! [cluster secret](ClusterSecret). The feature `http` adds the HTTP client of nodes and tools.
//!
//! rustls does the rest, with ring and its default versions (1.2 and 1.3) and cipher suites.

#![forbid(unsafe_code)]

#[cfg(feature = "http")]
pub mod http;
mod secret;

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription as Alert, CertificateError, ClientConfig, Error, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
pub use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, TlsConnector, client, rustls, server};

pub use self::secret::ClusterSecret;

/// The ALPN name of HTTP/2, which gRPC libraries insist on.
pub const HTTP2: &[u8] = b"h2";

/// The cryptography. It is named everywhere, because a program may link more than one.
#[must_use]
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it builds in seconds with a C compiler alone"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The certificates of a PEM file as trust anchors.
///
/// # Errors
///
/// If there is none, or one is malformed.
pub fn roots(pem: &[u8]) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem)? {
        roots.add(certificate).map_err(|error| error.to_string())?;
    }
    Ok(roots)
}

/// The trust anchors of the operating system.
#[must_use]
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// A certificate chain with its private key, both PEM.
///
/// # Errors
///
/// If either is malformed, or they do not belong together. The text quotes nothing of the key.
pub fn identity(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, String> {
    let chain = certificates(chain)?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| "expected an unencrypted private key in PEM")?;
    match CertifiedKey::from_der(chain, key, &provider()) {
        Ok(identity) => Ok(Arc::new(identity)),
        Err(Error::InconsistentKeys(_)) => {
            Err("the private key does not belong to the certificate".to_owned())
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Checks that a CA of `roots` has signed a certificate chain in PEM, and that it is now valid for a client.
///
/// # Errors
///
/// The cause, if not.
pub fn verify_client(chain: &[u8], roots: RootCertStore) -> Result<(), String> {
    let chain = certificates(chain)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider()).build();
    let verifier = verifier.map_err(|error| error.to_string())?;
    let verified = verifier.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
    verified.map(drop).map_err(|error| error.to_string())
}

/// The certificates of a PEM file.
///
/// # Errors
///
/// If there is none, or the PEM is malformed.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    all.ok()
        .filter(|all| !all.is_empty())
        .ok_or_else(|| "expected a certificate in PEM".to_owned())
}

/// Starts TLS on connections that speak HTTP/2.
#[derive(Clone, Debug)]
pub struct Connector(Arc<ClientConfig>);

impl Connector {
    /// It trusts `roots`, and presents `identity` to a server that asks.
    #[must_use]
    #[allow(clippy::missing_panics_doc)]
    pub fn new(roots: impl Into<Arc<RootCertStore>>, identity: Option<Arc<CertifiedKey>>) -> Self {
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let builder = builder
            .expect("ring has the default versions")
            .with_root_certificates(roots);
        let mut config = match identity {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![HTTP2.to_vec()];
        Self(Arc::new(config))
    }

    /// For protocols other than HTTP/2.
    #[must_use]
    pub fn without_alpn(mut self) -> Self {
        Arc::make_mut(&mut self.0).alpn_protocols.clear();
        self
    }

    /// The server's certificate must name the host of `address`, a `host:port`.
    ///
    /// # Errors
    ///
    /// If the handshake fails, with the cause in words. The kind is [`Unsupported`](io::ErrorKind::Unsupported) if the other
    /// side does not speak TLS.
    pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        address: &str,
        io: IO,
    ) -> io::Result<tokio_rustls::client::TlsStream<IO>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name =
            ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        let connected = tokio_rustls::TlsConnector::from(self.0.clone())
            .connect(name, io)
            .await;
        connected.map_err(|error| failed_handshake(&error))
    }
}

fn failed_handshake(error: &io::Error) -> io::Error {
    match (tls_error(error), error.kind()) {
        // A plain-text port closes the connection, but so does a node that stops during the handshake.
        (Some(Error::InvalidMessage(_)), _)
        | (None, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => io::Error::new(
            io::ErrorKind::Unsupported,
            "the port does not answer in TLS; unless its node has just stopped, connect in plain text, or give \
             the node --tls-cert",
        ),
        _ => io::Error::new(error.kind(), format!("TLS failed: {}", cause(error))),
    }
}

/// Why a handshake failed, and what to do.
#[must_use]
pub fn cause(error: &io::Error) -> String {
    tls_error(error).map_or_else(|| error.to_string(), explain)
}

/// The same of an error of rustls.
#[must_use]
pub fn explain(error: &Error) -> String {
    let advice = match error {
        Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }) => {
            "the certificate has expired; renew it"
        }
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => "the certificate is for another name; dial a name that it has, or issue it again",
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            UNKNOWN_ISSUER
        }
        // A self-signed certificate, as `openssl req -x509` makes it.
        Error::InvalidCertificate(CertificateError::Other(other))
            if other.to_string() == "CaUsedAsEndEntity" =>
        {
            UNKNOWN_ISSUER
        }
        Error::NoCertificatesPresented => "the other side has no certificate, and this port needs one",
        Error::AlertReceived(Alert::CertificateExpired) => {
            "the other side says that our certificate has expired"
        }
        Error::AlertReceived(Alert::UnknownCA) => {
            "the other side does not trust our certificate: it is self-signed or from another CA"
        }
        Error::AlertReceived(Alert::BadCertificate | Alert::CertificateUnknown) => {
            "the other side refuses our certificate: it may be for another name, or not from a CA that it trusts"
        }
        Error::AlertReceived(Alert::CertificateRequired) => "the other side needs a client certificate",
        _ => return error.to_string(),
    };
    format!("{advice} ({error})")
}

const UNKNOWN_ISSUER: &str = "the certificate is self-signed or from an unknown CA; check --tls-ca";

fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}
