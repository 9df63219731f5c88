//! The connections between nodes: TCP, with mutual TLS if the node has certificates.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;
use quorate_raft::transport::{self, Connection, Tcp, Transport};
use tokio::net::TcpListener;

use super::{Listener, Warnings};
use crate::net::tls::{Certificate, Port, Tls};

/// Each other node opens a few. They come out of the node's reserve of file descriptors.
const CONNECTIONS_MAX: usize = 256;

/// The peer transport of a real node.
#[derive(Debug)]
pub struct PeerTransport {
    tls: Option<Tls>,
    /// Maps a dialled address back to the advertised one, which the peer's certificate names.
    advertised: BTreeMap<String, String>,
    warnings: Arc<Mutex<Warnings>>,
}

impl PeerTransport {
    /// `dial` is [`Config::peer_dial`](crate::Config::peer_dial).
    #[must_use]
    pub fn new(tls: Option<Tls>, dial: &BTreeMap<String, String>) -> Self {
        let advertised = dial
            .iter()
            .map(|(advertised, dialled)| (dialled.clone(), advertised.clone()));
        Self {
            tls,
            advertised: advertised.collect(),
            warnings: Arc::default(),
        }
    }
}

impl Transport for PeerTransport {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>> {
        let Some(tls) = self.tls.clone() else {
            return Tcp.connect(address);
        };
        let name = self
            .advertised
            .get(address)
            .map_or(address, String::as_str)
            .to_owned();
        let (address, warnings) = (address.to_owned(), self.warnings.clone());
        Box::pin(async move {
            let tcp = Tcp.connect(&address).await?;
            match tls.connector().connect(&name, tcp).await {
                Ok(stream) => Ok(Connection::new(stream)),
                // That node has not been given its certificate yet.
                Err(error) if error.kind() == io::ErrorKind::Unsupported && tls.is_optional(Port::Peer) => {
                    Tcp.connect(&address).await
                }
                Err(error) => {
                    let warning = format!("cannot connect to the node at {name}: {error}");
                    if warnings.lock().is_new(&warning) {
                        tracing::warn!("{warning}");
                    }
                    Err(error)
                }
            }
        })
    }

    fn resolve(&self, address: &str) -> BoxFuture<'static, ()> {
        Tcp.resolve(address)
    }

    fn is_certificate_expired(&self) -> bool {
        let mut expiries = self.tls.iter().flat_map(Tls::expiries);
        expiries.any(|it| it.certificate == Certificate::Node && it.seconds_left() < 0)
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<transport::Listener>> {
        let tls = self.tls.clone();
        Box::pin(async move {
            let listener = Listener::new(TcpListener::bind(address).await?, CONNECTIONS_MAX)
                .with_tls(tls.as_ref(), Port::Peer);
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
