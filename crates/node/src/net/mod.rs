//! The lowest layer: sockets, TLS and memory. It knows neither Raft groups nor users.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`listener`], [`tls`] | accept connections, with a connection limit and TLS |
//! | [`socket`], [`memory`] | the login deadline, liveness and memory budget of every client's socket |
//! | `decoding` | upper bounds of the memory of decoded requests |
//! | `stalls` | detects pauses of this process |
//! | `usage` | the processor time and memory of this process |

mod decoding;
pub mod listener;
pub mod memory;
pub mod socket;
pub(crate) mod stalls;
pub mod tls;
mod usage;

pub use self::usage::Usage;
