//! The conformance tests that every engine must pass.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::memory::Memory;
use super::segments::{RecoveryMode, Segments};
use super::sled::SledEngine;
use super::{Engine, Space, VALUE_LEN_MAX};

const A: Space = Space(0);
const B: Space = Space(1);

fn keys(walk: super::SpaceIter<'_>) -> Vec<u8> {
    walk.map(|pair| pair.unwrap().0[0]).collect()
}

fn spaces_are_ordered_maps_of_their_own(engine: &dyn Engine) {
    for key in [3_u8, 1, 2] {
        engine.put(A, &[key], &[key]).unwrap();
    }
    engine.put(B, &[9], b"other").unwrap();
    assert_eq!(engine.get(A, &[2]).unwrap().unwrap(), &[2][..]);
    assert_eq!(engine.get(A, &[9]).unwrap(), None);
    assert_eq!(keys(engine.ascend(A, &[2])), [2, 3]);
    assert_eq!(keys(engine.ascend(A, &[])), [1, 2, 3]);
    assert_eq!(keys(engine.descend(A, &[2])), [2, 1]);
    assert_eq!(keys(engine.descend(B, &[200])), [9]);
    engine.put(A, &[2], b"again").unwrap();
    assert_eq!(engine.get(A, &[2]).unwrap().unwrap(), "again");
    engine.remove(A, &[2]).unwrap();
    engine.remove(A, &[77]).unwrap();
    assert_eq!(keys(engine.ascend(A, &[])), [1, 3]);
    engine.flush().unwrap();
}

fn many_can_be_written_together(engine: &dyn Engine) {
    let pairs = |value: u8| -> Vec<_> {
        let keys = (0..100_u8).map(|key| vec![b'm', key].into());
        keys.map(|key| (key, vec![value; 1000].into())).collect()
    };
    engine.put(A, &[b'm', 50], b"before").unwrap();
    for value in [1, 2] {
        engine.put_all(A, &pairs(value)).unwrap();
        let found: Vec<_> = engine.ascend(A, b"m").map(Result::unwrap).collect();
        assert_eq!(found, pairs(value));
    }
    for (key, _) in pairs(0) {
        engine.remove(A, &key).unwrap();
    }
}

fn the_longest_values_come_back(engine: &dyn Engine) {
    let value = vec![7; VALUE_LEN_MAX];
    for key in 0..100_u8 {
        engine.put(B, &[key], &value).unwrap();
    }
    engine.flush().unwrap();
    assert!(engine.ascend(B, &[]).all(|pair| pair.unwrap().1 == value));
}

fn all_of_it(engine: &dyn Engine) {
    spaces_are_ordered_maps_of_their_own(engine);
    many_can_be_written_together(engine);
    the_longest_values_come_back(engine);
}

/// What is left of [`all_of_it`].
fn is_left(engine: &dyn Engine) {
    assert_eq!(keys(engine.ascend(A, &[])), [1, 3]);
    assert_eq!(engine.ascend(B, &[]).count(), 100);
}

#[test]
fn memory() {
    all_of_it(&Memory::default());
}

#[test]
fn disk() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let engine = Arc::new(SledEngine::open(&path, &["a", "b"], 1 << 20).unwrap());
    all_of_it(&*engine);
    assert_eq!(engine.first_blob(), None);
    drop(engine);
    super::sled::inspect(&path).unwrap();
    is_left(&SledEngine::open(&path, &["a", "b"], 1 << 20).unwrap());
}

#[test]
fn segments() {
    for segment_bytes in [1, 100_000, 1 << 30] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let engine = Segments::create(&path, 2, segment_bytes).unwrap();
        all_of_it(&engine);
        while engine.reclaim_some().unwrap() {}
        is_left(&engine);
        drop(engine);
        is_left(&Segments::open(&path, 2, segment_bytes, RecoveryMode::Disk).unwrap());
    }
}

#[test]
fn disk_survives_a_leftover_of_an_interrupted_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    drop(SledEngine::open(&path, &["a"], 1 << 20).unwrap());
    std::fs::write(path.join("snap.0000000000001234.generating"), b"half").unwrap();
    SledEngine::open(&path, &["a"], 1 << 20).unwrap();
}

type Model = BTreeMap<Bytes, Bytes>;

fn pairs_of(model: &Model) -> Vec<(Bytes, Bytes)> {
    model
        .iter()
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// Works an engine as a log does: mostly at the end, sometimes from the beginning, now and then from the end.
fn work(engine: &Segments, model: &mut Model, round: u64, random: &mut u64) {
    for step in 0..200_u64 {
        *random ^= *random << 13;
        *random ^= *random >> 7;
        *random ^= *random << 17;
        let (first, last) = (model.keys().next().cloned(), model.keys().next_back().cloned());
        if random.is_multiple_of(64) {
            engine.reclaim_some().unwrap();
        }
        if random.is_multiple_of(9) {
            engine.flush().unwrap();
        }
        match (*random % 10, first, last) {
            (0..=4, ..) => {
                let key = Bytes::copy_from_slice(&(round * 1000 + step).to_be_bytes());
                let value = Bytes::from(vec![step as u8; (*random >> 32) as usize % 3000]);
                engine.put(A, &key, &value).unwrap();
                model.insert(key, value);
            }
            (5, _, Some(key)) => {
                engine.put(A, &key, b"again").unwrap();
                model.insert(key, Bytes::from_static(b"again"));
            }
            (6, _, Some(key)) | (_, Some(key), _) => {
                engine.remove(A, &key).unwrap();
                model.remove(&key);
            }
            _ => {}
        }
    }
}

#[test]
fn segments_are_a_map_whatever_comes_and_after_each_opening() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let mut model = Model::new();
    let mut random = 88_172_645_463_325_252_u64;
    drop(Segments::create(&path, 1, 1 << 14).unwrap());
    for round in 0..40_u64 {
        let engine = Segments::open(&path, 1, 1 << 14, RecoveryMode::Disk).unwrap();
        let there = || -> Vec<_> { engine.ascend(A, &[]).map(Result::unwrap).collect() };
        assert_eq!(there(), pairs_of(&model), "at the beginning of round {round}");
        work(&engine, &mut model, round, &mut random);
        assert_eq!(there(), pairs_of(&model), "at the end of round {round}");
        let mut down: Vec<_> = engine.descend(A, &[0xff; 9]).map(Result::unwrap).collect();
        down.reverse();
        assert_eq!(down, pairs_of(&model));
        engine.flush().unwrap();
    }
    let engine = Segments::open(&path, 1, 1 << 14, RecoveryMode::Disk).unwrap();
    let files = |prefix: &str| {
        let names = crate::files::names(&path).unwrap();
        names.iter().filter(|name| name.starts_with(prefix)).count()
    };
    assert!(files("0") > 10, "{} segments", files("0"));
    for key in model.keys() {
        engine.remove(A, key).unwrap();
    }
    while engine.reclaim_some().unwrap() {}
    assert!(files("0") < 6, "{} segments of nothing", files("0"));
    assert!(files("spare-") <= 10, "{} spares", files("spare-"));
}

#[test]
fn a_reader_is_not_disturbed_when_its_segment_is_given_up() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Segments::create(&dir.path().join("log"), 1, 1).unwrap();
    for key in 0..100_u8 {
        engine.put(A, &[key], &[key; 50]).unwrap();
        engine.flush().unwrap();
    }
    let mut up = engine.ascend(A, &[]);
    let mut down = engine.descend(A, &[200]);
    for key in 0..50 {
        assert_eq!(up.next().unwrap().unwrap().0[0], key);
        assert_eq!(down.next().unwrap().unwrap().0[0], 99 - key);
        engine.remove(A, &[key]).unwrap();
        while engine.reclaim_some().unwrap() {}
    }
    assert_eq!(keys(up), (50..100).collect::<Vec<_>>());
    assert_eq!(keys(down), []);
}

#[test]
fn memory_crashes_to_a_prefix() {
    let engine = Memory::default();
    engine.put(A, &[1], b"").unwrap();
    engine.flush().unwrap();
    engine.put(A, &[2], b"").unwrap();
    engine.put(B, &[3], b"").unwrap();
    assert_eq!(engine.unflushed(), 2);
    assert_eq!(keys(engine.crash(0).ascend(A, &[])), [1]);
    let kept = engine.crash(1);
    assert_eq!(keys(kept.ascend(A, &[])), [1, 2]);
    assert_eq!(keys(kept.ascend(B, &[])), []);
}
