//! What a port asks of a connection before it serves it: TLS with certificates, TLS with the cluster secret, or nothing.

use quorate_raft::transport::Connection;
use quorate_tls::LazyConfigAcceptor;
use quorate_tls::rustls::server::Acceptor;

use super::stream::Accepted;
use crate::net::tls::{ClusterSecrets, Port, Tls};

#[derive(Clone, Debug, Default)]
pub(super) struct Encryption {
    pub(super) certificates: Option<(Tls, Port)>,
    /// Only on the peer port, and never empty.
    pub(super) secrets: Option<ClusterSecrets>,
}

impl Encryption {
    pub(super) fn has_tls(&self) -> bool {
        self.certificates.is_some() || self.secrets.is_some()
    }

    /// Fails with the reason, for the log, if the port does not accept plain text now.
    pub(super) fn check_plain_text(&self) -> Result<(), &'static str> {
        match (&self.secrets, &self.certificates) {
            (Some(secrets), _) if !secrets.transition().is_running() => Err(
                "it sent plain text, and this port needs the cluster secret; give each node the same --cluster-secret-file, and in an upgrade from 0.6.0 give a new node the members as --peers",
            ),
            (None, Some((tls, port))) if !tls.is_optional(*port) => {
                Err("it sent plain text, and this port needs TLS (see --tls-optional)")
            }
            _ => Ok(()),
        }
    }

    /// Ends a connection in plain text when the port stops accepting that.
    pub(super) fn limit_plain_text(&self, connection: Connection) -> Connection {
        match &self.secrets {
            Some(secrets) => secrets.until_transition_ends(connection),
            None => connection,
        }
    }

    /// The server's side of a handshake. Returns the stream, and the common name of the client's certificate.
    pub(super) async fn accept(&self, connection: Accepted) -> Result<(Connection, Option<String>), String> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), connection).await;
        let handshake = handshake.map_err(|error| quorate_tls::cause(&error))?;
        let key = (self.secrets.as_ref()).and_then(|secrets| secrets.named_in(&handshake.client_hello()));
        match (key, &self.certificates) {
            (Some(key), _) => Ok((key?.accept(handshake).await?, None)),
            (None, Some((tls, port))) => {
                let (stream, name) = tls.accept(*port, handshake).await?;
                Ok((Connection::new(stream), name))
            }
            (None, None) => Err("it has no cluster secret, and this node has no certificates".to_owned()),
        }
    }
}
