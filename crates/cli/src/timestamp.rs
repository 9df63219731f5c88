//! Formats timestamps and ages, and checks delivery times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_values::{for_broker, timestamp_ms};

/// The end of the year 9999, beyond which a timestamp has no RFC 3339 form.
const RFC3339_END_MS: u64 = 253_402_300_800_000;

/// The longest delay, in milliseconds: ten years.
const HORIZON_MS: u64 = 3_653 * 24 * 60 * 60 * 1_000;

/// Now, by the clock of this machine: milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    since_epoch(SystemTime::now()).unwrap_or(0)
}

/// The time that has this age now, [as the broker takes it](for_broker).
pub(crate) fn ms_ago(age: Duration) -> u64 {
    for_broker(now_ms().saturating_sub(crate::json::millis(age)))
}

/// Parses a delivery time, which the broker limits to ten years ahead. The broker checks it again by cluster time.
pub(crate) fn delivery_time(text: &str) -> Result<u64, String> {
    match timestamp_ms(text)? {
        0 => Ok(0),
        at_ms => within_horizon(for_broker(at_ms), now_ms()),
    }
}

fn within_horizon(at_ms: u64, now_ms: u64) -> Result<u64, String> {
    let latest_ms = now_ms.saturating_add(HORIZON_MS);
    if at_ms > latest_ms {
        let latest = timestamp_text(latest_ms);
        return Err(format!("more than 10 years ahead; the latest is {latest}"));
    }
    Ok(at_ms)
}

/// Formats a timestamp in UTC, with milliseconds.
pub(crate) fn timestamp_text(ms: u64) -> String {
    if ms >= RFC3339_END_MS {
        return format!("{ms} ms since 1970");
    }
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// When a lease ends that was granted at `since_ms`. One without a timeout is granted for ten years.
pub(crate) fn lease_end_text(since_ms: u64, until_ms: u64) -> String {
    if until_ms.saturating_sub(since_ms) > HORIZON_MS / 2 {
        return "without a timeout".to_owned();
    }
    format!("until {}", timestamp_text(until_ms))
}

/// The time since a timestamp, such as `2m 3s ago`. It is `0s ago` if this machine's clock is behind.
pub(crate) fn ago(ms: u64, now_ms: u64) -> String {
    format!("{} ago", rough(Duration::from_millis(now_ms.saturating_sub(ms))))
}

/// A timestamp, and the time since it.
pub(crate) fn at(ms: u64, now_ms: u64) -> String {
    format!("{}, {}", timestamp_text(ms), ago(ms, now_ms))
}

/// The time until a timestamp, such as `in 2m 3s`, or `now` if it has passed.
pub(crate) fn ahead(ms: u64, now_ms: u64) -> String {
    match ms.saturating_sub(now_ms) {
        0 => "now".to_owned(),
        left => format!("in {}", rough(Duration::from_millis(left))),
    }
}

/// Formats a duration with its two largest units.
pub(crate) fn rough(span: Duration) -> String {
    let whole = Duration::from_millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
    let text = humantime::format_duration(whole).to_string();
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

fn since_epoch(time: SystemTime) -> Option<u64> {
    let since = time.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delivery_is_within_ten_years() {
        let now_ms = timestamp_ms("2026-12-24T18:00:00Z").unwrap();
        let latest_ms = timestamp_ms("2036-12-24T18:00:00Z").unwrap();
        assert_eq!(within_horizon(latest_ms, now_ms), Ok(latest_ms));
        let told = within_horizon(latest_ms + 1, now_ms).unwrap_err();
        assert!(told.ends_with("the latest is 2036-12-24T18:00:00.000Z"), "{told}");
        assert_eq!(within_horizon(0, now_ms), Ok(0));
    }

    #[test]
    fn what_is_shown_can_be_typed() {
        for ms in [0, 1_796_083_200_123, RFC3339_END_MS - 2 * 86_400_000] {
            assert_eq!(timestamp_ms(&timestamp_text(ms)), Ok(ms));
        }
        assert_eq!(timestamp_text(1_000), "1970-01-01T00:00:01.000Z");
        assert_eq!(timestamp_text(u64::MAX), "18446744073709551615 ms since 1970");
    }

    #[test]
    fn ages_have_two_units() {
        assert_eq!(ago(0, 3_725_250), "1h 2m ago");
        assert_eq!(ago(10, 0), "0s ago");
        assert_eq!(ahead(61_500, 0), "in 1m 1s");
        assert_eq!(ahead(5, 5), "now");
        assert_eq!(rough(Duration::from_micros(1_500)), "1ms");
    }
}
