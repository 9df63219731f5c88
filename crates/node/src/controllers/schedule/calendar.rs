//! The times of a schedule.
//!
//! Expressions mean what they mean to Debian's cron. A *fixed-time* expression, whose minute and hour do not start with
//! `*`, occurs once when the clock repeats an hour, and right after the change when the clock skips its time. Any other
//! expression follows the clock. The two day fields must both match if one starts with `*`, and otherwise one is enough.

#[cfg(test)]
mod tests;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::ZonedDateTime;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use quorate_core::ids::{Millis, Timestamp};
use quorate_core::limits::LABEL_BYTES_MAX;
use quorate_core::schedule::{Next, Timing};

use crate::common::error::BrokerError;

/// How far a search for an occurrence looks ahead. A 29 February falls on each weekday within this many years.
const SEARCH_YEARS: i16 = 41;

/// Missed occurrences of an expression are counted one by one, up to this many.
const MISSED_COUNTED_MAX: u64 = 100;

const SECOND: Millis = Millis(1_000);

const NAMES: &str = "monday tuesday wednesday thursday friday saturday sunday january february march april june july august \
                     september october november december";

/// A [`Timing`] that is ready for computing times.
pub(crate) enum Calendar {
    Every(Millis),
    Cron(Box<Cron>, TimeZone),
}

/// The timing for an expression and a zone as a user gave them. An empty zone is UTC.
///
/// # Errors
///
/// If the expression is too long, or the zone is unknown.
pub fn cron_timing(expression: &str, zone: &str) -> Result<Timing, BrokerError> {
    if expression.len() > LABEL_BYTES_MAX {
        return Err(invalid("cron", format!("at most {LABEL_BYTES_MAX} bytes")));
    }
    // Every node has the built-in database, whichever leads later.
    let known = TimeZoneDatabase::bundled().get(if zone.is_empty() { "UTC" } else { zone.trim() });
    let name = known.as_ref().ok().and_then(TimeZone::iana_name);
    Ok(Timing::Cron {
        expression: expression.split_whitespace().collect::<Vec<_>>().join(" "),
        zone: name.ok_or_else(|| unknown_zone(zone))?.to_owned(),
    })
}

/// The next `count` planned times. There are fewer if the timing cannot be evaluated.
pub(crate) fn upcoming(timing: &Timing, next: Next, count: usize) -> Vec<Timestamp> {
    let from = match next {
        Next::Paused => return Vec::new(),
        Next::At(at) if count == 1 => return vec![at],
        Next::At(from) | Next::After(from) => from,
    };
    let calendar = Calendar::new(timing, from).ok();
    let first = match next {
        Next::After(since) => calendar.as_ref().and_then(|calendar| calendar.first_after(since)),
        _ => Some(from),
    };
    let times = std::iter::successors(first, |planned| calendar.as_ref()?.after(*planned));
    times.take(count).collect()
}

/// A time as RFC 3339, with the offset of the timing's zone.
pub(crate) fn local_text(timing: &Timing, time: Timestamp) -> String {
    let zone = match timing {
        Timing::Cron { zone, .. } => time_zone(zone).unwrap_or(TimeZone::UTC),
        Timing::Every(_) => TimeZone::UTC,
    };
    let time = instant(time);
    time.display_with_offset(zone.to_offset(time)).to_string()
}

/// A time as RFC 3339 in UTC. All have the same length, so they sort as text.
pub(crate) fn utc_text(time: Timestamp) -> String {
    format!("{:.3}", instant(time))
}

impl Calendar {
    /// It finds occurrences up to [`SEARCH_YEARS`] after `now`.
    pub(crate) fn new(timing: &Timing, now: Timestamp) -> Result<Self, BrokerError> {
        match timing {
            Timing::Every(interval) => Ok(Self::Every(Millis(interval.0.max(1)))),
            Timing::Cron { expression, zone } => {
                let last_year = instant(now)
                    .to_zoned_datetime(TimeZone::UTC)
                    .year()
                    .saturating_add(SEARCH_YEARS);
                let cron = parse(expression, last_year).map_err(|problem| {
                    let hint =
                        "write minute (0-59), hour (0-23), day of month (1-31), month (1-12) and day of week (0-7), \
                                with ranges from low to high, as in '30 2 * * mon-fri'";
                    invalid(
                        "cron",
                        format!("{expression:?}: {}; {hint}", problem.trim_end_matches('.')),
                    )
                })?;
                Ok(Self::Cron(Box::new(cron), time_zone(zone)?))
            }
        }
    }

    /// The first planned time of a schedule that starts or resumes at `since`. Intervals count from a whole second, so
    /// that schedules share log entries.
    pub(crate) fn first_after(&self, since: Timestamp) -> Option<Timestamp> {
        let start = match self {
            Self::Every(_) => self.latest(Timestamp(since.0 - since.0 % SECOND.0), since).0,
            Self::Cron(..) => since,
        };
        self.after(start)
    }

    /// The planned time that follows another.
    pub(crate) fn after(&self, planned: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Every(interval) => Some(planned.after(*interval)),
            Self::Cron(cron, zone) => {
                let next = cron.find_next_occurrence(&whole_second(planned, zone), false);
                timestamp(&next.ok()?).filter(|next| *next > planned)
            }
        }
    }

    /// The last of the planned times from `due` to `now`, and the number of those before it.
    pub(crate) fn latest(&self, due: Timestamp, now: Timestamp) -> (Timestamp, u64) {
        let (cron, zone) = match self {
            Self::Every(interval) => {
                let missed = now.since(due).0 / interval.0;
                return (due.after(Millis(missed * interval.0)), missed);
            }
            Self::Cron(cron, zone) => (cron, zone),
        };
        let mut planned = due;
        for missed in 0..MISSED_COUNTED_MAX {
            match self.after(planned) {
                Some(next) if next <= now => planned = next,
                _ => return (planned, missed),
            }
        }
        let last = cron.find_previous_occurrence(&whole_second(now, zone), true);
        let last = last.ok().as_ref().and_then(timestamp).unwrap_or(planned);
        (last.clamp(planned, now), MISSED_COUNTED_MAX)
    }
}

/// The error for a timing that has no further occurrence.
pub(crate) fn never_occurs() -> BrokerError {
    let problem = "no time matches it, so it never fires; check that its day exists in its month";
    invalid("cron", problem.to_owned())
}

fn parse(expression: &str, last_year: i16) -> Result<Cron, String> {
    let fields = expression.split_whitespace().count();
    if !(matches!(fields, 5 | 6) || expression.starts_with('@') && fields == 1) {
        return Err(format!(
            "it needs 5 fields, or 6 with leading seconds, and has {fields}"
        ));
    }
    let parser = || CronParser::builder().sloppy_ranges(true);
    let plain = parser()
        .year(Year::Disallowed)
        .build()
        .parse(&abbreviated(expression));
    let plain = plain.map_err(|error| match fields {
        1 => "the shortcuts are @hourly, @daily, @weekly, @monthly and @yearly".to_owned(),
        _ => error.to_string(),
    })?;
    // The parsed text has no shortcuts or names.
    let [minute, hour, day, _, weekday] = *Vec::from_iter(plain.as_str().split_whitespace())
        .last_chunk()
        .ok_or("it has too few fields")?;
    let is_wildcard = |field: &str| field.starts_with(['*', '?']);
    let clock_changes = match is_wildcard(minute) || is_wildcard(hour) {
        true => FixedTimeRule::SingleValue,
        false => FixedTimeRule::All,
    };
    let parser = parser()
        .fixed_time_rule(clock_changes)
        .dom_and_dow(is_wildcard(day) || is_wildcard(weekday));
    let seconds = if fields == 6 { "" } else { "0 " };
    let bounded = format!("{seconds}{} 1970-{last_year}", plain.as_str());
    parser.build().parse(&bounded).map_err(|error| error.to_string())
}

/// Shortens the names of days and months to three letters.
fn abbreviated(expression: &str) -> String {
    let is_name = |word: &str| word.len() > 3 && NAMES.split_whitespace().any(|name| name.starts_with(word));
    let expression = expression.to_lowercase();
    let pieces = expression.split_inclusive(|character: char| !character.is_ascii_alphabetic());
    let shortened = pieces.flat_map(|piece| {
        let word = piece.trim_end_matches(|character: char| !character.is_ascii_alphabetic());
        [
            if is_name(word) { &word[..3] } else { word },
            &piece[word.len()..],
        ]
    });
    // The parser reads a `sun` that ends a range as 7, which would turn this one into the whole week.
    shortened.collect::<String>().replace("0-sun", "0-0")
}

/// The system's rules come first, because operators can update those without a new release.
fn time_zone(name: &str) -> Result<TimeZone, BrokerError> {
    let found = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    found.map_err(|_| unknown_zone(name))
}

fn unknown_zone(name: &str) -> BrokerError {
    let name: String = name.chars().take(64).collect();
    let problem = format!("{name:?} is not a known time zone; use an IANA name such as Europe/Berlin or UTC");
    invalid("zone", problem)
}

fn invalid(field: &'static str, problem: String) -> BrokerError {
    BrokerError::Invalid { field, problem }
}

fn instant(time: Timestamp) -> jiff::Timestamp {
    let converted = time.0.try_into().ok().map(jiff::Timestamp::from_millisecond);
    converted.and_then(Result::ok).unwrap_or(jiff::Timestamp::MAX)
}

fn whole_second(time: Timestamp, zone: &TimeZone) -> ZonedDateTime {
    instant(Timestamp(time.0 - time.0 % SECOND.0)).to_zoned_datetime(zone.clone())
}

fn timestamp(time: &ZonedDateTime) -> Option<Timestamp> {
    time.timestamp().as_millisecond().try_into().ok().map(Timestamp)
}
