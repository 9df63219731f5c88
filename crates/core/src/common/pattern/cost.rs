//! Upper bounds on the work of a pattern, from its syntax tree. A *step* is one state of an automaton at one byte of the
//! name.
//!
//! That engine runs each part without look-around, back-references and the like as an automaton, after one read of the name.

use fancy_regex::{Assertion, Expr, LookAround};

use crate::limits::{PATTERN_BACKTRACKS_MAX, PATTERN_BYTES_MAX, PATTERN_STEPS_MAX};

/// More states than fit into an automaton of the largest size.
const STATES_MAX: u64 = 16_384;
/// An automaton copies the positions of capture groups at each step. This many double its time.
const GROUPS_PER_STEP: u64 = 16;
/// The steps of an instruction that is known to run. One that only may run counts as a single step.
const STEPS_PER_INSTRUCTION: u64 = 16;
/// The steps of the few instructions that surround every read.
const STEPS_PER_READ: u64 = 4 * STEPS_PER_INSTRUCTION;

/// Of a pattern or a part of it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    /// States that are entered at one distance from the start.
    fixed: u64,
    /// States that may be entered at every byte.
    floating: u64,
    /// The states after it are floating.
    has_variable_length: bool,
    pub(super) needs_backtracking: bool,
    /// It cannot succeed without a read of the name or a backtrack, both of which are counted.
    is_counted: bool,
    /// The nodes of its tree, each as often as repeats run it without being counted.
    instructions: u64,
    groups: u64,
    has_uncounted_group: bool,
    is_anchored: bool,
    /// The product of nested minimum counts.
    length: u64,
    /// The highest count of a repeat.
    pub(super) count_max: u64,
}

impl Cost {
    const EMPTY: Self = Self {
        fixed: 0,
        floating: 0,
        has_variable_length: false,
        needs_backtracking: false,
        is_counted: false,
        instructions: 1,
        groups: 0,
        has_uncounted_group: false,
        is_anchored: false,
        length: 1,
        count_max: 0,
    };

    /// Of a pattern that only the linear engine parses, or that it reads differently, such as `a++`.
    pub(super) const UNKNOWN: Self = Self {
        floating: STATES_MAX,
        ..Self::EMPTY
    };

    pub(super) fn of(text: &str) -> Option<Self> {
        let tree = Expr::parse_tree_with_flags(text, 0).ok()?;
        let mut cost = Self::of_node(&tree.expr);
        // Calls are taken to be counted, which holds if all groups are. The library's lengths must not overflow.
        if tree.contains_subroutines && (cost.has_uncounted_group || !cost.is_counted)
            || cost.length == u64::MAX
        {
            cost.instructions = u64::MAX;
        }
        cost.is_anchored = matches!(&tree.expr, Expr::Concat(parts)
            if parts.first() == Some(&Expr::Assertion(Assertion::StartText)));
        Some(cost)
    }

    pub(super) fn states(self) -> u64 {
        self.fixed.saturating_add(self.floating).min(STATES_MAX)
    }

    /// The steps of one automaton for the whole pattern, on a name of this many bytes.
    pub(super) fn of_search(self, bytes: usize) -> u64 {
        match self.is_anchored {
            true => self.of_automaton(bytes),
            false => self.floated().of_automaton(bytes),
        }
    }

    /// The most steps of the backtracking engine from one read of the name to the next.
    pub(super) fn of_read(self, bytes: usize) -> u64 {
        let automaton = self.of_automaton(bytes).saturating_add(STEPS_PER_READ);
        automaton.saturating_add(self.of_instructions())
    }

    /// The limit of backtracks. It is lower if each can be followed by a long loop without a read.
    pub(super) fn backtracks_max(self) -> usize {
        (PATTERN_STEPS_MAX / self.of_instructions()).min(PATTERN_BACKTRACKS_MAX as u64) as usize
    }

    /// A charge for the backtracks that no read accompanies. Few patterns have any, so it is a part of their worst case.
    pub(super) fn of_backtracks(self) -> u64 {
        self.backtracks_max() as u64 * self.of_instructions() / STEPS_PER_INSTRUCTION
    }

    /// The most steps without a read or a backtrack. More instructions than a pattern has bytes are a loop.
    fn of_instructions(self) -> u64 {
        let looping = self.instructions.saturating_sub(PATTERN_BYTES_MAX as u64);
        looping
            .saturating_mul(STEPS_PER_INSTRUCTION)
            .max(self.instructions)
    }

    fn of_automaton(self, bytes: usize) -> u64 {
        let floating = self.floating.min(STATES_MAX).saturating_mul(bytes as u64 + 1);
        let steps = floating.saturating_add(self.fixed.min(STATES_MAX) + 1);
        steps.saturating_mul(1 + self.groups / GROUPS_PER_STEP)
    }

    fn of_node(node: &Expr) -> Self {
        let mut children = node.children_iter().map(Self::of_node);
        let states = |fixed| Self {
            fixed,
            is_counted: true,
            ..Self::EMPTY
        };
        let first = children.next().unwrap_or(Self::EMPTY);
        match node {
            Expr::Empty => Self::EMPTY,
            Expr::Any { .. } | Expr::Assertion(_) => states(1),
            Expr::Literal { val, .. } => states(val.len() as u64),
            // A class, whose ranges may be compared in turn.
            Expr::Delegate { inner, .. } => states(1 + inner.len() as u64 / 8),
            Expr::Concat(_) => children.fold(first, Self::followed_by),
            Expr::Repeat { lo, hi, greedy, .. } => first.repeated(*lo as u64, *hi as u64, *greedy),
            // Only a backtrack leads to a later alternative.
            Expr::Alt(_) => Self {
                has_variable_length: true,
                is_counted: first.is_counted,
                ..children.fold(first, Self::beside)
            },
            Expr::Group(_) => Self {
                groups: first.groups + 1,
                has_uncounted_group: first.has_uncounted_group || !first.is_counted,
                ..first.beside(Self {
                    fixed: 2,
                    ..Self::EMPTY
                })
            },
            _ => Self {
                needs_backtracking: true,
                has_variable_length: false,
                is_counted: match node {
                    Expr::LookAround(_, LookAround::LookAhead | LookAround::LookBehind)
                    | Expr::AtomicGroup(_)
                    | Expr::Conditional { .. } => first.is_counted,
                    Expr::LookAround(..)
                    | Expr::Backref { .. }
                    | Expr::SubroutineCall(_)
                    | Expr::LiteralBytes { .. }
                    | Expr::GeneralNewline { .. } => true,
                    _ => false,
                },
                ..children.fold(first, Self::beside).beside(Self::EMPTY)
            },
        }
    }

    /// A part that needs backtracking ends one automaton, and the next starts at a fixed place.
    fn followed_by(self, next: Self) -> Self {
        let floats = self.has_variable_length && !next.needs_backtracking;
        Self {
            has_variable_length: floats || next.has_variable_length && !next.needs_backtracking,
            ..self.beside(if floats { next.floated() } else { next })
        }
    }

    fn beside(self, other: Self) -> Self {
        Self {
            fixed: self.fixed.saturating_add(other.fixed),
            floating: self.floating.saturating_add(other.floating),
            has_variable_length: self.has_variable_length || other.has_variable_length,
            needs_backtracking: self.needs_backtracking || other.needs_backtracking,
            is_counted: self.is_counted || other.is_counted,
            instructions: self.instructions.saturating_add(other.instructions),
            groups: self.groups + other.groups,
            has_uncounted_group: self.has_uncounted_group || other.has_uncounted_group,
            is_anchored: false,
            length: self.length.saturating_add(other.length),
            count_max: self.count_max.max(other.count_max),
        }
    }

    /// `max` is `u64::MAX` for no limit.
    fn repeated(self, min: u64, max: u64, is_greedy: bool) -> Self {
        let is_open = max == u64::MAX;
        let count = if is_open { min } else { max.max(min) }.max(1);
        let body = match !self.needs_backtracking && (is_open || self.has_variable_length && count > 1) {
            true => self.floated(),
            false => self,
        };
        let copies = if self.needs_backtracking { 1 } else { count };
        // An open repeat finds out that its body is empty by running it once more.
        let uncounted = if self.is_counted {
            1
        } else {
            count.saturating_add(is_open.into())
        };
        Self {
            fixed: body.fixed.saturating_mul(copies),
            floating: body.floating.saturating_mul(copies),
            has_variable_length: self.has_variable_length || min != max,
            is_counted: self.is_counted && max > 0 && (min > 0 || is_greedy),
            instructions: self.instructions.saturating_add(1).saturating_mul(uncounted),
            length: self.length.saturating_mul(min.max(1)),
            count_max: self.count_max.max(count),
            ..self
        }
    }

    fn floated(self) -> Self {
        Self {
            fixed: 0,
            floating: self.floating.saturating_add(self.fixed),
            ..self
        }
    }
}
