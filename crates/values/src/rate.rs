//! Rates such as `50/s` and `10 per minute`. They are read as a queue's rate limit is.

use std::str::FromStr;
use std::time::Duration;

use quorate_core::rate_limit;

/// A number of messages in a period. Both are above zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// The messages in each period.
    pub count: u32,
    /// The period.
    pub period: Duration,
}

impl Rate {
    /// A number per second that has an exponent or many decimals, as a script computes it.
    fn rounded(text: &str) -> Option<Self> {
        let per_second: f64 = text.trim().parse().ok()?;
        [1_000, 1].into_iter().find_map(|seconds: u32| {
            let count = (per_second * f64::from(seconds)).round();
            (1.0..=f64::from(u32::MAX)).contains(&count).then(|| Self {
                count: count as u32,
                period: Duration::from_secs(seconds.into()),
            })
        })
    }

    /// Returns the messages in one second.
    #[must_use]
    pub fn per_second(self) -> f64 {
        f64::from(self.count) / self.period.as_secs_f64()
    }

    /// Returns how long this many messages take.
    #[must_use]
    pub fn time_for(self, messages: u64) -> Duration {
        Duration::try_from_secs_f64(messages as f64 / self.per_second()).unwrap_or(Duration::MAX)
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match rate_limit::Rate::parse_unbounded(text) {
            Some(Some(rate)) => Ok(Self {
                count: rate.count,
                period: Duration::from_millis(rate.per.0),
            }),
            Some(None) => Err("a rate is above 0; leave it out for no limit".to_owned()),
            None => Self::rounded(text)
                .ok_or_else(|| format!("{text:?} is not a rate; write it like 50/s, 100/min or 5/10s")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_has_any_period_and_is_above_zero() {
        for (text, count, seconds) in [
            ("50/S", 50, 1),
            ("5000000", 5_000_000, 1),
            ("10/m", 10, 60),
            ("1.5/s", 3, 2),
            ("1e7", 10_000_000, 1),
            ("0.3333333333333333", 333, 1_000),
        ] {
            let period = Duration::from_secs(seconds);
            assert_eq!(text.parse(), Ok(Rate { count, period }), "{text}");
        }
        for bad in [
            "",
            "0",
            "none",
            "0/s",
            "1/0s",
            "/s",
            "fast",
            "10/1M",
            "inf",
            "-1",
            "-1/s",
            "5000000000/s",
        ] {
            assert!(bad.parse::<Rate>().is_err(), "{bad}");
        }
    }
}
