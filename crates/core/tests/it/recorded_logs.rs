//! Every released machine version still applies its logs as it did.
//!
//! `tests/samples/logs-vN.bin` has the logs of the golden scripts and of random plans under version N, with the outcomes and the
//! state hash of each entry. Some random logs upgrade to version 6 halfway. The scripts with thousands of messages are only under
//! versions 3 and 6, because version 4 changed the limits on the work of an entry.
//!
//! `examples-v1-to-v5.bin` has the logs of example tests, which reach the rules of placements, streams and large entries, with some
//! snapshots of those versions.
//!
//! At a release, `RECORD_LOGS=1 cargo test recorded_logs` writes the file of the newest version. It never replaces one.

#![allow(clippy::disallowed_methods)] // writes a sample

use std::fs::File;
use std::io::Write as _;

use bytes::Bytes;
use quorate_core::batch::{self, Batch};
use quorate_core::{Applied, MachineVersion, StateMachine};
use serde::{Deserialize, Serialize};

use crate::batches::{RELEASED, path_of, read_sample};
use crate::properties::random_log::{self, Entry};
use crate::{golden, support};

/// A log with the version that it starts under.
#[derive(Deserialize)]
pub(crate) struct ReleasedLog {
    version: MachineVersion,
    pub(crate) log: RecordedLog,
    /// Each with the index of its last entry.
    snapshots: Vec<(u64, Bytes)>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct RecordedLog {
    pub(crate) name: String,
    pub(crate) entries: Vec<RecordedEntry>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct RecordedEntry {
    index: u64,
    /// Its contents are empty, because apply reads only their lengths.
    batch: Bytes,
    content_lengths: Vec<u32>,
    /// They explain a failure. The hash decides, because a release may reword a rejection.
    outcomes: Bytes,
    /// The low half of the state hash, which covers the outcomes and the effects.
    hash: u64,
}

#[test]
fn each_released_version_gives_its_recorded_outcomes_and_hashes() {
    if std::env::var_os("RECORD_LOGS").is_some() {
        record_newest_version();
    }
    for ReleasedLog { version, log, .. } in released_logs() {
        let mut broker = StateMachine::at(version);
        for entry in log.entries {
            let Applied {
                outcomes, effects, ..
            } = entry.apply(&mut broker);
            assert!(
                broker.state_hash() as u64 == entry.hash,
                "{} under version {version}, entry {}\nrecorded: {:?}\noutcomes: {outcomes:?}\neffects: {effects:?}",
                log.name,
                entry.index,
                batch::decode_outcomes(&entry.outcomes),
            );
        }
    }
}

#[test]
fn each_recorded_snapshot_has_the_state_of_its_log() {
    let mut count = 0;
    for released in released_logs() {
        for (index, snapshot) in &released.snapshots {
            let length = released
                .log
                .entries
                .partition_point(|entry| entry.index <= *index);
            let name = format!("{} at entry {index}", released.log.name);
            support::check_old_snapshot(&name, snapshot, released.replay(length));
            count += 1;
        }
    }
    assert!(count > 100, "only {count} snapshots");
}

pub(crate) fn released_logs() -> Vec<ReleasedLog> {
    let mut released: Vec<ReleasedLog> = postcard::from_bytes(&read_sample("examples-v1-to-v5.bin")).unwrap();
    for version in (1..=RELEASED.0).map(MachineVersion) {
        let logs: Vec<RecordedLog> = postcard::from_bytes(&read_sample(&file_name(version))).unwrap();
        assert!(logs.len() > 100, "version {version} has {} logs", logs.len());
        released.extend(logs.into_iter().map(|log| ReleasedLog {
            version,
            log,
            snapshots: Vec::new(),
        }));
    }
    released
}

impl ReleasedLog {
    /// The state after so many entries.
    pub(crate) fn replay(&self, length: usize) -> StateMachine {
        let mut broker = StateMachine::at(self.version);
        for entry in &self.log.entries[..length] {
            entry.apply(&mut broker);
        }
        broker
    }

    /// The number of its first entries after which the version is still below the floor.
    pub(crate) fn length_below_floor(&self) -> usize {
        let mut broker = StateMachine::at(self.version);
        let is_below = |entry: &&RecordedEntry| {
            entry.apply(&mut broker);
            broker.machine_version() < MachineVersion::FLOOR
        };
        self.log.entries.iter().take_while(is_below).count()
    }
}

fn record_newest_version() {
    let logs = golden::logs().into_iter().chain(random_log::logs());
    let recorded = Vec::from_iter(logs.map(|(name, log)| RecordedLog::of(name, &log)));
    let mut file = File::create_new(path_of(&file_name(MachineVersion::NEWEST))).unwrap();
    file.write_all(&postcard::to_vec(&recorded).unwrap()).unwrap();
}

impl RecordedLog {
    fn of(name: String, log: &[Entry]) -> Self {
        let mut broker = StateMachine::new();
        let record = |entry: &Entry| {
            let contents = vec![Bytes::new(); entry.contents.len()];
            let mut recorded = RecordedEntry {
                index: entry.meta.index,
                batch: batch::encode(MachineVersion::NEWEST, entry.meta.at, &entry.requests, &contents),
                content_lengths: entry.contents.clone(),
                ..RecordedEntry::default()
            };
            recorded.outcomes = batch::encode_outcomes(&recorded.apply(&mut broker).outcomes);
            recorded.hash = broker.state_hash() as u64;
            recorded
        };
        let entries = log.iter().map(record).collect();
        Self { name, entries }
    }
}

impl RecordedEntry {
    fn apply(&self, broker: &mut StateMachine) -> Applied {
        let batch = Batch::decode(self.batch.clone()).unwrap();
        broker.apply(batch.meta(self.index), &batch.requests, &self.content_lengths)
    }
}

fn file_name(version: MachineVersion) -> String {
    format!("logs-v{version}.bin")
}
