//! This node's pub/sub subscriptions, and the messages on their way to them. [`pubsub`](crate::clients::pubsub) has the client's side.
//!
//! | file | purpose |
//! | --- | --- |
//! | `subscriptions` | the subscriptions and their mailboxes |
//! | `pattern` | Redis glob patterns |
//! | `pace` | makes matching yield the thread |
//! | `backlog` | messages from the log and from other nodes that wait to be matched |
//! | `log` | finds the messages for subscribers in applied entries |
//! | `peers` | broadcasts messages to the other nodes |
//! | `counts` | counts the subscribers of this node |

mod backlog;
mod counts;
mod log;
pub(crate) mod pace;
mod pattern;
mod peers;
mod subscriptions;

use bytes::Bytes;

pub(crate) use self::counts::{NAME_OVERHEAD_BYTES, RESULT_BYTES_MAX, STEPS_PER_LOOKUP, to_wire};
pub(crate) use self::peers::Peers;
pub use self::subscriptions::{Amount, Delivery, Kind, MAILBOX_BYTES_MAX, Overflowed};
pub(crate) use self::subscriptions::{Mailbox, Stats, Subscriptions};

/// The longest channel that can be subscribed to, or that a pattern matches.
pub const CHANNEL_BYTES_MAX: usize = 1024;

/// Maximum subscriptions per connection, and maximum distinct patterns or prefixes per vhost on one node.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;

/// A pub/sub message.
#[derive(Debug)]
pub struct Message {
    /// The channel and the body, unless a ZeroMQ publisher sent another number of frames.
    pub frames: Vec<Bytes>,
    /// It is for subscribers of [`Kind::Shard`], and for no others.
    pub is_sharded: bool,
}

impl Message {
    /// Copies the frames, because a slice would keep its whole read buffer alive while it waits for a slow
    /// subscriber.
    #[must_use]
    pub fn copied(frames: &[impl AsRef<[u8]>], is_sharded: bool) -> Self {
        let frames = frames
            .iter()
            .map(|frame| Bytes::copy_from_slice(frame.as_ref()))
            .collect();
        Self { frames, is_sharded }
    }

    /// The first frame. Of a single frame, which by custom is `topic body`, what precedes the first space.
    #[must_use]
    pub fn channel(&self) -> &[u8] {
        match &self.frames[..] {
            [] => &[],
            [only] => only.split(|byte| *byte == b' ').next().unwrap_or_default(),
            [first, ..] => first,
        }
    }

    /// What follows the channel.
    #[must_use]
    pub fn body(&self) -> Bytes {
        match &self.frames[..] {
            [] => Bytes::new(),
            [only] => only.slice(only.len().min(self.channel().len() + 1)..),
            [_, body] => body.clone(),
            [_, parts @ ..] => parts.concat().into(),
        }
    }

    /// Bytes that the message counts for in a buffer.
    fn weight(&self) -> usize {
        64 + self.frames.iter().map(|frame| 32 + frame.len()).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_frames_is_a_channel_and_a_body() {
        for (frames, channel, body) in [
            (&["news", "a b"][..], "news", "a b"),
            (&["news a b"], "news", "a b"),
            (&["news"], "news", ""),
            (&["news eu", "a", "b"], "news eu", "ab"),
            (&[], "", ""),
        ] {
            let message = Message::copied(frames, false);
            assert_eq!(
                (message.channel(), &message.body()[..]),
                (channel.as_bytes(), body.as_bytes())
            );
        }
    }
}
