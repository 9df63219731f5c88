//! The connections between nodes: mutual TLS with certificates or with the cluster secret, or else plain TCP.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use quorate_raft::Transition;
use quorate_raft::transport::{self, Connection, Tcp, Transport};
use quorate_tls::ClusterSecret;
use tokio::net::TcpListener;

use super::Listener;
use super::encryption::Encryption;
use crate::common::warnings::Warnings;
use crate::net::tls::{Certificate, ClusterSecrets, Overlap, Port, Tls};

/// Each other node opens a few. They come out of the node's reserve of file descriptors.
const CONNECTIONS_MAX: usize = 256;

/// The peer transport of a real node.
#[derive(Clone, Debug)]
pub struct PeerTransport {
    encryption: Encryption,
    /// Also if certificates replace them on this port.
    secrets: ClusterSecrets,
    /// See [`Transport::lenient`].
    is_lenient: bool,
    /// Maps a dialled address back to the advertised one, which the peer's certificate names.
    advertised: Arc<BTreeMap<String, String>>,
    warnings: Arc<Mutex<Warnings>>,
}

impl PeerTransport {
    /// `dial` is [`Config::peer_dial`](crate::Config::peer_dial).
    #[must_use]
    pub fn new(tls: Option<Tls>, secrets: &ClusterSecrets, dial: &BTreeMap<String, String>) -> Self {
        let advertised = dial
            .iter()
            .map(|(advertised, dialled)| (dialled.clone(), advertised.clone()));
        Self {
            encryption: Encryption {
                certificates: tls.map(|tls| (tls, Port::Peer)),
                secrets: secrets.guard_peer_port().then(|| secrets.clone()),
            },
            secrets: secrets.clone(),
            is_lenient: false,
            advertised: Arc::new(advertised.collect()),
            warnings: Arc::default(),
        }
    }

    /// Tries the certificate, and then the secrets. The outer error is that of TCP, and the inner one that of
    /// the first handshake.
    async fn handshake(&self, address: &str, overlap: Overlap) -> io::Result<io::Result<Connection>> {
        let mut refusal = None;
        if let Some((tls, _)) = &self.encryption.certificates {
            let tcp = Tcp.connect(address).await?;
            match tls.connector().connect(self.name_of(address), tcp).await {
                Ok(stream) => return Ok(Ok(Connection::new(stream))),
                Err(error) => refusal = Some(error),
            }
        }
        let secrets = self.encryption.secrets.as_ref();
        let mut keys = secrets.map_or_default(ClusterSecrets::keys);
        keys.extend(
            secrets
                .filter(|_| self.is_lenient)
                .map_or_default(ClusterSecrets::retired_keys),
        );
        if overlap == Overlap::Newest {
            keys.truncate(1);
        }
        for key in keys {
            if let Ok(link) = key.connect(Tcp.connect(address).await?, overlap).await {
                return Ok(Ok(link));
            }
        }
        let lacks_secret = "it does not have this node's cluster secret, unless it has just stopped; give each node the same \
                            --cluster-secret-file, or stop this node if it has been removed from the cluster; during a change of the \
                            secret, start a new node with the former one first";
        Ok(Err(refusal.unwrap_or_else(|| io::Error::other(lacks_secret))))
    }

    fn name_of<'a>(&'a self, dialled: &'a str) -> &'a str {
        self.advertised.get(dialled).map_or(dialled, String::as_str)
    }
}

impl Transport for PeerTransport {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>> {
        if !self.encryption.has_tls() {
            return Tcp.connect(address);
        }
        let (this, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            let error = match this.handshake(&address, Overlap::Any).await? {
                Ok(link) => return Ok(link),
                Err(_) if this.is_lenient => return Tcp.connect(&address).await,
                Err(error) => error,
            };
            // That node has not been given its certificate, or the right secret, yet.
            let is_behind = this.encryption.secrets.is_some() || error.kind() == io::ErrorKind::Unsupported;
            if is_behind && this.encryption.check_plain_text().is_ok() {
                return Ok(this.encryption.limit_plain_text(Tcp.connect(&address).await?));
            }
            let warning = format!(
                "cannot connect to the node at {}: {error}",
                this.name_of(&address)
            );
            if this.warnings.lock().is_new(&warning) {
                tracing::warn!("{warning}");
            }
            Err(error)
        })
    }

    fn resolve(&self, address: &str) -> BoxFuture<'static, ()> {
        Tcp.resolve(address)
    }

    fn is_certificate_expired(&self) -> bool {
        let mut expiries = self
            .encryption
            .certificates
            .iter()
            .flat_map(|(tls, _)| tls.expiries());
        expiries.any(|it| it.certificate == Certificate::Node && it.seconds_left() < 0)
    }

    fn prove(&self, address: &str) -> BoxFuture<'static, io::Result<()>> {
        let (this, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            match this.encryption.secrets {
                Some(_) => this.handshake(&address, Overlap::Newest).await?.map(drop),
                None => Ok(()),
            }
        })
    }

    fn lacks_former_secret(&self, address: &str) -> BoxFuture<'static, bool> {
        let uses_secrets = self.encryption.certificates.is_none();
        let former = Vec::from_iter(self.secrets.keys().into_iter().skip(1).filter(|_| uses_secrets));
        let address = address.to_owned();
        Box::pin(async move {
            for key in &former {
                if let Ok(tcp) = Tcp.connect(&address).await
                    && key.clone().connect(tcp, Overlap::Any).await.is_ok()
                {
                    return false;
                }
            }
            !former.is_empty()
        })
    }

    fn secret_names(&self) -> Vec<String> {
        match self.encryption.certificates {
            Some(_) => self
                .secrets
                .all()
                .iter()
                .map(ClusterSecret::peer_key_name)
                .collect(),
            None => Vec::new(),
        }
    }

    fn lenient(&self) -> Option<Arc<dyn Transport>> {
        self.encryption.secrets.as_ref()?;
        Some(Arc::new(Self {
            is_lenient: true,
            ..self.clone()
        }))
    }

    fn has_retired_secrets(&self) -> bool {
        (self.encryption.secrets.as_ref()).is_some_and(|secrets| !secrets.retired_keys().is_empty())
    }

    fn refused_member(&self) -> Option<IpAddr> {
        self.encryption.secrets.as_ref()?.refused_member()
    }

    fn transition(&self) -> Option<&Transition> {
        Some(self.secrets.transition())
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<transport::Listener>> {
        let encryption = self.encryption.clone();
        Box::pin(async move {
            let listener = Listener {
                encryption,
                // Strangers that connect and stay silent must not keep the members out.
                displaceable: Some(VecDeque::new()),
                ..Listener::new(TcpListener::bind(address).await?, CONNECTIONS_MAX)
            };
            let address = listener.local_addr()?;
            let incoming = stream::unfold(listener, |mut listener| async move {
                let (accepted, _) = listener.accept().await;
                Some((Ok(Connection::new(accepted)), listener))
            });
            Ok(transport::Listener {
                address,
                incoming: incoming.boxed(),
            })
        })
    }
}
