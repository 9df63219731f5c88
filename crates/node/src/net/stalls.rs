//! Detects stalls of this node: the process was frozen, starved of CPU, or busy with one entry.
//!
//! Clients drop a connection on which the node does not respond. After a stall, such a disconnect must not
//! count as a failed attempt for the messages that the client held.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const LOOK_EVERY: Duration = Duration::from_millis(125);
/// The shortest pause that counts as a stall. It is less than a client's ping timeout.
const STALL: Duration = Duration::from_millis(500);
/// After a stall this long, the node's sessions may have ended, and their messages gone to other consumers.
const LONG_STALL: Duration = Duration::from_secs(3);
/// How long a stall counts as recent: enough to notice the connections that closed during it.
const AFTERMATH: Duration = Duration::from_secs(2);

pub(crate) struct Stalls(Mutex<LastCheck>);

struct LastCheck {
    looked_at: Instant,
    stall_ended_at: Option<Instant>,
    long_stalls: u64,
}

impl Stalls {
    pub(crate) fn new() -> Self {
        Self(Mutex::new(LastCheck {
            looked_at: Instant::now(),
            stall_ended_at: None,
            long_stalls: 0,
        }))
    }

    pub(crate) async fn watch(&self) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.is_recent();
        }
    }

    /// Whether a stall has just ended.
    pub(crate) fn is_recent(&self) -> bool {
        let (mut seen, now) = (self.0.lock(), Instant::now());
        let pause = now - std::mem::replace(&mut seen.looked_at, now);
        if pause >= STALL {
            seen.stall_ended_at = Some(now);
        }
        seen.long_stalls += u64::from(pause >= LONG_STALL);
        seen.stall_ended_at.is_some_and(|at| now - at < AFTERMATH)
    }

    /// The number of long stalls so far.
    pub(crate) fn count_long(&self) -> u64 {
        self.is_recent();
        self.0.lock().long_stalls
    }
}
