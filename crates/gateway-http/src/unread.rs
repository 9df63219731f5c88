//! Limits the pages that scrapers have not read yet. Each holds a connection, and probes are refused when the port has none left.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use axum::body::Bytes;
use parking_lot::Mutex;
use quorate_node::BrokerError;
use quorate_node::socket::Control;

/// Far more than the scrapers of a node, and far less than the connections of the port.
const PAGES_MAX: usize = 16;

/// The sockets of the pages that are being sent, oldest first.
#[derive(Default)]
pub(crate) struct UnreadPages(Mutex<VecDeque<Weak<Page>>>);

struct Page {
    text: String,
    socket: Arc<Control>,
}

/// The HTTP library drops it once it has written the page.
struct Sending(Arc<Page>);

impl UnreadPages {
    /// Returns the text as a response's body. At the limit, closes the socket of the oldest unread page.
    pub(crate) fn add(&self, text: String, socket: Arc<Control>) -> Bytes {
        let mut pages = self.0.lock();
        pages.retain(|page| page.strong_count() > 0);
        if pages.len() >= PAGES_MAX
            && let Some(oldest) = pages.pop_front().and_then(|page| page.upgrade())
        {
            let why = BrokerError::Busy("this scraper does not read its response");
            oldest.socket.close(why);
        }
        let page = Arc::new(Page { text, socket });
        pages.push_back(Arc::downgrade(&page));
        Bytes::from_owner(Sending(page))
    }
}

impl AsRef<[u8]> for Sending {
    fn as_ref(&self) -> &[u8] {
        self.0.text.as_bytes()
    }
}
