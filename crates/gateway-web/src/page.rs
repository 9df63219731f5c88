//! Keeps one page of a list whose items arrive one at a time.

use std::ops::Range;

/// Holds only the page if the items arrive in order. Otherwise it holds at most twice the items up to the page's end.
pub(crate) struct Page<K, T> {
    /// The places of the page's items in the whole list.
    places: Range<usize>,
    order: Order,
    count: usize,
    /// With their keys and their numbers of arrival.
    kept: Vec<((K, usize), T)>,
    /// An item that sorts after this is beyond the page.
    last: Option<(K, usize)>,
}

/// How a list is sorted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Arrival,
    /// Items with equal keys are in the order of their arrival.
    ByKey,
    /// The exact reverse of `ByKey`.
    Reversed,
}

impl<K: Ord + Clone, T> Page<K, T> {
    pub(crate) fn new(skipped: usize, size: usize, order: Order) -> Self {
        Self {
            places: skipped..skipped.saturating_add(size),
            order,
            count: 0,
            kept: Vec::new(),
            last: None,
        }
    }

    /// Builds the item only if it may be on the page.
    pub(crate) fn add(&mut self, key: K, item: impl FnOnce() -> T) {
        let key = (key, self.count);
        self.count += 1;
        let is_kept = match self.order {
            Order::Arrival => self.places.contains(&key.1),
            Order::ByKey => self.last.as_ref().is_none_or(|last| key < *last),
            Order::Reversed => self.last.as_ref().is_none_or(|last| key > *last),
        };
        if is_kept {
            self.kept.push((key, item()));
        }
        if self.kept.len() / 2 >= self.places.end {
            self.sort();
            self.last = self.kept.last().map(|(key, _)| key.clone());
        }
    }

    /// The number of items on all pages, and those on this one.
    pub(crate) fn finish(mut self) -> (usize, Vec<T>) {
        self.sort();
        let skipped = if self.order == Order::Arrival {
            0
        } else {
            self.places.start
        };
        (
            self.count,
            self.kept
                .into_iter()
                .skip(skipped)
                .map(|(_, item)| item)
                .collect(),
        )
    }

    fn sort(&mut self) {
        match self.order {
            Order::Arrival => {}
            Order::ByKey => self.kept.sort_by(|(one, _), (other, _)| one.cmp(other)),
            Order::Reversed => self.kept.sort_by(|(one, _), (other, _)| other.cmp(one)),
        }
        self.kept.truncate(self.places.end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_that_of_the_sorted_list_and_holds_few_items() {
        let key = |item: &usize| item * 37 % 11;
        for order in [Order::Arrival, Order::ByKey, Order::Reversed] {
            let mut all = Vec::from_iter(0..100);
            if order != Order::Arrival {
                all.sort_by_key(key);
            }
            if order == Order::Reversed {
                all.reverse();
            }
            for (skipped, size) in [(0, 0), (0, 3), (7, 5), (98, 5), (usize::MAX, 5), (0, usize::MAX)] {
                let mut page = Page::new(skipped, size, order);
                for item in 0..100 {
                    page.add(key(&item), || item);
                    assert!(page.kept.len() / 2 <= skipped.saturating_add(size));
                }
                let expected = all.iter().copied().skip(skipped).take(size).collect();
                assert_eq!(page.finish(), (100, expected));
            }
        }
    }
}
