//! Counters that the batcher increments and the metrics report.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters of the entries that this node proposes.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) entries: AtomicU64,
    pub(crate) requests: AtomicU64,
    pub(crate) content_bytes: AtomicU64,
}

impl Counters {
    pub(crate) fn entry(&self, requests: usize, content_bytes: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.requests.fetch_add(requests as u64, Ordering::Relaxed);
        self.content_bytes
            .fetch_add(content_bytes as u64, Ordering::Relaxed);
    }
}
