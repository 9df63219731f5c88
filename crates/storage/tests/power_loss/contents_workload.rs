//! Workload and checker for contents. Each operation writes or rewrites some contents, or releases those of an earlier
//! operation and reclaims their space.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::Store;

use crate::ledger::{Component, Facts, Ledger};
use crate::{Rng, filled, stamp_of};

/// Orders whose contents are kept.
const LIVE_MAX: usize = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOp {
    /// Contents of the order's own number.
    Put { count: u32 },
    /// The contents of an earlier order once more.
    Again { number: u64, count: u32 },
    /// Those of an earlier order are not needed any more, and volumes are dropped and rewritten.
    Forget { number: u64, count: u32 },
}

impl WriteOp {
    fn words(self) -> String {
        match self {
            WriteOp::Put { count } => format!("put {count}"),
            WriteOp::Again { number, count } => format!("again {number} {count}"),
            WriteOp::Forget { number, count } => format!("forget {number} {count}"),
        }
    }

    fn parse(words: &str) -> WriteOp {
        let words: Vec<&str> = words.split(' ').collect();
        let number = |place: usize| words[place].parse::<u64>().expect("a number");
        match words[0] {
            "put" => WriteOp::Put {
                count: number(1) as u32,
            },
            "again" => WriteOp::Again {
                number: number(1),
                count: number(2) as u32,
            },
            "forget" => WriteOp::Forget {
                number: number(1),
                count: number(2) as u32,
            },
            kind => panic!("no order {kind}"),
        }
    }
}

/// The contents of one order. Most are short, some are cut into parts.
fn contents(op: u64, count: u32) -> impl Iterator<Item = (u64, u32, Bytes)> {
    (0..count).map(move |number| {
        let mut rng = Rng::new(op << 16 | u64::from(number));
        let len = if rng.chance(10) {
            rng.within(16_000..=90_000)
        } else {
            rng.within(24..=5000)
        };
        (op, number, Bytes::from(filled(op, number.into(), len as usize)))
    })
}

type Live = BTreeSet<(u64, u32)>;

/// Checks the contents against the facts.
pub(crate) fn check(store: &Store, facts: &Facts, ledger: &Ledger) -> Result<(), String> {
    let mut certain = facts.adopted.as_deref().map_or_default(parse);
    for (place, (number, words)) in facts.ops.iter().enumerate() {
        match WriteOp::parse(words) {
            WriteOp::Put { count } if place < facts.done => drop(certain.insert((*number, count))),
            WriteOp::Put { .. } | WriteOp::Again { .. } => {}
            WriteOp::Forget { number, count } => drop(certain.remove(&(number, count))),
        }
    }
    let store = &store.contents;
    for (op, count) in &certain {
        for (index, number, bytes) in contents(*op, *count) {
            match store.get(index, number, bytes.len()) {
                Ok(Some(found)) if found == bytes => {}
                Ok(Some(_)) => return Err(format!("content {index}/{number} is not what was written")),
                Ok(None) => return Err(format!("content {index}/{number} was acknowledged and is gone")),
                Err(error) => return Err(format!("read content {index}/{number}: {error}")),
            }
        }
    }
    let mut walked = BTreeSet::new();
    for content in store.range((0, 0)) {
        let content = content.map_err(|error| format!("walk the contents: {error}"))?;
        if stamp_of(&content.bytes) != Some((content.index, content.number.into())) {
            return Err(format!(
                "content {}/{} is not one that was written",
                content.index, content.number
            ));
        }
        let id = (content.index, content.number);
        if walked.last().is_some_and(|last| *last >= id) {
            return Err(format!(
                "content {}/{} comes out of order",
                content.index, content.number
            ));
        }
        walked.insert(id);
    }
    if let Some((op, _)) = certain
        .iter()
        .find(|(op, count)| (0..*count).any(|number| !walked.contains(&(*op, number))))
    {
        return Err(format!("a walk leaves out contents of operation {op}"));
    }
    let words: Vec<String> = certain
        .iter()
        .map(|(op, count)| format!("{op}*{count}"))
        .collect();
    ledger.adopt(Component::Contents, &words.join(" "));
    Ok(())
}

fn parse(words: &str) -> Live {
    let run = |run: &str| {
        let (op, count) = run.split_once('*').expect("an order and a count");
        (op.parse().expect("a number"), count.parse().expect("a number"))
    };
    words.split_whitespace().map(run).collect()
}

/// Submits operations until it is killed, one at a time.
pub(crate) fn work(store: &Store, facts: &Facts, ledger: &Arc<Ledger>, rng: &mut Rng) {
    let mut live = facts.adopted.as_deref().map_or_default(parse);
    let contents_of = &store.contents;
    for next in facts.next..=u64::MAX {
        let any = match live.len() as u64 {
            0 => None,
            count if rng.chance(50) => live.iter().nth(rng.within(0..=count - 1) as usize).copied(),
            _ => live.first().copied(),
        };
        let op = match any {
            Some((number, count)) if live.len() > LIVE_MAX || rng.chance(25) => {
                WriteOp::Forget { number, count }
            }
            Some((number, count)) if rng.chance(10) => WriteOp::Again { number, count },
            _ => WriteOp::Put {
                count: rng.within(1..=40) as u32,
            },
        };
        ledger.op(Component::Contents, next, &op.words());
        let outcome = match op {
            WriteOp::Put { count } => {
                live.insert((next, count));
                contents_of.put_all(&mut contents(next, count)).map(drop)
            }
            WriteOp::Again { number, count } => contents_of.put_all(&mut contents(number, count)).map(drop),
            WriteOp::Forget { number, count } => {
                live.remove(&(number, count));
                let ids: Vec<_> = live
                    .iter()
                    .flat_map(|(op, count)| contents(*op, *count))
                    .map(|(index, number, bytes)| (index, number, bytes.len() as u32))
                    .collect();
                contents_of.retain(&ids, next).map(drop)
            }
        };
        // Some orders share a flush: none of them is done before it.
        if rng.chance(60) {
            match outcome.and_then(|()| contents_of.flush()) {
                Ok(()) => ledger.done(Component::Contents, next),
                Err(error) => ledger.failed(Component::Contents, next, &error.to_string()),
            }
        }
        std::thread::sleep(std::time::Duration::from_micros(rng.within(0..=8000)));
    }
}
