//! The cluster secrets that a node accepts, and TLS between nodes that share one.
//!
//! Both ends of a link present the same raw Ed25519 key (RFC 7250), which they derive from the secret, and accept no other. So
//! there are no names and no expiry. The dialling node names its key by ALPN.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use quorate_raft::Transition;
use quorate_raft::transport::Connection;
use quorate_tls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use quorate_tls::rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use quorate_tls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use quorate_tls::rustls::pki_types::{
    CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use quorate_tls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use quorate_tls::rustls::server::{AlwaysResolvesServerRawPublicKeys, ClientHello};
use quorate_tls::rustls::sign::CertifiedKey;
use quorate_tls::rustls::version::TLS13;
use quorate_tls::rustls::{
    CertificateError, CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    ServerConfig, SignatureScheme,
};
use quorate_tls::server::StartHandshake;
use quorate_tls::{ClusterSecret, TlsConnector, provider};
use ring::digest;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Port, Tls};

/// The ALPN name of a key begins with this.
const PROTOCOL_PREFIX: &str = "quorate-peer/";

/// A further ALPN name, with which the dialling node asks that its key is the other's newest too. Otherwise two nodes that have
/// two secrets in opposite orders would each drop the one that the other keeps.
const NEWEST_ONLY: &[u8] = b"quorate-newest";

/// An Ed25519 private key in PKCS #8 is these bytes and its seed (RFC 8410 §7).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Members call twice a second.
const REFUSED_MEMBER_FOR: Duration = Duration::from_secs(3);

/// A node's secrets, the newest first, and its part in the transition to them. A node without a secret has none. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ClusterSecrets {
    keys: Arc<RwLock<Vec<Arc<Key>>>>,
    /// Dropped secrets, the newest first. They only dial nodes that have missed their change.
    retired: Arc<RwLock<Vec<Arc<Key>>>>,
    /// When and from where a member of some cluster has last called in plain text, and was refused.
    refused_member: Arc<RwLock<Option<(Instant, IpAddr)>>>,
    transition: Transition,
    /// False if there are none, or if certificates replace them there.
    guard_peer_port: bool,
}

/// One secret, ready for both sides of a handshake.
pub(crate) struct Key {
    secret: ClusterSecret,
    token_digest: digest::Digest,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

/// Which secret the two ends of a link must share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overlap {
    Any,
    /// It is the newest of both.
    Newest,
}

/// Accepts one public key.
#[derive(Debug)]
struct SameKey {
    public_key: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClusterSecrets {
    /// The newest comes first. The node's certificates replace them on the peer port, unless they are optional there.
    #[must_use]
    pub fn new(secrets: Vec<ClusterSecret>, tls: Option<&Tls>) -> Self {
        let guard_peer_port = !secrets.is_empty() && tls.is_none_or(|tls| tls.is_optional(Port::Peer));
        let keys = secrets.into_iter().map(|secret| Arc::new(Key::new(secret)));
        Self {
            keys: Arc::new(RwLock::new(keys.collect())),
            guard_peer_port,
            ..Self::default()
        }
    }

    /// The newest comes first.
    #[must_use]
    pub fn all(&self) -> Vec<ClusterSecret> {
        self.keys.read().iter().map(|key| key.secret.clone()).collect()
    }

    /// Keeps only the newest, and ends the links that were made with another.
    pub fn drop_former(&self) {
        self.keys.write().truncate(1);
    }

    /// Sets the secrets that no link is accepted with, and that only dial nodes which have missed their change.
    pub fn set_retired(&self, secrets: Vec<ClusterSecret>) {
        *self.retired.write() = secrets.into_iter().map(|it| Arc::new(Key::new(it))).collect();
    }

    /// While it runs, the peer port also accepts plain text.
    #[must_use]
    pub fn transition(&self) -> &Transition {
        &self.transition
    }

    pub(crate) fn guard_peer_port(&self) -> bool {
        self.guard_peer_port
    }

    pub(crate) fn keys(&self) -> Vec<Arc<Key>> {
        self.keys.read().clone()
    }

    pub(crate) fn retired_keys(&self) -> Vec<Arc<Key>> {
        self.retired.read().clone()
    }

    /// Whether this is the SHA-256 digest of the operator's token of one of them.
    pub(crate) fn has_operator_token(&self, digest: &[u8]) -> bool {
        self.keys
            .read()
            .iter()
            .any(|key| key.token_digest.as_ref() == digest)
    }

    pub(crate) fn note_refused_member(&self, from: IpAddr) {
        *self.refused_member.write() = Some((Instant::now(), from));
    }

    pub(crate) fn refused_member(&self) -> Option<IpAddr> {
        let (at, from) = (*self.refused_member.read())?;
        (at.elapsed() < REFUSED_MEMBER_FOR).then_some(from)
    }

    /// The key that a dialling node has named. None if it has named none.
    pub(crate) fn named_in(&self, hello: &ClientHello<'_>) -> Option<Result<Arc<Key>, String>> {
        let name = hello
            .alpn()?
            .find(|name| name.starts_with(PROTOCOL_PREFIX.as_bytes()))?;
        let mut keys = self.keys();
        if hello.alpn()?.any(|name| name == NEWEST_ONLY) {
            keys.truncate(1);
        }
        let key = keys.into_iter().find(|key| key.server.alpn_protocols == [name]);
        Some(key.ok_or_else(|| "it has another cluster secret".to_owned()))
    }

    /// Ends a link in plain text with the transition.
    pub(crate) fn until_transition_ends(&self, link: Connection) -> Connection {
        let transition = self.transition.clone();
        link.only_while(move || transition.is_running())
    }
}

impl Key {
    fn new(secret: ClusterSecret) -> Self {
        let mut provider = Arc::unwrap_or_clone(provider());
        // Processors have instructions for it, and it is the fastest of the three.
        provider
            .cipher_suites
            .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        let provider = Arc::new(provider);

        let private_key = PrivatePkcs8KeyDer::from([PKCS8_PREFIX, &secret.peer_key_seed()].concat());
        let signer = provider.key_provider.load_private_key(private_key.into());
        let signer = signer.expect("any 32 bytes are an Ed25519 seed");
        let public_key = signer.public_key().expect("ring derives the public key");
        let public_key = CertificateDer::from(public_key.to_vec());
        let identity = Arc::new(CertifiedKey::new(vec![public_key.clone()], signer));
        let verifier = Arc::new(SameKey {
            public_key,
            algorithms: provider.signature_verification_algorithms,
        });
        let protocols = vec![format!("{PROTOCOL_PREFIX}{}", secret.peer_key_name()).into_bytes()];

        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("ring has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(identity.clone())));
        client.alpn_protocols.clone_from(&protocols);
        client.resumption = Resumption::disabled();
        client.enable_sni = false;

        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("ring has TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(identity)));
        server.alpn_protocols = protocols;
        server.send_tls13_tickets = 0;
        Self {
            token_digest: digest::digest(&digest::SHA256, secret.operator_token().as_bytes()),
            secret,
            client: Arc::new(client),
            server: Arc::new(server),
        }
    }

    /// The dialling side of a handshake.
    pub(crate) async fn connect(
        self: Arc<Self>,
        tcp: Connection,
        overlap: Overlap,
    ) -> io::Result<Connection> {
        let mut protocols = self.client.alpn_protocols.clone();
        protocols.extend((overlap == Overlap::Newest).then(|| NEWEST_ONLY.to_vec()));
        let unused = ServerName::try_from("peer").expect("it is a valid name");
        let stream = TlsConnector::from(self.client.clone())
            .with_alpn(protocols)
            .connect(unused, tcp)
            .await?;
        Ok(self.until_dropped(Connection::new(stream)))
    }

    /// The listening side of a handshake.
    pub(crate) async fn accept<IO: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
        self: Arc<Self>,
        handshake: StartHandshake<IO>,
    ) -> Result<Connection, String> {
        let stream = handshake.into_stream(self.server.clone()).await;
        let stream = stream.map_err(|error| format!("it has not proved the cluster secret ({error})"))?;
        Ok(self.until_dropped(Connection::new(stream)))
    }

    fn until_dropped(self: Arc<Self>, link: Connection) -> Connection {
        let key = Arc::downgrade(&self);
        link.only_while(move || key.strong_count() > 0)
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.secret.fmt(f)
    }
}

impl SameKey {
    fn verify_key(&self, presented: &CertificateDer<'_>) -> Result<(), Error> {
        match *presented == self.public_key {
            true => Ok(()),
            false => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_signature(
        &self,
        message: &[u8],
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let public_key = SubjectPublicKeyInfoDer::from(&*self.public_key);
        verify_tls13_signature_with_raw_key(message, &public_key, signature, &self.algorithms)
    }
}

/// The methods that the verifiers of both sides have in common.
macro_rules! verifies_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("nodes use TLS 1.3 only".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            _: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify_signature(message, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for SameKey {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_key(presented)
            .map(|()| ServerCertVerified::assertion())
    }

    verifies_signatures!();
}

impl ClientCertVerifier for SameKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_key(presented)
            .map(|()| ClientCertVerified::assertion())
    }

    verifies_signatures!();
}

#[cfg(test)]
mod tests {
    use quorate_tls::LazyConfigAcceptor;
    use quorate_tls::rustls::server::Acceptor;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn link(
        dialling: Arc<Key>,
        listening: Arc<Key>,
    ) -> (io::Result<Connection>, Result<Connection, String>) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let accept = async {
            let handshake = LazyConfigAcceptor::new(Acceptor::default(), far).await.unwrap();
            listening.accept(handshake).await
        };
        tokio::join!(dialling.connect(Connection::new(near), Overlap::Any), accept)
    }

    /// A key's name crosses the network in plain text.
    #[tokio::test]
    async fn the_name_of_a_key_is_not_enough_on_either_side() {
        let own = Arc::new(Key::new(ClusterSecret::generate()));
        let other = Key::new(ClusterSecret::generate());
        let mut client = ClientConfig::clone(&own.client);
        client.client_auth_cert_resolver = other.client.client_auth_cert_resolver.clone();
        let mut server = ServerConfig::clone(&own.server);
        server.cert_resolver = other.server.cert_resolver.clone();
        let stranger = Arc::new(Key {
            client: Arc::new(client),
            server: Arc::new(server),
            ..other
        });

        assert!(link(stranger.clone(), own.clone()).await.1.is_err());
        assert!(link(own, stranger).await.0.is_err());
    }

    #[tokio::test]
    async fn a_link_ends_with_its_secret() {
        let former = ClusterSecret::generate();
        let secrets = ClusterSecrets::new(vec![ClusterSecret::generate(), former.clone()], None);
        let peer = Arc::new(Key::new(former));
        let former_key = secrets.keys().remove(1);
        let (near, far) = link(peer.clone(), former_key).await;
        let (mut near, mut far) = (near.unwrap(), far.unwrap());
        near.write_all(b"ab").await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), b'a');

        secrets.drop_former();
        assert!(far.read_u8().await.is_err());
    }

    #[tokio::test]
    async fn a_former_secret_links_and_proves_nothing() {
        let (newest, former) = (ClusterSecret::generate(), ClusterSecret::generate());
        let secrets = ClusterSecrets::new(vec![newest.clone(), former.clone()], None);
        for (secret, overlap, is_accepted) in [
            (&newest, Overlap::Newest, true),
            (&former, Overlap::Any, true),
            (&former, Overlap::Newest, false),
        ] {
            let (near, far) = tokio::io::duplex(1 << 16);
            tokio::spawn(Arc::new(Key::new(secret.clone())).connect(Connection::new(near), overlap));
            let handshake = LazyConfigAcceptor::new(Acceptor::default(), far).await.unwrap();
            let key = secrets.named_in(&handshake.client_hello()).unwrap();
            assert_eq!(key.is_ok(), is_accepted);
        }
    }

    /// Nodes of different releases must derive the same.
    #[test]
    fn the_derivations_are_frozen() {
        let secret: ClusterSecret = " 0123456789abcdef0123456789abcdef\r\n".parse().unwrap();
        assert_eq!(
            secret.operator_token(),
            "qrt_CD2v-zsZBYj3ooqkIg-z3-li9uRsYTDU24Qz1ZDRf1E"
        );
        assert_eq!(
            secret.peer_key_name(),
            "DerWfVwe2DDFqOTdvmM14uZ7haS1o1DjBwE_3eN7i5k"
        );
        assert_eq!(secret.peer_key_seed()[..4], [239, 121, 82, 66]);
    }
}
