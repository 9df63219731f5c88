//! A place in a stream.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::{duration, for_broker, timestamp_ms};

/// Where a reader begins, or a trim ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamPlace {
    /// The oldest message.
    First,
    /// The newest message.
    Last,
    /// The next message that is published.
    Next,
    /// The message with this offset.
    Offset(u64),
    /// The first message from this Unix time in milliseconds on. See [`for_broker`].
    AtMs(u64),
}

/// Parses `first`, `last`, `next`, an offset, an age or a time. A number is always an offset.
///
/// # Errors
///
/// If it is none of them.
pub fn stream_place(text: &str) -> Result<StreamPlace, String> {
    let word = text.trim().to_lowercase();
    let at_age = |age| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(age).as_millis() as u64
    };
    let place = match word.as_str() {
        "first" => Some(StreamPlace::First),
        "last" => Some(StreamPlace::Last),
        "next" => Some(StreamPlace::Next),
        digits if digits.bytes().all(|it| it.is_ascii_digit()) => {
            digits.parse().ok().map(StreamPlace::Offset)
        }
        _ => (duration(text.trim().trim_end_matches(" ago")).map(at_age))
            .or_else(|_| timestamp_ms(text))
            .ok()
            .map(|at| StreamPlace::AtMs(for_broker(at))),
    };
    place.ok_or_else(|| {
        "write first, last, next, an offset, an age such as 90m, or a time such as 2026-12-24T18:00:00Z or @1798135200"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_a_word_an_offset_an_age_or_a_time() {
        assert_eq!(stream_place(" Last"), Ok(StreamPlace::Last));
        assert_eq!(stream_place("1798135200"), Ok(StreamPlace::Offset(1_798_135_200)));
        for time in ["@1798135200", "2026-12-24T19:00:00+01:00"] {
            assert_eq!(stream_place(time), Ok(StreamPlace::AtMs(1_798_135_200_000)));
        }
        assert_eq!(stream_place("1000years ago"), Ok(StreamPlace::AtMs(1)));
        for bad in ["", "-1", "5M", "2026-12-24T18:00:00", "99999999999999999999"] {
            assert!(stream_place(bad).is_err(), "{bad}");
        }
    }
}
