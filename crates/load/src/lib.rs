//! Generates load on a cluster and verifies that no message is lost.
//!
//! A [`Workload`] publishes numbered messages and consumes them. The [`Ledger`] tracks every message by its number and
//! reports at the end whether each confirmed message was acked. `quorate bench` is [`mod@bench`]; `quorate demo` runs a
//! workload while it kills a node.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`workload`] | publishers, consumers and their live counters |
//! | [`ledger`] | per-message records and the verdict |
//! | `timer` | a precise timer for pacing |
//! | `stamp` | the sequence number and send time inside a body |
//! | [`usage`] | CPU time, memory and disk writes of the nodes |
//! | [`mod@bench`] | the command's options and phases |
//! | `patterns` | request and reply, and a confirm beside a bulk publisher |
//! | `streams` | the rates of a stream's publisher and readers |
//! | [`disk_space`] | the disk space check before a fill |
//! | `report` | the report as a table and as JSON |
//! | `series` | per-second statistics |
//! | `plot` | an SVG plot of those statistics |
//! | [`progress`] | progress output |
//!
//! The crate reaches a cluster through its endpoints, like any client. The caller starts the cluster.

#![allow(clippy::print_stdout, reason = "the report goes to standard output")]

pub mod bench;
pub mod disk_space;
pub mod ledger;
mod patterns;
mod plot;
pub mod progress;
mod report;
mod series;
pub mod stamp;
mod streams;
mod timer;
pub mod usage;
pub mod workload;

pub use ledger::{Ledger, Verdict};
pub use workload::{Shape, Workload};

/// A future that is compiled once, in this crate. An `async fn` is compiled again in every crate that awaits it.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
