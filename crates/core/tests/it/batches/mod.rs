//! The stored formats: entries, outcomes and snapshots stay readable by every later version.
//!
//! A released sample is never changed. A new version gets samples of its own.

#![allow(clippy::disallowed_methods)] // reads samples

mod codec;
mod snapshots;
mod upgrades;
mod version_1;
mod version_3;
mod version_4;
mod version_5;
mod version_6;
mod version_6_amqp1;
mod version_7;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_core::batch::{self, Batch};
use quorate_core::command::{Command, Request};
use quorate_core::ids::Timestamp;
use quorate_core::{MachineVersion, StateMachine};

use crate::support;

const V1: MachineVersion = MachineVersion(1);
const V2: MachineVersion = MachineVersion(2);
const V3: MachineVersion = MachineVersion(3);
const V4: MachineVersion = MachineVersion(4);
const V5: MachineVersion = MachineVersion(5);
const V6: MachineVersion = MachineVersion::V6;
const FLOOR: MachineVersion = MachineVersion::FLOOR;
/// The newest version that a release has.
pub(crate) const RELEASED: MachineVersion = V6;

/// Checks that the batch of these commands, with empty contents, equals the sample. Returns the commands as the sample has them.
pub(crate) fn check_kept_entry(
    sample: &str,
    commands: impl IntoIterator<Item = Command>,
    version: MachineVersion,
) -> Vec<Command> {
    let requests = Vec::from_iter(commands.into_iter().map(|command| Request { id: None, command }));
    let contents = requests.iter().map(|request| request.command.contents()).sum();
    let written = encode(
        version,
        Timestamp(20_000),
        &requests,
        &vec![Bytes::new(); contents],
    );
    let kept = kept(sample, &written);
    assert_eq!(
        (kept[0], &kept),
        (version.0, &written),
        "{sample} is written otherwise than it was"
    );
    let decoded = Batch::decode(kept).unwrap().requests;
    assert_eq!(decoded, requests);
    Vec::from_iter(decoded.into_iter().map(|request| request.command))
}

/// Checks that the sample has the state of this broker and, from the floor on, that the broker writes its bytes.
pub(crate) fn check_kept_snapshot(name: &str, broker: StateMachine, version: MachineVersion) {
    assert_eq!(broker.machine_version(), version);
    if version < FLOOR {
        return support::check_old_snapshot(name, &read_sample(name), broker);
    }
    let written = support::image(&broker);
    let kept = kept(name, &written);
    let restored = support::restore(&kept);
    assert_eq!(restored.machine_version(), version);
    assert_eq!(restored.state_hash(), broker.state_hash());
    assert_eq!(support::image(&restored), kept);
    assert_eq!(
        kept, written,
        "version {version} is written otherwise than it was"
    );
}

/// The kept sample of that name. `UPDATE_GOLDENFILES=1` writes a missing one, unless its version is released.
pub(crate) fn kept(name: &str, fresh: &[u8]) -> Bytes {
    let path = path_of(name);
    let version = name
        .split(['-', '.'])
        .find_map(|part| part.strip_prefix('v')?.parse().ok());
    let is_released = MachineVersion(version.expect("the name has a version")) <= RELEASED;
    if !is_released && !path.exists() && std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(&path, fresh).unwrap();
    }
    read_sample(name)
}

pub(crate) fn read_sample(name: &str) -> Bytes {
    std::fs::read(path_of(name)).expect(name).into()
}

pub(crate) fn path_of(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/samples")
        .join(name)
}

/// A batch as the release of this version wrote it. From version 2 on, releases differ only in the first byte.
fn encode(version: MachineVersion, at: Timestamp, requests: &[Request], contents: &[Bytes]) -> Bytes {
    let mut bytes = batch::encode(version, at, requests, contents).to_vec();
    if version < FLOOR {
        bytes[0] = version.0;
    }
    bytes.into()
}

fn upgrade_entry(to: MachineVersion) -> Bytes {
    encode(to, Timestamp(1), &[upgrade(to)], &[])
}

fn upgrade(to: MachineVersion) -> Request {
    Request {
        id: None,
        command: Command::Upgrade { to },
    }
}

fn replay(log: impl IntoIterator<Item = Bytes>) -> StateMachine {
    let mut broker = StateMachine::before_log();
    for (entry, index) in log.into_iter().zip(1..) {
        let batch = Batch::decode(entry).unwrap();
        broker.apply_batch(index, &batch);
    }
    broker
}
