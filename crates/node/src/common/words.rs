//! Counts and durations in messages for people.

use quorate_core::ids::Millis;

/// `1 message`, `2 messages`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// A duration, rounded up, in the largest unit that fits at least twice. Above seconds, the next unit has the rest.
pub(crate) fn span(Millis(span): Millis) -> String {
    const UNITS: [(u64, &str); 4] = [
        (24 * 60 * 60 * 1_000, "d"),
        (60 * 60 * 1_000, "h"),
        (60 * 1_000, "min"),
        (1_000, "s"),
    ];
    let Some(place) = UNITS.iter().position(|(ms, _)| span >= 2 * ms) else {
        return format!("{span} ms");
    };
    let ((ms, unit), (next_ms, next_unit)) = (UNITS[place], UNITS[(place + 1).min(UNITS.len() - 1)]);
    let (amount, per_unit) = (span.div_ceil(next_ms), ms / next_ms);
    match amount % per_unit {
        0 => format!("{} {unit}", amount / per_unit),
        rest => format!("{} {unit} {rest} {next_unit}", amount / per_unit),
    }
}
