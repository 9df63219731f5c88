//! AMQP 0-9-1, as RabbitMQ speaks it. The module `v1` serves AMQP 1.0 on the same port.
//!
//! Each connection is one task over a [`quorate_node::connection::Connection`], which takes its commands to the leader
//! in order and across leader changes. Publishes and acks are pipelined. Any other method waits for the publishes of
//! its channel, and is answered before that channel's next frame is handled. `docs/amqp.md` lists the differences from RabbitMQ.
//!
//! | file | what it is |
//! | --- | --- |
//! | `frame` | frames to methods and back |
//! | `wire` | the socket: buffers, heartbeats, `connection.blocked` |
//! | `handshake` | from the protocol header to `connection.open-ok` |
//! | `connection` | the loop, and the opening and closing of channels |
//! | `running` | methods that wait for the cluster, and the frames that wait for them |
//! | `channel` | the state of one channel |
//! | `topology` | exchanges, queues and bindings |
//! | `publish` | publishes, confirms, returns |
//! | `in_flight` | the publishes that wait for their outcome, in runs |
//! | `transaction` | `tx.select`, commits, rollbacks |
//! | `consume` | consumers, deliveries, `basic.get`, acks |
//! | `settlements` | the settlements that wait for a command, and automatic acks |
//! | `sasl` | the mechanisms of a login |
//! | `timeout` | consumer timeouts |
//! | `stream` | the consumers of streams |
//! | `properties` | message properties, in and out |
//! | `error` | the table of reply codes |

#![forbid(unsafe_code)]
#![deny(clippy::let_underscore_must_use, clippy::unused_result_ok)]
// The futures of a connection are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod channel;
mod connection;
mod consume;
mod error;
mod frame;
mod handshake;
mod in_flight;
mod properties;
mod publish;
mod running;
mod sasl;
mod settlements;
mod stream;
mod timeout;
mod topology;
mod transaction;
mod v1;
mod wire;

use quorate_node::Broker;
use quorate_node::listener::{Listener, Opening, Task};
use quorate_node::socket::Socket;
use quorate_node::types::Millis;
pub use quorate_rabbitmq::message::stored_routing;

use crate::connection::Connection;
use crate::handshake::{HANDSHAKE_WITHIN, Version, before};
pub use crate::sasl::{Mechanism, Sasl};
use crate::wire::Wire;

/// The handshake has a time limit of its own. The refusal is `connection.close` with 530.
const OPENING: Opening = Opening {
    is_complete: Some(|_| true),
    needs_tls: b"\x01\0\0\0\0\0\x3a\0\x0a\0\x32\x02\x12\x2fNOT_ALLOWED - this port needs TLS; use amqps://\0\0\0\0\xce",
};

/// The settings of a listener.
#[derive(Clone, Debug)]
pub struct Config {
    /// The heartbeat that clients are offered.
    pub heartbeat_seconds: u16,
    /// The timeout of a consumer if neither it nor its queue has one. Zero = none.
    pub consumer_timeout: Millis,
    /// Which logins it takes.
    pub sasl: Sasl,
}

/// Serves clients until `shutdown` resolves and their connections are closed.
#[inline(never)]
pub fn serve(listener: Listener, config: Config, broker: Broker, shutdown: Task) -> Task {
    let serve = move |broker, socket| -> Task { Box::pin(serve_connection(broker, socket, config.clone())) };
    broker.serve(listener.with_opening(OPENING), "amqp", shutdown, Box::new(serve))
}

/// Serves one client. [`serve`] calls it for each, and so does a simulator with its own sockets.
pub async fn serve_connection(broker: Broker, socket: Socket, config: Config) {
    let mut wire = Wire::new(socket);
    let deadline = tokio::time::Instant::now() + HANDSHAKE_WITHIN;
    let opened = match before(deadline, handshake::read_protocol_header(&mut wire)).await {
        Ok(Version::V091) => Box::pin(before(deadline, handshake::open(&mut wire, &broker, &config))).await,
        Ok(Version::V1) => return Box::pin(v1::serve(wire, &broker, &config, deadline)).await,
        Err(fault) => Err(fault),
    };
    match opened {
        Ok(opened) => Box::pin(Connection::new(wire, opened, config.consumer_timeout).run()).await,
        Err(fault) => wire.close(fault).await,
    }
}
