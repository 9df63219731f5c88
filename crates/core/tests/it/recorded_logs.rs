//! Every released machine version still applies its logs as it did.
//!
//! `tests/samples/logs-vN.bin` has the logs of the golden scripts and of random plans under version N, with the outcomes and the
//! state hash of each entry. Some random logs upgrade to version 6 halfway. The scripts with thousands of messages are only under
//! versions 3 and 6, because version 4 changed the limits on the work of an entry.
//!
//! At a release, `RECORD_LOGS=1 cargo test recorded_logs` writes the file of the newest version. It never replaces one.

#![allow(clippy::disallowed_methods)] // reads and writes its samples

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_core::batch::{self, Batch};
use quorate_core::{Applied, MachineVersion, StateMachine};
use serde::{Deserialize, Serialize};

use crate::batches::RELEASED;
use crate::golden;
use crate::properties::random_log::{self, Entry};

#[derive(Serialize, Deserialize)]
struct RecordedLog {
    name: String,
    entries: Vec<RecordedEntry>,
}

#[derive(Default, Serialize, Deserialize)]
struct RecordedEntry {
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
    for version in (1..=RELEASED.0).map(MachineVersion) {
        let logs: Vec<RecordedLog> = postcard::from_bytes(&std::fs::read(path(version)).unwrap()).unwrap();
        assert!(logs.len() > 100, "version {version} has {} logs", logs.len());
        for RecordedLog { name, entries } in logs {
            let mut broker = StateMachine::at(version);
            for entry in entries {
                let Applied {
                    outcomes, effects, ..
                } = entry.apply(&mut broker);
                assert!(
                    broker.state_hash() as u64 == entry.hash,
                    "{name} under version {version}, entry {}\nrecorded: {:?}\noutcomes: {outcomes:?}\neffects: {effects:?}",
                    entry.index,
                    batch::decode_outcomes(&entry.outcomes),
                );
            }
        }
    }
}

fn record_newest_version() {
    let logs = golden::logs().into_iter().chain(random_log::logs());
    let recorded = Vec::from_iter(logs.map(|(name, log)| RecordedLog::of(name, &log)));
    let mut file = File::create_new(path(MachineVersion::NEWEST)).unwrap();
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

fn path(version: MachineVersion) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/samples/logs-v{version}.bin"))
}
