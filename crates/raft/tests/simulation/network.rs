//! An in-memory network whose connections end when their node crashes.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use quorate_raft::Transport;
use quorate_raft::transport::{Connection, Listener};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, split};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;

/// Bytes in flight in one direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;
/// What it takes to connect, or to be refused.
const LATENCY: Duration = Duration::from_millis(1);

/// All nodes' network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Network(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    listeners: BTreeMap<String, mpsc::UnboundedSender<io::Result<Connection>>>,
    /// The wires of each node's connections.
    wires: BTreeMap<String, Vec<AbortHandle>>,
    /// Names that lead to another address than their own.
    stale_names: BTreeMap<String, String>,
    refused: u64,
    /// How long bytes travel, in each direction.
    delay: Duration,
}

/// The network as one node sees it.
#[derive(Clone, Debug)]
pub(crate) struct Socket {
    network: Network,
    own: String,
}

impl Network {
    pub(crate) fn socket(&self, own: SocketAddr) -> Socket {
        Socket {
            network: self.clone(),
            own: own.to_string(),
        }
    }

    /// How many connections were refused so far.
    pub(crate) fn refused(&self) -> u64 {
        self.0.lock().unwrap().refused
    }

    pub(crate) fn set_delay(&self, delay: Duration) {
        self.0.lock().unwrap().delay = delay;
    }

    /// As stale DNS records do, this affects new connections only.
    pub(crate) fn set_stale_names(&self, names: &[(SocketAddr, SocketAddr)]) {
        let names = names.iter().map(|(name, to)| (name.to_string(), to.to_string()));
        self.0.lock().unwrap().stale_names = names.collect();
    }

    /// Carries one direction of a connection until it is closed.
    async fn carry(&self, from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) -> io::Result<()> {
        let chunks = stream::unfold(from, |mut from| async move {
            let mut chunk = Vec::with_capacity(BUFFER_BYTES);
            from.read_buf(&mut chunk).await.ok().filter(|len| *len > 0)?;
            Some((chunk, from))
        });
        let arrivals = chunks.map(|chunk| {
            let delay = self.0.lock().unwrap().delay;
            async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                chunk
            }
        });
        let mut arrivals = Box::pin(arrivals.buffered(16));
        while let Some(chunk) = arrivals.next().await {
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    }

    /// Ends a node's connections, and its listening.
    pub(crate) fn unplug(&self, node: SocketAddr) {
        let mut state = self.0.lock().unwrap();
        state.listeners.remove(&node.to_string());
        for wire in state.wires.remove(&node.to_string()).unwrap_or_default() {
            wire.abort();
        }
    }
}

impl Transport for Socket {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Connection>> {
        let (network, own, address) = (self.network.clone(), self.own.clone(), address.to_owned());
        Box::pin(async move {
            // The way there and back.
            tokio::time::sleep(LATENCY).await;
            let state = &mut *network.0.lock().unwrap();
            let address = state.stale_names.get(&address).cloned().unwrap_or(address);
            let State {
                listeners, refused, ..
            } = state;
            let mut refuse = || {
                *refused += 1;
                io::Error::from(io::ErrorKind::ConnectionRefused)
            };
            let Some(listener) = listeners.get(&address) else {
                return Err(refuse());
            };
            let (near, near_wire) = tokio::io::duplex(BUFFER_BYTES);
            let (far, far_wire) = tokio::io::duplex(BUFFER_BYTES);
            listener.send(Ok(Connection::new(far))).map_err(|_| refuse())?;
            let network = network.clone();
            let wire = tokio::spawn(async move {
                let ((from_near, to_near), (from_far, to_far)) = (split(near_wire), split(far_wire));
                let _ = tokio::try_join!(network.carry(from_near, to_far), network.carry(from_far, to_near));
            });
            for end in [own, address] {
                state.wires.entry(end).or_default().push(wire.abort_handle());
            }
            Ok(Connection::new(near))
        })
    }

    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Listener>> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut state = self.network.0.lock().unwrap();
        state.listeners.insert(address.to_string(), sender);
        let incoming = UnboundedReceiverStream::new(receiver).boxed();
        Box::pin(std::future::ready(Ok(Listener { address, incoming })))
    }
}
