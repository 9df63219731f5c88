//! Runs nodes in one process on loopback, with real stores and connections.
//!
//! Run with `RUST_LOG=quorate_raft=debug,openraft=info` to see their logs.

mod cluster;
mod long_apply;
mod membership;
mod peers;
mod replication;
mod standby;
mod suite;
