//! The lowest layer: sockets, TLS and memory. It knows neither Raft groups nor users.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`listener`], [`tls`] | accept connections, with a connection limit and TLS |
//! | [`socket`], [`memory`] | the login deadline, liveness and memory budget of every client's socket |
//! | [`panics`] | confines a panic to the connection that was being served |
//! | `decoding` | upper bounds of the memory of decoded requests |
//! | `growth` | limits new queues, connections and the like while memory is short |
//! | `stalls` | detects pauses of this process |
//! | `usage` | the processor time and memory of this process |

mod decoding;
pub(crate) mod growth;
pub mod listener;
pub mod memory;
pub mod panics;
pub mod socket;
pub(crate) mod stalls;
pub mod tls;
mod usage;

pub use self::usage::Usage;
