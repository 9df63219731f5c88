use std::collections::BTreeMap;
use std::ops::Range;

use proptest::prelude::*;

use super::*;
use crate::engine::memory::Memory;

type Chunks = BTreeMap<Bytes, Bytes>;

/// The lengths of a chunk for its own key, a slot and the files.
const LENGTHS: [usize; 3] = [10, INLINE_BYTES_MAX + 1, INLINE_BYTES_MAX + 2];

fn disabled(db: &Arc<Memory>) -> Indirect {
    Indirect {
        slot_bytes_max: LENGTHS[1],
        ..Indirect::new(db.clone())
    }
}

fn open(db: &Arc<Memory>, files: &Arc<Memory>) -> Indirect {
    let log = disabled(db);
    log.enable(files.clone()).unwrap();
    log
}

fn all(engine: &dyn Engine, space: Space) -> Chunks {
    engine.ascend(space, &[]).map(Result::unwrap).collect()
}

fn chunks_in_slots(db: &Memory) -> usize {
    all(db, SLOTS).values().filter(|chunk| !chunk.is_empty()).count()
}

#[test]
fn references_look_like_this_and_are_written_only_once_enabled() {
    let (db, files) = (Arc::new(Memory::default()), Arc::new(Memory::default()));
    let (log, long, longer) = (disabled(&db), [2; LENGTHS[1]], [2; LENGTHS[2]]);
    log.put(LOG, b"a", &long).unwrap();
    log.enable(files.clone()).unwrap();
    log.put(LOG, b"b", &long).unwrap();
    log.put(LOG, b"c", &long).unwrap();
    log.put(LOG, b"d", &longer).unwrap();
    assert!(
        all(&log, LOG)
            .into_values()
            .eq([&long[..], &long, &long, &longer])
    );
    let stored = [
        &long[..],
        b"\x03\0\0\0\0\0\0\0\0",
        b"\x03\0\0\0\0\0\0\0\x01",
        b"\x04\0\0\0\0\0\0\0\0",
    ];
    assert!(all(&*db, LOG).into_values().eq(stored));
    assert_eq!(db.get(SLOTS, &4_u64.to_be_bytes()).unwrap().unwrap(), long[..]);

    files.remove(FILES, &[0; 8]).unwrap();
    let lost = log.get(LOG, b"d").unwrap_err();
    assert!(lost.to_string().contains("is missing"), "{lost}");
}

#[test]
fn a_purge_frees_its_slots_as_new_ones_are_written_and_all_if_it_leaves_none() {
    let (db, files) = (Arc::new(Memory::default()), Arc::new(Memory::default()));
    let log = open(&db, &files);
    let append =
        |keys: Range<u16>| keys.for_each(|key| log.put(LOG, &key.to_be_bytes(), &[1; LENGTHS[1]]).unwrap());
    let purge = |keys: Range<u16>| keys.for_each(|key| log.remove(LOG, &key.to_be_bytes()).unwrap());
    let chunks = || chunks_in_slots(&db);

    append(0..300);
    purge(0..200);
    assert_eq!(chunks(), 300);
    append(300..500);
    assert_eq!(chunks(), 300);
    purge(200..490);
    assert_eq!(chunks(), 30);
    purge(490..500);
    assert_eq!(chunks(), 0);
    assert_eq!(all(&*db, SLOTS).len(), 4 * (EMPTIED_SLOTS + SPARE_SLOTS as usize));
}

#[test]
fn a_restart_writes_nothing_and_later_writes_free_the_released_slots() {
    let (db, files) = (Arc::new(Memory::default()), Arc::new(Memory::default()));
    let log = open(&db, &files);
    (0..30_u8).for_each(|key| log.put(LOG, &[key], &[1; LENGTHS[1]]).unwrap());
    (0..20_u8).for_each(|key| log.remove(LOG, &[key]).unwrap());
    log.flush().unwrap();

    let log = open(&db, &files);
    log.release_orphans().unwrap();
    assert_eq!((db.unflushed(), chunks_in_slots(&db)), (0, 30));
    (30..50_u8).for_each(|key| log.put(LOG, &[key], b"short").unwrap());
    assert_eq!(chunks_in_slots(&db), 10);
}

proptest! {
    #[test]
    fn a_crash_leaves_a_prefix_of_the_writes_and_no_orphans(
        steps in prop::collection::vec((0..6_u8, 0..8_u8), 0..80),
        kept in (0..400_usize, 0..40_usize),
    ) {
        let (db, files) = (Arc::new(Memory::default()), Arc::new(Memory::default()));
        let (log, mut chunks) = (open(&db, &files), Chunks::new());
        let mut possible = vec![chunks.clone()];
        for (number, (step, key)) in (0_u8..).zip(steps) {
            let key = Bytes::from(vec![key]);
            let chunk = Bytes::from(vec![number; LENGTHS[usize::from(step) % 3]]);
            match step {
                0..=3 => log.put(LOG, &key, &chunk).unwrap(),
                4 => log.remove(LOG, &key).unwrap(),
                _ => log.flush().unwrap(),
            }
            match step {
                0..=3 => drop(chunks.insert(key, chunk)),
                4 => drop(chunks.remove(&key)),
                _ => possible.clear(),
            }
            possible.push(chunks.clone());
        }
        let (db_left, files_left) = (db.crash(kept.0 % (db.unflushed() + 1)), files.crash(kept.1));
        prop_assert!(all(&log, LOG) == chunks);

        let (db, files) = (Arc::new(db_left), Arc::new(files_left));
        let log = open(&db, &files);
        log.release_orphans().unwrap();
        let found = all(&log, LOG);
        prop_assert!(possible.contains(&found));
        let long = found.values().filter(|chunk| chunk.len() > INLINE_BYTES_MAX).count();
        for _ in 0..all(&*db, SLOTS).len() {
            log.put(LOG, b"short", b"chunk").unwrap();
        }
        prop_assert_eq!(chunks_in_slots(&db) + all(&*files, FILES).len(), long);
    }
}
