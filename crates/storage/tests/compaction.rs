//! Space of the log that comes back.

mod common;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use common::{Acks, append, record};
use quorate_storage::{Options, Store};
use tempfile::tempdir;

fn options() -> Options {
    Options {
        log_segment_bytes: 1 << 20,
        snapshot_bytes_per_second: None,
        ..Options::default()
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

/// Waits until little is left.
fn wait_until_given_back(dir: &Path) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while log_bytes(dir) > 6 << 20 {
        assert!(Instant::now() < deadline, "{} bytes", log_bytes(dir));
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_log_shrinks_after_a_purge_and_keeps_what_is_alive() {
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
        wait_until_given_back(dir.path());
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
