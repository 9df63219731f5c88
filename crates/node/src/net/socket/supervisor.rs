//! The task that closes sockets: without a login, slow while memory is short, with a client that has vanished, or for
//! an operator. While memory is short, it first has unread output moved to files.

use std::cmp::Reverse;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{CLOSED_BY_OPERATOR, Control, LOGIN_WITHIN, Origin, tcp};
use crate::common::error::BrokerError;
use crate::net::growth::Growth;
use crate::net::listener::ListenerInfo;
use crate::net::memory::{ALLOWANCE_BYTES, Budget, Holding};
use crate::net::stalls::Stalls;
use crate::net::tls::{Expiry, Tls};

const CHECK_EVERY: Duration = Duration::from_millis(200);
/// How long a gateway may take to find the head of the first request in input that fills the allowance.
const PARSE_WITHIN: Duration = Duration::from_secs(1);
/// Among more sockets than this, one that was idle at its last check skips [`IDLE_SKIPS`] checks.
const MANY_SOCKETS: usize = 1_000;
const IDLE_SKIPS: u8 = 4;
/// A socket is slow if it holds memory for this long, and moves less than that divided by [`SLOW_DIVISOR`].
const SLOW_WINDOW: Duration = Duration::from_secs(1);
const SLOW_DIVISOR: usize = 16;
/// A socket stays open for this long after it was asked to move its output to a file.
const SPILL_WITHIN: Duration = Duration::from_secs(10);
/// One check closes slow sockets until the budget divided by this is freed.
const FREE_DIVISOR: usize = 4;
/// Slow sockets stay open while they together hold less than the budget divided by this: they do not cause the shortage.
const TOLERATED_DIVISOR: usize = 8;
/// In a memory alarm, slow sockets are closed if their unfinished requests hold the budget divided by this. The alarm blocks those
/// requests, so they would keep it on.
const IN_ALARM_DIVISOR: usize = 4;
/// Slow sockets that are found within this time of each other suggest that the paused sockets will be slow too.
const REPEATED_WITHIN: Duration = Duration::from_secs(5);
/// How often retransmissions are read, while a socket has unanswered output.
const RETRANSMISSIONS_EVERY: Duration = Duration::from_secs(2);
/// Output is unanswered once it is this old, and the client has sent nothing for as long. The client has vanished no sooner.
const UNANSWERED_AFTER: Duration = Duration::from_secs(10);
/// Output that is older has been acknowledged, or its client was found to have vanished.
const UNANSWERED_UNTIL: Duration = Duration::from_secs(600);

/// What the listeners and client sockets of a node share.
pub struct Sockets {
    pub(crate) memory: Arc<Budget>,
    pub(crate) growth: Arc<Growth>,
    pub(crate) stalls: Stalls,
    /// Set while a memory alarm of this node does not end by itself.
    pub(crate) has_memory_alarm: AtomicBool,
    /// The directory for unread output, and the bytes that it may still take.
    pub(crate) spill_space: Mutex<Option<(Arc<Path>, u64)>>,
    /// Those that were [announced](crate::listener::Listener::announce), and their certificates.
    pub(crate) listeners: Mutex<Vec<ListenerInfo>>,
    pub(crate) tls: OnceLock<Tls>,
    /// For each limit that those listeners share: the permits that are left, and their number in all.
    pub(crate) connection_limits: Mutex<Vec<(Arc<Semaphore>, usize)>>,
    requires_login: Box<dyn Fn() -> bool + Send + Sync>,
    /// The sockets that the supervisor has not seen yet.
    added: Mutex<Vec<Watched>>,
}

struct Watched {
    control: Weak<Control>,
    /// When it was opened, or last needed no login.
    logged_in_at: Instant,
    read: Counter,
    written: Counter,
    /// Since when it draws on the budget for its client.
    holds_since: Option<Instant>,
    /// The start of the current [`SLOW_WINDOW`], and the bytes that it had moved by then.
    window: Option<(Instant, usize)>,
    is_slow: bool,
    /// When it was asked to move the output that it holds to a file.
    spill_asked_at: Option<Instant>,
    /// When it first wrote after its output was last seen acknowledged.
    unacknowledged_since: Option<Instant>,
    /// How many more checks it skips.
    skips: u8,
}

/// A socket that holds memory, and is slow or paused.
struct Holder {
    control: Arc<Control>,
    holding: Holding,
    since: Instant,
}

/// A count of bytes, and when it last changed.
struct Counter(usize, Instant);

impl Sockets {
    pub(crate) fn new(memory_bytes: usize, requires_login: Box<dyn Fn() -> bool + Send + Sync>) -> Arc<Self> {
        Arc::new(Self {
            memory: Budget::new(memory_bytes),
            growth: Growth::new(),
            stalls: Stalls::new(),
            has_memory_alarm: AtomicBool::new(false),
            spill_space: Mutex::default(),
            listeners: Mutex::default(),
            tls: OnceLock::new(),
            connection_limits: Mutex::default(),
            requires_login,
            added: Mutex::default(),
        })
    }

    /// The announced listeners.
    #[must_use]
    pub fn listeners(&self) -> Vec<ListenerInfo> {
        self.listeners.lock().clone()
    }

    /// When the certificates of those listeners expire. Empty without TLS.
    #[must_use]
    pub fn certificate_expiries(&self) -> Vec<Expiry> {
        self.tls.get().map_or_default(Tls::expiries)
    }

    /// Never returns.
    pub(crate) async fn supervise(self: Arc<Self>) {
        tokio::join!(biased; supervise(&self), self.stalls.watch());
    }

    /// Copies it into the budget, so that a read need not lock the state.
    pub(super) fn update_login_requirement(&self) {
        self.memory.set_requires_login((self.requires_login)());
    }

    pub(super) fn add(&self, control: &Arc<Control>) {
        let now = Instant::now();
        self.added.lock().push(Watched {
            control: Arc::downgrade(control),
            logged_in_at: now,
            read: Counter(0, now),
            written: Counter(0, now),
            holds_since: None,
            window: None,
            is_slow: false,
            spill_asked_at: None,
            unacknowledged_since: None,
            skips: 0,
        });
    }
}

async fn supervise(sockets: &Sockets) {
    let (mut watched, mut scanned_at, mut closed_at) = (Vec::new(), Instant::now(), None);
    loop {
        let budget = &sockets.memory;
        sockets.update_login_requirement();
        watched.append(&mut sockets.added.lock());
        let (now, mut holders, mut has_unanswered) = (Instant::now(), Vec::new(), false);
        let (are_many, mut is_short) = (watched.len() > MANY_SOCKETS, budget.take_shortage());
        watched.retain_mut(|socket: &mut Watched| {
            if socket.skips > 0 {
                socket.skips -= 1;
                return true;
            }
            let Some(control) = socket.control.upgrade() else {
                return false;
            };
            socket.check_login(&control, now);
            if control.close_at.get().is_some_and(|at| *at <= now) {
                control.close(BrokerError::Busy(CLOSED_BY_OPERATOR));
            }
            if let Some(holder) = socket.holder(&control, now) {
                if is_short {
                    socket.ask_to_spill(&holder, sockets, now);
                }
                holders.extend(Some(holder).filter(|holder| socket.may_close(holder, now)));
            }
            has_unanswered |= control.tcp.is_some() && socket.has_unanswered_output(now);
            if are_many && socket.is_idle(now) {
                socket.skips = IDLE_SKIPS;
            }
            true
        });
        budget.wake_waiters();
        if !is_short && sockets.has_memory_alarm.load(Relaxed) {
            holders.retain(|holder| holder.holding.input_bytes > 0);
            let unfinished: usize = holders.iter().map(|holder| holder.holding.input_bytes).sum();
            is_short = unfinished >= budget.bytes() / IN_ALARM_DIVISOR;
        }
        // A stall of this node makes every socket look slow.
        if is_short && !sockets.stalls.is_recent() {
            let is_repeated = closed_at.is_some_and(|at| now - at < REPEATED_WITHIN);
            if free_memory(&mut holders, budget.bytes(), is_repeated) {
                closed_at = Some(now);
            }
        }
        drop(holders);
        if has_unanswered && now - scanned_at >= RETRANSMISSIONS_EVERY {
            scanned_at = now;
            close_vanished(&mut watched, now).await;
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Closes slow sockets, the largest first, and returns whether it closed any.
///
/// Only the largest of many unfinished requests is read to its end, so finding their slow clients one by one would take
/// seconds each. If `is_repeated`, paused sockets are therefore closed with a slow largest one, the oldest first.
fn free_memory(holders: &mut [Holder], budget: usize, is_repeated: bool) -> bool {
    holders.sort_by_key(|holder| {
        (
            holder.holding.is_paused.then_some(holder.since),
            Reverse(holder.holding.bytes),
        )
    });
    let is_largest_slow = holders.first().is_some_and(|holder| holder.holding.is_largest);
    // Each group is tolerated by its own bytes, so that a slow socket that holds little is not closed for the paused ones.
    let groups = holders
        .chunk_by(|one, next| one.holding.is_paused == next.holding.is_paused)
        .filter(|group| !group[0].holding.is_paused || (is_repeated && is_largest_slow));
    let (mut freed, mut has_closed) = (0, false);
    for group in groups {
        let mut held: usize = group.iter().map(|holder| holder.holding.bytes).sum();
        for Holder { control, holding, .. } in group {
            if !holding.is_largest && (held <= budget / TOLERATED_DIVISOR || freed >= budget / FREE_DIVISOR) {
                break;
            }
            control.close(BrokerError::Busy(
                "this connection holds memory that others need, and sends or reads too slowly",
            ));
            held -= holding.bytes;
            // The largest account is outside the budget.
            freed += if holding.is_largest { 0 } else { holding.bytes };
            has_closed = true;
        }
    }
    has_closed
}

/// Also notes every socket whose output is acknowledged, so that none of those causes the next scan.
async fn close_vanished(watched: &mut [Watched], now: Instant) {
    // Discarded: without the states of the sockets, this round closes none.
    let outputs = tokio::task::spawn_blocking(tcp::outputs)
        .await
        .unwrap_or_default();
    for socket in watched {
        let Some(control) = socket.control.upgrade() else {
            continue;
        };
        match control.tcp.as_ref().and_then(|tcp| outputs.get(&tcp.ends)) {
            Some(tcp::Output::Acknowledged) => socket.unacknowledged_since = None,
            Some(tcp::Output::Lost) if socket.has_unanswered_output(now) => {
                control.close(BrokerError::ClientGone);
            }
            _ => {}
        }
    }
}

impl Watched {
    fn check_login(&mut self, control: &Control, now: Instant) {
        if !control.account.needs_login() {
            self.logged_in_at = now;
        } else if now - self.logged_in_at + CHECK_EVERY >= LOGIN_WITHIN {
            let why = format!("no login within {LOGIN_WITHIN:?}");
            control.close(BrokerError::LoginRefused(why.into()));
        } else if control.bytes_before_first_request() >= ALLOWANCE_BYTES
            && control.read.load(Relaxed) == self.read.0
            && now - self.read.1 >= PARSE_WITHIN
        {
            let why = format!("the head of the first request has more than {ALLOWANCE_BYTES} bytes");
            control.close(BrokerError::LoginRefused(why.into()));
        }
    }

    /// Measures the socket's progress, and returns it if it is slow or paused.
    fn holder(&mut self, control: &Arc<Control>, now: Instant) -> Option<Holder> {
        let moved = self.read.update(control.read.load(Relaxed), now)
            + self.written.update(control.written.load(Relaxed), now);
        if self.written.1 == now {
            self.unacknowledged_since.get_or_insert(now);
        }
        let Some(holding) = control.account.holding().filter(|_| control.closed().is_none()) else {
            (self.holds_since, self.window, self.is_slow) = (None, None, false);
            self.spill_asked_at = None;
            return None;
        };
        match self.window {
            _ if holding.is_paused => (self.window, self.is_slow) = (None, false),
            Some((since, _)) if now - since < SLOW_WINDOW => {}
            before => {
                let enough = holding.bytes.div_ceil(SLOW_DIVISOR);
                self.is_slow = before.is_some_and(|(_, before)| moved - before < enough);
                self.window = Some((now, moved));
            }
        }
        let since = *self.holds_since.get_or_insert(now);
        (self.is_slow || holding.is_paused).then(|| Holder {
            control: control.clone(),
            holding,
            since,
        })
    }

    /// Has the output of a client that does not read moved to a file, if the gateway can do that and the disk has space.
    fn ask_to_spill(&mut self, Holder { control, holding, .. }: &Holder, sockets: &Sockets, now: Instant) {
        let is_unread = holding.output_bytes > 0 && (self.is_slow || now - self.written.1 >= SLOW_WINDOW);
        if is_unread
            && self.spill_asked_at.is_none()
            && control.can_spill.load(Relaxed)
            && let Some((dir, space)) = &mut *sockets.spill_space.lock()
            && let Some(left) = space.checked_sub(holding.output_bytes as u64)
        {
            let Origin { protocol, address } = control.origin;
            tracing::info!(protocol, client = %address, "memory is short: a connection's unread output moves to disk");
            (*space, self.spill_asked_at) = (left, Some(now));
            control.spill_dir.get_or_init(|| dir.clone());
            control.spill_wanted.notify_one();
        }
    }

    /// A socket that holds only output is closed as a last resort: not while that moves to a file, nor within its heartbeat's limit.
    fn may_close(
        &self,
        Holder {
            control,
            holding,
            since,
        }: &Holder,
        now: Instant,
    ) -> bool {
        let is_spilling = self.spill_asked_at.is_some_and(|at| now - at < SPILL_WITHIN);
        let may_be_silent = control.silence_max.get().is_some_and(|max| now - *since < *max);
        holding.input_bytes > 0 || !(is_spilling || may_be_silent)
    }

    fn has_unanswered_output(&self, now: Instant) -> bool {
        let silent_since = self.unacknowledged_since.map(|since| since.max(self.read.1));
        silent_since.is_some_and(|since| now - since >= UNANSWERED_AFTER)
            && now - self.written.1 < UNANSWERED_UNTIL
    }

    /// Whether the check of this moment found it logged in, holding no memory, and with nothing read or written.
    fn is_idle(&self, now: Instant) -> bool {
        self.logged_in_at == now && self.holds_since.is_none() && self.read.1.max(self.written.1) < now
    }
}

impl Counter {
    fn update(&mut self, bytes: usize, now: Instant) -> usize {
        if bytes != self.0 {
            *self = Self(bytes, now);
        }
        bytes
    }
}
