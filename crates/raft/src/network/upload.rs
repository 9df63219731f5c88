//! Ends the request stream of an append session together with the session.
//!
//! The HTTP/2 connection polls a request stream in its own task, and keeps the stream after the call has
//! failed or its responses were dropped. openraft 0.10.0-alpha.37 shares one cursor and one lock among all
//! streams to a follower, so a leftover stream can block the next session or consume entries that the next
//! session then misses.

use std::sync::Arc;
use std::task::Poll;

use futures_util::task::AtomicWaker;
use futures_util::{Stream, StreamExt as _};
use parking_lot::Mutex;

/// Dropping it drops the wrapped stream at once, whether or not anybody polls it.
pub(super) struct Session<S>(Arc<Shared<S>>);

struct Shared<S> {
    requests: Mutex<Option<S>>,
    reader: AtomicWaker,
}

/// The same items, until the session is dropped.
pub(super) fn scoped<S: Stream + Unpin>(requests: S) -> (impl Stream<Item = S::Item> + Unpin, Session<S>) {
    let shared = Arc::new(Shared {
        requests: Mutex::new(Some(requests)),
        reader: AtomicWaker::new(),
    });
    let session = Session(Arc::clone(&shared));
    let stream = futures_util::stream::poll_fn(move |context| {
        shared.reader.register(context.waker());
        match &mut *shared.requests.lock() {
            Some(requests) => requests.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    });
    (stream, session)
}

impl<S> Drop for Session<S> {
    fn drop(&mut self) {
        self.0.requests.lock().take();
        self.0.reader.wake();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;

    #[tokio::test]
    async fn a_kept_stream_releases_its_lock_without_being_polled() {
        let cursor = Arc::new(tokio::sync::Mutex::new(()));
        let held = Arc::clone(&cursor);
        let waits_for_entries = futures_util::stream::once(async move {
            let _locked = held.lock().await;
            std::future::pending::<()>().await;
        });
        let (mut kept, session) = scoped(Box::pin(waits_for_entries));
        assert_eq!(kept.next().now_or_never(), None);
        assert!(cursor.try_lock().is_err());

        drop(session);
        assert!(cursor.try_lock().is_ok());
    }

    #[tokio::test]
    async fn a_waiting_reader_is_woken_and_takes_nothing_after_the_session() {
        let (entries, requests) = tokio::sync::mpsc::unbounded_channel();
        let (kept, session) = scoped(UnboundedReceiverStream::new(requests));
        entries.send("of this session").unwrap();
        let read = tokio::spawn(kept.collect::<Vec<_>>());
        tokio::task::yield_now().await;

        drop(session);
        assert!(entries.send("of the next session").is_err());
        assert_eq!(read.await.unwrap(), ["of this session"]);
    }
}
