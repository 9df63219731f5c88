//! The origin, reason and error of a dead letter. Filters and groups both use these, so they always agree.

use serde::{Deserialize, Serialize};

use super::MessageView;
use crate::effect::{DeadLetter, DeadReason};
use crate::ids::{QueueName, Timestamp};
use crate::queue::{Record, State};

/// Stands for a number in an [`ErrorPattern`].
const NUMBER: char = '#';
/// Hexadecimal digits and hyphens count as one number from this length on. Shorter runs may be words or codes.
const HEX_ID_LEN_MIN: usize = 16;

/// The last time that a message was dead-lettered.
#[derive(Clone, Copy, Debug)]
pub struct Cause<'a> {
    /// The queue in which it failed, and to which a redrive returns it.
    pub origin: &'a QueueName,
    /// Why it was dead-lettered.
    pub reason: DeadReason,
    /// Its last error at that time; empty if none was given.
    pub error: &'a str,
    /// When it was dead-lettered.
    pub at: Timestamp,
}

/// An error text with `#` for each number, UUID and long hexadecimal id. The pattern of a pattern is itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ErrorPattern(String);

impl MessageView {
    /// None if it is not a dead letter.
    #[must_use]
    pub fn cause(&self) -> Option<Cause<'_>> {
        Cause::of(
            &self.queue,
            self.dead,
            &self.last_error,
            self.dead_letter.as_ref(),
        )
    }
}

impl Record {
    pub(super) fn cause<'a>(&'a self, queue: &'a QueueName) -> Option<Cause<'a>> {
        let dead = match self.state {
            State::Dead { reason, at, .. } => Some((reason, at)),
            _ => None,
        };
        Cause::of(queue, dead, self.last_error(), self.dead_letter())
    }
}

impl<'a> Cause<'a> {
    fn of(
        queue: &'a QueueName,
        dead: Option<(DeadReason, Timestamp)>,
        error: &'a str,
        arrived: Option<&'a DeadLetter>,
    ) -> Option<Self> {
        match dead {
            Some((reason, at)) => Some(Self {
                origin: queue,
                reason,
                error,
                at,
            }),
            None => arrived.map(|letter| Self {
                origin: &letter.origin,
                reason: letter.reason,
                error: &letter.last_error,
                at: letter.at,
            }),
        }
    }
}

impl ErrorPattern {
    /// The pattern of an error.
    #[must_use]
    pub fn of(error: &str) -> Self {
        let (mut pattern, mut rest) = (Self(String::with_capacity(error.len())), error);
        while let Some(first) = rest.chars().next() {
            let hex_len = if pattern.0.ends_with(is_in_word) {
                None
            } else {
                hex_number_len(rest)
            };
            if hex_len.is_some() || first.is_ascii_digit() || first == NUMBER {
                pattern.push_number();
            } else {
                pattern.0.push(first);
            }
            rest = &rest[hex_len.unwrap_or(first.len_utf8())..];
        }
        pattern
    }

    /// The pattern as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// A number includes its sign, its fraction and its thousands separators.
    fn push_number(&mut self) {
        let unsigned = self.0.trim_end_matches('-');
        if !unsigned.ends_with(is_in_word) {
            self.0.truncate(unsigned.len());
        }
        if self
            .0
            .strip_suffix(['.', ','])
            .is_some_and(|before| before.ends_with(NUMBER))
        {
            self.0.pop();
        }
        if !self.0.ends_with(NUMBER) {
            self.0.push(NUMBER);
        }
    }
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == NUMBER
}

/// The length of the `0x` number or the hexadecimal id at the start of a text.
fn hex_number_len(text: &str) -> Option<usize> {
    /// That of a SHA-512 digest. The limit keeps the time for a pattern linear.
    const LEN_MAX: usize = 128;
    if let Some(digits) = text.strip_prefix("0x") {
        return Some(2 + digits.bytes().take_while(u8::is_ascii_hexdigit).count());
    }
    let run = text
        .bytes()
        .take(LEN_MAX)
        .take_while(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    let (id, rest) = text.split_at(run.count());
    let is_id = id.len() >= HEX_ID_LEN_MIN && id.bytes().any(|byte| byte.is_ascii_digit());
    (is_id && !id.starts_with('-') && !rest.starts_with(is_in_word)).then_some(id.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_any_form_are_replaced() {
        for (error, pattern) in [
            ("", ""),
            ("bad café", "bad café"),
            ("order #10040 failed.", "order # failed."),
            ("sku A-17, node7", "sku A-#, node#"),
            ("balance -1,200.50 after 1.5s", "balance # after #s"),
            ("10.0.0.7:5432 at 0x7ffe", "#:# at #"),
            ("no user f47ac10b-58cc-4372-a567-0e02b2c3d479", "no user #"),
        ] {
            assert_eq!(ErrorPattern::of(error).as_str(), pattern);
        }
    }

    #[test]
    fn the_pattern_of_a_pattern_is_itself() {
        let parts = ["0", "x", "#", "-", ".", " ", "é", "0123456789abcdef"];
        for number in 0..parts.len().pow(5) {
            let error: String = (0..5).map(|place| parts[(number >> (3 * place)) & 7]).collect();
            let pattern = ErrorPattern::of(&error);
            assert_eq!(ErrorPattern::of(pattern.as_str()), pattern, "{error}");
        }
    }
}
