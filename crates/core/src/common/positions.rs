//! Sets of positions, as bitmaps.
//!
//! Adjacent messages in a queue usually have the same index key: they are ready with the same priority, or leased until
//! the same time. The index therefore stores one word per 64 positions, like a small Roaring bitmap (Chambi, Lemire,
//! Kaser and Godin, 2016). Most updates then flip a bit and leave the tree unchanged. In the worst case, where no two
//! keys are equal, each item takes eight bytes more than in a plain set.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

const WORD: u64 = u64::BITS as u64;

/// Pairs of a key and a position, in the order of a `BTreeSet<(K, u64)>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Positions<K> {
    /// By key and the position of the lowest bit. No word is zero.
    words: BTreeMap<(K, u64), u64>,
}

impl<K: Copy + Ord> Positions<K> {
    /// False if it was there already.
    pub(crate) fn insert(&mut self, key: K, position: u64) -> bool {
        let (base, bit) = split(position);
        // Most enter at the back, which a search would reach last.
        let word = match self.words.last_entry() {
            Some(last) if *last.key() == (key, base) => last.into_mut(),
            _ => self.words.entry((key, base)).or_default(),
        };
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }

    /// False if it was not there.
    pub(crate) fn remove(&mut self, key: K, position: u64) -> bool {
        let (base, bit) = split(position);
        let Entry::Occupied(mut word) = self.words.entry((key, base)) else {
            return false;
        };
        let was_there = *word.get() & bit != 0;
        *word.get_mut() &= !bit;
        if *word.get() == 0 {
            word.remove();
        }
        was_there
    }

    pub(crate) fn first(&self) -> Option<(K, u64)> {
        let (&(key, base), word) = self.words.first_key_value()?;
        Some((key, base + u64::from(word.trailing_zeros())))
    }

    /// The lowest position under one key.
    pub(crate) fn first_of(&self, key: K) -> Option<u64> {
        let (&(_, base), word) = self.words.range((key, 0)..=(key, u64::MAX)).next()?;
        Some(base + u64::from(word.trailing_zeros()))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (K, u64)> {
        self.words.iter().flat_map(positions_in)
    }

    /// The positions under one key.
    pub(crate) fn of(&self, key: K) -> impl Iterator<Item = u64> {
        let words = self.words.range((key, 0)..=(key, u64::MAX));
        words.flat_map(positions_in).map(|(_, position)| position)
    }

    /// The first pair whose key is this one or a later one.
    pub(crate) fn first_from(&self, key: K) -> Option<(K, u64)> {
        self.words.range((key, 0)..).flat_map(positions_in).next()
    }

    /// Moves a position, and those that share its word, to another set.
    pub(crate) fn move_word<L: Copy + Ord>(
        &mut self,
        key: K,
        position: u64,
        to: &mut Positions<L>,
        to_key: L,
    ) {
        let (base, _) = split(position);
        if let Some(word) = self.words.remove(&(key, base)) {
            *to.words.entry((to_key, base)).or_default() |= word;
        }
    }

    /// How many there are. Walks the words.
    pub(crate) fn count(&self) -> usize {
        self.words.values().map(|word| word.count_ones() as usize).sum()
    }

    /// How many there are under one key.
    pub(crate) fn count_of(&self, key: K) -> usize {
        self.count_between(key, key)
    }

    /// Both keys are included.
    pub(crate) fn count_between(&self, first: K, last: K) -> usize {
        let words = self.words.range((first, 0)..=(last, u64::MAX));
        words.map(|(_, word)| word.count_ones() as usize).sum()
    }
}

impl<K> Default for Positions<K> {
    fn default() -> Self {
        Self {
            words: BTreeMap::new(),
        }
    }
}

fn positions_in<K: Copy>((&(key, base), &word): (&(K, u64), &u64)) -> impl Iterator<Item = (K, u64)> {
    let without_lowest = |word: &u64| Some(word & (word - 1)).filter(|rest| *rest != 0);
    std::iter::successors(Some(word), without_lowest)
        .map(move |rest| (key, base + u64::from(rest.trailing_zeros())))
}

/// The first position of its word, and its bit in that.
fn split(position: u64) -> (u64, u64) {
    (position - position % WORD, 1 << (position % WORD))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_does_what_a_plain_set_does(
            steps in prop::collection::vec(
                (any::<bool>(), 0..3_u8, prop_oneof![0..3_u64, 61..67_u64, 0..200_u64, Just(u64::MAX)]),
                0..200,
            ),
        ) {
            let (mut positions, mut plain) = (Positions::default(), BTreeSet::new());
            for (enters, key, position) in steps {
                if enters {
                    prop_assert_eq!(positions.insert(key, position), plain.insert((key, position)));
                } else {
                    prop_assert_eq!(positions.remove(key, position), plain.remove(&(key, position)));
                }
                prop_assert!(positions.iter().eq(plain.iter().copied()));
                prop_assert_eq!(positions.first(), plain.first().copied());
                prop_assert_eq!(positions.count(), plain.len());
                prop_assert_eq!(positions.count_of(key), plain.iter().filter(|pair| pair.0 == key).count());
            }
        }
    }
}
