//! Confines a panic to the connection that was being served.
//!
//! Code that serves one client runs in a [`Scope`]. The panic hook calls [`confine`], which closes the scope's socket and counts
//! the panic. The task then unwinds, and its destructors release the session, the memory and the connection's slot, as they do for a
//! broken connection. The connection's other tasks end because their socket is closed.
//!
//! Every other panic stops the node: one outside a scope, and one in [apply, storage or consensus](quorate_raft::critical), on any task.
//! So a new task has no scope, unless it is given one. A task that serves many clients, or that releases what a connection held,
//! must not get one.

use std::cell::RefCell;
use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, Location, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::task::{self, JoinHandle};

use crate::common::error::BrokerError;
use crate::common::task::Task;
use crate::net::socket::{Control, Origin};

/// The protocol of a panic before a gateway has the socket.
const HANDSHAKE: &str = "handshake";

thread_local! {
    static CURRENT: RefCell<Scope> = const { RefCell::new(Scope::NODE) };
}

/// The scopes of the tasks that were [adopted](Scope::adopt_task).
static ADOPTED: LazyLock<Mutex<HashMap<task::Id, Scope>>> = LazyLock::new(Mutex::default);

/// The hook belongs to the process, and so does the count.
static CONFINED: Mutex<Confined> = Mutex::new(Confined { count: 0, last: None });

/// What a panic ends.
#[derive(Clone)]
pub struct Scope(Extent);

#[derive(Clone)]
enum Extent {
    Node,
    /// A connection that the unwinding closes.
    Handshake,
    /// A connection, at once. Nothing more is written to it, so that a response that breaks off cannot look complete.
    Connection(Arc<Control>),
    /// A request that is answered with an error, and then its connection.
    Request(Arc<Control>),
}

/// A future or a response body that is polled and dropped in a scope.
pub struct Scoped<T> {
    scope: Scope,
    /// None only while it is dropped.
    inner: Option<T>,
}

/// Keeps a task in a scope until it is dropped.
pub struct Adopted(Option<task::Id>);

/// A panic was confined. The panic hook has logged where.
#[derive(Debug, PartialEq, Eq)]
pub struct Panicked;

/// Whose connection a panic has closed.
#[derive(Clone, Copy, Debug)]
pub struct Closed {
    /// As listings show it, or `handshake`.
    pub protocol: &'static str,
    /// None in a handshake.
    pub client: Option<std::net::SocketAddr>,
}

struct Confined {
    count: u64,
    /// When and where in the source.
    last: Option<(Instant, String)>,
}

/// For the panic hook. Closes the connection that this thread serves, and counts the panic. None if the node must stop.
#[must_use]
pub fn confine(location: &Location<'_>) -> Option<Closed> {
    // A thread that is ending has no scope.
    let entered = CURRENT.try_with(|scope| scope.borrow().0.clone());
    let extent = match entered.unwrap_or(Extent::Node) {
        Extent::Node => ADOPTED.lock().get(&task::try_id()?)?.0.clone(),
        entered => entered,
    };
    if quorate_raft::critical::is_critical(location) {
        return None;
    }
    let origin = match extent {
        Extent::Node => return None,
        Extent::Handshake => None,
        Extent::Connection(socket) => {
            socket.abort(Panicked.into());
            Some(socket.origin())
        }
        Extent::Request(socket) => {
            socket.close_soon();
            Some(socket.origin())
        }
    };
    let protocol = origin.map_or(HANDSHAKE, |origin| origin.protocol);
    let mut confined = CONFINED.lock();
    confined.count += 1;
    confined.last = Some((Instant::now(), location.to_string()));
    Some(Closed {
        protocol,
        client: origin.map(|Origin { address, .. }| address),
    })
}

/// Spawns a task in the current scope.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(inherit(task))
}

/// Spawns a task in the current scope, which ends with its owner.
pub(crate) fn spawn_owned(task: impl Future<Output = ()> + Send + 'static) -> Task {
    Task::spawn(inherit(task))
}

/// Gives the current scope to a future that will run as another task.
pub fn inherit<F: Future>(task: F) -> Scoped<Pin<Box<F>>> {
    Scope::current().around(Box::pin(task))
}

/// Runs blocking work on another thread, in the current scope.
///
/// # Errors
///
/// If it panics, or the node shuts down.
pub fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = Result<T, BrokerError>> + use<T, F> {
    let mut scope = Scope::current();
    let done = task::spawn_blocking(move || scope.enter(work));
    async {
        done.await.map_err(|error| match error.is_panic() {
            true => Panicked.into(),
            false => BrokerError::ShuttingDown,
        })
    }
}

/// The confined panics since the process started.
pub(crate) fn count() -> u64 {
    CONFINED.lock().count
}

/// The time since the last confined panic, and its place in the source.
pub(crate) fn last() -> Option<(Duration, String)> {
    let (at, place) = CONFINED.lock().last.clone()?;
    Some((at.elapsed(), place))
}

/// For tests: panics if `data` has the text `panic-at-POINT`. It does nothing unless this is a debug build and the process has the
/// variable `QUORATE_INJECT_PANICS`.
#[inline]
pub(crate) fn inject(point: &str, data: &[u8]) {
    static IS_ON: LazyLock<bool> = LazyLock::new(|| std::env::var_os("QUORATE_INJECT_PANICS").is_some());
    if cfg!(debug_assertions) && *IS_ON {
        let marker = format!("panic-at-{point}");
        let is_marked = data.windows(marker.len()).any(|part| part == marker.as_bytes());
        assert!(!is_marked, "an injected panic");
    }
}

impl Scope {
    const NODE: Self = Self(Extent::Node);
    pub(crate) const HANDSHAKE: Self = Self(Extent::Handshake);

    /// That of the code that serves a socket.
    #[must_use]
    pub fn of(socket: &Arc<Control>) -> Self {
        Self(Extent::Connection(socket.clone()))
    }

    /// That of the calling code.
    #[must_use]
    pub fn current() -> Self {
        CURRENT.with_borrow(Self::clone)
    }

    /// The scope for a request of this connection whose caller [catches](Self::catch) a panic, and answers it.
    pub(crate) fn for_request(self) -> Self {
        match self.0 {
            Extent::Connection(socket) => Self(Extent::Request(socket)),
            _ => self,
        }
    }

    /// Puts a future or a response body into this scope.
    pub fn around<T>(self, inner: T) -> Scoped<T> {
        Scoped {
            scope: self,
            inner: Some(inner),
        }
    }

    /// Runs a future in this scope, and returns its panic as an error.
    pub(crate) async fn catch<T>(self, work: impl Future<Output = T> + Unpin) -> Result<T, Panicked> {
        let mut work = self.around(work);
        std::future::poll_fn(|context| {
            match catch_unwind(AssertUnwindSafe(|| Pin::new(&mut work).poll(context))) {
                Ok(polled) => polled.map(Ok),
                Err(_) => Poll::Ready(Err(Panicked)),
            }
        })
        .await
    }

    /// Puts the calling task into this scope. It is for a task that a library spawns, and that serves only this connection.
    #[must_use]
    pub fn adopt_task(self) -> Adopted {
        let id = task::try_id();
        ADOPTED.lock().extend(id.map(|id| (id, self)));
        Adopted(id)
    }

    /// Other tasks run on the thread between two polls, so each poll enters the scope by itself.
    fn enter<T>(&mut self, work: impl FnOnce() -> T) -> T {
        struct Entered<'a>(&'a mut Scope);
        impl Drop for Entered<'_> {
            fn drop(&mut self) {
                self.0.swap_with_current();
            }
        }
        self.swap_with_current();
        let _entered = Entered(self);
        work()
    }

    fn swap_with_current(&mut self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a thread that is ending has no scope"
        )]
        let _ = CURRENT.try_with(|current| std::mem::swap(self, &mut current.borrow_mut()));
    }
}

impl<T: Unpin> Scoped<T> {
    fn enter<R>(&mut self, poll: impl FnOnce(Pin<&mut T>) -> R) -> R {
        let inner = self.inner.as_mut().expect("it is not being dropped");
        self.scope.enter(|| poll(Pin::new(inner)))
    }
}

impl<F: Future + Unpin> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.enter(|future| future.poll(context))
    }
}

impl<B: Body + Unpin> Body for Scoped<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.enter(|body| body.poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_default(B::size_hint)
    }
}

impl<T> Drop for Scoped<T> {
    fn drop(&mut self) {
        self.scope.enter(|| self.inner = None);
    }
}

impl Drop for Adopted {
    fn drop(&mut self) {
        let scope = self.0.and_then(|id| ADOPTED.lock().remove(&id));
        // The socket's destructor runs without the lock.
        drop(scope);
    }
}

impl From<Panicked> for BrokerError {
    fn from(_: Panicked) -> Self {
        Self::Internal("a bug ended this request; report it, with the node's log".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_panic_is_confined_only_while_a_scope_is_polled() {
        let is_confined = || confine(Location::caller()).is_some();
        let mut polls = 0;
        let mut work = Box::pin(Scope::HANDSHAKE.catch(poll_fn(|_| {
            polls += usize::from(is_confined());
            assert!(polls < 2, "a bug");
            Poll::<()>::Pending
        })));
        for expected in [Poll::Pending, Poll::Ready(Err(Panicked))] {
            assert_eq!(
                work.as_mut().poll(&mut Context::from_waker(Waker::noop())),
                expected
            );
            assert!(!is_confined());
        }
    }
}
