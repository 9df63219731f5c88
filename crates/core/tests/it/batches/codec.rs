//! The log entry format: entries round-trip, and malformed bytes are refused.

use std::assert_matches;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_core::batch::{self, Batch, BatchError};
use quorate_core::command::{Command, PurgeStates, Request};
use quorate_core::ids::{ClientId, QueueName, RequestId, Timestamp};
use quorate_core::outcome::{Rejection, Reply};
use quorate_core::{MachineVersion, StateMachine, UnsupportedVersion};

use super::version_1::{contents, requests};
use super::{FLOOR, V1, read_sample, upgrade_entry};

fn sample() -> Bytes {
    batch::encode(FLOOR, Timestamp(1_700_000_000_000), &requests(), &contents())
}

#[test]
fn a_batch_comes_back_as_it_was() {
    let encoded = sample();
    let decoded = Batch::decode(encoded.clone()).unwrap();
    assert_eq!(decoded.at, Timestamp(1_700_000_000_000));
    assert_eq!(decoded.requests, requests());
    assert_eq!(decoded.contents, contents());
    assert_eq!(decoded.content_lengths(), [0, 19, 7]);
    assert_eq!(
        batch::encode(FLOOR, decoded.at, &decoded.requests, &decoded.contents),
        encoded
    );
}

#[test]
fn a_command_that_comes_again_keeps_its_own_id() {
    let commands = requests().into_iter().map(|request| request.command);
    let twice = commands.flat_map(|command| [command.clone(), command]);
    let requests: Vec<Request> = (1..)
        .zip(twice)
        .map(|(sequence, command)| Request {
            id: (sequence % 3 > 0).then_some(RequestId {
                client: ClientId(7),
                sequence,
                oldest_unanswered: 1,
            }),
            command,
        })
        .collect();
    let encoded = batch::encode(FLOOR, Timestamp(1), &requests, &[contents(), contents()].concat());
    assert_eq!(Batch::decode(encoded).unwrap().requests, requests);
}

#[test]
fn the_length_of_a_batch_is_known_before_it_is_encoded() {
    let length = |requests: &[Request], contents: &[Bytes]| {
        batch::encode(FLOOR, Timestamp(1), requests, contents).len()
    };
    let added = length(&requests(), &contents()) - length(&[], &[]);
    assert_eq!(batch::encoded_len(&requests(), &contents()), added);
}

#[test]
fn no_batch_is_written_below_the_floor() {
    assert_eq!(batch::encode(V1, Timestamp(5), &[], &[])[0], FLOOR.0);
}

#[test]
fn an_empty_batch_is_one_too() {
    let encoded = batch::encode(FLOOR, Timestamp(5), &[], &[]);
    assert_eq!(Batch::decode(encoded).unwrap().requests, []);
}

#[test]
fn a_content_is_found_by_its_number_and_not_copied() {
    let encoded = sample();
    let content = batch::content(&encoded, 1).unwrap();
    assert_eq!(content, contents()[1]);
    assert!(encoded.as_ptr_range().contains(&content.as_ptr()));
    assert_eq!(batch::content(&encoded, 0).unwrap(), Bytes::new());
    assert_eq!(
        batch::content(&encoded, 3),
        Err(BatchError::NoSuchContent { number: 3, count: 3 })
    );
}

#[test]
fn a_publish_without_its_contents_is_no_batch() {
    let encoded = batch::encode(FLOOR, Timestamp(1), &requests(), &contents()[..2]);
    assert_matches!(Batch::decode(encoded), Err(BatchError::Malformed(_)));
}

#[test]
fn a_name_is_checked_where_it_is_decoded() {
    let name = QueueName::new("xyz").unwrap();
    let encoded = batch::encode(
        FLOOR,
        Timestamp(1),
        &[Request {
            id: None,
            command: Command::PurgeQueue {
                name,
                states: PurgeStates::WAITING,
            },
        }],
        &[],
    );
    let mut broken = encoded.to_vec();
    let place = encoded.windows(3).position(|bytes| bytes == b"xyz").unwrap();
    broken[place] = b'\n';
    assert_matches!(Batch::decode(broken.into()), Err(BatchError::Malformed(_)));
}

#[test]
fn outcomes_come_back_as_they_were() {
    let outcomes = vec![
        Ok(Reply::Done),
        Err(Rejection::StaleLease),
        Ok(Reply::Settled(vec![Err(Rejection::LimitExceeded(
            "x".to_owned(),
        ))])),
    ];
    let encoded = batch::encode_outcomes(&outcomes);
    assert_eq!(batch::decode_outcomes(&encoded), Ok(outcomes));
    for end in 0..encoded.len() {
        assert!(batch::decode_outcomes(&encoded[..end]).is_err());
    }
}

#[test]
fn an_upgrade_to_an_unknown_version_is_refused_by_its_first_byte() {
    let next = MachineVersion(MachineVersion::NEWEST.0 + 1);
    let entry = upgrade_entry(next);
    assert_eq!(Batch::decode(entry.clone()), Err(UnsupportedVersion(next).into()));

    let mut mislabelled = entry.to_vec();
    mislabelled[0] = MachineVersion::NEWEST.0;
    assert_matches!(Batch::decode(mislabelled.into()), Err(BatchError::Malformed(_)));
}

/// A batch of version 1 or of today.
fn any_sample() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec![read_sample("batch-v1.bin"), sample()])
}

proptest! {
    #[test]
    fn a_batch_that_is_cut_short_is_refused(encoded in any_sample(), end in any::<prop::sample::Index>()) {
        let cut = encoded.slice(..end.index(encoded.len()));
        prop_assert!(Batch::decode(cut).is_err());
    }

    /// A flipped bit may give another batch (its checksum is storage's), never
    /// a panic, and never a content from outside.
    #[test]
    fn a_flipped_bit_brings_nothing_down(encoded in any_sample(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let mut bytes = encoded.to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let bytes = Bytes::from(bytes);
        for number in 0..4 {
            let _ = batch::content(&bytes, number);
        }
        if let Ok(decoded) = Batch::decode(bytes) {
            let mut broker = StateMachine::before_log();
            broker.apply(decoded.meta(1), &decoded.requests, &decoded.content_lengths());
        }
    }

    #[test]
    fn noise_is_refused(
        version in 1..=MachineVersion::NEWEST.0,
        encoded in any_sample(),
        noise in prop::collection::vec(any::<u8>(), 1..200),
    ) {
        let after_version = Bytes::from([&[version][..], &noise].concat());
        prop_assert!(batch::content(&after_version, 0).is_err());
        prop_assert!(Batch::decode(after_version).is_err());
        prop_assert!(Batch::decode([&encoded[..], &noise].concat().into()).is_err());
    }
}
