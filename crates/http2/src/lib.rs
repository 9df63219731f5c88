//! How nodes and clients use HTTP/2, the same at both ends.
//!
//! Where messages are small, a write to a socket and the thread that it wakes cost more than the messages in it. All here
//! makes writes fewer: streams share a connection ([`CONNECTION_WINDOW`]), what they send at one time leaves together ([`Cork`]), and
//! what is large is not cut small ([`FRAME_BYTES_MAX`]). Nothing of it asks anything of the other end: any gRPC client works.

mod cork;

pub use cork::Cork;

/// Largest frame that nodes and clients accept, in bytes (`SETTINGS_MAX_FRAME_SIZE`, RFC 9113 §6.5.2). The protocol's default
/// is 16 KiB.
pub const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Flow-control window of a client's connection at both ends, in bytes: the largest there is (RFC 9113 §6.9.1). Each stream has a
/// window of its own, so a publisher that has to wait does not hold up the acks of a consumer on the same connection.
pub const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
