//! Regular expressions over names, for policies and permissions.
//!
//! Most patterns match in linear time. One that needs backtracking, as for the look-ahead in `^(?!amq\.)`, does not match
//! a name that takes it more than [`PATTERN_BACKTRACKS_MAX`](crate::limits::PATTERN_BACKTRACKS_MAX) backtracks or
//! [`PATTERN_STEPS_MAX`] steps. Every node must count those alike, so the library's version is pinned, and tests fix where the limits fall.
//!
//! The library limits only backtracks, and repeats and look-around can loop without any. So it reads the name through
//! `Metered`, which charges each read with the most work that can follow it, and unwinds at the limit.

mod cost;

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;

use fancy_regex::{CompileError, Error, Input};

use self::cost::Cost;
use crate::limits::{PATTERN_BYTES_MAX, PATTERN_STEPS_MAX};

/// Most bytes of a new pattern's automaton.
const COMPILED_BYTES_MAX: usize = 64 * 1024;
/// Most instructions of a backtracking pattern.
const INSTRUCTIONS_MAX: usize = 512;
/// Highest count of a repeat in a new pattern, as in PCRE.
const REPEATS_MAX: u64 = 65_535;

thread_local! {
    static CATCHES_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// A compiled pattern. It is not anchored, and its classes are ASCII. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<Compiled>);

#[derive(Debug)]
struct Compiled {
    engine: Engine,
    cost: Cost,
    work: usize,
}

#[derive(Debug)]
enum Engine {
    Linear(regex_lite::Regex),
    Backtracking(Box<fancy_regex::Regex>),
    /// It could loop without reading the name, so it is never run and matches nothing.
    Unbounded,
}

impl Pattern {
    /// Compiles a pattern that a client gives.
    ///
    /// # Errors
    ///
    /// What is wrong with it, as the predicate of a sentence.
    pub fn new(text: &str) -> Result<Self, String> {
        let pattern = Self::compile(text, COMPILED_BYTES_MAX)?;
        match pattern.0.engine {
            Engine::Backtracking(_) if pattern.0.cost.count_max <= REPEATS_MAX => Ok(pattern),
            Engine::Linear(_) => Ok(pattern),
            _ => Err(format!(
                "repeats too often; use counts up to {REPEATS_MAX}, and do not repeat or call a group that is empty"
            )),
        }
    }

    /// Compiles a pattern that [`new`](Self::new) accepted, perhaps in an earlier release or in a build whose automata are
    /// smaller.
    ///
    /// # Errors
    ///
    /// As for `new`.
    pub fn stored(text: &str) -> Result<Self, String> {
        Self::compile(text, 4 * COMPILED_BYTES_MAX)
    }

    /// Whether it matches a part of the name.
    #[must_use]
    pub fn is_match(&self, name: &str) -> bool {
        self.is_match_within(name, &mut { PATTERN_STEPS_MAX })
    }

    /// Subtracts the steps of the match from `steps_left`. If they do not suffice, that becomes zero and nothing matches.
    pub fn is_match_within(&self, name: &str, steps_left: &mut u64) -> bool {
        let Compiled { engine, cost, .. } = &*self.0;
        if matches!(engine, Engine::Unbounded) {
            return false;
        }
        *steps_left = steps_left.saturating_sub(cost.of_search(name.len()));
        match engine {
            Engine::Linear(regex) if *steps_left > 0 => regex.is_match(name),
            Engine::Backtracking(regex) if *steps_left > 0 => {
                *steps_left = steps_left.saturating_sub(cost.of_backtracks());
                let name = Metered {
                    bytes: name.as_bytes(),
                    steps_per_read: cost.of_read(name.len()),
                    steps_left: Cell::from_mut(steps_left),
                };
                matches!(caught(|| regex.is_match(&name)), Some(Ok(true)))
            }
            _ => false,
        }
    }

    /// Whether a panic on this thread will be caught here, so that a panic hook must not stop the process. The library
    /// panics on some patterns, such as a back-reference to a recursive group that ends before its start.
    #[must_use]
    pub fn catches_panic() -> bool {
        CATCHES_PANIC.get()
    }

    /// An estimate of the states of its automata, which determine its memory. It is the same in every build.
    pub(crate) fn states(&self) -> u64 {
        self.0.cost.states()
    }

    /// An estimate of the work of one match, relative to a short linear pattern.
    pub(crate) fn work(&self) -> usize {
        self.0.work
    }

    fn compile(text: &str, bytes_max: usize) -> Result<Self, String> {
        if text.len() > PATTERN_BYTES_MAX {
            return Err(format!("at most {PATTERN_BYTES_MAX} bytes"));
        }
        // PCRE takes a hyphen after a class literally, as in `[\w-.]`.
        let escaped = text.replace(r"\w-", r"\w\-").replace(r"\d-", r"\d\-");
        let cost = caught(|| Cost::of(&escaped)).flatten().unwrap_or(Cost::UNKNOWN);
        let (engine, cost, work) = match regex_lite::RegexBuilder::new(text).size_limit(bytes_max).build() {
            Ok(regex) => {
                let cost = if cost.needs_backtracking {
                    Cost::UNKNOWN
                } else {
                    cost
                };
                (Engine::Linear(regex), cost, 1 + text.len() / 16)
            }
            Err(_) => (
                backtracking(&escaped, &cost, bytes_max)?,
                cost,
                32 + escaped.len(),
            ),
        };
        Ok(Self(Arc::new(Compiled { engine, cost, work })))
    }
}

fn backtracking(text: &str, cost: &Cost, bytes_max: usize) -> Result<Engine, String> {
    if cost.backtracks_max() == 0 {
        return Ok(Engine::Unbounded);
    }
    let built = caught(|| {
        fancy_regex::RegexBuilder::new(text)
            .bytes_mode(fancy_regex::BytesMode::Ascii)
            .backtrack_limit(cost.backtracks_max())
            .max_prog_size(INSTRUCTIONS_MAX)
            .delegate_size_limit(bytes_max)
            .build()
    });
    match built {
        Some(Ok(regex)) => Ok(Engine::Backtracking(Box::new(regex))),
        Some(Err(error)) => Err(problem(&error)),
        None => Ok(Engine::Unbounded),
    }
}

fn problem(error: &Error) -> String {
    const TOO_LARGE: &str = "is too large when compiled; shorten it, or lower the counts of its repeats";
    let cause = match error {
        Error::CompileError(cause) => Some(&**cause),
        _ => None,
    };
    match cause {
        Some(CompileError::PatternTooComplex) => TOO_LARGE.to_owned(),
        Some(CompileError::InnerError(inner)) if inner.size_limit().is_some() => TOO_LARGE.to_owned(),
        Some(CompileError::LookBehindNotConst | CompileError::VariableLookBehindRequiresFeature) => {
            "has a look-behind of variable length; give it a fixed length".to_owned()
        }
        _ => format!("is not a regular expression: {error}; `.*` matches every name"),
    }
}

/// None if `run` unwinds. The library resets its scratch state before each match.
fn caught<T>(run: impl FnOnce() -> T) -> Option<T> {
    CATCHES_PANIC.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    CATCHES_PANIC.set(false);
    result.ok()
}

#[cfg(not(panic = "unwind"))]
compile_error!("a match is cut short by unwinding");

/// A name that counts how often the library reads it.
struct Metered<'a> {
    bytes: &'a [u8],
    steps_per_read: u64,
    steps_left: &'a Cell<u64>,
}

impl Metered<'_> {
    fn read(&self) -> &[u8] {
        self.steps_left
            .update(|left| left.saturating_sub(self.steps_per_read));
        if self.steps_left.get() == 0 {
            panic::resume_unwind(Box::new(()));
        }
        self.bytes
    }
}

impl Input for Metered<'_> {
    type Match<'t>
        = ()
    where
        Self: 't;

    fn len(&self) -> usize {
        self.read().len()
    }

    fn as_bytes(&self) -> &[u8] {
        self.read()
    }

    fn is_char_boundary(&self, at: usize) -> bool {
        Input::is_char_boundary(self.bytes, at)
    }

    fn is_ascii(&self) -> bool {
        Input::is_ascii(self.bytes)
    }

    fn prev_codepoint_ix(&self, at: usize) -> usize {
        self.bytes.prev_codepoint_ix(at)
    }

    fn make_match(&self, _: usize, _: usize) {}

    fn advance_position(&self, at: usize) -> usize {
        self.bytes.advance_position(at)
    }
}
