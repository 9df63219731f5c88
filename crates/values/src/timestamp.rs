//! Points in time, in the forms that `date` prints.

use std::ops::Range;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::rfc2822;
use jiff::tz::Offset;

/// Numbers that are Unix seconds: the years 2001 to 5138. As milliseconds they would be before March 1973.
const SECONDS: Range<u64> = 1_000_000_000..100_000_000_000;
/// The first number that is Unix milliseconds, in 2001. A shorter one is a date of digits, a delay or a mistake.
const MILLISECONDS_MIN: u64 = 1_000_000_000_000;

/// A time as the broker takes it. It refuses a small number of milliseconds, which may be meant as something else, and reads 0 as
/// no time. So a time before 2001 becomes 1, which is before every message too.
#[must_use]
pub fn for_broker(at_ms: u64) -> u64 {
    if at_ms < MILLISECONDS_MIN { 1 } else { at_ms }
}

/// Whether a number that stands for a time is Unix seconds, and not milliseconds.
fn is_unix_seconds(number: u64) -> bool {
    SECONDS.contains(&number)
}

/// Parses a point in time into milliseconds since the Unix epoch: RFC 3339 with any form of offset, RFC 2822, the plain
/// output of `date -u`, or a number of Unix seconds or milliseconds.
///
/// # Errors
///
/// If it is malformed, has no offset from UTC, is before 1970 or after 30 December 9999, or is a number that may be meant as
/// something else.
pub fn timestamp_ms(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if let Ok(number) = text.parse::<u64>() {
        return number_ms(number).ok_or_else(|| {
            format!("{text} is ambiguous as a time; write it like 2026-12-24T18:00:00Z, or as Unix seconds like @1798135200")
        });
    }
    let plain_utc = || Offset::UTC.to_timestamp(DateTime::strptime("%a %b %e %H:%M:%S UTC %Y", text)?);
    // `date '+%F %T %z'` has a space before the offset.
    let joined = text.replace(" +", "+").replace(" -", "-").replace(" UTC", "Z");
    let parsed = (joined.parse::<Timestamp>().ok())
        .or_else(|| {
            rfc2822::DateTimeParser::new()
                .parse_timestamp(text)
                .ok()
                .filter(|_| has_known_zone(text))
        })
        .or_else(|| plain_utc().ok())
        .map(Timestamp::as_millisecond)
        .or_else(|| unix_seconds_ms(text));
    parsed.and_then(|ms| u64::try_from(ms).ok()).ok_or_else(|| {
        format!("{text:?} is not a time from 1970 to 9999-12-30 with a UTC offset; write it like 2026-12-24T18:00:00Z, 2026-12-24T19:00:00+01:00, or as Unix seconds")
    })
}

fn number_ms(number: u64) -> Option<u64> {
    match number {
        _ if is_date_of_digits(number) => None,
        _ if is_unix_seconds(number) => Some(number * 1_000),
        0 | MILLISECONDS_MIN.. => Some(number),
        _ => None,
    }
}

/// `2026122418` or `20261224180000`, in this century. Dates with 8 or 12 digits are no Unix times anyway.
fn is_date_of_digits(number: u64) -> bool {
    let digits = format!("{number:0<14}");
    matches!(number.checked_ilog10(), Some(9 | 13))
        && digits.starts_with("20")
        && DateTime::strptime("%Y%m%d%H%M%S", &digits).is_ok()
}

/// RFC 2822 reads an unknown zone name, such as CET, as UTC.
fn has_known_zone(text: &str) -> bool {
    text.ends_with(|character: char| character.is_ascii_digit()) || text.ends_with(" GMT")
}

/// `@1796083200`, and `1796083200.25` from `date +%s.%N`.
fn unix_seconds_ms(text: &str) -> Option<i64> {
    let seconds: f64 = text.strip_prefix('@').unwrap_or(text).parse().ok()?;
    let is_marked = text.starts_with('@') && (0.0..SECONDS.end as f64).contains(&seconds);
    (is_marked || is_unix_seconds(seconds as u64)).then(|| (seconds * 1_000.0).round() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_date_are_the_same_time() {
        for text in [
            "1798135200",
            "1798135200000",
            "@1798135200",
            "1798135200.000000000",
            "2026-12-24T18:00:00Z",
            "2026-12-24t18:00:00z",
            "2026-12-24T19:00:00+01:00",
            "2026-12-24T19:00:00+0100",
            "2026-12-24T19:00+01",
            "2026-12-24T19:00:00,000000000+01:00",
            "2026-12-24 13:00:00-05:00",
            "2026-12-24 13:00:00 -0500",
            "2026-12-24 18:00:00 UTC",
            "Thu, 24 Dec 2026 19:00:00 +0100",
            "Thu Dec 24 18:00:00 UTC 2026",
        ] {
            assert_eq!(timestamp_ms(text), Ok(1_798_135_200_000), "{text}");
        }
        assert_eq!(timestamp_ms("0"), Ok(0));
        assert_eq!(timestamp_ms("1970-01-01T01:00:01.5+01:00"), Ok(1_500));
    }

    #[test]
    fn a_number_that_may_mean_something_else_is_refused() {
        for text in [
            "60",
            "+3600",
            "2027",
            "270207",
            "20270207",
            "2027020718",
            "202702071800",
            "20270207180000",
        ] {
            assert!(timestamp_ms(text).unwrap_err().contains("ambiguous"), "{text}");
        }
        assert!(timestamp_ms("@1798135200000").is_err());
        assert_eq!(timestamp_ms("@2027020718"), Ok(2_027_020_718_000));
        assert_eq!(timestamp_ms("2027130718"), Ok(2_027_130_718_000));
    }

    #[test]
    fn a_time_without_a_known_offset_is_refused() {
        for text in [
            "",
            "soon",
            "-1",
            "1.5",
            "@nan",
            "2026-12-24",
            "2026-12-24T18:00:00",
            "2026-13-24T18:00:00Z",
            "1970-01-01T00:00:00+01:00",
            "2026-12-24T18:00:00+1:00",
            "2026-12-24T18:00:00+01:60",
            "Thu Dec 24 19:00:00 CET 2026",
            "Thu, 24 Dec 2026 19:00:00 CET",
            "ß+01:00",
        ] {
            assert!(timestamp_ms(text).is_err(), "{text}");
        }
    }
}
