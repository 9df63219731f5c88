//! Counts and durations in messages for people.

use quorate_core::ids::Millis;

/// `1 message`, `2 messages`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// A duration, in the largest unit that fits at least twice.
pub(crate) fn span(Millis(span): Millis) -> String {
    const UNITS: [(u64, &str); 4] = [
        (24 * 60 * 60 * 1_000, "d"),
        (60 * 60 * 1_000, "h"),
        (60 * 1_000, "min"),
        (1_000, "s"),
    ];
    let unit = UNITS.into_iter().find(|(ms, _)| span >= 2 * ms);
    let (ms, unit) = unit.unwrap_or((1, "ms"));
    format!("{} {unit}", span.div_ceil(ms))
}
