//! Requests for an issuer's keys, which the [controller](crate::controllers::issuers) serves, and the failures of its fetches.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_core::ids::IssuerName;
use tokio::sync::{Notify, watch};

/// Both maps have at most one entry for each issuer.
#[derive(Default)]
pub(crate) struct Fetches {
    /// The controller takes an entry when it starts a fetch, and drops it when the result is in this node's state.
    pub(crate) requests: Mutex<BTreeMap<IssuerName, watch::Sender<()>>>,
    pub(crate) requested: Notify,
    /// Signals that this node has stored the result of a fetch.
    pub(crate) stored: watch::Sender<()>,
    /// Why this node's last fetch failed.
    pub(crate) failures: Mutex<BTreeMap<IssuerName, String>>,
}

impl Fetches {
    /// Resolves when a fetch that starts after this call has ended.
    pub(crate) async fn request(&self, name: &IssuerName) {
        let mut ended = self.requests.lock().entry(name.clone()).or_default().subscribe();
        self.requested.notify_one();
        // Discarded: nothing is sent, so this waits for the drop.
        drop(ended.changed().await);
    }
}
