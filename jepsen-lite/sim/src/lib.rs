//! A deterministic simulator: a whole cluster in one thread, on virtual time.
//!
//! It runs the broker's real code: consensus, state machine, node, native gateway and client library, with real
//! HTTP/2 and protobuf between them. A minimal gateway adds the path of the other protocols: connection, pipeline,
//! forwarding and reattaching. The [network](net), the disks, and the [clocks and CPUs](machine) are simulated.
//! A schedule and its seed determine a run byte for byte. A simulated minute takes about a second.
//!
//! # Determinism
//!
//! * Each run has its own process, re-executed with the seed in its environment, so process-wide state starts out
//!   identical. [`quorate_disk_shim::simulation`] replaces the C library's entropy and clocks.
//! * There is one thread. Machines run one after another, in an order shuffled for each tick, and communicate only
//!   through the network.
//! * There is no real input and there are no blocking threads: the simulator drives storage step by step.
//!
//! The [trace] verifies this: two runs of a seed have the same hash.

#![forbid(unsafe_code)]

mod audit;
pub mod cluster;
pub mod fleet;
mod flushes;
mod gateway;
pub mod machine;
pub mod net;
pub mod program;
pub mod rng;
pub mod run;
mod settings;
mod shards;
pub mod trace;
pub mod watch;
pub mod world;
