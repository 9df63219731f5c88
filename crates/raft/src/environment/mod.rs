//! The network, the clocks and the threads, all of which a simulation replaces.
//!
//! | file | purpose |
//! |---|---|
//! | `blocking` | runs disk work outside the runtime's threads |
//! | `clock` | a node's monotonic and wall clocks |
//! | `simulation` | supports a simulated cluster |
//! | `time` | estimates the cluster time and the wall clock of a quorum |
//! | `transport` | connects nodes, over TCP or in a test |

pub(crate) mod blocking;
pub(crate) mod clock;
#[cfg(feature = "simulation")]
pub mod simulation;
pub(crate) mod time;
pub mod transport;
