//! Raft over gRPC: one peer port per node, every request with an envelope that
//! says which cluster, which sender and which receiver it is of.
//!
//! - [`client`] has openraft's `Net*` traits and its network factory;
//! - [`server`] is the `Peer` service, which calls into openraft;
//! - [`catch_up`] paces the log for a follower that is far behind;
//! - [`commits`] holds back requests that the next one makes needless;
//! - [`thrift`] sends less often to a follower that the quorum does not wait for;
//! - [`upload`] ends a request stream together with its session;
//! - [`convert`] turns messages both ways;
//! - [`pool`] keeps connections.

mod catch_up;
pub(crate) mod client;
mod commits;
pub(crate) mod convert;
pub(crate) mod pool;
pub(crate) mod server;
mod thrift;
mod upload;
