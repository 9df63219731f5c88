//! Workload and checker for snapshots. Each operation writes an image and makes it current, or abandons it halfway.

use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::{SnapshotInfo, StorageError, Store};

use crate::ledger::{Component, Facts, Ledger};
use crate::{Rng, filled, stamp_of};

/// Bytes of an image that are given to its writer at a time.
const PIECE: u64 = 50_000;

/// The image of an order: its pieces, the last one shorter.
fn pieces(op: u64, bytes: u64) -> impl Iterator<Item = Vec<u8>> {
    (0..bytes.div_ceil(PIECE)).map(move |piece| {
        let len = PIECE.min(bytes - piece * PIECE).max(24);
        filled(op, piece, len as usize)
    })
}

/// Checks that the current image is the last acknowledged one or a later one, whole.
pub(crate) fn check(store: &Store, facts: &Facts, ledger: &Ledger) -> Result<(), String> {
    let adopted = facts.adopted.as_deref().and_then(|words| words.parse().ok());
    let image_of = |(number, words): &(u64, String)| words.strip_prefix("image ").map(|_| *number);
    let images = facts.ops.iter().filter_map(image_of);
    // An image that could not be begun does not end the workload: orders after a failed one can be done.
    let over = |number: &u64| facts.ops[..facts.done].iter().any(|(op, _)| op == number);
    let acknowledged = images
        .clone()
        .rfind(|number| over(number) && !facts.failed.contains(number))
        .or(adopted);
    let candidates: Vec<u64> = images
        .filter(|number| !over(number) || facts.failed.contains(number))
        .filter(|number| acknowledged.is_none_or(|acknowledged| acknowledged < *number))
        .chain(acknowledged)
        .collect();

    let current = store.snapshots.current();
    let found = match &current {
        None => None,
        Some(info) => Some(read(store, info)?),
    };
    match found {
        None if acknowledged.is_none() => {}
        Some(op) if candidates.contains(&op) => {}
        _ => {
            return Err(format!(
                "the current image is that of order {found:?}; acknowledged was {acknowledged:?}, possible are {candidates:?}"
            ));
        }
    }
    ledger.adopt(
        Component::Snapshots,
        &found.map_or("-".into(), |op| op.to_string()),
    );
    Ok(())
}

/// Reads an image to its end, and returns the order that wrote it.
fn read(store: &Store, info: &SnapshotInfo) -> Result<u64, String> {
    let (op, bytes) = stamp_of(&info.meta).ok_or("the meta of the image is not one that was written")?;
    let reader = store
        .snapshots
        .read(info)
        .map_err(|error| format!("open image {op}: {error}"))?;
    let mut found = Vec::new();
    for piece in reader {
        found.extend_from_slice(&piece.map_err(|error| format!("read image {op}: {error}"))?);
    }
    let whole = found == pieces(op, bytes).flatten().collect::<Vec<u8>>();
    if whole {
        Ok(op)
    } else {
        Err(format!("image {op} is not what was written"))
    }
}

/// Submits operations until it is killed, one at a time.
pub(crate) fn work(store: &Store, next: u64, ledger: &Arc<Ledger>, rng: &mut Rng) {
    for op in next..=u64::MAX {
        let bytes = if rng.chance(20) {
            rng.within(0..=100)
        } else {
            rng.within(1000..=3_000_000)
        };
        let gives_up = rng.chance(20);
        // A reader keeps the replaced image alive for a while.
        let current = store.snapshots.current().filter(|_| rng.chance(30));
        let reader = current.map(|info| store.snapshots.read(&info));
        ledger.op(
            Component::Snapshots,
            op,
            &format!("{} {bytes}", if gives_up { "half" } else { "image" }),
        );
        match write(store, op, bytes, gives_up) {
            Ok(()) => ledger.done(Component::Snapshots, op),
            Err(error) => ledger.failed(Component::Snapshots, op, &error.to_string()),
        }
        if let Some(Err(error)) = reader {
            ledger.failed(
                Component::Snapshots,
                op,
                &format!("read the image before: {error}"),
            );
        }
        std::thread::sleep(std::time::Duration::from_micros(rng.within(0..=20_000)));
    }
}

fn write(store: &Store, op: u64, bytes: u64, gives_up: bool) -> Result<(), StorageError> {
    let mut writer = store.snapshots.create()?;
    let count = pieces(op, bytes).count();
    for piece in pieces(op, bytes).take(if gives_up { count / 2 } else { count }) {
        writer.write(&piece)?;
    }
    if !gives_up {
        writer.finish(Bytes::from(filled(op, bytes, 64)))?;
    }
    Ok(())
}
