//! A line protocol for queues, usable with netcat. `docs/line-protocol.md` describes it.
//!
//! Each connection is one task over a [`quorate_node::connection::Connection`]. Requests are pipelined, and answered in
//! their order. An error has the [name of its reason](quorate_node::Reason::name), so there is no table of codes.
//!
//! | file | what it is |
//! | --- | --- |
//! | `request` | bytes to requests |
//! | `connection` | the loop: requests, answers and deliveries |

#![forbid(unsafe_code)]
#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]
// The futures of a connection are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod connection;
mod request;

use quorate_node::Broker;
use quorate_node::listener::{Listener, Opening, Task};

const OPENING: Opening = Opening {
    is_complete: None,
    needs_tls: b"ERR INVALID_ARGUMENT this port needs TLS\n",
};

/// Serves clients until `shutdown` resolves and their connections are closed.
#[inline(never)]
pub fn serve(listener: Listener, broker: Broker, shutdown: Task) -> Task {
    let serve = |broker, socket| -> Task { Box::pin(connection::serve(broker, socket)) };
    broker.serve(listener.with_opening(OPENING), "line", shutdown, Box::new(serve))
}
