//! An AMQP 1.0 client with one session.
//!
//! Like the 0-9-1 client, it has no task, and does IO only while one of its methods is awaited. It keeps the broker's session window and
//! link credit. It grants credit and settles deliveries only when it is told to. `serde_amqp` decodes and encodes the performatives.

mod connection;
mod frame;
mod handshake;
mod message;
mod origin;

pub use connection::{Connection, Event, Link, Refusal, exchange_address, queue_address, start_at_offset};
pub use fe2o3_amqp_types as types;
pub use frame::NotAmqp;
pub use message::{Delivery, Message};
pub use origin::Origin;
pub use serde_amqp::{Value, to_vec};
