//! Header matching, and the subset of headers that a message keeps in memory for its dead-letter exchange.
//!
//! Long values are kept as digests. Consumers receive all headers, because those are stored in the content.

use std::borrow::Cow;
use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_128;

use super::Exchanges;
use crate::command::{Binding, HeaderMatch};
use crate::history::FIRST_DEATH_QUEUE;
use crate::limits::{KEPT_HEADER_BYTES_MAX, KEPT_HEADER_OVERHEAD, KEPT_VALUE_BYTES_MAX};

/// The headers of a message that is routed.
#[derive(Clone, Copy)]
pub(crate) struct Headers<'a> {
    pub(crate) values: &'a BTreeMap<String, String>,
    /// Long values may have been replaced by their digests.
    pub(crate) shortened: bool,
}

impl<'a> Headers<'a> {
    /// What a hash exchange hashes of a header: the same for a message and for its dead letter, and empty if it is absent.
    pub(super) fn hashed(self, name: &str) -> Cow<'a, str> {
        shorten(self.values.get(name).map_or("", String::as_str))
    }
    /// Whether the headers match. A binding without a header match accepts every message.
    pub(super) fn fit(self, wanted: Option<&HeaderMatch>) -> bool {
        let Some(HeaderMatch { any, headers: wanted }) = wanted else {
            return true;
        };
        let mut fit = wanted
            .iter()
            .map(|(name, value)| match (self.values.get(name), value) {
                (Some(is), Some(value)) => {
                    is == value || (self.shortened && is.starts_with('\0') && *is == shorten(value))
                }
                (is, None) => is.is_some(),
                (None, Some(_)) => false,
            });
        if *any {
            fit.any(|fits| fits)
        } else {
            fit.all(|fits| fits)
        }
    }
}

impl Exchanges {
    /// The headers on which some route can depend.
    pub(crate) fn named_headers(&self, headers: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        if self.header_names.is_empty() {
            return BTreeMap::new();
        }
        let named = (headers.iter())
            .filter(|(name, _)| self.header_names.contains_key(*name) || *name == FIRST_DEATH_QUEUE);
        named
            .map(|(name, value)| (name.clone(), shorten(value).into_owned()))
            .collect()
    }

    /// The headers that a message keeps under `OldRule::RoutingInfoInRecords`: first those that some binding matches on, then the
    /// shortest.
    pub(crate) fn kept_headers(&self, headers: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let bytes = |name: &str, value: &str| name.len() + value.len() + KEPT_HEADER_OVERHEAD;
        let mut headers: Vec<_> = headers
            .iter()
            .map(|(name, value)| (name, shorten(value)))
            .collect();
        headers
            .sort_by_cached_key(|(name, value)| (!self.header_names.contains_key(*name), bytes(name, value)));
        let mut kept = BTreeMap::new();
        let mut bytes_left = KEPT_HEADER_BYTES_MAX;
        for (name, value) in headers {
            if let Some(left) = bytes_left.checked_sub(bytes(name, &value)) {
                bytes_left = left;
                kept.insert(name.clone(), value.into_owned());
            }
        }
        kept
    }
}

/// The names of the headers that a binding asks for.
pub(super) fn names_of(binding: &Binding) -> impl Iterator<Item = &String> {
    binding.headers.iter().flat_map(|wanted| wanted.headers.keys())
}

pub(super) fn shorten(value: &str) -> Cow<'_, str> {
    if value.len() <= KEPT_VALUE_BYTES_MAX {
        return Cow::Borrowed(value);
    }
    Cow::Owned(format!("\0{:032x}", xxh3_128(value.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fits(wanted: Option<&HeaderMatch>, values: &BTreeMap<String, String>) -> bool {
        let shortened = false;
        Headers { values, shortened }.fit(wanted)
    }

    fn headers(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    fn wanted(any: bool, pairs: &[(&str, Option<&str>)]) -> HeaderMatch {
        let headers = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.map(str::to_owned)));
        HeaderMatch {
            any,
            headers: headers.collect(),
        }
    }

    #[test]
    fn all_or_any_of_the_headers_are_needed() {
        let pair = [("region", Some("eu")), ("urgent", None)];
        let (all, any) = (wanted(false, &pair), wanted(true, &pair));
        for (there, by_all, by_any) in [
            (
                headers(&[("region", "eu"), ("urgent", "no"), ("x", "y")]),
                true,
                true,
            ),
            (headers(&[("region", "us"), ("urgent", "")]), false, true),
            (headers(&[("region", "eu")]), false, true),
            (headers(&[("region", "us")]), false, false),
            (headers(&[]), false, false),
        ] {
            assert_eq!(fits(Some(&all), &there), by_all, "all of {there:?}");
            assert_eq!(fits(Some(&any), &there), by_any, "any of {there:?}");
        }
    }

    #[test]
    fn who_asks_for_nothing_gets_all_and_any_of_nothing_is_nothing() {
        assert!(fits(None, &headers(&[])));
        assert!(fits(Some(&wanted(false, &[])), &headers(&[("a", "b")])));
        assert!(!fits(Some(&wanted(true, &[])), &headers(&[("a", "b")])));
    }
}
