//! A client's socket, with the rules that hold on every port.
//!
//! A gateway gets its sockets only as [`Socket`]s, whose reads and writes enforce these rules:
//!
//! - Input that the gateway has not [consumed](Control::consume_input) counts against the socket's
//!   [memory account](crate::memory), and reading pauses while that has no space.
//! - While authentication is enabled, a socket without a login is closed after [`LOGIN_WITHIN`]. It is closed sooner if the
//!   head of its first request exceeds its allowance.
//! - While the node lacks memory, unread output moves to a file. Sockets that still hold much and move little are closed.
//! - A socket whose client has vanished is closed.
//!
//! | file | purpose |
//! | --- | --- |
//! | `buffered` | a socket with buffers, for a gateway that parses bytes |
//! | `body` | counts the unread part of an HTTP response |
//! | `receipt` | tells a handler whether its HTTP response has left this machine |
//! | `spill` | unread output in a file |
//! | `supervisor` | the task that closes sockets |
//! | `tcp` | keepalive, hang-ups and unanswered retransmissions |
//! | `unsent` | actions that wait until their output has left this machine |

mod body;
mod buffered;
mod receipt;
mod spill;
mod supervisor;
mod tcp;
mod unsent;

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use quorate_core::ids::{SessionId, UserName};
use quorate_raft::transport::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

pub use self::body::ChargedBody;
pub use self::buffered::{Buffered, CLOSE_WITHIN, Step};
use self::receipt::Receipts;
pub use self::receipt::{BodyPart, Receipt, ReceiptBody};
pub use self::supervisor::Sockets;
pub(crate) use self::tcp::{Tcp, TcpProbe};
pub use self::unsent::{Progress, SEND_WITHIN, Unsent};
use crate::common::error::BrokerError;
use crate::net::growth::{Counted, Kind};
use crate::net::memory::{ALLOWANCE_BYTES, Account, Charge, Use};
use crate::net::panics;

/// How long a socket may stay without a login while authentication is enabled.
pub const LOGIN_WITHIN: Duration = Duration::from_secs(30);

/// How long a gateway has to tell its client why an operator closes the connection.
const EXPLAIN_WITHIN: Duration = Duration::from_secs(3);
/// The same for a multiplexed socket, whose gateway goes on serving requests until the socket is closed.
const FINISH_RESPONSES_WITHIN: Duration = Duration::from_millis(200);

/// What a client is told if the operator gave no reason.
pub(crate) const CLOSED_BY_OPERATOR: &str = "an operator has closed this connection";

/// The protocol and address of a caller.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// As listings and logs show it, such as `amqp`.
    pub protocol: &'static str,
    /// The client's end of its connection.
    pub address: SocketAddr,
}

/// A socket, for listings.
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketInfo {
    /// The address that the client connected to. None unless it is a TCP socket.
    pub server_address: Option<SocketAddr>,
    /// Whether it uses TLS.
    pub is_tls: bool,
    /// Bytes read so far.
    pub received_bytes: usize,
    /// Bytes written so far.
    pub sent_bytes: usize,
}

/// See the [module](self).
pub struct Socket {
    io: Connection,
    control: Arc<Control>,
    /// None unless a response waits for the kernel.
    receipts: Option<Box<Receipts>>,
    _counted: Counted,
}

/// A session, and its user unless that is anonymous.
type UserSession = (SessionId, Option<UserName>);

/// The state of a socket that its handles and the supervisor share.
pub struct Control {
    pub(crate) origin: Origin,
    pub(crate) certificate_name: Option<String>,
    /// Its certificate then logs it in no more.
    has_given_password: AtomicBool,
    pub(crate) account: Arc<Account>,
    /// The sessions that are attached through it. None until it has had one.
    pub(crate) sessions: Mutex<Option<Vec<UserSession>>>,
    /// Bytes that were read and not consumed.
    input: Mutex<Charge>,
    /// After the login, the gateway charges each request itself.
    is_multiplexed: AtomicBool,
    /// Whether the gateway of a multiplexed socket has got the head of a request.
    has_request: AtomicBool,
    /// Whether it is [`Buffered`], and so can move its output to a file in `spill_dir`.
    can_spill: AtomicBool,
    spill_dir: OnceLock<Arc<Path>>,
    spill_wanted: Notify,
    /// For how long its protocol lets the client be silent.
    silence_max: OnceLock<Duration>,
    /// Bytes so far.
    read: AtomicUsize,
    written: AtomicUsize,
    /// Of the responses that the HTTP library has read since the last flush.
    unflushed_receipts: Mutex<Vec<mpsc::Sender<()>>>,
    /// Why the node has closed it.
    closed: OnceLock<BrokerError>,
    /// Whether nothing more may be written.
    is_aborted: AtomicBool,
    /// When the supervisor closes it for an operator.
    close_at: OnceLock<Instant>,
    reader: AtomicWaker,
    writer: AtomicWaker,
    /// None unless it is a TCP socket.
    tcp: Option<TcpProbe>,
}

impl Sockets {
    /// Admits a client's connection that did not come from a [`Listener`](crate::listener::Listener), as in a
    /// simulation.
    pub fn admit(
        &self,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        protocol: &'static str,
        address: SocketAddr,
    ) -> Socket {
        self.admit_from(Connection::new(io), Origin { protocol, address }, None, None)
    }

    pub(crate) fn admit_from(
        &self,
        io: Connection,
        origin: Origin,
        certificate_name: Option<String>,
        tcp: Option<TcpProbe>,
    ) -> Socket {
        self.update_login_requirement();
        let account = self.memory.open_account();
        let control = Arc::new(Control {
            origin,
            certificate_name,
            sessions: Mutex::default(),
            input: Mutex::new(account.charge(Use::Input, 0)),
            account,
            is_multiplexed: AtomicBool::new(false),
            has_request: AtomicBool::new(false),
            can_spill: AtomicBool::new(false),
            spill_dir: OnceLock::new(),
            spill_wanted: Notify::new(),
            silence_max: OnceLock::new(),
            read: AtomicUsize::new(0),
            written: AtomicUsize::new(0),
            unflushed_receipts: Mutex::default(),
            closed: OnceLock::new(),
            is_aborted: AtomicBool::new(false),
            has_given_password: AtomicBool::new(false),
            close_at: OnceLock::new(),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
            tcp,
        });
        self.add(&control);
        Socket {
            io,
            control,
            receipts: None,
            _counted: self.growth.count(Kind::Connections),
        }
    }
}

impl Socket {
    /// The shared state.
    #[must_use]
    pub fn control(&self) -> &Arc<Control> {
        &self.control
    }

    /// Reads no more than the allowance.
    fn poll_read_before_login(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = ALLOWANCE_BYTES.saturating_sub(self.control.input.lock().bytes());
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(left.max(1).min(buffer.remaining())));
        ready!(Pin::new(&mut self.io).poll_read(context, &mut part))?;
        let count = part.filled().len();
        buffer.advance(count);
        Poll::Ready(Ok(()))
    }

    /// After a close, a write that would wait fails. Others succeed, so that the gateway can give the reason.
    fn poll_output<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut Connection>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.control.is_aborted.load(Acquire) {
            self.control.check_open()?;
        }
        let result = write(Pin::new(&mut self.io), context);
        if result.is_pending() {
            self.control.writer.register(context.waker());
            self.control.check_open()?;
        }
        result
    }

    fn count_written(&self, bytes: usize) -> usize {
        self.control.written.fetch_add(bytes, Relaxed);
        bytes
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(receipts) = &mut self.receipts {
            receipts.confirm(&self.control);
        }
        self.control.unflushed_receipts.lock().clear();
    }
}

impl Control {
    /// Whether a PROXY header has named its client.
    pub(crate) fn is_proxied(&self) -> bool {
        self.tcp
            .as_ref()
            .is_some_and(|tcp| tcp.peer != self.origin.address)
    }

    /// The client's protocol and address.
    #[must_use]
    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// The common name of the client's verified certificate, unless the client has given a password for its connection.
    #[must_use]
    pub fn certificate_name(&self) -> Option<&str> {
        let name = self.certificate_name.as_deref();
        name.filter(|_| !self.has_given_password.load(Relaxed))
    }

    /// Records that the client has given a password for its connection, right or wrong.
    pub(crate) fn note_password(&self) {
        self.has_given_password.store(true, Relaxed);
    }

    /// The socket's memory account.
    #[must_use]
    pub fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Stops counting the input that was read so far.
    pub fn consume_input(&self) {
        let mut input = self.input.lock();
        let before = input.bytes();
        input.set(0);
        if before >= ALLOWANCE_BYTES {
            self.reader.wake();
        }
    }

    /// Declares whether the protocol has flow control per request, as HTTP does. Pausing such a socket would
    /// stop all its requests, so after the login its gateway charges each request's body itself.
    pub fn set_multiplexed(&self, is_multiplexed: bool) {
        self.is_multiplexed.store(is_multiplexed, Relaxed);
    }

    /// Records that the gateway of a multiplexed socket has got the head of a request.
    pub fn note_request(&self) {
        self.has_request.store(true, Relaxed);
    }

    /// The input of a multiplexed socket that needs a login, if its gateway has got no request. Otherwise 0.
    pub(crate) fn bytes_before_first_request(&self) -> usize {
        let waits = self.is_multiplexed.load(Relaxed) && !self.has_request.load(Relaxed);
        match waits && self.account.needs_login() {
            true => self.input.lock().bytes(),
            false => 0,
        }
    }

    /// Declares for how long the client may be silent under its negotiated heartbeat. Its unread output does not close it sooner.
    pub fn allow_silence(&self, span: Duration) {
        self.silence_max.get_or_init(|| span);
    }

    /// Why the node has closed the socket, if it has.
    #[must_use]
    pub fn closed(&self) -> Option<&BrokerError> {
        self.closed.get()
    }

    /// Fails further reads, and writes that would wait.
    pub fn close(&self, why: BrokerError) {
        let Origin { protocol, address } = self.origin;
        if self.closed().is_none() {
            tracing::info!(protocol, client = %address, reason = %why, "closing a connection");
        }
        self.closed.get_or_init(|| why);
        self.reader.wake();
        self.writer.wake();
    }

    /// Fails all further reads and writes. It logs nothing, because the panic hook calls it.
    pub(crate) fn abort(&self, why: BrokerError) {
        self.closed.get_or_init(|| why);
        self.is_aborted.store(true, Release);
        self.reader.wake();
        self.writer.wake();
    }

    /// Closes the socket for an operator or after a failed request, once its gateway had time to give the reason.
    pub(crate) fn close_soon(&self) {
        let grace = match self.is_multiplexed.load(Relaxed) {
            true => FINISH_RESPONSES_WITHIN,
            false => EXPLAIN_WITHIN,
        };
        self.close_at.get_or_init(|| Instant::now() + grace);
    }

    /// Whether the node closes the socket for an operator or to free memory, and not because its client failed.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.close_at.get().is_some() || matches!(self.closed(), Some(BrokerError::Busy(_)))
    }

    /// Its address and its counts of bytes.
    #[must_use]
    pub fn info(&self) -> SocketInfo {
        SocketInfo {
            server_address: self.tcp.as_ref().map(|tcp| tcp.local),
            is_tls: self.tcp.as_ref().is_some_and(|tcp| tcp.is_tls),
            received_bytes: self.read.load(Relaxed),
            sent_bytes: self.written.load(Relaxed),
        }
    }

    pub(crate) fn is_tcp(&self) -> bool {
        self.tcp.is_some()
    }

    /// Whether the client has closed its side, even if input is still unread.
    pub(crate) fn has_hung_up(&self) -> bool {
        self.tcp.as_ref().is_some_and(TcpProbe::has_hung_up)
    }

    fn check_open(&self) -> io::Result<()> {
        self.closed().map_or(Ok(()), |why| {
            Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone()))
        })
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.control.reader.register(context.waker());
        self.control.check_open()?;
        let needs_login = self.control.account.needs_login();
        let is_multiplexed = self.control.is_multiplexed.load(Relaxed);
        let is_counted = needs_login || !is_multiplexed;
        if needs_login && !is_multiplexed && !self.control.account.has_space(Use::Input, 1) {
            // The gateway wants more before it has consumed any, so no login can follow.
            return Poll::Ready(Err(io::ErrorKind::QuotaExceeded.into()));
        }
        if is_counted {
            ready!(self.control.account.poll_space(context, Use::Input, 1));
        }
        let filled = buffer.filled().len();
        ready!(match needs_login {
            true => self.poll_read_before_login(context, buffer),
            false => Pin::new(&mut self.io).poll_read(context, buffer),
        })?;
        let count = buffer.filled().len() - filled;
        self.control.read.fetch_add(count, Relaxed);
        let mut input = self.control.input.lock();
        let unconsumed = if is_counted { input.bytes() + count } else { 0 };
        input.set(unconsumed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        panics::inject("write", bytes);
        self.poll_output(context, |io, context| io.poll_write(context, bytes))
            .map_ok(|count| self.count_written(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        slices.iter().for_each(|slice| panics::inject("write", slice));
        self.poll_output(context, |io, context| io.poll_write_vectored(context, slices))
            .map_ok(|count| self.count_written(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_output(context, AsyncWrite::poll_flush))?;
        let socket = &mut *self;
        Receipts::poll_sent(&mut socket.receipts, &socket.control, context).map(Ok)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // After a shutdown, the kernel does not tell what it has sent.
        if self.receipts.is_some() {
            ready!(self.as_mut().poll_flush(context))?;
        }
        self.poll_output(context, AsyncWrite::poll_shutdown)
    }
}
