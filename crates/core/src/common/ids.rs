//! Types for names, ids and times. Text is parsed into them once, at the API boundary.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use crate::common::names::{
    ExchangeName, IssuerName, NAME_BYTES_MAX, PlacementName, PolicyName, QueueName, ScheduleName, TokenName,
    UserName, VhostName, ZoneName,
};

/// Cluster time: milliseconds since the Unix epoch, as stamped by a leader and
/// kept monotone by the state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp(pub u64);

/// A span of cluster time in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Millis(pub u64);

/// Identifies a queue, even among queues that had the same name. The upper 48 bits are the log index of its declare,
/// and the lower 16 the position of that command in the entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct QueueId(pub u64);

/// A message: the index of the log entry that published it, and its number
/// among the contents of that entry. Also the key of its content in storage.
/// Text form `index-number`. Outside the state machine, the id of a message in a shard is
/// [qualified](MessageId::in_shard), and its text is like `s3:17-0`.
///
/// A message keeps its id when its queue moves to another group. The id is then [marked](MessageId::moved_to), which its text
/// does not show, and its content has [another key](crate::StateMachine::content_key).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
// Without padding, so that a record stays small.
#[repr(Rust, packed(4))]
pub struct MessageId {
    /// Index of the log entry.
    pub index: u64,
    /// Number of the content in the entry, from 0.
    pub number: u32,
}

/// A Raft group: the root, or one partition of a placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId(pub u16);

/// Identifies a client for request deduplication: a random number chosen by the client. Never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// Identifies a session, which owns its consumers' leases: a random number chosen by the client. Never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// A consumer, unique within its session (an AMQP connection has many, a
/// native stream has one).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConsumerId(pub u32);

/// A node, by the random id in its own store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

/// One run of a node's process. A restarted node has a higher incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// Names one lease of one message. A settlement that names any other lease
/// than the current one is refused as stale.
///
/// Text form `queue.position.attempt.grant`, all decimal; clients treat it as
/// opaque.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token {
    /// The queue that holds the message.
    pub queue: QueueId,
    /// Where in that queue.
    pub position: u64,
    /// Attempt number of the lease, from 1.
    pub attempt: u32,
    /// Counts every lease ever granted by this broker: strictly growing, so
    /// that a worker can use it as a fence in a store of its own.
    pub grant: u64,
}

/// Makes a mutating request safe to repeat (Raft dissertation, section 6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// Who asks.
    pub client: ClientId,
    /// 1 for its first request, then one more for each.
    pub sequence: u64,
    /// The lowest sequence it still waits for. Outcomes below are forgotten.
    pub oldest_unanswered: u64,
}

/// Why a text is not a valid name or id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// A name has a length outside 1 to 255 bytes.
    #[error("{0} has 1 to 255 bytes, this one has {1}")]
    NameLength(&'static str, usize),
    /// A name has a control character, or white space at an end.
    #[error("{0} has printable characters only and no white space at its ends: {1:?}")]
    NameCharacter(&'static str, String),
    /// A token or message id is not of its text form.
    #[error("{text:?} is not {what}")]
    Malformed {
        /// What was expected.
        what: &'static str,
        /// The input, or its beginning.
        text: String,
    },
}

impl ConsumerId {
    /// The id for the leases of [`Get`](crate::command::Command::Get). No consumer has it.
    pub const GET: Self = Self(0);
    /// As `GET`, for a get that removes its message once that is sent. The lease does not hold the key of a `dedup_header`, because
    /// the client may publish it again sooner. It needs machine version 7.
    pub const REMOVING_GET: Self = Self(0xffff_0000);

    /// Whether it is one of those two.
    #[must_use]
    pub fn is_get(self) -> bool {
        self == Self::GET || self == Self::REMOVING_GET
    }

    /// The consumers of a session whose ids have the same upper 16 bits can share a credit.
    #[must_use]
    pub fn in_group(group: u16, number: u16) -> Self {
        Self(u32::from(group) << 16 | u32::from(number))
    }

    /// See [`in_group`](Self::in_group).
    #[must_use]
    pub fn group(self) -> u16 {
        (self.0 >> 16) as u16
    }
}

impl Timestamp {
    /// Later than every time that is ever reached.
    pub const NEVER: Self = Self(u64::MAX);
    /// The latest cluster time. Adding any allowed duration to it still gives a time before [`NEVER`](Self::NEVER).
    pub(crate) const LATEST: Self = Self(u64::MAX / 2);

    /// This time and a span later, saturating.
    #[must_use]
    pub fn after(self, span: Millis) -> Self {
        Self(self.0.saturating_add(span.0))
    }

    /// The first multiple of a step that is not before this time, saturating.
    pub(crate) fn rounded_up(self, step: Millis) -> Self {
        self.0.checked_next_multiple_of(step.0).map_or(Self::NEVER, Self)
    }

    /// How much later this is; zero if it is not.
    #[must_use]
    pub fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

impl ShardId {
    /// The group of all definitions, and of the messages of unplaced queues.
    pub const ROOT: Self = Self(0);
}

impl QueueId {
    /// The index of the root's entry that declared the queue.
    #[must_use]
    pub fn declared_at(self) -> u64 {
        self.0 >> 16
    }
}

impl MessageId {
    /// A log index has at most this many bits, as a [`QueueId`] requires.
    const INDEX_BITS: u32 = 48;

    /// In `number`: the message was published in another group, which `index` already names.
    const FOREIGN: u32 = 1 << 31;
    /// In `number`: the message was published in this group, has left it, and is back.
    const RETURNED: u32 = 1 << 30;

    /// The id that clients see of a message in this shard. The shard is in the upper bits of `index`.
    #[must_use]
    pub fn in_shard(self, shard: ShardId) -> Self {
        if self.is_foreign() {
            return self;
        }
        let index = (self.index % (1 << Self::INDEX_BITS)) | (u64::from(shard.0) << Self::INDEX_BITS);
        Self { index, ..self }
    }

    /// The shard of a qualified id, and the id within it.
    #[must_use]
    pub fn split(self) -> (ShardId, Self) {
        (
            ShardId((self.index >> Self::INDEX_BITS) as u16),
            self.in_shard(ShardId::ROOT),
        )
    }

    /// Whether a move has brought the message into its group.
    #[must_use]
    pub fn is_moved(self) -> bool {
        self.number >= Self::RETURNED
    }

    /// The id by which a shard finds the message of this qualified id, wherever it was published.
    #[must_use]
    pub fn seen_from(self, shard: ShardId) -> Self {
        match self.unmarked().split() {
            (published_in, local) if published_in == shard => local,
            _ => self.as_foreign(),
        }
    }

    /// The form that a qualified id has in the groups in which its message was not published.
    pub(crate) fn as_foreign(self) -> Self {
        self.unmarked().marked(Self::FOREIGN)
    }

    pub(crate) fn is_foreign(self) -> bool {
        self.number & Self::FOREIGN != 0
    }

    /// The id under which a shard stores the message of this qualified id, when a move brings it there.
    #[must_use]
    pub fn moved_to(self, shard: ShardId) -> Self {
        self.seen_from(shard).as_moved()
    }

    /// The form that an id of this group has after a move.
    pub(crate) fn as_moved(self) -> Self {
        if self.is_moved() {
            self
        } else {
            self.marked(Self::RETURNED)
        }
    }

    fn marked(self, mark: u32) -> Self {
        let number = self.number | mark;
        Self { number, ..self }
    }

    pub(crate) fn unmarked(self) -> Self {
        let number = self.number % Self::RETURNED;
        Self { number, ..self }
    }

    /// Greater than every message id.
    pub(crate) const MAX: Self = Self {
        index: u64::MAX,
        number: u32::MAX,
    };
}

/// Truncates unbounded input for use in an error.
fn shortened(text: &str) -> String {
    const CHARS_MAX: usize = 64;
    let mut short: String = text.chars().take(CHARS_MAX).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    short
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.unmarked().split() {
            (ShardId::ROOT, Self { index, number }) => write!(f, "{index}-{number}"),
            (shard, Self { index, number }) => write!(f, "s{shard}:{index}-{number}"),
        }
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}.{}.{}.{}",
            self.queue.0, self.position, self.attempt, self.grant
        )
    }
}

impl FromStr for MessageId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let malformed = || ParseError::Malformed {
            what: "a message id, which is like 17-0",
            text: shortened(text),
        };
        let qualified = text
            .strip_prefix(['s', 'S'])
            .and_then(|rest| rest.split_once(':'));
        let (index, number) = qualified
            .map_or(text, |(_, id)| id)
            .split_once('-')
            .ok_or_else(malformed)?;
        let id = Self {
            index: index.parse().map_err(|_| malformed())?,
            number: number.parse().map_err(|_| malformed())?,
        };
        match qualified.map(|(shard, _)| shard.parse()) {
            None => Ok(id),
            Some(Ok(shard)) if id.split().0 == ShardId::ROOT => Ok(id.in_shard(ShardId(shard))),
            Some(_) => Err(malformed()),
        }
    }
}

impl FromStr for Token {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let malformed = || ParseError::Malformed {
            what: "a token of a delivery",
            text: shortened(text),
        };
        let mut parts = text.split('.');
        let mut next = || parts.next().ok_or_else(malformed);
        let token = Self {
            queue: QueueId(next()?.parse().map_err(|_| malformed())?),
            position: next()?.parse().map_err(|_| malformed())?,
            attempt: next()?.parse().map_err(|_| malformed())?,
            grant: next()?.parse().map_err(|_| malformed())?,
        };
        if parts.next().is_some() {
            return Err(malformed());
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_malformed_token_is_not_echoed_whole() {
        let error = "9".repeat(100_000).parse::<Token>().unwrap_err();
        assert!(error.to_string().len() < 300, "{error}");
    }

    #[test]
    fn what_is_wrong_with_a_text_is_a_sentence() {
        let told = [
            QueueName::new("").unwrap_err(),
            ExchangeName::new(" x").unwrap_err(),
            "17".parse::<MessageId>().unwrap_err(),
            "x".parse::<Token>().unwrap_err(),
        ];
        assert_eq!(
            told.map(|error| error.to_string()),
            [
                "a queue name has 1 to 255 bytes, this one has 0",
                "an exchange name has printable characters only and no white space at its ends: \" x\"",
                "\"17\" is not a message id, which is like 17-0",
                "\"x\" is not a token of a delivery",
            ]
        );
    }
}
