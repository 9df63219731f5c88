//! Settles the messages of a get once its response is sent.
//!
//! The client may then be faster than the settlement. So its next requests wait for that, as if it had preceded the response.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_node::connection::Connection;
use quorate_node::socket::{Control, Receipt};
use quorate_node::types::Settlement;
use quorate_node::{panics, wait};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::SEND_WITHIN;

/// A get holds up the requests of its host for this long at most, because its client may not read at all.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// The gets that are answered and not settled.
#[derive(Default)]
pub(crate) struct Settling(Mutex<Vec<Get>>);

#[derive(Clone)]
struct Get {
    host: IpAddr,
    holds_until: Instant,
    /// It is closed when the get is settled.
    task: watch::Sender<()>,
}

impl Settling {
    /// Returns the receipt for the response. If that is not sent, the end of the connection releases the messages.
    pub(super) fn after_response(
        &self,
        socket: &Arc<Control>,
        mut connection: Connection,
        settlements: Vec<Settlement>,
    ) -> Receipt {
        let (task, running) = watch::channel(());
        let now = Instant::now();
        let mut gets = self.0.lock();
        gets.retain(|get| get.holds_until > now && !get.task.is_closed());
        gets.push(Get {
            host: socket.origin().address.ip(),
            holds_until: now + HOLD_MAX,
            task,
        });
        let (receipt, is_sent) = Receipt::new(socket.clone());
        panics::spawn(async move {
            let is_sent = tokio::select! {
                is_sent = is_sent => is_sent,
                () = stay_attached(&connection) => false,
            };
            if is_sent {
                connection.counter().acks(&settlements);
                connection.settle(&settlements);
            }
            wait::at_most(SEND_WITHIN, connection.close()).await;
            drop(running);
        });
        receipt
    }

    /// Waits for the gets of this socket's host.
    pub(super) async fn wait(&self, socket: &Control) {
        let host = socket.origin().address.ip();
        let gets = Vec::from_iter(self.0.lock().iter().filter(|get| get.host == host).cloned());
        for get in gets {
            wait::until(get.holds_until, get.task.closed()).await;
        }
    }
}

/// Never returns. A session follows a change of leader only while it is polled.
async fn stay_attached(connection: &Connection) {
    loop {
        connection.wait_for_event(false).await;
    }
}
