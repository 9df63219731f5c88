//! Reclaiming the log's disk space.

use std::fs;
use std::path::Path;

use quorate_storage::{LogEngine, Options, Record, Store};
use tempfile::{TempDir, tempdir};

use crate::common::{Acks, append, copy_dir, record, wait_until, with};

fn options() -> Options {
    Options {
        log_segment_bytes: 1 << 20,
        snapshot_bytes_per_second: None,
        ..with(LogEngine::Segments)
    }
}

/// Of the segments in use. There are never more than ten others.
fn log_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir.join("data/log")).unwrap().flatten();
    let (spares, segments): (Vec<_>, Vec<_>) =
        files.partition(|file| file.file_name().to_string_lossy().starts_with("spare-"));
    assert!(spares.len() <= 10, "{spares:?}");
    // One may be gone before it is looked at.
    segments
        .iter()
        .filter_map(|file| file.metadata().ok())
        .map(|file| file.len())
        .sum()
}

#[test]
fn a_log_in_segments_shrinks_after_a_purge_and_keeps_what_is_alive() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), options()).unwrap();
    let acks = Acks::default();
    store.log.put_vote("vote".into(), acks.done("vote"));
    store.set_cluster_id([9; 16]).unwrap();
    for round in 0..3 {
        let last = (round + 1) * 12_000;
        for first in (last - 11_999..last).step_by(1000) {
            append(&store, first..=first + 999, 3000, &acks);
        }
        store.log.flush().unwrap();
        assert!(log_bytes(dir.path()) > 36_000_000);
        store
            .log
            .purge_to(last - 211, "marker".into(), acks.done("purge"));
        wait_until("space to come back", || log_bytes(dir.path()) <= 6 << 20);
    }
    acks.expect(1 + 3 * 13);
    let expected: Vec<_> = (35_790..=36_000).map(|index| record(index, 3000)).collect();
    assert!(store.log.read(0, u64::MAX, usize::MAX).unwrap() == expected);
    drop(store);

    let store = Store::open(dir.path(), options()).unwrap();
    assert!(store.log.read(0, u64::MAX, usize::MAX).unwrap() == expected);
    assert_eq!(store.log.purged().unwrap(), (35_789, "marker".into()));
    assert_eq!(store.log.vote().unwrap(), "vote");
    assert_eq!(store.identity().cluster_id, Some([9; 16]));
    assert_eq!(store.identity().incarnation, 2);
}

fn sled_file_bytes(dir: &Path) -> u64 {
    fs::metadata(dir.join("data/log/db")).unwrap().len()
}

/// Writes 40 times what it retains. `QUORATE_STEADY_ROUNDS` makes the run longer.
#[test]
fn a_sled_file_stops_growing_under_steady_load() {
    const ENTRIES: u64 = 200;
    const ENTRY_BYTES: usize = 10_000;
    let rounds: u64 =
        std::env::var("QUORATE_STEADY_ROUNDS").map_or(80, |rounds| rounds.parse().expect("a number"));
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), with(LogEngine::Sled)).unwrap();
    let mut sizes = Vec::new();
    for round in 0..rounds {
        let first = round * ENTRIES + 1;
        for batch in (first..first + ENTRIES).step_by(50) {
            let records = (batch..batch + 50).map(|index| record(index, ENTRY_BYTES));
            store.log.append(records.collect(), Box::new(drop));
            store.log.put_committed("committed".into());
            store.log.flush().unwrap();
        }
        store.log.purge_to(first - 1, "marker".into(), Box::new(drop));
        // Each entry is a chunk of its own.
        wait_until("the purge", || store.log.stats().chunks_purged >= first - 1);
        sizes.push(sled_file_bytes(dir.path()));
    }
    let (early, late) = sizes.split_at(sizes.len() / 4);
    let (early, late) = (early.iter().max().unwrap(), late.iter().max().unwrap());
    // sled frees segments of 2 MiB on threads of its own, so the peak differs by a few of them.
    assert!(*late <= early + (8 << 20) && *late <= 40 << 20, "{sizes:?}");
}

/// A closed directory with a vote, a cluster id, and a sled log of which entries 1901 to 2000 are live.
fn mostly_purged() -> TempDir {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), with(LogEngine::Sled)).unwrap();
    store.set_cluster_id([9; 16]).unwrap();
    store.log.put_vote("vote".into(), Box::new(drop));
    store.log.append((1..=2000).map(entry).collect(), Box::new(drop));
    store.log.put_committed("committed".into());
    store.log.purge_to(1900, "marker".into(), Box::new(drop));
    store.close().unwrap();
    dir
}

/// Most share a chunk with others, and some take several.
fn entry(index: u64) -> Record {
    record(index, if index.is_multiple_of(70) { 40_000 } else { 3000 })
}

/// Opens what [`mostly_purged`] made, and checks that all is there and nothing else.
fn open_and_check(dir: &Path, log_unused_bytes_max: u64) -> Store {
    let options = Options {
        log_unused_bytes_max,
        ..Options::default()
    };
    let store = Store::open(dir, options).unwrap();
    assert_eq!(store.identity().cluster_id, Some([9; 16]));
    assert_eq!(store.log.vote().unwrap(), "vote");
    assert_eq!(store.log.committed().unwrap(), "committed");
    assert_eq!(store.log.purged().unwrap(), (1900, "marker".into()));
    assert!(store.log.read(0, 2001, usize::MAX).unwrap() == (1901..=2000).map(entry).collect::<Vec<_>>());
    assert!(!dir.join("data/log.new").exists() && !dir.join("data/log.old").exists());
    store
}

#[test]
fn a_sled_file_that_is_mostly_unused_shrinks_at_the_next_start() {
    let dir = mostly_purged();
    drop(open_and_check(dir.path(), 32 << 20));
    assert!(
        sled_file_bytes(dir.path()) > 6 << 20,
        "it was not worth a rewrite"
    );

    let store = open_and_check(dir.path(), 4 << 20);
    assert!(sled_file_bytes(dir.path()) <= 2 << 20);
    store.log.append(vec![entry(2001)], Box::new(drop));
    store.close().unwrap();

    let store = open_and_check(dir.path(), 4 << 20);
    assert_eq!(store.log.last_index(), Some(2001));
    assert_eq!(store.identity().incarnation, 4);
}

/// The power-loss test also cuts the power in each of these steps.
#[test]
fn a_start_recovers_from_a_crash_in_each_step_of_a_rewrite() {
    let (before, after) = (mostly_purged(), tempdir().unwrap());
    copy_dir(before.path(), after.path());
    drop(open_and_check(after.path(), 0));
    let (old, new) = (before.path().join("data/log"), after.path().join("data/log"));
    let partial = after.path().join("partial");
    fs::create_dir(&partial).unwrap();
    fs::write(partial.join("db"), "half").unwrap();
    for crash in [
        [("log", &old), ("log.new", &partial)],
        [("log", &old), ("log.new", &new)],
        [("log.old", &old), ("log.new", &new)],
        [("log.old", &old), ("log", &new)],
        [("log.old", &partial), ("log", &new)],
    ] {
        for log_unused_bytes_max in [0, u64::MAX] {
            let dir = tempdir().unwrap();
            copy_dir(before.path(), dir.path());
            fs::remove_dir_all(dir.path().join("data/log")).unwrap();
            for (name, database) in crash {
                copy_dir(database, &dir.path().join("data").join(name));
            }
            open_and_check(dir.path(), log_unused_bytes_max);
        }
    }
}
