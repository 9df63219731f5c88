//! Wakes the readers that wait at the end of a stream.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_core::event::Event;
use quorate_core::ids::QueueId;
use tokio::sync::watch;

/// The streams of one Raft group that have a waiting reader. An entry wakes only those of the streams that it has changed.
#[derive(Default)]
pub(crate) struct Tails(Mutex<BTreeMap<QueueId, watch::Sender<()>>>);

/// A reader's wait for the next message of a stream.
pub(crate) struct Tail<'a> {
    tails: &'a Tails,
    queue: QueueId,
    changes: watch::Receiver<()>,
}

impl Tails {
    /// Sees the messages that are appended from now on.
    pub(crate) fn watch(&self, queue: QueueId) -> Tail<'_> {
        let changes = self.0.lock().entry(queue).or_default().subscribe();
        Tail {
            tails: self,
            queue,
            changes,
        }
    }

    pub(super) fn applied(&self, events: &[Event]) {
        let watched = self.0.lock();
        if !watched.is_empty() {
            let queues = events.chunk_by(|one, next| one.queue == next.queue);
            (queues.filter_map(|events| watched.get(&events[0].queue))).for_each(|it| it.send_replace(()));
        }
    }
}

impl Tail<'_> {
    pub(crate) async fn appended(&mut self) {
        #[expect(clippy::let_underscore_must_use, reason = "the sender outlives its receivers")]
        let _ = self.changes.changed().await;
    }
}

impl Drop for Tail<'_> {
    fn drop(&mut self) {
        let mut watched = self.tails.0.lock();
        // Under the lock, so that the last of two readers sees itself alone.
        drop(std::mem::replace(&mut self.changes, watch::channel(()).1));
        if watched.get(&self.queue).is_some_and(watch::Sender::is_closed) {
            watched.remove(&self.queue);
        }
    }
}
