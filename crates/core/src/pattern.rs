//! Regular expressions over names, for policies and permissions.
//!
//! Most patterns match in linear time. One that needs backtracking, as for the look-ahead in `^(?!amq\.)`, does not match
//! a name that takes it more than [`PATTERN_BACKTRACKS_MAX`] backtracks. Every node must count those alike, so the
//! library's version is pinned, and a test fixes where the limit falls.

use std::sync::Arc;

use crate::limits::{PATTERN_BACKTRACKS_MAX, PATTERN_BYTES_MAX};

/// Most bytes of a new pattern's automaton.
const COMPILED_BYTES_MAX: usize = 64 * 1024;
/// Most instructions of a backtracking pattern.
const INSTRUCTIONS_MAX: usize = 512;

/// A compiled pattern. It is not anchored, and its classes are ASCII. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<Engine>);

#[derive(Debug)]
enum Engine {
    Linear(regex_lite::Regex),
    Backtracking(Box<fancy_regex::Regex>),
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    ///
    /// What is wrong with it, as the predicate of a sentence.
    pub fn new(text: &str) -> Result<Self, String> {
        Self::compile(text, COMPILED_BYTES_MAX)
    }

    /// Compiles a pattern that [`new`](Self::new) accepted, perhaps in a build whose automata are smaller.
    pub(crate) fn stored(text: &str) -> Result<Self, String> {
        Self::compile(text, 4 * COMPILED_BYTES_MAX)
    }

    /// Whether it matches a part of the name.
    #[must_use]
    pub fn is_match(&self, name: &str) -> bool {
        match &*self.0 {
            Engine::Linear(regex) => regex.is_match(name),
            Engine::Backtracking(regex) => regex.is_match(name.as_bytes()).unwrap_or(false),
        }
    }

    /// An estimate of the work of one match, relative to a short linear pattern.
    pub(crate) fn work(&self) -> usize {
        match &*self.0 {
            Engine::Linear(regex) => 1 + regex.as_str().len() / 16,
            Engine::Backtracking(regex) => 32 + regex.as_str().len(),
        }
    }

    fn compile(text: &str, bytes_max: usize) -> Result<Self, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("at most {PATTERN_BYTES_MAX} bytes"));
        }
        if let Ok(regex) = regex_lite::RegexBuilder::new(text).size_limit(bytes_max).build() {
            return Ok(Self(Arc::new(Engine::Linear(regex))));
        }
        // PCRE takes a hyphen after a class literally, as in `[\w-.]`.
        let text = text.replace(r"\w-", r"\w\-").replace(r"\d-", r"\d\-");
        let regex = fancy_regex::RegexBuilder::new(&text)
            .bytes_mode(fancy_regex::BytesMode::Ascii)
            .backtrack_limit(PATTERN_BACKTRACKS_MAX)
            .max_prog_size(INSTRUCTIONS_MAX)
            .delegate_size_limit(bytes_max)
            .build()
            .map_err(|error| format!("is not a regular expression: {error}; `.*` matches every name"))?;
        Ok(Self(Arc::new(Engine::Backtracking(Box::new(regex)))))
    }
}
