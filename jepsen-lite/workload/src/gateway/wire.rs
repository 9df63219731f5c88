//! The messages between a client and the simulator's gateway: one JSON value per line.
//!
//! Messages travel as their history records. The gateway builds a body from its key, and verifies it on delivery.

use jepsen_lite_core::history::{Delivery, Outcome, Place, Publish};
use serde::{Deserialize, Serialize};

use crate::protocol::{Placed, Settlement};

/// A line from the client.
#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// Names its response. Unique on the connection.
    pub id: u64,
    /// What the gateway is to do.
    pub call: Call,
}

/// An operation. Most are the method of the node's connection that has the same name.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // the fields are the arguments of those methods
pub enum Call {
    /// Does nothing. Its response shows that the node has accepted the connection.
    Hello,
    /// Publishes messages to one queue.
    Publish(Vec<Publish>),
    /// Publishes messages in one transaction.
    Transact(Vec<Publish>),
    /// Starts the connection's only consumer.
    Subscribe {
        queue: String,
        credit: u32,
        lease_ms: u64,
    },
    /// Leases one message until the connection ends.
    Get { queue: String },
    /// Settles a lease.
    SettleOne { token: String, settlement: Settlement },
    /// Settles a lease without waiting for the result, so the outcome is unknown.
    Settle { token: String, settlement: Settlement },
    /// Waits until the node has applied every command that it has accepted.
    CatchUp,
    /// A call that does not use the connection.
    OnAnyNode(NodeCall),
    /// Closes the connection gracefully. It has no response.
    Close,
}

/// A call as HTTP makes it: the node forwards and retries it by itself, in no order with other calls.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // as in `Call`
pub enum NodeCall {
    /// Publishes messages to one queue.
    Publish(Vec<Publish>),
    /// Leases messages, and waits for a first one.
    Lease {
        queue: String,
        max: u32,
        lease_ms: u64,
        wait_ms: u64,
    },
    /// Settles a lease.
    Settle { token: String, settlement: Settlement },
    /// Acks a lease and publishes messages to one queue, or does neither.
    Transact { token: String, messages: Vec<Publish> },
}

/// A line from the gateway.
#[derive(Debug, Serialize, Deserialize)]
pub enum Frame {
    /// The outcome of the request with this id.
    Response(u64, Outcome<Reply>),
    /// A delivery for the connection's consumer.
    Delivery(Box<Delivery>),
}

/// The result of a call. Fields that do not apply to it are empty.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Reply {
    /// The log position of a [`NodeCall`].
    pub place: Option<Place>,
    /// The published messages, in request order.
    pub placed: Vec<Placed>,
    /// The leased messages.
    pub leased: Vec<Delivery>,
    /// The new end of an extended lease, in wall time.
    pub leased_until_ms: Option<u64>,
}

/// Encodes a [`Request`] or a [`Frame`].
///
/// # Panics
///
/// If the value has no JSON form.
#[must_use]
pub fn line(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("requests and frames have a JSON form");
    line.push(b'\n');
    line
}
