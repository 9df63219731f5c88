//! HTTP/2 settings, write coalescing and name look-ups, shared by nodes and clients.
//!
//! With small messages, a socket write and the thread wake-up that it causes cost more than the messages
//! themselves. This crate reduces the number of writes: streams share a connection ([`CONNECTION_WINDOW`]),
//! concurrent small writes are coalesced ([`Cork`]), and large messages use large frames
//! ([`FRAME_BYTES_MAX`]). None of this needs support from the peer, so any gRPC client works.

mod cork;
pub mod names;

pub use cork::Cork;

/// Largest frame that nodes and clients accept, in bytes (`SETTINGS_MAX_FRAME_SIZE`, RFC 9113 §6.5.2). The protocol's default
/// is 16 KiB.
pub const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Flow-control window of a client's connection at both ends, in bytes: the largest there is (RFC 9113 §6.9.1). Each stream has a
/// window of its own, so a publisher that has to wait does not hold up the acks of a consumer on the same connection.
pub const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
