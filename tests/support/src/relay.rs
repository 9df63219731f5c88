//! A TCP relay that breaks a connection at a point the test chooses.
//!
//! It listens on its own port and forwards bytes to and from one address. A test can make it withhold responses, or
//! disconnect after a given number of bytes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// A running relay; dropped, it hangs up.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    switches: Arc<Switches>,
    _connections: JoinSet<()>,
}

#[derive(Debug)]
struct Switches {
    swallow: AtomicBool,
    /// All bytes from the server.
    answered: Mutex<Vec<u8>>,
    /// Bytes that may still pass from client to server.
    budget: AtomicU64,
}

impl Switches {
    fn answered(&self) -> std::sync::MutexGuard<'_, Vec<u8>> {
        self.answered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Relay {
    /// Starts one in front of `host:port`.
    ///
    /// # Errors
    ///
    /// When it cannot listen.
    pub async fn to(target: &str) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .context("listen")?;
        let address = listener.local_addr().context("listen")?;
        let switches = Arc::new(Switches {
            swallow: AtomicBool::new(false),
            answered: Mutex::default(),
            budget: AtomicU64::new(u64::MAX),
        });
        let mut connections = JoinSet::new();
        connections.spawn(accept(listener, target.to_owned(), Arc::clone(&switches)));
        Ok(Self {
            address,
            switches,
            _connections: connections,
        })
    }

    /// Where to connect, `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// From now on the client hears nothing, while the server hears everything.
    pub fn swallow_answers(&self) {
        self.switches.swallow.store(true, Ordering::SeqCst);
    }

    /// Whether the server has begun a response on the relay's only HTTP/2 connection, swallowed or not.
    #[must_use]
    pub fn has_response(&self) -> bool {
        const HEADERS: u8 = 1;
        let answered = self.switches.answered();
        let mut rest = &answered[..];
        // A frame has nine bytes before its payload. They begin with its length and its type.
        while let Some(&[high, middle, low, kind]) = rest.first_chunk() {
            if kind == HEADERS {
                return true;
            }
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            rest = rest.get(9 + length..).unwrap_or_default();
        }
        false
    }

    /// Hangs up, on both sides, when so many more bytes have come from clients.
    pub fn hang_up_after(&self, bytes: u64) {
        self.switches.budget.store(bytes, Ordering::SeqCst);
    }
}

async fn accept(listener: TcpListener, target: String, switches: Arc<Switches>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(&target).await else {
            continue;
        };
        connections.spawn(relay(client, server, Arc::clone(&switches)));
    }
}

async fn relay(client: TcpStream, server: TcpStream, switches: Arc<Switches>) {
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    // Whichever ends first takes the other along: both sockets are dropped.
    tokio::select! {
        () = requests(from_client, to_server, &switches) => {}
        () = answers(from_server, to_client, &switches) => {}
    }
}

async fn requests(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, switches: &Switches) {
    let mut buffer = vec![0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let budget = switches.budget.load(Ordering::SeqCst);
        let passed = count.min(usize::try_from(budget).unwrap_or(usize::MAX));
        if to.write_all(&buffer[..passed]).await.is_err() || passed < count {
            return;
        }
        if budget != u64::MAX {
            switches.budget.fetch_sub(passed as u64, Ordering::SeqCst);
        }
    }
}

async fn answers(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, switches: &Switches) {
    let mut buffer = vec![0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        switches.answered().extend(&buffer[..count]);
        let swallow = switches.swallow.load(Ordering::SeqCst);
        if !swallow && to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
