//! Limits how many more things clients may create or open while the node is short of memory.
//!
//! An alarm stops only messages. When a shortage begins, each [`Kind`] gets a ceiling: its count then, plus as many as take an eighth of
//! `memory-max` at their largest. So workers can still connect and drain a backlog, and one kind cannot take the place of another.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use quorate_core::outcome::Rejection;

/// In a shortage, a kind may grow by `memory-max` divided by this.
const ALLOWANCE_DIVISOR: usize = 8;

macro_rules! kinds {
    ($($kind:ident $name:literal $kibibytes:literal,)*) => {
        /// What clients create in the cluster, or hold on this node.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Kind {
            $($kind,)*
        }

        /// By [`Kind`]: its name, and about the KiB that a large one takes.
        const KINDS: &[(&str, usize)] = &[$(($name, $kibibytes),)*];
    };
}

kinds! {
    Queues "queues" 64,
    Exchanges "exchanges" 16,
    Bindings "bindings" 128,
    Schedules "schedules" 16,
    Policies "policies" 128,
    Connections "connections" 64,
    Channels "channels" 8,
    Consumers "consumers" 32,
    Readers "readers" 128,
    WaitingLeases "waiting lease calls" 32,
    Subscriptions "pub/sub subscriptions" 4,
}

/// The counts and the ceilings of all kinds.
pub(crate) struct Growth([Level; KINDS.len()]);

struct Level {
    count: AtomicUsize,
    /// The largest number while memory is not short.
    ceiling: AtomicUsize,
}

/// Counts one thing until it is dropped.
pub(crate) struct Counted(Arc<Growth>, Kind);

impl Growth {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(std::array::from_fn(|_| Level {
            count: AtomicUsize::new(0),
            ceiling: AtomicUsize::new(usize::MAX),
        })))
    }

    /// Counts one more, unless the kind is at its ceiling.
    pub(crate) fn add(self: &Arc<Self>, kind: Kind) -> Result<Counted, Rejection> {
        self.check(kind).map(|()| self.count(kind))
    }

    /// Counts one that exists already.
    pub(crate) fn count(self: &Arc<Self>, kind: Kind) -> Counted {
        self.0[kind as usize].count.fetch_add(1, Relaxed);
        Counted(self.clone(), kind)
    }

    /// For a kind that is counted elsewhere.
    pub(crate) fn set_count(&self, kind: Kind, count: usize) {
        self.0[kind as usize].count.store(count, Relaxed);
    }

    /// Refuses one more of a kind that is at its ceiling.
    pub(crate) fn check(&self, kind: Kind) -> Result<(), Rejection> {
        let level = &self.0[kind as usize];
        match level.count.load(Relaxed) {
            count if count < level.ceiling.load(Relaxed) => Ok(()),
            count => Err(Rejection::LimitExceeded(format!(
                "{count} {}, while the node is short of memory; remove unused ones, drain the queues, or raise memory-max",
                KINDS[kind as usize].0
            ))),
        }
    }

    /// Whether any kind can be refused now.
    pub(crate) fn is_limited(&self) -> bool {
        self.0[0].ceiling.load(Relaxed) != usize::MAX
    }

    /// Sets the ceilings when a shortage begins, and removes them when it ends.
    pub(crate) fn follow_memory(&self, is_short: bool, memory_max: usize) {
        if is_short != self.is_limited() {
            for (level, (_, kibibytes)) in self.0.iter().zip(KINDS) {
                let more = memory_max / ALLOWANCE_DIVISOR / (kibibytes << 10);
                let ceiling = is_short.then(|| level.count.load(Relaxed) + more);
                level.ceiling.store(ceiling.unwrap_or(usize::MAX), Relaxed);
            }
        }
    }

    /// The name, the count and the ceiling of each kind, while memory is short.
    pub(crate) fn limited_counts(&self) -> impl Iterator<Item = (&'static str, usize, usize)> {
        let levels = self.0.iter().zip(KINDS);
        let counts =
            levels.map(|(level, (name, _))| (*name, level.count.load(Relaxed), level.ceiling.load(Relaxed)));
        counts.filter(|(_, _, ceiling)| *ceiling != usize::MAX)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0[self.1 as usize].count.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_shortage_each_kind_grows_only_by_its_own_allowance() {
        let growth = Growth::new();
        let add = |kind, count| Vec::from_iter((0..count).map_while(|_| growth.add(kind).ok()));
        let _before = add(Kind::Readers, 1_000);
        growth.follow_memory(true, 16 << 20);
        let mut readers = add(Kind::Readers, 1_000);
        assert_eq!(readers.len(), 16);
        growth.follow_memory(true, 16 << 20);
        assert!(
            growth
                .limited_counts()
                .any(|kind| kind == ("readers", 1_016, 1_016))
        );
        assert_eq!(add(Kind::Consumers, 1_000).len(), 64);

        readers.pop();
        assert_eq!(add(Kind::Readers, 1_000).len(), 1);
        growth.follow_memory(false, 16 << 20);
        assert_eq!(add(Kind::Readers, 1_000).len(), 1_000);
    }
}
