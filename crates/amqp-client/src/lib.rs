//! An AMQP 0-9-1 client, and one of [AMQP 1.0](v1), for `quorate bench`, `quorate migrate` and the fault-injection suite.
//!
//! A client library takes about as much CPU as the broker that it measures, and fails on properties that are not UTF-8. This
//! client writes all waiting frames with one system call, has no task of its own, and leaves a delivery as it was on the wire.
//! `amq-protocol` parses and generates the other methods.

#![forbid(unsafe_code)]

mod connection;
mod delivery;
mod socket;
mod url;
pub mod v1;

pub use connection::{Cancelled, Closed, Connection, Options, PRODUCT, REPLY_WITHIN, Received};
pub use delivery::{Delivery, STREAM_OFFSET};
pub use socket::{Stream, dial};
pub use url::Url;
