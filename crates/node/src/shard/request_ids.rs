//! Request ids for calls that the node retries itself, and for waiting lease calls that have none.
//!
//! The state machine keeps a response until that client's next request. So each call borrows a client id that no
//! other call is using, and the next call with that id lets the state drop the response. The number of stored
//! responses is thus bounded by the peak number of concurrent calls.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_core::ids::{ClientId, RequestId};

pub(crate) struct RequestIds {
    next_client: AtomicU64,
    /// The last request of each client id that is not in use.
    idle: Mutex<Vec<RequestId>>,
}

/// A request id; its client id is free again when this is dropped.
pub(crate) struct Borrowed<'a> {
    pub(crate) id: RequestId,
    from: &'a RequestIds,
}

impl RequestIds {
    pub(crate) fn new() -> Self {
        Self {
            next_client: AtomicU64::new(rand::random()),
            idle: Mutex::default(),
        }
    }

    pub(crate) fn borrow(&self) -> Borrowed<'_> {
        let last = self.idle.lock().pop();
        let id = last.map_or_else(
            || self.first_request(),
            |last| only_request(last.client, last.sequence + 1),
        );
        Borrowed { id, from: self }
    }

    /// The first request of a new client id.
    pub(crate) fn first_request(&self) -> RequestId {
        only_request(
            ClientId(self.next_client.fetch_add(1, Ordering::Relaxed).max(1)),
            1,
        )
    }
}

impl Drop for Borrowed<'_> {
    fn drop(&mut self) {
        self.from.idle.lock().push(self.id);
    }
}

fn only_request(client: ClientId, sequence: u64) -> RequestId {
    RequestId {
        client,
        sequence,
        oldest_unanswered: sequence,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_in_a_row_share_a_client_id_and_each_gives_up_the_one_before() {
        let ids = RequestIds::new();
        let first = ids.borrow().id;
        let second = ids.borrow();
        assert_eq!(second.id, only_request(first.client, 2));
        assert_ne!(ids.borrow().id.client, first.client);
    }
}
