//! Keeps responses within the 4 MiB that gRPC libraries accept by default.

use prost::Message;
use quorate_proto::v1;

/// Maximum bytes of items in one response. The rest of the 4 MiB is for its other fields.
pub(crate) const ITEMS_BYTES_MAX: usize = 4 * 1024 * 1024 - 64 * 1024;
/// The tag and the length before each item, at most.
const ITEM_OVERHEAD: usize = 8;

/// Keeps as many items as fit into one response, and returns the rest. The first item is always kept.
pub(crate) fn split_off<T: Message>(items: &mut Vec<T>) -> Vec<T> {
    let mut fits = fits_within(ITEMS_BYTES_MAX);
    items.split_off(items.iter().take_while(|item| fits(*item)).count())
}

/// A predicate that holds for the first item, and for those after it that fit into `bytes_max` with the earlier ones.
pub(crate) fn fits_within<T: Message>(bytes_max: usize) -> impl FnMut(&T) -> bool {
    let mut bytes = 0;
    move |item| {
        let is_first = bytes == 0;
        bytes += item.encoded_len() + ITEM_OVERHEAD;
        is_first || bytes <= bytes_max
    }
}

/// Drops items from the end until the rest fit into one response, and returns the first dropped item.
pub(crate) fn truncate<T: Message>(items: &mut Vec<T>) -> Option<T> {
    split_off(items).into_iter().next()
}

/// For a response that must include every result: drops the errors' contexts if they would not fit. The error
/// messages contain the same names.
pub(crate) fn shorten(mut results: Vec<v1::OperateResult>) -> Vec<v1::OperateResult> {
    if results
        .iter()
        .map(|result| result.encoded_len() + ITEM_OVERHEAD)
        .sum::<usize>()
        > ITEMS_BYTES_MAX
    {
        let errors = results.iter_mut().filter_map(|result| result.error.as_mut());
        errors.for_each(|error| error.context.clear());
    }
    results
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_beyond_4_mib_is_cut_and_a_larger_item_comes_alone() {
        let cut = |kib: &[usize]| {
            let mut items: Vec<Vec<u8>> = kib.iter().map(|kib| vec![1; kib << 10]).collect();
            let first_cut = truncate(&mut items).map(|item| item.len() >> 10);
            (items.len(), first_cut)
        };
        assert_eq!(cut(&[]), (0, None));
        assert_eq!(cut(&[2_000, 2_000]), (2, None));
        assert_eq!(cut(&[2_000, 2_000, 100, 1]), (2, Some(100)));
        assert_eq!(cut(&[5_000]), (1, None));
        assert_eq!(cut(&[5_000, 1]), (1, Some(1)));
    }
}
