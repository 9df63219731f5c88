//! Writing, reading and iterating over contents, and dropping their volumes.

#![allow(clippy::print_stdout)] // it tells its seed

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quorate_storage::{Content, LogEngine, Options, Record, StorageError, Store, TransferProgress};
use tempfile::{TempDir, tempdir};

use crate::common::{on_each_engine, wait_until};

const LENS: [usize; 8] = [0, 1, 100, 16_363, 16_364, 32_750, 100_000, 3 << 20];

fn open() -> (TempDir, Store) {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), options()).unwrap();
    (dir, store)
}

fn options() -> Options {
    Options {
        snapshot_bytes_per_second: None,
        ..Options::default()
    }
}

fn as_live(content: &Content) -> (u64, u32, u32) {
    (content.index, content.number, content.bytes.len() as u32)
}

/// Options with volumes of `bytes` bytes.
fn volumes_of(bytes: u64) -> Options {
    Options {
        contents_volume_bytes: bytes,
        contents_cache_bytes: 128 << 20,
        ..options()
    }
}

/// The same with a log whose segments are small, and kept.
fn keeping(engine: LogEngine, bytes: u64) -> Options {
    Options {
        log_engine: Some(engine),
        log_segment_bytes: 50_000,
        bodies_bytes_min: 9_000,
        split: Some(split),
        ..volumes_of(bytes)
    }
}

fn open_keeping(dir: &Path, engine: LogEngine) -> Store {
    let store = Store::open(dir, keeping(engine, 100_000)).unwrap();
    store.raise_format().unwrap();
    store
}

/// An entry of the number of its contents, their lengths, and their bytes.
fn entry(index: u64, contents: &[Content]) -> Record {
    let own = Vec::from_iter(contents.iter().filter(|content| content.index == index));
    let mut bytes = BytesMut::new();
    bytes.put_u32_le(own.len() as u32);
    own.iter()
        .for_each(|content| bytes.put_u32_le(content.bytes.len() as u32));
    own.iter().for_each(|content| bytes.put_slice(&content.bytes));
    Record::new(index, bytes.freeze())
}

fn split(record: &Record) -> Result<Vec<Bytes>, String> {
    let mut rest = record.bytes.clone();
    let count = rest.get_u32_le();
    let lens = Vec::from_iter((0..count).map(|_| rest.get_u32_le() as usize));
    Ok(lens.into_iter().map(|len| rest.split_to(len)).collect())
}

/// Links or copies the live contents as a snapshot does, then purges the log. Returns how many were copied.
fn cover(store: &Store, live: &[Content]) -> usize {
    store.log.flush().unwrap();
    let ids: Vec<_> = live.iter().map(as_live).collect();
    let others = store.contents.keep(&store.log, &ids).unwrap();
    let copied: Vec<_> = live
        .iter()
        .filter(|content| others.binary_search(&as_live(content)).is_ok())
        .cloned()
        .collect();
    assert_eq!(copied.len(), others.len());
    put(store, &copied);
    if let Some(last) = store.log.last_index() {
        store
            .log
            .purge_to(last, "marker".into(), Box::new(Result::unwrap));
        store.log.flush().unwrap();
    }
    copied.len()
}

#[test]
fn contents_lie_beside_sled_once_the_format_is_raised() {
    let dir = tempdir().unwrap();
    let open = || {
        let split = Some(split as _);
        Store::open(dir.path(), Options { split, ..options() }).unwrap()
    };
    let format = || std::fs::read_to_string(dir.path().join("IDENTITY")).unwrap();
    let bodies = dir.path().join("data/bodies/0000000000000001");
    let mut written = Vec::new();
    let mut append = |store: &Store, count: u32| {
        let index = written.len() as u64 + 1;
        let contents = Vec::from_iter((0..count).map(|number| of_len(index, number, 1_000)));
        written.push(entry(index, &contents));
        store
            .log
            .append(vec![entry(index, &contents)], Box::new(Result::unwrap));
        store.log.flush().unwrap();
        std::fs::metadata(&bodies).unwrap().len() / 100_000
    };

    let store = open();
    assert_eq!(append(&store, 100), 0);
    assert!(format().contains("format 7"));
    store.raise_format().unwrap();
    assert!(format().contains("format 8"));
    assert_eq!(append(&store, 100), 1);
    drop(store);
    let store = open();
    assert_eq!(append(&store, 100), 2);
    drop(store);
    assert!(open().log.read(0, u64::MAX, usize::MAX).unwrap() == written);
}

#[test]
fn a_kept_segment_shows_no_content_of_an_entry_that_was_replaced() {
    let dir = tempdir().unwrap();
    let store = open_keeping(dir.path(), LogEngine::Sled);
    let written = Vec::from_iter((1..=8).map(|index| of_len(index, 0, 10_000)));
    for index in 1..=8 {
        store
            .log
            .append(vec![entry(index, &written)], Box::new(Result::unwrap));
        store.log.flush().unwrap();
    }
    let committed = Vec::from_iter(written[..4].iter().map(as_live));
    assert_eq!(store.contents.keep(&store.log, &committed).unwrap(), []);
    store.log.truncate_from(5, Box::new(Result::unwrap));
    store.log.flush().unwrap();
    assert!(all(&store) == written[..4]);
}

on_each_engine!(
    a_segment_of_the_log_is_kept_for_what_is_alive_in_it,
    a_kept_segment_that_is_damaged_is_an_error_when_it_is_read,
);

fn a_segment_of_the_log_is_kept_for_what_is_alive_in_it(engine: LogEngine) {
    let dir = tempdir().unwrap();
    let store = open_keeping(dir.path(), engine);
    // Short entries share a chunk, long ones are cut, and some lie across two segments.
    let lens = [10, 3000, 20_000, 500, 40_000, 0, 7000];
    let written: Vec<_> = (1..=70)
        .flat_map(|index| {
            (0..3).map(move |number| of_len(index, number, lens[(index as usize * 3 + number as usize) % 7]))
        })
        .collect();
    for index in 1..=70 {
        let record = entry(index, &written);
        store.log.append(vec![record], Box::new(Result::unwrap));
        store.log.flush().unwrap();
    }
    // Of the first half, one in ten is alive.
    let live: Vec<_> = written
        .iter()
        .enumerate()
        .filter(|(at, content)| content.index > 35 || at % 10 == 0)
        .map(|(_, content)| content.clone())
        .collect();
    let copied = cover(&store, &live);
    assert!(copied > 10, "those of the first half: {copied}");
    assert!(copied < 40, "and the last: {copied}");
    assert_eq!(store.log.first_index(), None);

    let check = |store: &Store| {
        for Content { index, number, bytes } in &live {
            let found = store.contents.get(*index, *number, bytes.len()).unwrap();
            assert_eq!(found.as_ref(), Some(bytes), "{index}/{number}");
        }
        let walked = all(store);
        assert!(live.iter().all(|content| walked.contains(content)));
        assert!(walked.iter().all(|content| written.contains(content)));
    };
    check(&store);
    drop(store);
    let store = open_keeping(dir.path(), engine);
    check(&store);

    // What little is left of some is written again.
    let last: Vec<_> = live.iter().step_by(20).cloned().collect();
    let ids: Vec<_> = last.iter().map(as_live).collect();
    for _ in 0..20 {
        store.contents.retain(&ids, 70).unwrap();
    }
    let walked = all(&store);
    assert!(last.iter().all(|content| walked.contains(content)));
    assert!(
        walked.len() < live.len() / 4,
        "{} of {}",
        walked.len(),
        live.len()
    );
    store.contents.retain(&[], 70).unwrap();
    assert_eq!(all(&store), []);
    assert_eq!(volumes(dir.path()).len(), 1);
}

fn a_kept_segment_that_is_damaged_is_an_error_when_it_is_read(engine: LogEngine) {
    let dir = tempdir().unwrap();
    let store = open_keeping(dir.path(), engine);
    let written: Vec<_> = (1..=30).map(|index| of_len(index, 0, 10_000)).collect();
    for index in 1..=30 {
        store
            .log
            .append(vec![entry(index, &written)], Box::new(Result::unwrap));
        store.log.flush().unwrap();
    }
    cover(&store, &written);
    let first = dir.path().join("data/contents/0000000000000002/0000000000000001");
    // While the log still has its link to the file, the open would find the damage.
    wait_until("the log to retire the segment", || {
        std::fs::metadata(&first).unwrap().nlink() == 1
    });
    drop(store);
    let mut bytes = std::fs::read(&first).unwrap();
    let at = bytes
        .windows(100)
        .position(|window| window == &written[1].bytes[..100])
        .unwrap();
    bytes[at] ^= 1;
    std::fs::write(&first, bytes).unwrap();
    let store = open_keeping(dir.path(), engine);
    let noticed = store.contents.get(2, 0, 10_000);
    assert_matches!(noticed, Err(StorageError::Corrupt { .. }));
    assert_eq!(
        store.contents.get(9, 0, 10_000).unwrap().unwrap(),
        written[8].bytes
    );
}

fn content(index: u64, number: u32) -> Content {
    let len = LENS[(index as usize + number as usize) % LENS.len()];
    of_len(index, number, len)
}

fn of_len(index: u64, number: u32, len: usize) -> Content {
    let bytes: Bytes = (0..len)
        .map(|at| (at as u8) ^ (index as u8) ^ (number as u8).rotate_left(4))
        .collect();
    Content { index, number, bytes }
}

fn contents() -> Vec<Content> {
    (1..=8)
        .flat_map(|index| (0..3).map(move |number| content(index, number)))
        .collect()
}

fn put(store: &Store, contents: &[Content]) -> u64 {
    let mut items = contents
        .iter()
        .map(|content| (content.index, content.number, content.bytes.clone()));
    let bytes = store.contents.put_all(&mut items).unwrap();
    store.contents.flush().unwrap();
    bytes
}

fn all(store: &Store) -> Vec<Content> {
    store.contents.range((0, 0)).map(Result::unwrap).collect()
}

/// The numbers of the volumes that are on disk.
fn volumes(dir: &Path) -> Vec<u64> {
    let mut numbers: Vec<_> = std::fs::read_dir(dir.join("data/contents"))
        .unwrap()
        .filter_map(|entry| {
            let name = entry.unwrap().file_name();
            u64::from_str_radix(name.to_str().unwrap(), 16).ok()
        })
        .collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn what_was_put_comes_back_also_after_a_restart() {
    let (dir, store) = open();
    let expected = contents();
    assert_eq!(
        put(&store, &expected),
        expected
            .iter()
            .map(|content| content.bytes.len() as u64)
            .sum::<u64>()
    );
    put(&store, &expected[3..5]);
    assert_eq!(all(&store), expected);
    drop(store);
    let store = Store::open(dir.path(), options()).unwrap();
    assert_eq!(all(&store), expected);
    for Content { index, number, bytes } in &expected {
        assert_eq!(
            store.contents.get(*index, *number, bytes.len()).unwrap().as_ref(),
            Some(bytes)
        );
    }
    assert_eq!(store.contents.get(9, 0, 100).unwrap(), None);
    assert!(
        matches!(store.contents.get(1, 0, 5), Err(StorageError::Corrupt { .. })),
        "of another length"
    );
    let from: Vec<_> = store
        .contents
        .range((4, 1))
        .map(|content| content.unwrap())
        .collect();
    assert_eq!(from, expected[10..]);
    let up_to_large = store.contents.read_ahead((0, 0), 50_000).map(Result::unwrap);
    let small = expected
        .iter()
        .take_while(|content| content.bytes.len() <= 50_000);
    assert!(up_to_large.eq(small.cloned()));
    assert_eq!(
        volumes(dir.path()),
        [1, 2],
        "what is written again begins a new one"
    );
}

#[test]
fn two_read_aheads_in_one_entry_of_a_linked_segment_read_it_once() {
    let dir = tempdir().unwrap();
    let store = open_keeping(dir.path(), LogEngine::Segments);
    let written =
        Vec::from_iter((1..=20).flat_map(|index| (0..10).map(move |number| of_len(index, number, 1000))));
    for index in 1..=20 {
        store
            .log
            .append(vec![entry(index, &written)], Box::new(Result::unwrap));
        store.log.flush().unwrap();
    }
    cover(&store, &written);
    let read = |from, place| {
        store
            .contents
            .read_ahead(from, usize::MAX)
            .nth(place)
            .unwrap()
            .unwrap()
    };
    let (first, again) = (read((2, 0), 5), read((2, 5), 0));
    assert_eq!(first, written[15]);
    assert_eq!(first.bytes.as_ptr(), again.bytes.as_ptr());
}

#[test]
fn only_the_volumes_that_were_read_last_keep_large_entries_in_memory() {
    let dir = tempdir().unwrap();
    let options = Options {
        log_segment_bytes: 3 << 20,
        ..keeping(LogEngine::Segments, 3 << 20)
    };
    let store = Store::open(dir.path(), options).unwrap();
    let written = Vec::from_iter((1..=20).map(|index| of_len(index, 0, 1_100_000)));
    for index in 1..=20 {
        store
            .log
            .append(vec![entry(index, &written)], Box::new(Result::unwrap));
        store.log.flush().unwrap();
    }
    cover(&store, &written);
    let read = |index| store.contents.get(index, 0, 1_100_000).unwrap().unwrap();
    let first = read(2);
    assert_eq!(read(2).as_ptr(), first.as_ptr());
    (4..=20).map(read).for_each(drop);
    assert_ne!(read(2).as_ptr(), first.as_ptr());
}

#[test]
fn a_read_ahead_leaves_out_no_content_and_enters_few_volumes() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), volumes_of(10_000)).unwrap();
    let written: Vec<_> = (1..=100).map(|index| of_len(index, 0, 1000)).collect();
    put(&store, &written);
    for (from, to) in [(1, 50), (15, 60), (51, 100)] {
        let ahead = store.contents.read_ahead((from as u64, 0), usize::MAX);
        assert_eq!(Vec::from_iter(ahead.map(Result::unwrap)), written[from - 1..to]);
    }
}

#[test]
fn a_volume_goes_when_nothing_in_it_is_alive() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), volumes_of(10_000)).unwrap();
    let written: Vec<_> = (1..=100).map(|index| of_len(index, 0, 1000)).collect();
    put(&store, &written);
    assert_eq!(volumes(dir.path()), (1..=10).collect::<Vec<_>>());

    // 31 is in the fourth, and later ones are of entries after 85.
    let live: Vec<_> = (31..=85).map(|index| (index, 0, 1000)).collect();
    assert_eq!(store.contents.retain(&live, 85).unwrap(), 3);
    assert_eq!(volumes(dir.path()), (4..=10).collect::<Vec<_>>());
    assert_eq!(all(&store), written[30..]);
    assert_eq!(store.contents.get(30, 0, 1000).unwrap(), None);
    assert_eq!(store.contents.live_bytes(), 70_000);

    let half: Vec<_> = (31..=80).step_by(2).map(|index| (index, 0, 1000)).collect();
    assert_eq!(store.contents.retain(&half, 80).unwrap(), 0);
    assert_eq!(
        store.contents.live_bytes(),
        45_000,
        "half of five, and two of later entries"
    );

    // A walk keeps what it has begun with.
    let mut walk = store.contents.range((0, 0));
    assert_eq!(walk.next().unwrap().unwrap(), written[30]);
    assert_eq!(store.contents.retain(&[], 100).unwrap(), 7);
    assert_eq!(all(&store), []);
    assert_eq!(store.contents.live_bytes(), 0);
    assert_eq!(volumes(dir.path()), (4..=11).collect::<Vec<_>>());
    assert!(
        walk.by_ref()
            .map(Result::unwrap)
            .eq(written[31..].iter().cloned())
    );
    drop(walk);
    assert_eq!(volumes(dir.path()), [11]);

    assert_eq!(store.contents.retain(&[], 100).unwrap(), 0);
    put(&store, &written[..1]);
    assert_eq!(volumes(dir.path()), [11], "an empty one is used");
    drop(store);
    let store = Store::open(dir.path(), volumes_of(10_000)).unwrap();
    assert_eq!(all(&store), written[..1]);
}

#[test]
fn a_volume_in_which_little_is_alive_is_rewritten() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), volumes_of(100_000)).unwrap();
    let written: Vec<_> = (1..=950).map(|index| of_len(index, 0, 1000)).collect();
    put(&store, &written);
    assert_eq!(volumes(dir.path()), (1..=10).collect::<Vec<_>>());
    // One in ten of the first five, all of the others.
    let is_live = |index: &u64| *index > 500 || index.is_multiple_of(10);
    let live: Vec<_> = (1..=950).filter(is_live).map(|index| (index, 0, 1000)).collect();
    let kept: Vec<_> = written
        .iter()
        .filter(|content| is_live(&content.index))
        .cloned()
        .collect();
    assert_eq!(store.contents.retain(&live, 950).unwrap(), 5);
    assert_eq!(volumes(dir.path()), (6..=11).collect::<Vec<_>>());
    assert_eq!(all(&store), kept);
    drop(store);
    let store = Store::open(dir.path(), volumes_of(100_000)).unwrap();
    assert_eq!(all(&store), kept);
    assert_eq!(store.contents.retain(&live, 950).unwrap(), 0);
    // What comes next has a place behind what was rewritten.
    put(&store, &[of_len(951, 0, 1000)]);
    assert_eq!(volumes(dir.path()), (6..=11).collect::<Vec<_>>());
}

#[test]
fn many_tiny_contents_do_not_keep_the_volumes_of_dead_large_ones() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), volumes_of(100_000)).unwrap();
    let len = |index: u64| if index.is_multiple_of(20) { 10_000 } else { 4 };
    let written: Vec<_> = (1..=2_000).map(|index| of_len(index, 0, len(index))).collect();
    put(&store, &written);
    let tiny = Vec::from_iter(written.into_iter().filter(|content| content.bytes.len() == 4));
    let live = Vec::from_iter(tiny.iter().map(as_live));
    store.contents.retain(&live, 2_000).unwrap();
    let stored = all(&store);
    assert!(tiny.iter().all(|content| stored.contains(content)));
    let bytes: usize = stored.iter().map(|content| content.bytes.len()).sum();
    assert!(bytes < 110_000, "{bytes} bytes, more than the newest volume");
}

#[test]
fn a_compacted_volume_goes_although_live_contents_of_others_lie_in_its_range() {
    let dir = tempdir().unwrap();
    let store = Store::open(dir.path(), volumes_of(100_000)).unwrap();
    let written: Vec<_> = (1..=1_100).map(|index| of_len(index, 0, 1000)).collect();
    // As compactions leave them: each of ten volumes spans nearly all ids.
    for rest in 0..11 {
        let of_volume = written.iter().filter(|content| content.index % 11 == rest);
        put(&store, &Vec::from_iter(of_volume.cloned()));
    }
    let kept = Vec::from_iter(written.into_iter().filter(|content| content.index % 11 >= 9));
    store
        .contents
        .retain(&Vec::from_iter(kept.iter().map(as_live)), 1_100)
        .unwrap();
    assert_eq!(all(&store), kept);
    assert_eq!(store.contents.stored_bytes(), 200_000);
}

#[test]
fn small_volumes_are_put_together() {
    let (dir, store) = open();
    let written: Vec<_> = (1..=20).map(|index| of_len(index, 0, 1000)).collect();
    for at in (0..20).rev() {
        put(&store, &written[at..=at]);
    }
    assert_eq!(volumes(dir.path()).len(), 20);
    let live: Vec<_> = (1..=20).map(|index| (index, 0, 1000)).collect();
    assert_eq!(store.contents.retain(&live, 20).unwrap(), 19);
    assert_eq!(volumes(dir.path()), [20], "the newest begins with the lowest");
    assert_eq!(all(&store), written);
}

#[test]
fn after_a_new_beginning_older_volumes_can_go() {
    let (dir, store) = open();
    let written: Vec<_> = (1..=20).map(|index| of_len(index, 0, 1000)).collect();
    assert_eq!(store.contents.begin_volume().unwrap(), 1, "the first is empty");
    put(&store, &written[..10]);
    let number = store.contents.begin_volume().unwrap();
    put(&store, &written[5..]);
    assert_eq!(all(&store), written);
    assert_eq!(store.contents.drop_before(number).unwrap(), 1);
    assert_eq!(volumes(dir.path()), [number]);
    assert_eq!(all(&store), written[5..]);
}

/// After a failed sync, the name of an `end` file may exist only in the page cache. The next process must not rely on
/// it, because a power loss can remove it.
#[test]
fn an_end_that_an_earlier_process_wrote_is_written_again() {
    let (dir, store) = open();
    let list = dir.path().join("data/contents/VOLUMES");
    let before = std::fs::read(&list).unwrap();
    put(&store, &[of_len(1, 0, 1000)]);
    assert_eq!(store.contents.begin_volume().unwrap(), 2);
    drop(store);
    // As if the process had ended before it listed the second.
    std::fs::write(&list, before).unwrap();
    let end = dir.path().join("data/contents/0000000000000001/end");
    let file = || std::fs::metadata(&end).unwrap().ino();
    let then = file();
    // So that its number is not given again.
    let _held = std::fs::File::open(&end).unwrap();
    let store = Store::open(dir.path(), options()).unwrap();
    put(&store, &[of_len(2, 0, 1000)]);
    assert_eq!(volumes(dir.path()), [1, 2]);
    assert_ne!(file(), then);
    assert_eq!(all(&store).len(), 2);
}

#[test]
fn a_sealed_volume_opens_by_its_index_and_without_it() {
    let (dir, store) = open();
    let written = [of_len(1, 0, 10_000), of_len(2, 0, 10_000)];
    put(&store, &written);
    store.contents.begin_volume().unwrap();
    put(&store, &[of_len(3, 0, 10)]);
    store.contents.begin_volume().unwrap();
    drop(store);
    let volume = |number: u64| dir.path().join(format!("data/contents/{number:016x}"));
    let (index, segment) = (volume(1).join("index"), volume(1).join("0000000000000001"));
    let get = |index| {
        let store = Store::open(dir.path(), options()).unwrap();
        store.contents.get(index, 0, 10_000)
    };
    let intact = std::fs::read(&index).unwrap();
    let another = std::fs::read(volume(2).join("index")).unwrap();
    for wrong in [&intact[..intact.len() - 1], &another] {
        std::fs::write(&index, wrong).unwrap();
        assert_eq!(get(2).unwrap().unwrap(), written[1].bytes);
    }
    std::fs::remove_file(&index).unwrap();
    assert_eq!(get(2).unwrap().unwrap(), written[1].bytes);

    // A read of the whole segment would stop at the damaged value.
    std::fs::write(&index, intact).unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    bytes[5_000] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    assert_eq!(get(2).unwrap().unwrap(), written[1].bytes);
    assert_matches!(get(1), Err(StorageError::Corrupt { .. }));
}

/// Later releases read these files, so their bytes never change.
#[test]
fn the_index_and_the_transfer_progress_have_the_bytes_of_release_0_5_0() {
    let (dir, store) = open();
    put(&store, &[of_len(1, 0, 10)]);
    store.contents.begin_volume().unwrap();
    let progress = TransferProgress {
        cluster: [7; 16],
        base: 1,
        index: 2,
        next: (3, 4),
    };
    store.contents.note_progress(progress).unwrap();
    assert_eq!(store.contents.progress(), Some(progress));
    let hex = |name| {
        let bytes = std::fs::read(dir.path().join("data/contents").join(name)).unwrap();
        format!("{:x}", Bytes::from(bytes))
    };
    assert_eq!(
        hex("0000000000000001/index"),
        "015993e6c9000468656c64b7000000000000001500000000046c617374eb000000000000000d00000000046e6f64651f00000000000000\
         0d000000000873657175656e63659f000000000000000d000000010e000000000000000100000000000071000000000000001f000000"
    );
    assert_eq!(
        hex("RECEIVED"),
        "017b3da26b0707070707070707070707070707070701000000000000000200000000000000030000000000000004000000"
    );
}

#[test]
fn a_newest_volume_that_a_crash_has_left_sealed_takes_flushes() {
    let (dir, store) = open();
    let (volumes, written) = (dir.path().join("data/contents"), [of_len(1, 0, 10)]);
    put(&store, &written);
    let list = std::fs::read(volumes.join("VOLUMES")).unwrap();
    store.contents.begin_volume().unwrap();
    drop(store);
    std::fs::write(volumes.join("VOLUMES"), list).unwrap();
    for begins_volume in [false, false, true, false] {
        let store = Store::open(dir.path(), options()).unwrap();
        store.contents.flush().unwrap();
        if begins_volume {
            store.contents.begin_volume().unwrap();
        }
        assert_eq!(all(&store), written);
    }
}

/// SplitMix64.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % end
    }
}

/// After any sequence of puts, drops, retains and reopens, every live content is present, and nothing that was never
/// put.
#[test]
fn beside_a_model() {
    let seeds = match std::env::var("QUORATE_CONTENTS_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => (0..6).collect(),
    };
    for seed in seeds {
        println!("QUORATE_CONTENTS_SEED={seed}");
        model(seed);
    }
}

fn model(seed: u64) {
    let mut rng = Rng(seed);
    let dir = tempdir().unwrap();
    let options = Options {
        // Of the first, hardly any volume stays open.
        contents_cache_bytes: if seed == 0 { 0 } else { 128 << 20 },
        ..keeping(LogEngine::ALL[seed as usize % 2], 20_000 + rng.below(100_000))
    };
    let mut store = Store::open(dir.path(), options.clone()).unwrap();
    store.raise_format().unwrap();
    let mut put_ever = BTreeMap::new();
    let mut live = BTreeSet::new();
    // Up to which entry contents are where a log that is purged leaves them.
    let (mut next, mut covered) = (1, 0);
    let steps = if seed == 0 { 25 } else { 60 };
    for step in 0..steps {
        match rng.below(10) {
            0..=4 => {
                // Now and then some that are there already.
                let from = next
                    - if rng.below(5) == 0 {
                        rng.below(next.min(20))
                    } else {
                        0
                    };
                let begin = next;
                next += rng.below(8);
                let batch: Vec<_> = (from..next)
                    .flat_map(|index| (0..1 + index % 5).map(move |number| (index, number as u32)))
                    .filter(|id| !put_ever.contains_key(id) || live.contains(id))
                    .map(|(index, number)| {
                        let mut lens = Rng(index * 8 + u64::from(number));
                        let max = if lens.below(10) == 0 { 80_000 } else { 3000 };
                        of_len(index, number, lens.below(max) as usize)
                    })
                    .collect();
                for index in begin..next {
                    let record = entry(index, &batch);
                    store.log.append(vec![record], Box::new(Result::unwrap));
                }
                let again: Vec<_> = batch
                    .iter()
                    .filter(|content| content.index <= covered)
                    .cloned()
                    .collect();
                put(&store, &again);
                live.extend(batch.iter().map(|content| (content.index, content.number)));
                put_ever.extend(
                    batch
                        .into_iter()
                        .map(|content| ((content.index, content.number), content)),
                );
            }
            5 | 6 => {
                // From the front, or anywhere.
                let (share, first) = (rng.below(100), rng.below(2) == 0);
                let until = next * share / 100;
                live.retain(|id| {
                    if first {
                        id.0 > until
                    } else {
                        rng.below(100) > share
                    }
                });
            }
            7 | 8 => {
                let later: Vec<_> = live
                    .range((covered + 1, 0)..)
                    .map(|id| put_ever[id].clone())
                    .collect();
                cover(&store, &later);
                covered = next - 1;
                let live: Vec<_> = live.iter().map(|id| as_live(&put_ever[id])).collect();
                store.contents.retain(&live, covered).unwrap();
            }
            _ => {
                drop(store);
                store = Store::open(dir.path(), options.clone()).unwrap();
            }
        }
        let stored = live.range(..(covered + 1, 0));
        for (index, number) in stored.clone() {
            let expected = &put_ever[&(*index, *number)].bytes;
            let found = store.contents.get(*index, *number, expected.len()).unwrap();
            assert_eq!(found.as_ref(), Some(expected), "step {step}: {index}/{number}");
        }
        let walked = all(&store);
        let ids: Vec<_> = walked
            .iter()
            .map(|content| (content.index, content.number))
            .collect();
        assert!(ids.is_sorted_by(|one, next| one < next), "step {step}");
        assert!(
            stored.clone().all(|id| ids.binary_search(id).is_ok()),
            "step {step}"
        );
        for content in walked {
            assert_eq!(
                &content,
                &put_ever[&(content.index, content.number)],
                "step {step}"
            );
        }
    }
    store.contents.retain(&[], next).unwrap();
    assert_eq!(all(&store), []);
    assert_eq!(volumes(dir.path()).len(), 1);
}
