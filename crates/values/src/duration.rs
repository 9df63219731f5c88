//! Durations such as `150ms` and `1m 30s`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Parses a duration. Case is ignored.
///
/// # Errors
///
/// If it is malformed or has a number without a unit, or if people use its unit for minutes and for months: `M`, and the `m` of
/// `1y 6m` or `6m 2d`.
pub fn duration(text: &str) -> Result<std::time::Duration, String> {
    if text
        .split(|character: char| !character.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return Err("the unit M is ambiguous; write 5m for minutes or 5months for months".to_owned());
    }
    let text = text.trim().to_lowercase();
    let terms = terms(&text);
    let unit = |term: &str| String::from_iter(term.chars().filter(|character| character.is_alphabetic()));
    let is_in_place_of_months = |[first, second]: &[&str; 2]| {
        let (first, second) = (unit(first), unit(second));
        (first.starts_with('y') && second == "m") || (first == "m" && second.starts_with(['w', 'd']))
    };
    if terms.array_windows().any(is_in_place_of_months) {
        return Err("the unit m is ambiguous beside years, weeks or days; write min or months".to_owned());
    }
    // humantime would read `1 30m` as 130 minutes.
    let has_two_numbers = |term: &&str| {
        let words = term.split_whitespace();
        words
            .filter(|word| word.contains(|character: char| character.is_ascii_digit()))
            .count()
            > 1
    };
    if terms.iter().any(has_two_numbers) {
        return Err("each number needs a unit; write it like 1h 30m".to_owned());
    }
    // The terms are added here, because humantime panics if their sum carries into a second too many.
    terms
        .into_iter()
        .try_fold(std::time::Duration::ZERO, |sum, term| {
            let span = humantime::parse_duration(term)
                .map_err(|error| format!("{error}; write it like 500ms, 30s, 5m or 12h"))?;
            sum.checked_add(span)
                .ok_or_else(|| "the duration is too long".to_owned())
        })
}

/// Splits a duration before each number that follows a unit.
fn terms(text: &str) -> Vec<&str> {
    let (mut terms, mut start, mut has_unit) = (Vec::new(), 0, false);
    for (offset, character) in text.char_indices() {
        if has_unit && character.is_ascii_digit() {
            terms.push(&text[start..offset]);
            (start, has_unit) = (offset, false);
        }
        has_unit |= character.is_alphabetic();
    }
    terms.push(&text[start..]);
    terms
}

/// A [`duration`] in a settings file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Duration(pub std::time::Duration);

impl FromStr for Duration {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        duration(text).map(Self)
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

impl TryFrom<String> for Duration {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Duration> for String {
    fn from(duration: Duration) -> Self {
        duration.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_an_unambiguous_unit() {
        for (text, ms) in [
            ("75ms", 75),
            ("1m 30s", 90_000),
            ("500MS", 500),
            ("1H", 3_600_000),
            ("5Min", 300_000),
            ("1.5s", 1_500),
            ("0", 0),
            ("1d 6m", 86_760_000),
            ("1h30m 1.5 s", 5_401_500),
        ] {
            assert_eq!(duration(text).map(|span| span.as_millis()), Ok(ms), "{text}");
        }
        assert_eq!(
            "90s".parse::<Duration>().map(String::from).as_deref(),
            Ok("1m 30s")
        );
        for bad in [
            "",
            "75",
            "1m 5",
            "1 30m",
            "18446744073709551615s 1000000000ns",
            "0.5s0.5s 18446744073709551615s",
        ] {
            assert!(duration(bad).is_err(), "{bad}");
        }
        for ambiguous in ["5M", "1H30M", "5 M 3s", "1y6m", "6m 2days"] {
            assert!(
                duration(ambiguous).unwrap_err().contains("ambiguous"),
                "{ambiguous}"
            );
        }
    }
}
