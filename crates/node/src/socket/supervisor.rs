//! The task that closes sockets: without a login, slow while memory is short, or with a client that has vanished.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::Broker as State;
use tokio::time::Instant;

use super::{Control, LOGIN_WITHIN, tcp};
use crate::broker::Broker;
use crate::error::BrokerError;

const CHECK_EVERY: Duration = Duration::from_millis(200);
/// A socket is slow if it holds memory for this long, and moves less than that divided by [`SLOW_DIVISOR`].
const SLOW_WINDOW: Duration = Duration::from_secs(1);
const SLOW_DIVISOR: usize = 16;
/// One check closes slow sockets until the budget divided by this is freed.
const FREE_DIVISOR: usize = 4;
/// How often retransmissions are read, while a socket has unanswered output.
const RETRANSMISSIONS_EVERY: Duration = Duration::from_secs(2);
/// Output is unanswered once the client has sent nothing for this long. The client has vanished no sooner.
const UNANSWERED_AFTER: Duration = Duration::from_secs(10);
/// Output that is older has been acknowledged, or its client was found to have vanished.
const UNANSWERED_UNTIL: Duration = Duration::from_secs(600);

/// The sockets that the supervisor has not seen yet.
#[derive(Default)]
pub(crate) struct Sockets(Mutex<Vec<Watched>>);

struct Watched {
    control: Weak<Control>,
    /// When it was opened, or last needed no login.
    logged_in_at: Instant,
    read: Counter,
    written: Counter,
    /// Since when it draws on the budget for its client, and the bytes that it had moved by then.
    holding: Option<(Instant, usize)>,
    is_slow: bool,
}

/// A count of bytes, and when it last changed.
struct Counter(usize, Instant);

impl Sockets {
    pub(super) fn add(&self, control: &Arc<Control>) {
        let now = Instant::now();
        self.0.lock().push(Watched {
            control: Arc::downgrade(control),
            logged_in_at: now,
            read: Counter(0, now),
            written: Counter(0, now),
            holding: None,
            is_slow: false,
        });
    }
}

pub(crate) async fn supervise(broker: Broker) {
    let (mut watched, mut scanned_at) = (Vec::new(), Instant::now());
    loop {
        let budget = broker.memory();
        budget.set_requires_login(broker.consensus().with_state(State::is_auth_enabled));
        watched.append(&mut broker.sockets().0.lock());
        let (now, mut slow, mut unanswered) = (Instant::now(), Vec::new(), Vec::new());
        watched.retain_mut(|socket: &mut Watched| {
            let Some(control) = socket.control.upgrade() else {
                return false;
            };
            socket.check_login(&control, now);
            slow.extend(
                socket
                    .slow_bytes(&control, now)
                    .map(|bytes| (bytes, control.clone())),
            );
            if control.tcp.is_some() && socket.has_unanswered_output(now) {
                unanswered.push(control);
            }
            true
        });
        // A stall of this node makes every socket look slow.
        if budget.take_shortage() && !broker.stalls().is_recent() {
            close_slowest(std::mem::take(&mut slow), budget.bytes() / FREE_DIVISOR);
        }
        if !unanswered.is_empty() && now - scanned_at >= RETRANSMISSIONS_EVERY {
            scanned_at = now;
            close_vanished(&unanswered).await;
        }
        drop((slow, unanswered));
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn close_slowest(mut slow: Vec<(usize, Arc<Control>)>, mut bytes_to_free: usize) {
    slow.sort_by_key(|(bytes, _)| Reverse(*bytes));
    for (bytes, control) in slow {
        control.close(BrokerError::Busy(
            "this connection holds memory that others need, and sends or reads too slowly",
        ));
        bytes_to_free = bytes_to_free.saturating_sub(bytes);
        if bytes_to_free == 0 {
            return;
        }
    }
}

async fn close_vanished(sockets: &[Arc<Control>]) {
    let vanished = tokio::task::spawn_blocking(tcp::vanished)
        .await
        .unwrap_or_default();
    for control in sockets {
        if control
            .tcp
            .as_ref()
            .is_some_and(|tcp| vanished.contains(&tcp.ends))
        {
            control.close(BrokerError::ClientGone);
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
        }
    }

    /// The bytes that closing the socket would free, if it is slow.
    fn slow_bytes(&mut self, control: &Control, now: Instant) -> Option<usize> {
        let moved = self.read.update(control.read.load(Relaxed), now)
            + self.written.update(control.written.load(Relaxed), now);
        let drawn = control.account.drawn_for_client();
        match self.holding {
            _ if drawn == 0 => (self.holding, self.is_slow) = (None, false),
            Some((since, _)) if now - since < SLOW_WINDOW => {}
            before => {
                self.is_slow =
                    before.is_some_and(|(_, before)| moved - before < drawn.div_ceil(SLOW_DIVISOR));
                self.holding = Some((now, moved));
            }
        }
        (self.is_slow && control.closed().is_none()).then_some(drawn)
    }

    fn has_unanswered_output(&self, now: Instant) -> bool {
        now - self.read.1 >= UNANSWERED_AFTER && now - self.written.1 < UNANSWERED_UNTIL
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
