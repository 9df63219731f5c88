//! Connections to the native API of any node, on behalf of a client of this node.
//!
//! The HTTP API makes its administrative calls over these relays. A relay to this node stays in memory. A relay to another
//! node is a stream on its peer port, so it needs neither that node's client address nor the client's
//! certificate: this node vouches for the client's address and certificate name. The target node checks the
//! login and permissions as for any connection.

use std::io;
use std::net::SocketAddr;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use quorate_core::ids::NodeId;
use quorate_proto::internal::forward_client::ForwardClient;
use quorate_proto::internal::{RelayBytes, RelayOpen};
use quorate_raft::transport::Connection;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{Mutex, mpsc};
use tonic::{Status, Streaming};

use crate::access::Login;
use crate::groups::RaftGroups;
use crate::net::socket::{Origin, Socket};

/// The protocol of the clients for which connections are relayed.
const PROTOCOL: &str = "http";

/// Names this node while it is not a member, and so has no address in the cluster.
const THIS_NODE: &str = "this-node:1";

/// Bytes of buffer in each direction.
const BUFFER_BYTES: usize = 64 * 1024;

/// The client that a relayed connection is for.
#[derive(Clone, Debug)]
pub struct RelayedClient {
    /// Its end of its connection.
    pub address: SocketAddr,
    /// The common name of its verified certificate.
    pub certificate_name: Option<String>,
}

type Incoming = (DuplexStream, RelayedClient);

pub(crate) struct Relays {
    groups: RaftGroups,
    incoming: mpsc::Sender<Incoming>,
    waiting: Mutex<mpsc::Receiver<Incoming>>,
}

impl Relays {
    pub(crate) fn new(groups: RaftGroups) -> Self {
        let (incoming, waiting) = mpsc::channel(64);
        Self {
            groups,
            incoming,
            waiting: Mutex::new(waiting),
        }
    }

    /// This node's address for [`open_relay`](Self::open_relay).
    pub(crate) fn relay_address(&self) -> String {
        let own = self
            .groups
            .status()
            .members
            .into_iter()
            .find(|member| member.node_id == self.groups.root().consensus.node_id());
        own.map_or(THIS_NODE.to_owned(), |member| member.client_address)
    }

    /// A connection to the native API of the member with this client address.
    #[inline(never)]
    pub(crate) fn open_relay<'a>(
        &'a self,
        address: &str,
        client: RelayedClient,
    ) -> BoxFuture<'a, io::Result<DuplexStream>> {
        let member = self
            .groups
            .status()
            .members
            .into_iter()
            .find(|member| member.client_address == address);
        match member.map(|member| member.node_id) {
            Some(node) if node != self.groups.root().consensus.node_id() => {
                Box::pin(self.open_remote(node, client))
            }
            None if address != THIS_NODE => {
                Box::pin(async { Err(io::Error::other("no member has this client address")) })
            }
            _ => Box::pin(self.open_local(client)),
        }
    }

    /// The next connection that is relayed to this node, for the native gateway to serve.
    pub(crate) async fn accept_relay(&self) -> Socket {
        let next = self.waiting.lock().await.recv().await;
        let (stream, client) = next.expect("the sender lives as long as the receiver");
        let origin = Origin {
            protocol: PROTOCOL,
            address: client.address,
        };
        self.groups
            .sockets()
            .admit_from(Connection::new(stream), origin, client.certificate_name, None)
    }

    async fn open_local(&self, client: RelayedClient) -> io::Result<DuplexStream> {
        if self.groups.is_draining() {
            return Err(io::Error::other("the node is shutting down"));
        }
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        self.incoming
            .send((far, client))
            .await
            .map_err(io::Error::other)?;
        Ok(near)
    }

    async fn open_remote(&self, node: NodeId, client: RelayedClient) -> io::Result<DuplexStream> {
        let channel = self
            .groups
            .root()
            .consensus
            .peer_channel(node)
            .ok_or(io::ErrorKind::NotFound)?;
        let open = RelayBytes {
            open: Some(RelayOpen {
                envelope: Some(self.groups.root().consensus.envelope(node)),
                client_address: client.address.to_string(),
                certificate_name: client.certificate_name,
            }),
            bytes: Bytes::new(),
        };
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        let (reader, writer) = tokio::io::split(far);
        let answer = ForwardClient::new(channel)
            .relay(stream::iter([open]).chain(read(reader)))
            .await;
        let answer = answer.map_err(|status| io::Error::other(status.message().to_owned()))?;
        tokio::spawn(write(answer.into_inner(), writer));
        Ok(near)
    }

    /// Serves the stream of another node, after its first message.
    pub(crate) async fn serve_relay(
        &self,
        open: RelayOpen,
        incoming: Streaming<RelayBytes>,
    ) -> Result<BoxStream<'static, Result<RelayBytes, Status>>, Status> {
        let client = RelayedClient {
            address: open
                .client_address
                .parse()
                .map_err(|_| Status::invalid_argument("the client's address is malformed"))?,
            certificate_name: open.certificate_name,
        };
        let near = self
            .open_local(client)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let (reader, writer) = tokio::io::split(near);
        tokio::spawn(write(incoming, writer));
        Ok(read(reader).map(Ok).boxed())
    }
}

fn read(reader: tokio::io::ReadHalf<DuplexStream>) -> impl Stream<Item = RelayBytes> + Send + use<> {
    stream::unfold((reader, BytesMut::new()), |(mut reader, mut buffer)| async {
        if buffer.capacity() < BUFFER_BYTES / 16 {
            buffer.reserve(BUFFER_BYTES / 2);
        }
        // Discarded: a failed read ends the relay.
        reader
            .read_buf(&mut buffer)
            .await
            .ok()
            .filter(|count| *count > 0)?;
        let bytes = buffer.split().freeze();
        Some((RelayBytes { open: None, bytes }, (reader, buffer)))
    })
}

async fn write(mut incoming: Streaming<RelayBytes>, mut writer: tokio::io::WriteHalf<DuplexStream>) {
    while let Ok(Some(part)) = incoming.message().await
        && writer.write_all(&part.bytes).await.is_ok()
    {}
    // The other half may keep the pipe open.
    #[expect(clippy::let_underscore_must_use, reason = "the other half has ended")]
    let _ = writer.shutdown().await;
}

/// Whether the socket of a login is a relay.
pub(crate) fn is_relayed(login: &Login) -> bool {
    login
        .socket()
        .is_some_and(|socket| socket.origin.protocol == PROTOCOL && !socket.is_tcp())
}
