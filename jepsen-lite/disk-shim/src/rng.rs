//! SplitMix64: a seed gives the same numbers on every machine and in every version.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng as _};

/// The next number of a generator whose state is in an atomic, because an interposed function may take no lock.
pub(crate) fn next_shared(state: &AtomicU64) -> u64 {
    let advanced = |state| {
        let mut generator = SplitMix64::seed_from_u64(state);
        generator.next_u64();
        u64::from_le_bytes(generator.state())
    };
    SplitMix64::seed_from_u64(state.update(Relaxed, Relaxed, advanced)).next_u64()
}

pub(crate) struct Rng(SplitMix64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Rng {
        Rng(SplitMix64::seed_from_u64(seed))
    }

    /// A number below `bound`; 0 if that is 0. The bias is of no account at
    /// the sizes used here.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound.max(1) as u64) as usize
    }

    /// True in so many of a hundred cases.
    pub(crate) fn chance(&mut self, percent: u8) -> bool {
        self.below(100) < usize::from(percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded seeds would lose their meaning if the library changed these numbers.
    #[test]
    fn a_seed_gives_the_numbers_of_the_reference_implementation() {
        let (state, mut rng) = (AtomicU64::new(0), Rng::new(0));
        for number in [
            0xe220_a839_7b1d_cdaf,
            0x6e78_9e6a_a1b9_65f4,
            0x06c4_5d18_8009_454f,
        ] {
            assert_eq!(next_shared(&state), number);
            assert_eq!(rng.0.next_u64(), number);
        }
    }
}
