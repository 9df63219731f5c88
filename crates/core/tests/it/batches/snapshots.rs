//! Snapshots that cannot be written or restored.

use std::assert_matches;

use quorate_core::ids::Timestamp;
use quorate_core::{MachineVersion, Meta, RestoreError, StateMachine, UnsupportedVersion};

use crate::support;

#[test]
fn a_snapshot_that_cannot_be_restored_says_why() {
    let bytes = support::image(&StateMachine::new());
    let restore = |bytes: &[u8]| StateMachine::restore([Ok::<_, std::io::Error>(bytes.to_vec())].into_iter());
    assert!(restore(&bytes).is_ok());
    assert_matches!(restore(&[]), Err(RestoreError::Truncated));
    assert_matches!(restore(&bytes[..bytes.len() - 1]), Err(RestoreError::Truncated));
    assert_matches!(
        restore(&[9]),
        Err(RestoreError::Version(UnsupportedVersion(MachineVersion(9))))
    );
    let mut flipped = bytes.to_vec();
    flipped[8] ^= 1;
    assert_matches!(restore(&flipped), Err(RestoreError::Corrupt(_)));
    let failing = [Ok(bytes[..3].to_vec()), Err(std::io::Error::other("disk"))];
    assert_matches!(
        StateMachine::restore(failing.into_iter()),
        Err(RestoreError::Source(_))
    );
}

#[test]
#[should_panic = "no snapshot under machine version 1"]
fn no_snapshot_is_written_below_the_floor() {
    let mut state = StateMachine::before_log();
    let (index, at, digest) = (1, Timestamp(1), 0);
    let _ = state.apply(Meta { index, at, digest }, &[], &[]);
    support::image(&state);
}

#[test]
fn a_sink_that_fails_ends_the_writing() {
    let mut pieces = 0;
    let mut sink = |_: &[u8]| {
        pieces += 1;
        Err("full")
    };
    assert_eq!(StateMachine::new().snapshot().write(&mut sink), Err("full"));
    assert_eq!(pieces, 1);
}
