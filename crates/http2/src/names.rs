//! Connects to `host:port` without depending on a name server that is slow or down.
//!
//! The process remembers the last addresses of each name. Every connect looks the name up again, but waits for the result only briefly
//! if it knows addresses. A name has at most one look-up at a time, on a thread of its own, so a look-up that hangs holds up neither a
//! runtime nor the exit.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;

/// How long a connect prefers a new result to the known addresses. A working name server answers within it.
const LOOKUP_WAIT: Duration = Duration::from_millis(50);
/// Beyond this many names, those without a running look-up are forgotten.
const NAMES_MAX: usize = 1_024;

static NAMES: Names = Names::new(|address| Ok(address.to_socket_addrs()?.collect()));

/// Opens a TCP connection. A refusal at a remembered address is returned only once the look-up has found no other.
///
/// # Errors
///
/// If the name has never been resolved, or no address accepts the connection.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    NAMES.connect(address).await
}

/// Waits for the first look-up of a name, so that the timeout of a following [`connect`] need not include it.
pub async fn resolve(address: &str) {
    if address.parse::<SocketAddr>().is_err() && !NAMES.knows(address) {
        ended(&NAMES.look_up(address)).await;
    }
}

struct Names {
    by_address: Mutex<BTreeMap<String, watch::Sender<Name>>>,
    /// Blocks.
    resolver: fn(&str) -> io::Result<Vec<SocketAddr>>,
}

#[derive(Default)]
struct Name {
    /// Of the last look-up that found any.
    addresses: Vec<SocketAddr>,
    is_looking: bool,
    /// Of the last look-up that failed.
    error: String,
}

impl Names {
    const fn new(resolver: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Self {
            by_address: Mutex::new(BTreeMap::new()),
            resolver,
        }
    }

    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        if let Ok(address) = address.parse::<SocketAddr>() {
            return TcpStream::connect(address).await;
        }
        let name = self.look_up(address);
        drop(tokio::time::timeout(LOOKUP_WAIT, ended(&name)).await);
        let known = name.borrow().addresses.clone();
        let first = TcpStream::connect(&known[..]).await;
        if first.is_ok() {
            return first;
        }
        ended(&name).await;
        let found = name.borrow().addresses.clone();
        match found {
            _ if found.is_empty() => Err(io::Error::other(name.borrow().error.clone())),
            _ if found == known => first,
            _ => TcpStream::connect(&found[..]).await,
        }
    }

    fn knows(&self, address: &str) -> bool {
        let all = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(address)
            .is_some_and(|name| !name.borrow().addresses.is_empty())
    }

    /// Starts a look-up, unless one is running. The receiver is notified only when a look-up ends.
    fn look_up(&self, address: &str) -> watch::Receiver<Name> {
        let mut all = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= NAMES_MAX {
            all.retain(|_, name| name.borrow().is_looking);
        }
        let name = all.entry(address.to_owned()).or_default();
        let (receiver, mut was_looking) = (name.subscribe(), false);
        name.send_if_modified(|name| {
            was_looking = std::mem::replace(&mut name.is_looking, true);
            false
        });
        if !was_looking {
            let (address, resolver, result) = (address.to_owned(), self.resolver, name.clone());
            let thread = std::thread::Builder::new().name("name-lookup".to_owned());
            if let Err(error) = thread.spawn(move || end(&result, resolver(&address))) {
                end(name, Err(error));
            }
        }
        receiver
    }
}

fn end(name: &watch::Sender<Name>, result: io::Result<Vec<SocketAddr>>) {
    name.send_modify(|name| {
        name.is_looking = false;
        match result {
            Ok(addresses) if addresses.is_empty() => "the name has no address".clone_into(&mut name.error),
            Ok(addresses) => name.addresses = addresses,
            Err(error) => name.error = error.to_string(),
        }
    });
}

/// Returns once the look-up has ended, also if another caller has begun the next one.
async fn ended(name: &watch::Receiver<Name>) {
    drop(name.clone().changed().await);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::net::TcpListener;

    use super::*;

    type Found = io::Result<Vec<SocketAddr>>;

    #[tokio::test]
    async fn a_caller_does_not_wait_for_the_look_up_after_its_own() {
        static ANSWERS: Mutex<Option<mpsc::Receiver<Found>>> = Mutex::new(None);
        let (answer, answers) = mpsc::channel();
        *ANSWERS.lock().unwrap() = Some(answers);
        let names = Names::new(|_| {
            ANSWERS
                .lock()
                .unwrap()
                .as_ref()
                .unwrap()
                .recv()
                .unwrap_or(Ok(Vec::new()))
        });
        let [first, second] = [(); 2].map(|()| names.look_up("node:1"));
        answer.send(Ok(Vec::new())).unwrap();
        ended(&first).await;
        let next = names.look_up("node:1");
        assert!(second.has_changed().unwrap() && !next.has_changed().unwrap());
        ended(&second).await;
    }

    #[tokio::test]
    async fn the_last_address_is_used_while_the_name_server_hangs_or_fails() {
        static ANSWERS: Mutex<Option<mpsc::Receiver<Found>>> = Mutex::new(None);
        let (answer, answers) = mpsc::channel();
        *ANSWERS.lock().unwrap() = Some(answers);
        let names = Names::new(|_| ANSWERS.lock().unwrap().as_ref().unwrap().recv().unwrap());
        let reached = async || names.connect("node:1").await?.peer_addr();
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (old, new) = (listen().await, listen().await);
        let (old_address, new_address) = (old.local_addr().unwrap(), new.local_addr().unwrap());

        answer.send(Err(io::Error::other("no such name"))).unwrap();
        assert_eq!(reached().await.unwrap_err().to_string(), "no such name");
        answer.send(Ok(vec![old_address])).unwrap();
        assert_eq!(reached().await.unwrap(), old_address);
        answer.send(Err(io::Error::other("no such name"))).unwrap();
        assert_eq!(reached().await.unwrap(), old_address);
        assert_eq!(reached().await.unwrap(), old_address, "the look-up hangs");

        drop(old);
        let moved = async {
            tokio::time::sleep(2 * LOOKUP_WAIT).await;
            answer.send(Ok(vec![new_address])).unwrap();
        };
        assert_eq!(tokio::join!(reached(), moved).0.unwrap(), new_address);
    }
}
