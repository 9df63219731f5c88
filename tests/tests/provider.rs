//! An identity provider on loopback, with keys of its own. `tests/interop` has real ones.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorate_client::{Client, IssuerSettings};
use quorate_tls::rustls::ServerConfig;
use quorate_tls::rustls::sign::SingleCertAndKey;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

pub(crate) const AUDIENCE: &str = "mq";
/// All permissions in all vhosts.
pub(crate) const ALL_SCOPES: &str = "mq.configure:*/* mq.write:*/*/* mq.read:*/*/*";
pub(crate) const HOUR: Duration = Duration::from_secs(3_600);

/// Signs tokens.
pub(crate) struct Key {
    pub(crate) id: String,
    pair: Ed25519KeyPair,
    pub(crate) public_pem: String,
}

/// What the provider does with a request.
#[derive(Clone)]
pub(crate) enum Behaviour {
    Serve(Arc<Key>),
    /// It answers everything with this body.
    Garble(&'static str),
    /// It serves the key, and takes this long for each request.
    Slow(Arc<Key>, Duration),
    /// It answers the discovery, and has this body as its key set.
    KeySet(&'static str),
    Hang,
}

pub(crate) struct Provider {
    pub(crate) url: String,
    /// The key that it serves at first.
    pub(crate) key: Arc<Key>,
    behaviour: Arc<Mutex<Behaviour>>,
    certificate: NamedTempFile,
    server: JoinHandle<()>,
}

impl Key {
    pub(crate) fn new(id: &str) -> Result<Arc<Self>> {
        let generated = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(generated.serialized_der());
        Ok(Arc::new(Self {
            id: id.to_owned(),
            pair: pair.expect("it was just generated"),
            public_pem: generated.public_key_pem(),
        }))
    }

    pub(crate) fn sign(&self, claims: &Value) -> String {
        self.sign_with_header(&json!({ "alg": "EdDSA", "kid": self.id }), claims)
    }

    pub(crate) fn sign_with_header(&self, header: &Value, claims: &Value) -> String {
        let signed = [header, claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        format!(
            "{signed}.{}",
            URL_SAFE_NO_PAD.encode(self.pair.sign(signed.as_bytes()))
        )
    }
}

/// The claim `exp` or `nbf` for a time from now.
pub(crate) fn after(time: Duration) -> f64 {
    (SystemTime::UNIX_EPOCH.elapsed().unwrap() + time).as_secs_f64()
}

impl Provider {
    pub(crate) async fn start() -> Result<Self> {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let (pem, private) = (issued.cert.pem(), issued.signing_key.serialize_pem());
        let identity =
            quorate_tls::identity(pem.as_bytes(), private.as_bytes()).map_err(anyhow::Error::msg)?;
        let config = ServerConfig::builder_with_provider(quorate_tls::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        let acceptor = quorate_tls::TlsAcceptor::from(Arc::new(config));
        let certificate = NamedTempFile::new()?;
        std::fs::write(&certificate, pem)?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (url, key) = (
            format!("https://{}/realm", listener.local_addr()?),
            Key::new("first")?,
        );
        let behaviour = Arc::new(Mutex::new(Behaviour::Serve(key.clone())));
        let (own_url, watched) = (url.clone(), behaviour.clone());
        let server = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let behaviour = watched.lock().unwrap().clone();
                tokio::spawn(answer(acceptor.clone(), socket, own_url.clone(), behaviour));
            }
        });
        Ok(Self {
            url,
            key,
            behaviour,
            certificate,
            server,
        })
    }

    /// Starts one, and adds it to a cluster as `corp`.
    pub(crate) async fn of(root: &Client) -> Result<Self> {
        let provider = Self::start().await?;
        root.set_issuer("corp", provider.settings(), false).await?;
        Ok(provider)
    }

    pub(crate) fn settings(&self) -> IssuerSettings {
        let mut settings = IssuerSettings::default();
        settings.url.clone_from(&self.url);
        settings.audience = AUDIENCE.to_owned();
        settings.ca_file = self.certificate.path().display().to_string();
        settings
    }

    pub(crate) fn behave(&self, behaviour: Behaviour) {
        *self.behaviour.lock().unwrap() = behaviour;
    }

    pub(crate) fn claims(&self, subject: &str, scope: &str, valid_for: Duration) -> Value {
        json!({ "iss": self.url, "aud": [AUDIENCE], "sub": subject, "scope": scope, "exp": after(valid_for) })
    }

    pub(crate) fn token(&self, subject: &str, scope: &str, valid_for: Duration) -> String {
        self.key.sign(&self.claims(subject, scope, valid_for))
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn answer(
    acceptor: quorate_tls::TlsAcceptor,
    socket: TcpStream,
    url: String,
    behaviour: Behaviour,
) -> Result<()> {
    let mut socket = BufReader::new(acceptor.accept(socket).await?);
    let mut head = String::new();
    while socket.read_line(&mut head).await? > 2 {}
    if let Behaviour::Slow(_, delay) = behaviour {
        tokio::time::sleep(delay).await;
    }
    let body = match behaviour {
        Behaviour::Hang => std::future::pending().await,
        Behaviour::Garble(body) => body.to_owned(),
        _ if head.starts_with("GET /realm/.well-known/openid-configuration ") => {
            json!({ "issuer": url, "jwks_uri": format!("{url}/keys") }).to_string()
        }
        Behaviour::KeySet(body) => body.to_owned(),
        Behaviour::Serve(key) | Behaviour::Slow(key, _) => {
            let x = URL_SAFE_NO_PAD.encode(key.pair.public_key());
            json!({ "keys": [{ "kty": "oct", "k": "c2VjcmV0" }, { "kty": "OKP", "crv": "Ed25519", "kid": key.id, "x": x }] }).to_string()
        }
    };
    let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    socket.write_all(response.as_bytes()).await?;
    Ok(socket.shutdown().await?)
}
