//! ZeroMQ: one port for PUB sockets and one for SUB sockets. `docs/zeromq.md` describes them.
//!
//! Each connection is one task over a [`quorate_node::pubsub::PubSub`]. The crate speaks ZMTP 3.0 itself, because the
//! `zeromq` crate binds its own sockets, which a node could not limit, and has no login.
//!
//! | file | what it is |
//! | --- | --- |
//! | `frame` | bytes to frames and back |
//! | `connection` | the handshake, and the loop of either port |

#![forbid(unsafe_code)]
#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]
// The futures of a connection are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod connection;
mod frame;

use quorate_node::Broker;
use quorate_node::listener::{Listener, Opening, Task};

/// ZMTP cannot tell a peer anything before the greeting. The node's log has the cause.
const OPENING: Opening = Opening {
    is_complete: Some(|_| true),
    needs_tls: b"",
};

/// Which sockets connect to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peers {
    /// PUB and XPUB.
    Publishers,
    /// SUB and XSUB.
    Subscribers,
}

/// Serves clients until `shutdown` resolves and their connections are closed.
#[inline(never)]
pub fn serve(listener: Listener, peers: Peers, broker: Broker, shutdown: Task) -> Task {
    let serve = move |broker, socket| -> Task { Box::pin(connection::serve(broker, socket, peers)) };
    broker.serve(
        listener.with_opening(OPENING),
        "zeromq",
        shutdown,
        Box::new(serve),
    )
}
