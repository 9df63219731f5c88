//! The patterns of permissions, compiled once.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_core::pattern::Pattern;

use crate::common::error::BrokerError;

/// Most compiled patterns that are kept.
const PATTERNS_MAX: usize = 1_024;

/// Compiled patterns, by their texts.
#[derive(Default)]
pub(crate) struct Patterns(Mutex<BTreeMap<String, Option<Pattern>>>);

impl Patterns {
    /// As in RabbitMQ, a pattern is not anchored, and an empty one matches only the empty text.
    pub(super) fn matches(&self, pattern: &str, text: &str) -> bool {
        if matches!(pattern, "" | ".*") {
            return !pattern.is_empty() || text.is_empty();
        }
        let mut compiled = self.0.lock();
        let found = compiled.get(pattern).cloned().unwrap_or_else(|| {
            if compiled.len() >= PATTERNS_MAX {
                compiled.clear();
            }
            compiled
                .entry(pattern.to_owned())
                .or_insert(Pattern::stored(pattern).ok())
                .clone()
        });
        drop(compiled);
        found.is_some_and(|pattern| pattern.is_match(text))
    }
}

/// Refuses a pattern that does not compile.
pub(super) fn check(field: &'static str, pattern: &str) -> Result<(), BrokerError> {
    Pattern::new(pattern)
        .map(drop)
        .map_err(|problem| BrokerError::Invalid { field, problem })
}
