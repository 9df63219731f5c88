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
    carried_bytes: usize,
    /// How long bytes travel, in each direction.
    delay: Duration,
    faults: Vec<(Matches, Fault)>,
}

/// The sender and the receiver of bytes. None is any node.
pub(crate) type Matches = (Option<SocketAddr>, Option<SocketAddr>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A write of more than 1,400 bytes stops its connection.
    WrongMtu,
    /// New connections get no answer.
    BlockedPort,
    Delay(Duration),
    /// Of each connection.
    BytesPerSecond(u32),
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

    pub(crate) fn set_faults(&self, faults: &[(Matches, Fault)]) {
        self.0.lock().unwrap().faults = faults.to_vec();
    }

    fn faults(&self, from: &str, to: &str) -> Vec<Fault> {
        let is = |end: Option<SocketAddr>, node: &str| end.is_none_or(|end| end.to_string() == node);
        let all = self.0.lock().unwrap().faults.clone().into_iter();
        let matching = all.filter(|((sender, receiver), _)| is(*sender, from) && is(*receiver, to));
        matching.map(|(_, fault)| fault).collect()
    }

    /// The bytes that all connections have carried so far.
    pub(crate) fn carried_bytes(&self) -> usize {
        self.0.lock().unwrap().carried_bytes
    }

    /// As stale DNS records do, this affects new connections only.
    pub(crate) fn set_stale_names(&self, names: &[(SocketAddr, SocketAddr)]) {
        let names = names.iter().map(|(name, to)| (name.to_string(), to.to_string()));
        self.0.lock().unwrap().stale_names = names.collect();
    }

    /// Carries one direction of a connection until it is closed.
    async fn carry(
        &self,
        from: ReadHalf<DuplexStream>,
        mut to: WriteHalf<DuplexStream>,
        [sender, receiver]: [&str; 2],
    ) -> io::Result<()> {
        let chunks = stream::unfold(from, |mut from| async move {
            let mut chunk = Vec::with_capacity(BUFFER_BYTES);
            from.read_buf(&mut chunk).await.ok().filter(|len| *len > 0)?;
            Some((chunk, from))
        });
        let arrivals = chunks.map(|chunk| {
            let mut delay = self.0.lock().unwrap().delay;
            for fault in self.faults(sender, receiver) {
                if let Fault::Delay(more) = fault {
                    delay += more;
                }
            }
            async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                chunk
            }
        });
        let mut arrivals = Box::pin(arrivals.buffered(16));
        while let Some(chunk) = arrivals.next().await {
            for fault in self.faults(sender, receiver) {
                match fault {
                    Fault::WrongMtu if chunk.len() > 1_400 => std::future::pending().await,
                    Fault::BytesPerSecond(rate) => {
                        tokio::time::sleep(Duration::from_secs(chunk.len() as u64) / rate).await;
                    }
                    _ => {}
                }
            }
            self.0.lock().unwrap().carried_bytes += chunk.len();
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
            if network.faults(&own, &address).contains(&Fault::BlockedPort) {
                std::future::pending::<()>().await;
            }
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
            let (network, dialer, dialed) = (network.clone(), own.clone(), address.clone());
            let wire = tokio::spawn(async move {
                let ((from_near, to_near), (from_far, to_far)) = (split(near_wire), split(far_wire));
                let _ = tokio::try_join!(
                    network.carry(from_near, to_far, [&dialer, &dialed]),
                    network.carry(from_far, to_near, [&dialed, &dialer])
                );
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
