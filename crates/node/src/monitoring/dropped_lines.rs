//! Counts the log lines that the program has dropped. The log belongs to the process, and so does the count.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How many lines were dropped, and when the last one was.
static DROPPED: Mutex<(u64, Option<Instant>)> = Mutex::new((0, None));

/// Records that a line was dropped, for the metric and the finding.
pub fn count_dropped_log_line() {
    let mut dropped = DROPPED.lock();
    *dropped = (dropped.0 + 1, Some(Instant::now()));
}

/// The lines that were dropped since the process started, and the time since the last one.
pub(crate) fn dropped_log_lines() -> (u64, Option<Duration>) {
    let (count, last) = *DROPPED.lock();
    (count, last.map(|at| at.elapsed()))
}
