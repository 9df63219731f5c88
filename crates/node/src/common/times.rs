//! Checks the wall times that clients give as milliseconds since 1970.

use quorate_core::ids::Timestamp;

use crate::common::error::BrokerError;

/// Refuses a number that is meant as something else, and would lie in the distant past or future. 0 is no time, and 1 is before
/// every message.
///
/// # Errors
///
/// If it looks like a delay, a date of digits, or a time in another unit.
pub fn check_time(field: &'static str, at: Timestamp) -> Result<Timestamp, BrokerError> {
    let Timestamp(number) = at;
    let in_unit = |unit: &str, millis: u64| {
        format!("{number} looks like {unit}; give milliseconds since 1970, such as {millis}")
    };
    let problem = match number {
        1_000_000_000..100_000_000_000 => in_unit("seconds", number * 1_000),
        // A date with 12 digits is below this, which is in 1979.
        2..1_000_000_000 | 100_000_000_000..300_000_000_000 => {
            format!(
                "{number} looks like a delay or a date; give milliseconds since 1970, such as 1798135200000"
            )
        }
        1_000_000_000_000_000..4_000_000_000_000_000 => in_unit("microseconds", number / 1_000),
        1_000_000_000_000_000_000..4_000_000_000_000_000_000 => in_unit("nanoseconds", number / 1_000_000),
        _ => return Ok(at),
    };
    Err(BrokerError::Invalid { field, problem })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_in_another_unit_is_refused() {
        let check = |number| check_time("at_ms", Timestamp(number)).map_err(|error| error.to_string());
        for number in [
            1_798_135_200,
            1_798_135_200_000_000,
            1_798_135_200_000_000_000,
            60_000,
            202_702_071_800,
        ] {
            assert!(
                check(number).unwrap_err().ends_with("such as 1798135200000"),
                "{number}"
            );
        }
        for number in [0, 1, 946_684_800_000, 1_798_135_200_000, u64::MAX] {
            assert_eq!(check(number), Ok(Timestamp(number)));
        }
    }
}
