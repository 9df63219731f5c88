//! AMQP 1.0, as RabbitMQ speaks it.
//!
//! A connection is one task over a [`quorate_node::connection::Connection`], like one of 0-9-1, with which it shares the socket, the login,
//! the topology's rules and the table of errors. Whatever waits for the cluster is a task of its link, and holds up no other link.
//! `docs/amqp-1.0.md` lists the differences from RabbitMQ.
//!
//! | file | what it is |
//! | --- | --- |
//! | `frame` | frames to performatives and back |
//! | `handshake` | from the protocol header to `open` |
//! | `sole` | one connection for a container |
//! | `connection` | the loop, and the close |
//! | `session` | sessions and their flows |
//! | `window` | the counters of a session's windows |
//! | `link` | the life of a link, and its tasks |
//! | `credit` | the counters of a link's credit |
//! | `terminus` | opens the source or the target of an attach |
//! | `publish` | the transfers of publishers, and their outcomes |
//! | `consume` | drains and deliveries |
//! | `asked` | the credit that a consumer has set in the broker |
//! | `outcome` | the dispositions of consumers, and their timeouts |
//! | `deferral` | fetches deferred messages by their tokens |
//! | `active` | tells a consumer whether it is the single active one |
//! | `stream` | the consumers of streams, and their filters |
//! | `management` | the link pairs at `/management` |
//! | `resources` | the requests on those |
//! | `error` | error conditions |

mod active;
mod asked;
mod connection;
mod consume;
mod credit;
mod deferral;
mod error;
mod frame;
mod handshake;
mod link;
mod management;
mod outcome;
mod publish;
mod resources;
mod session;
mod sole;
mod stream;
mod terminus;
mod window;

use quorate_node::Broker;
use tokio::time::Instant;

use self::connection::Connection;
pub(crate) use self::error::{RESOURCE_LIMIT_EXCEEDED, UNAUTHORIZED_ACCESS};
use crate::Config;
use crate::handshake::before;
use crate::wire::Wire;

/// Serves a client whose protocol header is in the input. Its handshake must end by the deadline.
pub(crate) async fn serve(mut wire: Wire, broker: &Broker, config: &Config, deadline: Instant) {
    wire.put_heartbeat = frame::put_heartbeat;
    let log_in = handshake::log_in(&mut wire, broker, &config.sasl);
    let Ok((broker, mechanism)) = Box::pin(before(deadline, log_in)).await else {
        // SASL has no other way to report an error than the outcome that was sent.
        return wire.socket.close().await;
    };
    let open = handshake::open(&mut wire, &broker, mechanism, config.heartbeat_seconds);
    match Box::pin(before(deadline, open)).await {
        Ok(opened) => Box::pin(Connection::new(wire, opened, config.consumer_timeout).run()).await,
        Err(fault) => connection::close(wire, fault).await,
    }
}
