//! Workload and checker for linked segments. The log is repeatedly filled with contents and purged; before each purge,
//! the live contents are linked with their segment or copied. This workload runs alone on its disk, because it needs
//! the log to itself.
//!
//! Entry *n* holds one content that encodes *n*. Every seventh content is dead from the start, as are all below an
//! advancing index.

use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::{Record, StorageError, Store};

use crate::ledger::{Component, Facts, Ledger};
use crate::{Rng, filled};

/// Entries whose contents are kept.
const LIVE_MAX: u64 = 3_000;

fn content(index: u64) -> Bytes {
    let mut rng = Rng::new(index);
    let len = if rng.chance(5) {
        rng.within(16_000..=60_000)
    } else {
        rng.within(24..=3_000)
    };
    filled(index, 0, len as usize).into()
}

/// Finds the contents of an entry.
pub(crate) fn split(record: &Record) -> Result<Vec<Bytes>, String> {
    Ok(vec![record.bytes.clone()])
}

fn live(from: u64, upto: u64) -> impl Iterator<Item = u64> {
    (from..=upto).filter(|index| !index.is_multiple_of(7))
}

/// What the log does not hold any more must be among the contents, unless it is dead.
pub(crate) fn check(store: &Store, facts: &Facts, ledger: &Ledger) -> Result<(), String> {
    let covered = store.log.purged().map_or(0, |(index, _)| index);
    let number = |words: &str| words.parse::<u64>().expect("a number");
    let forgotten = facts
        .ops
        .iter()
        .map(|(_, words)| number(words))
        .chain(facts.adopted.as_deref().map(number))
        .max()
        .unwrap_or(0);
    for index in live(forgotten + 1, covered) {
        let expected = content(index);
        match store.contents.get(index, 0, expected.len()) {
            Ok(Some(found)) if found == expected => {}
            Ok(Some(_)) => return Err(format!("content {index} is not what was written")),
            Ok(None) => {
                return Err(format!(
                    "content {index} is gone, and the log is purged to {covered}"
                ));
            }
            Err(error) => return Err(format!("read content {index}: {error}")),
        }
    }
    for content_of in store.contents.range((0, 0)) {
        let found = content_of.map_err(|error| format!("walk the contents: {error}"))?;
        if found.bytes != content(found.index) {
            return Err(format!("content {} is not what was written", found.index));
        }
    }
    ledger.adopt(Component::Contents, &forgotten.to_string());
    Ok(())
}

/// Runs until it is killed.
pub(crate) fn work(store: &Store, facts: &Facts, ledger: &Arc<Ledger>, rng: &mut Rng) {
    let mut forgotten = facts
        .adopted
        .as_deref()
        .map_or(0, |words| words.parse().expect("a number"));
    for number in facts.next..=u64::MAX {
        // Each order names what is forgotten from then on.
        let covered = store.log.purged().map_or(0, |(index, _)| index);
        let end = store.log.last_index().unwrap_or(covered);
        if covered > forgotten + LIVE_MAX {
            forgotten += rng.within(1..=LIVE_MAX);
        }
        ledger.op(Component::Contents, number, &forgotten.to_string());
        match round(store, forgotten, covered, end, rng) {
            Ok(()) => ledger.done(Component::Contents, number),
            Err(error) => ledger.failed(Component::Contents, number, &error.to_string()),
        }
    }
}

fn round(store: &Store, forgotten: u64, covered: u64, end: u64, rng: &mut Rng) -> Result<(), StorageError> {
    let count = rng.within(1..=600);
    let records = (end + 1..=end + count).map(|index| Record::new(index, content(index)));
    store.log.append(records.collect(), Box::new(drop));
    store.log.flush()?;
    if rng.chance(50) {
        return Ok(());
    }
    let upto = end + rng.within(0..=count);
    let ids: Vec<_> = live(covered.max(forgotten) + 1, upto)
        .map(|index| (index, 0, content(index).len() as u32))
        .collect();
    let others = store.contents.keep(&store.log, &ids)?;
    let mut others = others
        .iter()
        .map(|&(index, number, _)| (index, number, content(index)));
    store.contents.put_all(&mut others)?;
    store.contents.flush()?;
    if upto > covered {
        store.log.purge_to(upto, "marker".into(), Box::new(drop));
        store.log.flush()?;
    }
    let all = live(forgotten + 1, upto).map(|index| (index, 0, content(index).len() as u32));
    let all = Vec::from_iter(all);
    store.contents.retain(&all, upto).map(drop)
}
