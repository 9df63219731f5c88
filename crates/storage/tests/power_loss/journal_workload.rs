//! Workload and checker for the journal. Each operation appends a chunk, and some also sync the journal.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_storage::{Coverage, Store};

use crate::ledger::{Component, Facts, Ledger};
use crate::{Rng, filled, stamp_of};

/// Log entries that an order covers.
const SPAN: u64 = 10;

fn coverage(op: u64) -> Coverage {
    Coverage {
        first: op * SPAN + 1,
        last: op * SPAN + SPAN,
        from_ms: op,
        until_ms: op,
        lowest: op,
    }
}

/// Checks that every chunk that was acknowledged is there, and that each chunk is whole.
pub(crate) fn check(store: &Store, facts: &Facts, ledger: &Ledger) -> Result<(), String> {
    let adopted = facts.adopted.as_deref().unwrap_or_default();
    let acknowledged = facts.ops[..facts.done]
        .iter()
        .map(|(op, _)| *op)
        .filter(|op| !facts.failed.contains(op));
    let expected: BTreeSet<u64> = adopted
        .split(',')
        .filter_map(|op| op.parse().ok())
        .chain(acknowledged)
        .collect();
    let mut found = BTreeSet::new();
    for chunk in store.journal.chunks() {
        let op = chunk.lowest;
        let body = store.journal.read(chunk.first);
        let stamp = body.as_deref().and_then(stamp_of);
        if chunk != coverage(op) || stamp != Some((op, 0)) {
            return Err(format!(
                "the journal's chunk {chunk:?} is not what was written, but {stamp:?}"
            ));
        }
        found.insert(op);
    }
    if let Some(missing) = expected.difference(&found).next() {
        return Err(format!(
            "chunk {missing} of the journal was acknowledged and is missing"
        ));
    }
    let stats = store.journal.stats();
    if stats.damaged > 0 {
        return Err(format!(
            "a power loss damaged durable chunks of the journal: {stats:?}"
        ));
    }
    let found: Vec<_> = found.iter().map(ToString::to_string).collect();
    ledger.adopt(Component::Journal, &found.join(","));
    Ok(())
}

/// Submits operations until it is killed.
pub(crate) fn work(store: &Store, next: u64, ledger: &Arc<Ledger>, rng: &mut Rng) {
    let mut waiting = Vec::new();
    for op in next..=u64::MAX {
        let bytes = rng.within(24..=60_000);
        ledger.op(Component::Journal, op, &bytes.to_string());
        let body = filled(op, 0, bytes as usize);
        if store.journal.append(coverage(op), body.into()) {
            waiting.push(op);
        } else {
            ledger.failed(Component::Journal, op, "the disk does not keep up");
        }
        if rng.chance(30) {
            if !store.journal.sync() {
                for op in &waiting {
                    ledger.failed(Component::Journal, *op, "not all is durable");
                }
            }
            waiting.clear();
            ledger.done(Component::Journal, op);
        }
        std::thread::sleep(std::time::Duration::from_micros(rng.within(0..=20_000)));
    }
}
