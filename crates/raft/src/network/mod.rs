//! Raft over gRPC. Each node has one peer port, and every request has an envelope with the ids of the
//! cluster, the sender and the receiver.
//!
//! - [`client`] implements openraft's `Net*` traits and its network factory;
//! - [`groups`] is the `Peer` service, which finds the Raft group of a request;
//! - [`server`] calls into the openraft of one group;
//! - [`catch_up`] paces replication to a follower that is far behind;
//! - [`commits`] piggybacks commit notifications on the next append;
//! - [`lazy_follower`] batches appends to a follower that the quorum does not wait for;
//! - [`convert`] converts messages to and from the wire format;
//! - [`pool`] caches connections.

mod catch_up;
pub(crate) mod client;
mod commits;
pub(crate) mod convert;
pub(crate) mod groups;
mod lazy_follower;
pub(crate) mod pool;
pub(crate) mod server;
pub(crate) mod traffic;
