//! The rolling state hash over all applied entries, their outcomes and their effects.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use crate::legacy::{OldRule, Rules, v1};
use crate::machine::state_machine::{Applied, Meta};
use crate::outcome::{Outcome, Rejection, Reply};

/// `h(i) = xxh3_128(h(i-1), index, digest, outcomes, effects)`. It is equal on nodes that applied the same entries with
/// the same results and, barring a collision, differs otherwise. Retried requests need no hashing, because they follow
/// from the entries.
///
/// A rejection is hashed by its code, so a release may reword its text.
#[derive(Debug, Default)]
pub(crate) struct RollingHash {
    value: u128,
    scratch: Vec<u8>,
}

/// Bytes of scratch buffer that are kept between entries.
const SCRATCH_BYTES_MAX: usize = 1 << 20;

impl RollingHash {
    pub(crate) fn new(value: u128) -> Self {
        Self {
            value,
            scratch: Vec::new(),
        }
    }

    pub(crate) fn value(&self) -> u128 {
        self.value
    }

    pub(crate) fn update(&mut self, rules: Rules, meta: &Meta, applied: &Applied) {
        let scratch = &mut self.scratch;
        scratch.clear();
        scratch.extend_from_slice(&self.value.to_le_bytes());
        scratch.extend_from_slice(&meta.index.to_le_bytes());
        scratch.extend_from_slice(&meta.digest.to_le_bytes());
        if rules.has(OldRule::RejectionTextsHashed) {
            v1::encode_for_hash(&applied.outcomes, scratch);
        } else {
            for outcome in &applied.outcomes {
                encode_with_codes(outcome, scratch);
            }
        }
        encode_into(&applied.effects, scratch);
        self.value = xxh3_128(scratch);
        scratch.shrink_to(SCRATCH_BYTES_MAX);
    }
}

/// Appends an outcome with each rejection in it replaced by its code.
fn encode_with_codes(outcome: &Outcome, bytes: &mut Vec<u8>) {
    fn encode_each<T: Serialize>(results: &[Result<T, Rejection>], bytes: &mut Vec<u8>) {
        encode_into(&results.len(), bytes);
        for result in results {
            encode_into(&result.as_ref().map_err(code), bytes);
        }
    }
    match outcome {
        Err(rejection) => bytes.extend([0, code(rejection)]),
        Ok(Reply::Settled(results)) => {
            bytes.push(1);
            encode_each(results, bytes);
        }
        Ok(Reply::Operated { results, queues }) => {
            bytes.push(2);
            encode_each(results, bytes);
            encode_into(queues, bytes);
        }
        Ok(without_rejections) => {
            bytes.push(3);
            encode_into(without_rejections, bytes);
        }
    }
}

/// Released codes never change.
fn code(rejection: &Rejection) -> u8 {
    match rejection {
        Rejection::QueueNotFound(_) => 1,
        Rejection::QueueConflict { .. } => 2,
        Rejection::QueueNotEmpty { .. } => 3,
        Rejection::QueueInUse { .. } => 4,
        Rejection::QueueFull { .. } => 5,
        Rejection::InvalidArgument { .. } => 6,
        Rejection::StaleLease => 7,
        Rejection::RequestForgotten => 8,
        Rejection::SessionNotFound => 9,
        Rejection::LimitExceeded(_) => 10,
        Rejection::ExchangeNotFound(_) => 11,
        Rejection::ExchangeConflict { .. } => 12,
        Rejection::ExchangeInUse { .. } => 13,
        Rejection::Unroutable { .. } => 14,
        Rejection::MessageNotFound { .. } => 15,
        Rejection::WrongState { .. } => 16,
        Rejection::SingleActiveConsumer(_) => 17,
        Rejection::TransactionRefused { .. } => 18,
        Rejection::VhostNotFound(_) => 19,
        Rejection::UserNotFound(_) => 20,
        Rejection::UserExists(_) => 21,
        Rejection::QueueLocked(_) => 22,
        Rejection::ExclusiveConsumer(_) => 23,
        Rejection::AdminRequired => 24,
        Rejection::ScheduleNotFound(_) => 25,
        Rejection::ScheduleConflict(_) => 26,
        Rejection::CrossPlacement(_) => 27,
        Rejection::PlacementNotFound(_) => 28,
        Rejection::PlacementConflict { .. } => 29,
        Rejection::Moving(_) => 30,
        Rejection::WrongQueueType { .. } => 31,
        Rejection::ReaderNotFound(..) => 32,
        Rejection::ReaderActive(..) => 33,
        Rejection::StaleReader(..) => 34,
        Rejection::ForeignReader(..) => 35,
    }
}

/// Appends the postcard of a value.
pub(crate) fn encode_into(value: &impl Serialize, bytes: &mut Vec<u8>) {
    postcard::serialize_with_flavor(value, bytes).expect("memory takes all that postcard writes");
}

/// The bytes of the postcard of a value.
pub(crate) fn encoded_len(value: &impl Serialize) -> usize {
    postcard::serialized_size(value).expect("counting cannot fail")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Timestamp;
    use crate::version::MachineVersion;

    fn hash(version: MachineVersion, outcome: Outcome) -> u128 {
        let meta = Meta {
            index: 1,
            at: Timestamp(1),
            digest: 1,
        };
        let applied = Applied {
            outcomes: vec![outcome],
            ..Applied::default()
        };
        let mut hash = RollingHash::default();
        hash.update(Rules { version }, &meta, &applied);
        hash.value()
    }

    #[test]
    fn version_2_hashes_the_code_of_a_rejection_and_version_1_its_text() {
        let places: [fn(Rejection) -> Outcome; 3] = [
            Err,
            |rejection| Ok(Reply::Settled(vec![Err(rejection)])),
            |rejection| {
                let (results, queues) = (vec![Err(rejection)], Vec::new());
                Ok(Reply::Operated { results, queues })
            },
        ];
        for place in places {
            let worded =
                |version, text: &str| hash(version, place(Rejection::LimitExceeded(text.to_owned())));
            let (v1, v2) = (MachineVersion::V1, MachineVersion(2));
            assert_ne!(worded(v1, "one"), worded(v1, "another"));
            assert_eq!(worded(v2, "one"), worded(v2, "another"));
            assert_ne!(worded(v2, "one"), hash(v2, place(Rejection::StaleLease)));
        }
    }
}
