//! Tests the log on the in-memory engine against a model, with crashes at any write.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use proptest::prelude::*;

use super::bodies::Bodies;
use super::{Databases, Log, Pace, Recovered};
use crate::contents::run::{self, PARTS};
use crate::engine::Engine as _;
use crate::engine::memory::Memory;
use crate::error::StorageError;
use crate::failure::Failure;
use crate::meta::LOG;
use crate::{Options, Record};

/// A log without bodies.
fn start(engine: Memory) -> (Log, Arc<Memory>) {
    let engine = Arc::new(engine);
    (start_on(&engine, None, 0).expect("recovery"), engine)
}

/// The second half of an entry is its two contents. `reached` is the group commit that a flush marker would have.
fn start_on(engine: &Arc<Memory>, files: Option<&Arc<Memory>>, reached: u64) -> Result<Log, StorageError> {
    // A small tail, so that reads cross from disk to memory; small groups, so that there are many.
    let options = Options {
        tail_bytes: 4000,
        group_bytes_max: 20_000,
        group_commands_max: 4,
        bodies_bytes_min: 5_000,
        split: Some(|Record { bytes, .. }| {
            let (first, second) = (bytes.len() / 2, bytes.len() * 2 / 3);
            Ok(vec![bytes.slice(first..second), bytes.slice(second..)])
        }),
        ..Options::default()
    };
    let bodies = files.map(|files| Arc::new(Bodies::new(files.clone())));
    bodies.iter().for_each(|bodies| bodies.enable());
    let recovered = Recovered::read(&**engine, bodies.as_deref(), reached, options.tail_bytes)?;
    recovered.repair(&**engine, bodies.as_deref())?;
    engine.flush()?;
    let engine = engine.clone();
    let failure = Arc::new(Failure::default());
    Log::start(
        Databases { engine, bodies },
        recovered,
        None,
        failure,
        options,
        None,
        Pace::Thread,
    )
}

/// The entries that have contents in the files.
fn indexes_in(files: &Memory) -> Vec<u64> {
    let keys = files.keys(PARTS, &[], usize::MAX).unwrap();
    let mut indexes = Vec::from_iter(keys.iter().map(|key| run::decode_key(key).unwrap().0));
    indexes.dedup();
    indexes
}

/// Entries 1 to 3 in a group commit each, with their bodies. Returns the files as they were before each.
fn with_three_groups() -> (Arc<Memory>, Vec<Arc<Memory>>) {
    let (engine, files) = (Arc::default(), Arc::<Memory>::default());
    let log = start_on(&engine, Some(&files), 0).unwrap();
    let append = |index: u64| {
        let before = Arc::new(files.crash(0));
        let (sender, receiver) = std::sync::mpsc::channel();
        log.put_committed(index.to_string().into());
        let record = Record::new(index, vec![1; 6_000].into());
        log.append(vec![record], Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap().unwrap();
        before
    };
    let before = (1..=3).map(append).collect();
    (engine, before)
}

#[test]
fn an_entry_without_its_bodies_is_dropped_only_if_it_cannot_have_been_confirmed() {
    let (engine, files_before) = with_three_groups();
    let last_index = |files: &Arc<Memory>, reached| {
        let log = start_on(&Arc::new(engine.crash(0)), Some(files), reached);
        log.map(|log| log.last_index()).map_err(|error| error.to_string())
    };
    assert_eq!(last_index(&files_before[2], 2), Ok(Some(2)));
    assert_eq!(last_index(&files_before[2], 0), Ok(Some(2)), "the marker lags");

    let marked = last_index(&files_before[2], 3).unwrap_err();
    assert!(marked.contains("contents of entry 3 are missing"), "{marked}");
    let followed = last_index(&files_before[1], 0).unwrap_err();
    assert!(followed.contains("contents of entry 2 are missing"), "{followed}");
}

#[test]
fn a_small_group_keeps_its_contents_and_a_purge_removes_those_of_a_large_one() {
    let (engine, files) = (Arc::default(), Arc::default());
    let log = start_on(&engine, Some(&files), 0).unwrap();
    for (index, len) in (1..).zip([6_000, 4_000, 6_000]) {
        log.append(
            vec![Record::new(index, vec![1; len].into())],
            Box::new(Result::unwrap),
        );
        log.flush().unwrap();
    }
    assert_eq!(indexes_in(&files), [1, 3]);
    log.purge_to(2, Bytes::new(), Box::new(Result::unwrap));
    // The writer tidies up between two groups.
    (0..2).for_each(|_| log.flush().unwrap());
    assert_eq!(indexes_in(&files), [3]);
}

/// The parts of the first entry have no index before theirs.
#[test]
fn a_long_entry_at_index_zero_is_purged() {
    let (log, engine) = start(Memory::default());
    let records = [40_000, 10].into_iter().zip(0..);
    let records = records.map(|(len, index)| Record::new(index, vec![1; len].into()));
    log.append(records.collect(), Box::new(|appended| appended.unwrap()));
    log.purge_to(0, Bytes::new(), Box::new(|purged| purged.unwrap()));
    log.flush().unwrap();
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
    while engine.keys(LOG, &[], 9).unwrap().len() > 1 {
        assert!(log.failed().is_none(), "{:?}", log.failed());
        assert!(std::time::Instant::now() < deadline, "its parts are still there");
        std::thread::yield_now();
    }
}

#[derive(Clone, Debug)]
enum WriteOp {
    Append(Vec<usize>),
    Truncate(u64),
    Purge(u64),
    Vote(u8),
    Committed,
    Wait,
    /// The database, or else the files, fail after this many more writes.
    Fuse(bool, u64),
    /// A crash that keeps this many per mille of the unflushed writes of the database, and of the files.
    Crash(usize, usize),
}

fn op() -> impl Strategy<Value = WriteOp> {
    let len = prop_oneof![5 => 0_usize..300, 2 => 1000_usize..9000, 1 => 16_000_usize..70_000];
    prop_oneof![
        8 => prop::collection::vec(len, 1..8).prop_map(WriteOp::Append),
        3 => (0_u64..60).prop_map(WriteOp::Truncate),
        2 => (0_u64..30).prop_map(WriteOp::Purge),
        1 => any::<u8>().prop_map(WriteOp::Vote),
        2 => Just(WriteOp::Committed),
        1 => Just(WriteOp::Wait),
        2 => (any::<bool>(), 0_u64..40).prop_map(|(is_database, writes)| WriteOp::Fuse(is_database, writes)),
        2 => (0_usize..=1000, 0_usize..=1000).prop_map(|(kept, of_files)| WriteOp::Crash(kept, of_files)),
    ]
}

/// What the log should hold.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    entries: Vec<Record>,
    purged: Option<(u64, Bytes)>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
}

impl Model {
    fn next(&self) -> u64 {
        let purged = self.purged.as_ref().map_or(1, |(index, _)| index + 1);
        self.entries.last().map_or(purged, |record| record.index + 1)
    }

    fn of(log: &Log) -> Model {
        Model {
            entries: log.read(0, u64::MAX, usize::MAX).expect("readable"),
            purged: log.purged(),
            vote: log.vote(),
            committed: log.committed(),
        }
    }

    /// The states between this one and the one after `op`, if its writes are cut short.
    fn steps(&self, op: &Step) -> Vec<Model> {
        let mut now = self.clone();
        let mut steps = Vec::new();
        match op {
            Step::Append(records) => {
                for record in records {
                    now.entries.push(record.clone());
                    steps.push(now.clone());
                }
            }
            Step::Truncate(index) => {
                while now.entries.last().is_some_and(|record| record.index >= *index) {
                    now.entries.pop();
                    steps.push(now.clone());
                }
            }
            Step::Purge(index, marker) => {
                now.entries.retain(|record| record.index > *index);
                now.purged = Some((*index, marker.clone()));
                steps.push(now);
            }
            Step::Vote(vote) => steps.push(Model {
                vote: Some(vote.clone()),
                ..now
            }),
            Step::Committed(committed) => steps.push(Model {
                committed: Some(committed.clone()),
                ..now
            }),
        }
        steps
    }

    fn apply(&mut self, op: &Step) {
        if let Some(last) = self.steps(op).pop() {
            *self = last;
        }
    }
}

/// An order with its numbers filled in.
#[derive(Clone, Debug)]
enum Step {
    Append(Vec<Record>),
    Truncate(u64),
    Purge(u64, Bytes),
    Vote(Bytes),
    Committed(Bytes),
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn the_log_is_what_was_ordered_and_after_a_crash_a_prefix_of_it(
        ops in prop::collection::vec(op(), 1..80),
        has_bodies in prop::bool::weighted(0.7),
    ) {
        let (mut engine, mut files) = (Arc::<Memory>::default(), Arc::<Memory>::default());
        let mut log = start_on(&engine, has_bodies.then_some(&files), 0).unwrap();
        let mut confirmed = Model::default();
        // Orders since `confirmed`, and how many of those that want an answer have one.
        let mut given: Vec<Step> = Vec::new();
        let answered = Arc::new(AtomicUsize::new(0));
        let mut now = Model::default();
        let mut burning = false;
        let has_stopped = Arc::new(AtomicBool::new(false));
        for (number, op) in ops.into_iter().enumerate() {
            let (seen, stopped) = (Arc::clone(&answered), Arc::clone(&has_stopped));
            let done: super::Done = Box::new(move |result| {
                assert!(result.is_ok() || burning || stopped.load(Ordering::SeqCst), "an order failed on a good disk");
                seen.fetch_add(usize::from(result.is_ok()), Ordering::SeqCst);
            });
            let marker = Bytes::from(format!("order {number}"));
            let step = match op {
                WriteOp::Append(lens) => {
                    let records: Vec<_> = (now.next()..)
                        .zip(lens)
                        .map(|(index, len)| Record::new(index, vec![number as u8; len].into()))
                        .collect();
                    log.append(records.clone(), done);
                    Step::Append(records)
                }
                WriteOp::Truncate(back) => {
                    let index = now.next().saturating_sub(back);
                    log.truncate_from(index, done);
                    Step::Truncate(index)
                }
                WriteOp::Purge(keep) => {
                    let index = (now.next() + 3).saturating_sub(keep).max(now.purged.as_ref().map_or(0, |p| p.0));
                    log.purge_to(index, marker.clone(), done);
                    Step::Purge(index, marker)
                }
                WriteOp::Vote(vote) => {
                    log.put_vote(vec![vote].into(), done);
                    Step::Vote(vec![vote].into())
                }
                WriteOp::Committed => {
                    log.put_committed(marker.clone());
                    Step::Committed(marker)
                }
                WriteOp::Wait => {
                    assert!(log.flush().is_ok() || burning);
                    continue;
                }
                WriteOp::Fuse(is_database, writes) => {
                    if !burning {
                        (if is_database { &engine } else { &files }).die_after(writes);
                        burning = true;
                    }
                    continue;
                }
                WriteOp::Crash(kept, of_files) => {
                    // The disk stops first: what is answered by now was there before it did.
                    let at_least = answered.load(Ordering::SeqCst);
                    has_stopped.store(true, Ordering::SeqCst);
                    files.die_after(0);
                    engine.die_after(0);
                    drop(log);
                    has_stopped.store(false, Ordering::SeqCst);
                    let crash = |memory: &Memory, kept| Arc::new(memory.crash(memory.unflushed() * kept / 1000));
                    (engine, files) = (crash(&engine, kept), crash(&files, of_files));
                    burning = false;
                    log = start_on(&engine, has_bodies.then_some(&files), 0).unwrap();
                    prop_assert!(indexes_in(&files).last().copied() <= log.last_index().max(log.purged().map(|(index, _)| index)));
                    let found = Model::of(&log);
                    // Walk through every state that the crash may leave. Of several committed points in one
                    // group only the last is written, so an older one will do, but none from the future.
                    let mut candidate = confirmed.clone();
                    let mut committed = vec![confirmed.committed.clone()];
                    let mut waiting = at_least;
                    let agrees = |candidate: &Model, committed: &[Option<Bytes>]| {
                        let same = Model { committed: found.committed.clone(), ..candidate.clone() } == found;
                        same && committed.contains(&found.committed)
                    };
                    let mut fits = waiting == 0 && agrees(&candidate, &committed);
                    for step in &given {
                        for between in candidate.steps(step) {
                            candidate = between;
                            fits |= waiting == 0 && agrees(&candidate, &committed);
                        }
                        match step {
                            Step::Committed(point) => committed.push(Some(point.clone())),
                            _ => waiting = waiting.saturating_sub(1),
                        }
                        fits |= waiting == 0 && agrees(&candidate, &committed);
                    }
                    prop_assert!(fits, "found {found:?} after {at_least} answers");
                    (confirmed, now) = (found.clone(), found);
                    given.clear();
                    answered.store(0, Ordering::SeqCst);
                    continue;
                }
            };
            now.apply(&step);
            given.push(step);
            prop_assert_eq!(Model::of(&log), now.clone());
        }
    }
}

#[test]
fn committed_never_overtakes_and_never_flushes() {
    let (log, engine) = start(Memory::default());
    log.flush().unwrap();
    let flushes = log.stats().flushes;
    for number in 0..100_u8 {
        log.put_committed(vec![number].into());
    }
    assert_eq!(log.committed().unwrap(), &[99][..]);
    std::thread::sleep(std::time::Duration::from_millis(20));
    assert_eq!(log.stats().flushes, flushes);
    assert_eq!(
        start(engine.crash(usize::MAX)).0.committed(),
        None,
        "it waits for company"
    );
    log.put_vote("vote".into(), Box::new(|result| result.unwrap()));
    log.flush().unwrap();
    assert_eq!(start(engine.crash(0)).0.committed().unwrap(), &[99][..]);
}

#[test]
fn what_waits_is_flushed_together() {
    let (log, _engine) = start(Memory::default());
    log.flush().unwrap();
    let before = log.stats();
    for index in 1..=200 {
        log.append(
            vec![Record::new(index, Bytes::new())],
            Box::new(|result| result.unwrap()),
        );
    }
    log.flush().unwrap();
    let after = log.stats();
    assert_eq!(after.entries - before.entries, 200);
    assert!(after.flushes - before.flushes <= 201);
    assert_eq!(after.unflushed_bytes, 0);
}

#[test]
fn a_full_disk_ends_it_and_loses_nothing_confirmed() {
    let (log, engine) = start(Memory::default());
    engine.fail_after(3);
    let (sender, receiver) = std::sync::mpsc::channel();
    for index in 1..=20 {
        let sender = sender.clone();
        let record = Record::new(index, vec![1; 30_000].into());
        log.append(
            vec![record],
            Box::new(move |result| sender.send((index, result.is_ok())).unwrap()),
        );
    }
    let answers: Vec<(u64, bool)> = receiver.iter().take(20).collect();
    assert!(
        answers.iter().map(|(index, _)| *index).eq(1..=20),
        "every order is answered, in order"
    );
    let confirmed = answers.iter().filter(|(_, ok)| *ok).count() as u64;
    assert!(
        answers.is_sorted_by_key(|(_, ok)| !ok) && (1..20).contains(&confirmed),
        "{answers:?}"
    );
    assert_matches!(log.failed(), Some(StorageError::Engine { .. }));
    let (log, _engine) = start(engine.crash(0));
    assert_eq!(log.last_index(), Some(confirmed));
}

#[test]
fn appends_that_do_not_continue_the_log_are_refused() {
    let (log, _engine) = start(Memory::default());
    let record = |index| Record::new(index, Bytes::new());
    let refused = |records| {
        let (sender, receiver) = std::sync::mpsc::channel();
        log.append(records, Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap().err()
    };
    assert!(refused(vec![record(5), record(7)]).is_some());
    assert_eq!(log.last_index(), None);
    assert!(refused(vec![record(5), record(6)]).is_none());
    for wrong in [5, 6, 8] {
        let error = refused(vec![record(wrong)]);
        assert_matches!(error, Some(StorageError::NotContiguous { expected: 7, .. }));
    }
    assert!(log.failed().is_none());
    assert!(refused(vec![record(7)]).is_none());
}

#[test]
fn reads_from_memory_alone() {
    let (log, _engine) = start(Memory::default());
    let records: Vec<_> = (1..=10)
        .map(|index| Record::new(index, vec![0; 1000].into()))
        .collect();
    log.append(records, Box::new(|result| result.unwrap()));
    log.flush().unwrap();
    assert_eq!(log.cached_bytes(), 4000);
    assert!(log.read_cached(6, 11, usize::MAX).is_none());
    assert_eq!(log.read_cached(7, 99, usize::MAX).unwrap().len(), 4);
    assert_eq!(log.read_cached(8, 10, 1500).unwrap().len(), 1);
    assert!(log.read_cached(11, 12, usize::MAX).is_none());
    assert!(log.read_cached(8, 8, usize::MAX).is_none());
    assert_eq!(log.log_bytes(0), 10_000);
}
