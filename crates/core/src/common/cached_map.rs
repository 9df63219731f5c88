//! An ordered map that caches the location of its most recently changed entry.
//!
//! Handling a message looks up its queue and its session by id dozens of times, nearly always with the same id as the
//! previous lookup. In a plain tree, each of these lookups would get slower as the number of queues and sessions grows.

use std::collections::BTreeMap;
use std::ops::{Index, RangeBounds};

/// Behaves like a `BTreeMap<K, V>`: neither the storage order nor the cache is observable.
#[derive(Debug)]
pub(crate) struct CachedMap<K, V> {
    /// In no order.
    rows: Vec<(K, V)>,
    /// Where each is among the rows.
    by_key: BTreeMap<K, usize>,
    /// The row to check first. Only a hint: any value is correct.
    recent: usize,
}

impl<K: Copy + Ord, V> CachedMap<K, V> {
    #[inline]
    fn find(&self, key: &K) -> Option<usize> {
        match self.rows.get(self.recent) {
            Some((recent, _)) if recent == key => Some(self.recent),
            _ => self.search(key),
        }
    }

    #[cold]
    fn search(&self, key: &K) -> Option<usize> {
        self.by_key.get(key).copied()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        Some(&self.rows[self.find(key)?].1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.recent = self.find(key)?;
        Some(&mut self.rows[self.recent].1)
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.find(key).is_some()
    }

    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let before = self.remove(&key);
        self.by_key.insert(key, self.rows.len());
        self.rows.push((key, value));
        before
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let row = self.by_key.remove(key)?;
        let (_, value) = self.rows.swap_remove(row);
        if let Some((moved, _)) = self.rows.get(row) {
            self.by_key.insert(*moved, row);
        }
        self.rows.shrink_to(4 * self.rows.len().next_power_of_two());
        Some(value)
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.by_key.iter().map(|(key, row)| (key, &self.rows[*row].1))
    }

    pub(crate) fn range(&self, keys: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        self.by_key
            .range(keys)
            .map(|(key, row)| (key, &self.rows[*row].1))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.by_key.keys()
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

impl<K: Copy + Ord, V> Index<&K> for CachedMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("keys are not kept longer than their values")
    }
}

impl<K, V> Default for CachedMap<K, V> {
    fn default() -> Self {
        Self {
            rows: Vec::new(),
            by_key: BTreeMap::new(),
            recent: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_cannot_be_told_from_a_tree(steps in prop::collection::vec((0..4_u8, 0..8_u8), 0..200)) {
            let (mut table, mut tree) = (CachedMap::default(), BTreeMap::new());
            for (value, (step, key)) in steps.into_iter().enumerate() {
                match step {
                    0 => prop_assert_eq!(table.insert(key, value), tree.insert(key, value)),
                    1 => prop_assert_eq!(table.remove(&key), tree.remove(&key)),
                    2 => prop_assert_eq!(table.get_mut(&key), tree.get_mut(&key)),
                    _ => prop_assert_eq!(table.get(&key), tree.get(&key)),
                }
                prop_assert!(table.iter().eq(&tree));
                prop_assert_eq!(table.len(), tree.len());
            }
        }
    }
}
