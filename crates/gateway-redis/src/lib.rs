//! The pub/sub commands of Redis, in RESP2 and RESP3. `docs/redis.md` lists them.
//!
//! Each connection is one task over a [`quorate_node::pubsub::PubSub`].
//!
//! | file | what it is |
//! | --- | --- |
//! | `resp` | bytes to commands, and replies to bytes |
//! | `inline` | the words of a command that is typed as a line |
//! | `commands` | the commands that are served, and how many arguments they take |
//! | `transaction` | `MULTI`, `EXEC` and `DISCARD` |
//! | `connection` | the loop, and the commands about the connection |
//! | `pubsub` | publishing, subscribing and deliveries |
//! | `clients` | `CLIENT`, and the connections that it lists |
//! | `error` | the table of error prefixes |

#![forbid(unsafe_code)]
#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]
// The futures of a connection are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod clients;
mod commands;
mod connection;
mod error;
mod inline;
mod pubsub;
mod resp;
mod transaction;

use std::sync::Arc;

use quorate_node::Broker;
use quorate_node::listener::{Listener, Opening, Task};
use quorate_node::socket::Socket;

const OPENING: Opening = Opening {
    is_complete: None,
    needs_tls: b"-ERR this port needs TLS; use rediss://\r\n",
};

/// Serves clients until `shutdown` resolves and their connections are closed.
#[inline(never)]
pub fn serve(listener: Listener, broker: Broker, shutdown: Task) -> Task {
    let clients = Arc::new(clients::Clients::default());
    let serve = move |broker, socket: Socket| -> Task {
        let listed = clients.add(socket.control().origin().address);
        Box::pin(connection::serve(broker, socket, listed))
    };
    broker.serve(listener.with_opening(OPENING), "redis", shutdown, Box::new(serve))
}
