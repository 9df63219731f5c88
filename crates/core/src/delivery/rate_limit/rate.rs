//! A rate, and its text.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Millis;
use crate::limits::{RATE_COUNT_MAX, RATE_PERIOD_MAX};

/// The units of a period in milliseconds, each with its spellings. A period is printed in the first unit that divides it, with
/// the first spelling. Weeks come last, so they are only read: an older node must be able to import an export.
const UNITS: [(u64, &[&str]); 6] = [
    (86_400_000, &["day", "d", "days"]),
    (3_600_000, &["h", "hr", "hrs", "hour", "hours"]),
    (60_000, &["min", "m", "mins", "minute", "minutes"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms", "msec", "millis", "millisecond", "milliseconds"]),
    (604_800_000, &["w", "wk", "wks", "week", "weeks"]),
];

/// A number of deliveries per period. Persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate {
    /// 1 to [`RATE_COUNT_MAX`].
    pub count: u32,
    /// 1 ms to [`RATE_PERIOD_MAX`].
    pub per: Millis,
}

impl Rate {
    /// What [`parse`](Self::parse) takes.
    pub const EXPECTED: &str = "a rate such as 20/s, 100/min or 5/10s, with a count up to 1000000 and a period of up to 366 days in ms, s, min, h, days or weeks, or none";

    /// Reads a rate as people write it. A bare number is per second. `Some(None)` means unlimited, and None that the
    /// text is not [a rate](Self::EXPECTED).
    #[must_use]
    pub fn parse(text: &str) -> Option<Option<Self>> {
        Self::parse_unbounded(text).filter(|rate| rate.is_none_or(Self::is_within_bounds))
    }

    /// As [`parse`](Self::parse), for a rate that no queue stores: its count and its period need only be above zero.
    #[must_use]
    pub fn parse_unbounded(text: &str) -> Option<Option<Self>> {
        // People write `M` for minutes and for months.
        if text.trim().ends_with('M') {
            return None;
        }
        let text = text.trim().to_lowercase();
        if matches!(text.as_str(), "" | "0" | "none" | "off" | "unlimited") {
            return Some(None);
        }
        let parts = text.split_once('/').or_else(|| text.split_once("per"));
        let (count, period) = parts.map_or((text.as_str(), "s"), |(count, period)| (count, period.trim()));
        let (multiple, unit) = period.split_at(period.find(char::is_alphabetic)?);
        let (unit, _) = UNITS.iter().find(|(_, spellings)| spellings.contains(&unit))?;
        let multiple: u64 = match multiple.trim() {
            "" => 1,
            multiple => multiple.parse().ok()?,
        };
        let (count, scale) = fraction(count.trim())?;
        let rate = Self {
            count: count.try_into().ok()?,
            per: Millis(unit.checked_mul(multiple)?.checked_mul(scale)?),
        };
        (rate.count > 0 && rate.per > Millis(0)).then_some(Some(rate))
    }

    pub(crate) fn is_within_bounds(self) -> bool {
        (1..=RATE_COUNT_MAX).contains(&self.count) && (Millis(1)..=RATE_PERIOD_MAX).contains(&self.per)
    }

    /// Deliveries in 10^12 ms, which orders rates.
    pub(crate) fn magnitude(self) -> u64 {
        u64::from(self.count) * 1_000_000_000_000 / self.per.0
    }

    /// Deliveries per second.
    #[must_use]
    pub fn per_second(self) -> f64 {
        f64::from(self.count) * 1_000.0 / self.per.0 as f64
    }
}

/// A decimal number as a numerator and a denominator, in lowest terms.
fn fraction(text: &str) -> Option<(u64, u64)> {
    let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
    let mut numerator: u64 = format!("{whole}{decimals}").parse().ok()?;
    let mut denominator = 10_u64.checked_pow(decimals.len().try_into().ok()?)?;
    for factor in [2, 5] {
        while numerator.is_multiple_of(factor) && denominator.is_multiple_of(factor) {
            (numerator, denominator) = (numerator / factor, denominator / factor);
        }
    }
    Some((numerator, denominator))
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let largest = UNITS.iter().find(|(unit, _)| self.per.0.is_multiple_of(*unit));
        let (unit, spellings) = largest.expect("a period is a multiple of 1 ms");
        match self.per.0 / unit {
            1 => write!(f, "{}/{}", self.count, spellings[0]),
            multiple => write!(f, "{}/{multiple}{}", self.count, spellings[0]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_as_people_write_them() {
        for (text, printed) in [
            ("20/s", "20/s"),
            ("20", "20/s"),
            (" 20 / Second ", "20/s"),
            ("20 per second", "20/s"),
            ("100/m", "100/min"),
            ("100/60s", "100/min"),
            ("5 per 10 seconds", "5/10s"),
            ("0.5/s", "1/2s"),
            ("2.50/min", "5/2min"),
            ("1/250ms", "1/250ms"),
            ("1000/24h", "1000/day"),
            ("10/week", "10/7day"),
            ("1/366d", "1/366day"),
        ] {
            let rate = Rate::parse(text).flatten().expect(text);
            assert_eq!(rate.to_string(), printed);
            assert_eq!(Rate::parse(printed), Some(Some(rate)));
        }
        for unlimited in ["", "0", "None", "off"] {
            assert_eq!(Rate::parse(unlimited), Some(None), "{unlimited}");
        }
    }

    #[test]
    fn anything_else_is_refused() {
        let huge = "1/99999999999999999999d";
        for text in [
            "0/s",
            "-1/s",
            "1/0s",
            "/s",
            "5/",
            "5/10",
            "5,000/s",
            "5/month",
            "1/367d",
            "1000001/s",
            "1/s/s",
            "é/é",
            ".",
            "20s",
            "20/M",
            "20/1M",
            "20/ 3 M ",
            "20 per M",
            "20perM",
            huge,
        ] {
            assert_eq!(Rate::parse(text), None, "{text}");
        }
    }
}
