//! Looks into the first request of an HTTP/2 connection that is refused, without serving it.

use prost::Message as _;
use quorate_proto::internal::JoinInfoRequest;

/// RFC 9113 §3.4.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// No more is read of a refused connection.
const BYTES_MAX: usize = 1_024;
/// A frame begins with its length in three bytes, its type, and five bytes more.
const FRAME_HEAD_BYTES: usize = 9;
/// A gRPC message begins with a flag and its length.
const MESSAGE_HEAD_BYTES: usize = 5;

#[derive(Clone, Copy)]
pub(super) enum Frame {
    Data = 0,
    Headers = 1,
}

/// Whether these bytes open an HTTP/2 connection, and have no whole frame of this type yet.
pub(super) fn awaits(bytes: &[u8], frame: Frame) -> bool {
    bytes.starts_with(PREFACE) && bytes.len() < BYTES_MAX && first(bytes, frame).is_none()
}

/// Whether it is the call of a node that says that it belongs to a cluster.
pub(super) fn is_of_member(bytes: &[u8]) -> bool {
    // Every call between nodes begins with an envelope, and this one has nothing else.
    let message = first(bytes, Frame::Data).and_then(|data| data.get(MESSAGE_HEAD_BYTES..));
    // Discarded: anything else is no call of a node.
    let envelope = message.and_then(|message| JoinInfoRequest::decode(message).ok()?.envelope);
    envelope.is_some_and(|envelope| !envelope.cluster_id.is_empty())
}

fn first(bytes: &[u8], wanted: Frame) -> Option<&[u8]> {
    let mut frames = bytes.strip_prefix(PREFACE)?;
    while let [0, high, low, kind, ..] = *frames {
        let (frame, rest) =
            frames.split_at_checked(FRAME_HEAD_BYTES + usize::from(u16::from_be_bytes([high, low])))?;
        if kind == wanted as u8 {
            return Some(&frame[FRAME_HEAD_BYTES..]);
        }
        frames = rest;
    }
    None
}
