//! The connections of this node, and the task that tells each whether it may publish and whether it must close.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_core::Broker as State;
use quorate_core::ids::{SessionId, Timestamp};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::Client;
use crate::broker::Broker;
use crate::session::Outbox;

const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Longer than an election takes, so that publishers are not told of each.
const BLOCK_WITHOUT_LEADER_AFTER: Duration = Duration::from_secs(2);

/// What a connection may do. The texts are for its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Availability {
    /// Everything.
    Open,
    /// It must not publish for now: a node is past a watermark, or there is no leader.
    Blocked(String),
    /// It must close.
    Closed(String),
}

/// A connection, for listings.
#[derive(Clone, Debug)]
pub struct ConnectionInfo {
    /// Who it is.
    pub client: Client,
    /// By this node's clock.
    pub connected_at: Timestamp,
    /// Its open channels, if its protocol has any.
    pub channels: usize,
    /// Its consumers hang on this.
    pub session: Option<SessionId>,
    /// What it may do.
    pub availability: Availability,
}

#[derive(Default)]
pub(crate) struct Registry {
    entries: Mutex<BTreeMap<u64, Arc<Entry>>>,
    next_id: AtomicU64,
    added: Notify,
}

pub(super) struct Entry {
    id: u64,
    pub(super) client: Client,
    connected_at: Timestamp,
    channels: AtomicUsize,
    session: Mutex<Option<(SessionId, Arc<Outbox>)>>,
    pub(super) availability: watch::Sender<Availability>,
}

impl Broker {
    /// The [connections](super::Connection) of this node, oldest first.
    #[must_use]
    pub fn local_connections(&self) -> Vec<ConnectionInfo> {
        let info = |entry: Arc<Entry>| ConnectionInfo {
            client: entry.client.clone(),
            connected_at: entry.connected_at,
            channels: entry.channels.load(Ordering::Relaxed),
            session: entry.session.lock().as_ref().map(|(id, _)| *id),
            availability: entry.availability.borrow().clone(),
        };
        self.registry().entries().into_iter().map(info).collect()
    }
}

impl Registry {
    pub(super) fn add(&self, client: Client, broker: &Broker) -> Arc<Entry> {
        let alarm = broker.consensus().alarm();
        let entry = Arc::new(Entry {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            client,
            connected_at: Timestamp(broker.consensus().clock().wall_ms()),
            channels: AtomicUsize::new(0),
            session: Mutex::new(None),
            availability: watch::Sender::new(alarm.map_or(Availability::Open, Availability::Blocked)),
        });
        self.entries.lock().insert(entry.id, entry.clone());
        self.added.notify_one();
        entry
    }

    pub(super) fn remove(&self, entry: &Entry) {
        self.entries.lock().remove(&entry.id);
    }

    fn entries(&self) -> Vec<Arc<Entry>> {
        self.entries.lock().values().cloned().collect()
    }
}

impl Entry {
    pub(super) fn set_channels(&self, count: usize) {
        self.channels.store(count, Ordering::Relaxed);
    }

    pub(super) fn set_session(&self, session: Option<(SessionId, Arc<Outbox>)>) {
        *self.session.lock() = session;
    }

    /// Why this one must close, if it must. Wakes it if its session was detached.
    fn check(&self, state: &State, is_cut_off: bool) -> Option<String> {
        let Client { user, vhost, .. } = &self.client;
        if state.password_hash(user).is_none() {
            return Some(format!("user {user} was deleted"));
        }
        if state.check_vhost(vhost).is_err() {
            return Some(format!("vhost {vhost} was deleted"));
        }
        let session = self.session.lock();
        let (id, outbox) = session.as_ref()?;
        if let Some(epoch) = state.detached_epoch(*id) {
            outbox.lose_epoch(epoch);
        }
        is_cut_off.then(|| "this node has lost contact with the cluster; connect to another one".to_owned())
    }
}

/// A leader ends the sessions of a node that is silent for `down_after`, and gives their messages to others. So a
/// node that hears no leader closes the connections that have a session a little sooner.
pub(crate) async fn supervise(broker: Broker, down_after: Duration) {
    let mut heard_at = Instant::now();
    loop {
        let entries = broker.registry().entries();
        if entries.is_empty() {
            broker.registry().added.notified().await;
            heard_at = Instant::now();
            continue;
        }
        let consensus = broker.consensus();
        if consensus.hears_leader() {
            heard_at = Instant::now();
        }
        let silence = heard_at.elapsed();
        let of_node = match (broker.check_serving(), consensus.alarm()) {
            (Err(_), _) => Availability::Closed(
                "this node is shutting down or has diverged; connect to another one".to_owned(),
            ),
            (Ok(()), Some(alarm)) => Availability::Blocked(alarm),
            _ if silence > BLOCK_WITHOUT_LEADER_AFTER => {
                Availability::Blocked("this node hears no leader".to_owned())
            }
            _ => Availability::Open,
        };
        let is_cut_off = silence > down_after * 4 / 5;
        for entry in entries {
            let closed = consensus
                .with_state(|state| entry.check(state, is_cut_off))
                .map(Availability::Closed);
            let now = closed.as_ref().unwrap_or(&of_node);
            entry.availability.send_if_modified(|before| {
                let is_changed = before != now && !matches!(before, Availability::Closed(_));
                if is_changed {
                    before.clone_from(now);
                }
                is_changed
            });
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
