//! A hash of a run's events, in order.
//!
//! It covers every network delivery with its bytes, every applied entry, every leader change and every fault, each
//! with its virtual time. Two runs with the same hash behaved identically. Given a writer, the trace also writes
//! one line per event; the first line that differs shows where two runs diverge.

use std::fmt;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tracing_subscriber::fmt::format::Writer;
use xxhash_rust::xxh3::Xxh3;

/// The tick, and the host whose machine runs in it.
static RUNNING: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// Writes the log lines of all machines to a file, each with its tick and its host. `RUST_LOG` selects them.
///
/// Without a file it only builds the logger. That creates hash maps, which changes the random numbers that follow, and a traced
/// run must equal an untraced one.
pub(crate) fn write_log(to: Option<std::fs::File>) {
    let stamp: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        let [tick, host] = RUNNING.each_ref().map(|number| number.load(Ordering::Relaxed));
        write!(line, "{tick:>6} n{host}")
    };
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "off,quorate=info".to_owned());
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(stamp);
    if let Some(file) = to {
        log.with_ansi(false).with_writer(file).init();
    }
}

pub(crate) fn note_running(tick: u64, host: crate::net::Host) {
    RUNNING[0].store(tick, Ordering::Relaxed);
    RUNNING[1].store(host.0.into(), Ordering::Relaxed);
}

/// A handle to the trace of one run. Cheap to clone.
#[derive(Clone)]
pub struct Trace(Arc<Mutex<Inner>>);

struct Inner {
    hash: Xxh3,
    notes: u64,
    lines: Option<Box<dyn Write + Send>>,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({})", self.hash())
    }
}

impl Trace {
    /// An empty trace; its notes go to `lines` as well, if that is given.
    #[must_use]
    pub fn new(lines: Option<Box<dyn Write + Send>>) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            hash: Xxh3::new(),
            notes: 0,
            lines,
        })))
    }

    /// Notes an event: when it happened, in microseconds of virtual time, of what kind it is, and what else is
    /// to be the same: numbers, and bytes.
    pub fn note(&self, at_us: u64, kind: &'static str, numbers: &[u64], bytes: &[u8]) {
        let mut inner = self.0.lock();
        let inner = &mut *inner;
        inner.notes += 1;
        inner.hash.update(&at_us.to_le_bytes());
        inner.hash.update(kind.as_bytes());
        for number in numbers {
            inner.hash.update(&number.to_le_bytes());
        }
        inner.hash.update(bytes);
        if let Some(lines) = &mut inner.lines {
            let sofar = inner.hash.digest();
            let written = writeln!(
                lines,
                "{:>12.3} {kind:<10} {numbers:?} {} B {sofar:016x}",
                at_us as f64 / 1e3,
                bytes.len()
            );
            // A trace that cannot be written is no trace; the hash goes on.
            if written.is_err() {
                inner.lines = None;
            }
        }
    }

    /// The hash of all notes so far.
    #[must_use]
    pub fn hash(&self) -> TraceHash {
        let inner = self.0.lock();
        TraceHash {
            hash: inner.hash.digest128(),
            notes: inner.notes,
        }
    }
}

/// What two runs of a seed must have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceHash {
    hash: u128,
    /// How many events it is of.
    pub notes: u64,
}

impl fmt::Display for TraceHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{}", self.hash, self.notes)
    }
}
