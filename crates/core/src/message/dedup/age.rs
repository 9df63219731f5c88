//! The order of the messages of one key: by their first publishes, and among the attempts of one message by their own.

use serde::{Deserialize, Serialize};

use super::id::DedupId;
use crate::ids::{MessageId, Timestamp};
use crate::queue::Record;

/// When a message, or the one that it retries, was first published. Persisted in snapshots and moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FirstPublish {
    pub(crate) at: Timestamp,
    /// In an [`Age`], it is marked as moved if a move may have shifted `at`.
    pub(crate) message: MessageId,
}

/// A message's place in that order. Persisted in snapshots and moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Age {
    pub(crate) first_publish: FirstPublish,
    pub(crate) message: MessageId,
}

impl Record {
    pub(super) fn age(&self) -> Age {
        let own = FirstPublish {
            at: self.published_at,
            message: self.id,
        };
        let origin = self.dedup_id().and_then(|id| DedupId::parse(id).marks.origin);
        let inherited = origin.map(|origin| FirstPublish {
            message: origin.first_publish.message.as_foreign(),
            ..origin.first_publish
        });
        Age {
            first_publish: inherited.map_or(own, |inherited| own.or_earlier(inherited)),
            message: self.id,
        }
    }
}

impl Age {
    pub(super) fn is_before(self, other: Self) -> bool {
        match self.first_publish.is_same(other.first_publish) {
            // A message that was published in this group is later than those that a move has brought.
            true => !other.message.is_moved() && (self.message.is_moved() || self.message < other.message),
            false => self.first_publish.order() < other.first_publish.order(),
        }
    }
}

impl FirstPublish {
    /// An origin cannot make a message newer than it is.
    pub(super) fn or_earlier(self, inherited: Self) -> Self {
        std::cmp::min_by_key(self, inherited, |publish| publish.order())
    }

    fn order(self) -> (Timestamp, MessageId) {
        (self.at, self.message.unmarked().split().1)
    }

    /// A shard does not know its own number, so the time tells its messages from those of other shards. That of a moved message cannot.
    fn is_same(self, other: Self) -> bool {
        match [self, other].map(|publish| publish.message) {
            [one, another] if one.is_foreign() && another.is_foreign() => one == another,
            [one, another] if one.is_moved() && another.is_moved() => self.order().1 == other.order().1,
            _ => self.order() == other.order(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ShardId;

    const ID: MessageId = MessageId { index: 7, number: 0 };

    fn age(at: u64, first: MessageId, index: u64) -> Age {
        Age {
            first_publish: FirstPublish {
                at: Timestamp(at),
                message: first,
            },
            message: MessageId { index, number: 0 },
        }
    }

    #[test]
    fn a_retry_is_older_than_a_later_message_that_has_its_id_in_another_shard() {
        let retry = age(100, ID.in_shard(ShardId(3)).as_foreign(), 9);
        for later in [ID, ID.in_shard(ShardId(4)).as_foreign()] {
            assert!(retry.is_before(age(200, later, 7)));
        }
    }

    #[test]
    fn a_retry_is_not_older_than_its_message_whose_time_a_move_has_shifted() {
        let qualified = ID.in_shard(ShardId(3));
        let retry = age(100, qualified.as_foreign(), 9);
        for shard in [3, 4] {
            let message = qualified.moved_to(ShardId(shard));
            let shifted = Age {
                message,
                ..age(200, message, 0)
            };
            assert!(!retry.is_before(shifted) && shifted.is_before(retry));
        }
    }
}
