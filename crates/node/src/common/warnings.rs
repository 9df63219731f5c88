//! Keeps a client that retries from filling the log.

use std::time::Duration;

use tokio::time::Instant;

/// The same warning is logged at most once in this time, and at most [`WARNINGS_MAX`] different ones.
const WARN_EVERY: Duration = Duration::from_secs(10);
const WARNINGS_MAX: usize = 16;

/// The recent warnings of one source.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Vec<(Instant, String)>);

impl Warnings {
    /// Whether to log this warning now.
    pub(crate) fn is_new(&mut self, what: &str) -> bool {
        self.0.retain(|(at, _)| at.elapsed() < WARN_EVERY);
        // The details in brackets may have the time in them.
        let gist = what.split_once(" (").map_or(what, |(gist, _)| gist);
        let is_new = self.0.len() < WARNINGS_MAX && self.0.iter().all(|(_, known)| known != gist);
        if is_new {
            self.0.push((Instant::now(), gist.to_owned()));
        }
        is_new
    }

    pub(crate) fn has_recent(&self) -> bool {
        self.0.last().is_some_and(|(at, _)| at.elapsed() < WARN_EVERY)
    }
}
