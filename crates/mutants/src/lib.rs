//! Deliberate faults in the broker, which jepsen-lite must detect.
//!
//! A test suite that finds no bugs may be unable to find any. So code that could plausibly be wrong has a branch that
//! is wrong: it skips an fsync, answers a vote too early, or leaves something out of a snapshot. Such a fault is a
//! *mutant*.
//!
//! ```
//! # use quorate_mutants::mutant;
//! # let (failures, max) = (4, 5);
//! let used_up = if mutant!("max-attempts-off-by-one") { failures > max } else { failures >= max };
//! ```
//!
//! Production builds leave the feature `mutants` off. [`mutant!`] is then the constant `false`, the branch is compiled
//! out, and this crate reads and does nothing, which is why even the core may depend on it. With the feature, the
//! environment variable `QUORATE_MUTANT` selects one fault for the whole process. It is read once.
//!
//! The table in `jepsen-lite/mutants` (`jepsen-lite mutants --list`) lists what each mutant does, which invariant must
//! detect it, and on which layer. A test there checks the table against the sources.

/// Whether that mutant was chosen for this process; `false`, as a constant, unless
/// mutants are compiled in.
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::is_chosen($name)
    };
}

pub use switch::{elsewhere_ms, is_chosen, shuffle};

#[cfg(not(feature = "mutants"))]
mod switch {
    /// Always false: see [`mutant!`](crate::mutant).
    #[must_use]
    #[inline(always)]
    pub const fn is_chosen(_name: &str) -> bool {
        false
    }

    /// Zero.
    #[must_use]
    #[inline(always)]
    pub const fn elsewhere_ms() -> u64 {
        0
    }

    /// Does nothing.
    #[inline(always)]
    pub const fn shuffle<T>(_items: &mut [T]) {}
}

#[cfg(feature = "mutants")]
mod switch {
    use std::env;
    use std::hash::{BuildHasher as _, RandomState};
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// Whether `QUORATE_MUTANT` names this mutant: see [`mutant!`](crate::mutant).
    #[must_use]
    pub fn is_chosen(name: &str) -> bool {
        static CHOSEN: OnceLock<Option<String>> = OnceLock::new();
        let chosen = CHOSEN.get_or_init(|| env::var("QUORATE_MUTANT").ok());
        chosen.as_deref() == Some(name)
    }

    /// A simulated offset of the local clock from log time, in milliseconds: up to two seconds, and different on each
    /// call. It comes from a fixed sequence rather than a clock, so that simulations stay reproducible.
    #[must_use]
    pub fn elsewhere_ms() -> u64 {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let call = CALLS.fetch_add(1, Ordering::Relaxed);
        call.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 53
    }

    /// Shuffles the items, like the iteration order of a hash map whose seed differs per process and per map.
    pub fn shuffle<T>(items: &mut [T]) {
        let hasher = RandomState::new();
        for end in (1..items.len()).rev() {
            let other = hasher.hash_one(end) % (end as u64 + 1);
            items.swap(end, usize::try_from(other).expect("it is below a length"));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_mutant_is_there_unless_it_is_asked_for() {
        assert!(!mutant!("skip-fsync"));
    }
}
