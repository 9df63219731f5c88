//! The patterns of `LIKE`.
//!
//! A match never backtracks. For each character of the value, it takes one step per 64-bit word of the
//! pattern's states (the Shift-And algorithm). An expression has at most 50 patterns and 4,096 characters,
//! which makes 114 words, so values of 128 KiB cost at most 15 million steps per message.

use std::collections::BTreeMap;

/// A parsed pattern. The variants differ on binaries, as they do in RabbitMQ.
#[derive(Debug)]
pub(in super::super) enum Pattern {
    /// A pattern without wildcards.
    Exact(String),
    /// A pattern whose only wildcard is one `%`.
    Affixes { prefix: String, suffix: String },
    /// Any other pattern.
    General(Automaton),
}

impl Pattern {
    /// Parses a pattern in which `escape` makes the next character a literal.
    pub(super) fn parse(text: &str, escape: Option<char>) -> Result<Self, String> {
        let mut elements = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let element = match character {
                _ if Some(character) == escape => Element::Literal(
                    characters
                        .next()
                        .ok_or("the pattern ends with the escape character; double or remove it")?,
                ),
                '_' => Element::AnyCharacter,
                '%' => Element::AnySequence,
                _ => Element::Literal(character),
            };
            if let Element::Literal(literal) = element
                && literal.is_ascii_control()
            {
                return Err(format!(
                    "the pattern contains the control character {literal:?}; remove it"
                ));
            }
            elements.push(element);
        }
        let parts = elements.split(|element| matches!(element, Element::AnySequence));
        let literals: Option<Vec<String>> = parts
            .map(|part| part.iter().map(Element::literal).collect())
            .collect();
        Ok(match literals.as_deref() {
            Some([exact]) => Self::Exact(exact.clone()),
            Some([prefix, suffix]) => Self::Affixes {
                prefix: prefix.clone(),
                suffix: suffix.clone(),
            },
            _ => Self::General(Automaton::new(&elements)),
        })
    }

    /// Whether the pattern matches the whole value. `None` is unknown.
    pub(super) fn matches(&self, value: &[u8]) -> Option<bool> {
        Some(match self {
            Self::Exact(exact) => value == exact.as_bytes(),
            Self::Affixes { prefix, suffix } => value
                .strip_prefix(prefix.as_bytes())
                .is_some_and(|rest| rest.ends_with(suffix.as_bytes())),
            Self::General(automaton) => {
                // Discarded: a binary that is not UTF-8 has no characters, so the result is unknown.
                automaton.accepts(str::from_utf8(value).ok()?)
            }
        })
    }
}

enum Element {
    Literal(char),
    AnyCharacter,
    AnySequence,
}

impl Element {
    fn literal(&self) -> Option<char> {
        match self {
            Self::Literal(character) => Some(*character),
            Self::AnyCharacter | Self::AnySequence => None,
        }
    }
}

/// A nondeterministic automaton. In state `n`, the first `n` elements other than `%` have matched. A set of
/// states has one bit per state.
#[derive(Debug)]
pub(in super::super) struct Automaton {
    /// For each literal, the states that it leads to, as bits by word index. Omitting empty words keeps the
    /// size linear in the pattern's length.
    after_literal: BTreeMap<char, Vec<(usize, u64)>>,
    /// The states that a `_` leads to.
    after_any: Vec<u64>,
    /// The states that a `%` follows, which stay active on every character.
    repeating: Vec<u64>,
    final_state: usize,
}

impl Automaton {
    fn new(elements: &[Element]) -> Self {
        let mut after_literal = BTreeMap::<char, Vec<(usize, u64)>>::new();
        let mut after_any = vec![0; elements.len() / 64 + 1];
        let mut repeating = after_any.clone();
        let mut state = 0;
        for element in elements {
            state += usize::from(!matches!(element, Element::AnySequence));
            let index = state / 64;
            let bit = 1 << (state % 64);
            match element {
                Element::AnySequence => repeating[index] |= bit,
                Element::AnyCharacter => after_any[index] |= bit,
                Element::Literal(character) => {
                    let words = after_literal.entry(*character).or_default();
                    match words.last_mut() {
                        Some((last, bits)) if *last == index => *bits |= bit,
                        _ => words.push((index, bit)),
                    }
                }
            }
        }
        Self {
            after_literal,
            after_any,
            repeating,
            final_state: state,
        }
    }

    fn accepts(&self, text: &str) -> bool {
        let mut active = vec![0_u64; self.after_any.len()];
        let mut successors = active.clone();
        active[0] = 1;
        for character in text.chars() {
            let mut carry = 0;
            for (index, word) in active.iter_mut().enumerate() {
                successors[index] = (*word << 1) | carry;
                carry = *word >> 63;
                *word = (*word & self.repeating[index]) | (successors[index] & self.after_any[index]);
            }
            for &(index, bits) in self.after_literal.get(&character).into_iter().flatten() {
                active[index] |= successors[index] & bits;
            }
        }
        (active[self.final_state / 64] >> (self.final_state % 64)) & 1 == 1
    }
}
