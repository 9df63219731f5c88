//! The results of a run: its verdict, and the findings per invariant.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// The verdict on a run, or on one invariant. Ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// The evidence was sufficient, and no invariant was violated.
    Valid,
    /// The evidence was insufficient, faults had no effect, or a checker did not finish.
    Unknown,
    /// An invariant was violated.
    Violated,
    /// The harness failed, which says nothing about the system.
    Harness,
}

impl Verdict {
    /// The exit code of the program: 0 valid, 1 violated, 2 unknown, 3 harness.
    #[must_use]
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Valid => 0,
            Self::Violated => 1,
            Self::Unknown => 2,
            Self::Harness => 3,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Valid => "valid",
            Self::Unknown => "unknown",
            Self::Violated => "VIOLATED",
            Self::Harness => "harness failed",
        })
    }
}

/// The maximum number of counterexamples kept per invariant.
pub const WITNESSES_MAX: usize = 10;

/// A counterexample to an invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Witness {
    /// A description, with the values involved.
    pub evidence: String,
    /// The message it is about, `index-number`, if it is about one.
    pub message: Option<String>,
    /// When, in milliseconds since the load began, if that is known.
    pub at_ms: Option<u64>,
}

/// What a checker found about one invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// `I1` to `I56`.
    pub invariant: String,
    /// Its name, as in `INVARIANTS.md`.
    pub name: String,
    /// The verdict on this invariant.
    pub verdict: Verdict,
    /// The number of cases checked; 0 if none occurred.
    pub checked: u64,
    /// The number of violations.
    pub violations: u64,
    /// The first of them, at most [`WITNESSES_MAX`].
    pub witnesses: Vec<Witness>,
    /// Why the verdict is unknown, or other remarks.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
}

impl Finding {
    /// Derives the verdict from the counts: violated, valid, or unknown if nothing was checked.
    #[must_use]
    pub fn new(invariant: &str, name: &str, checked: u64, violations: u64, witnesses: Vec<Witness>) -> Self {
        let verdict = match (violations, checked) {
            (0, 0) => Verdict::Unknown,
            (0, _) => Verdict::Valid,
            _ => Verdict::Violated,
        };
        Self {
            invariant: invariant.to_owned(),
            name: name.to_owned(),
            verdict,
            checked,
            violations,
            witnesses,
            note: String::new(),
        }
    }

    /// Of a single check, with a description of each violation.
    #[must_use]
    pub fn of_one(invariant: &str, name: &str, violations: Vec<String>) -> Self {
        let count = violations.len() as u64;
        let witness = |evidence| Witness {
            evidence,
            message: None,
            at_ms: None,
        };
        Self::new(
            invariant,
            name,
            1,
            count,
            violations.into_iter().take(WITNESSES_MAX).map(witness).collect(),
        )
    }

    /// Adds the result of the same check on other data.
    pub(crate) fn merge(&mut self, other: Self) {
        let witnesses = self
            .witnesses
            .drain(..)
            .chain(other.witnesses)
            .take(WITNESSES_MAX)
            .collect();
        let (checked, violations) = (self.checked + other.checked, self.violations + other.violations);
        *self = Self {
            note: other.note.max(std::mem::take(&mut self.note)),
            ..Self::new(&self.invariant, &self.name, checked, violations, witnesses)
        };
    }
}

/// The results of a run: `results.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Results {
    /// The most severe verdict of the findings; at least unknown if the evidence was insufficient.
    pub verdict: Verdict,
    /// One for each invariant that was checked.
    pub findings: Vec<Finding>,
    /// Evidence counts, by name: `confirmed`, `redelivered`, `leader_changes`, …
    pub seen: BTreeMap<String, u64>,
    /// Why the evidence was insufficient, or what failed in the harness.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The command that reproduces this run.
    pub repeat: String,
}
