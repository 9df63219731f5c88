//! One time series, at three resolutions.
//!
//! A step without a point had no traffic, and the depths of the point before it. So an idle queue takes no space. Points
//! are stored as varints: about 14 bytes, and at most 100.

use std::time::Duration;

use prost::encoding::{decode_varint, encode_varint};

use crate::shard::stats::rates::PERIOD_MS;

/// A track grows by this much, because doubling would leave a quarter of the budget unused.
const GROWTH_BYTES: usize = 32;

/// How far a history reaches back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Range {
    /// In steps of 10 seconds.
    TenMinutes,
    /// In steps of a minute.
    Hour,
    /// In steps of 15 minutes.
    Day,
}

/// What happened in one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Point {
    /// The periods of the meter that it sums.
    pub(crate) periods: u64,
    /// Messages that entered, left, were acked and were redelivered.
    pub(crate) traffic: [u64; 4],
    /// Ready, delayed, leased and dead messages at its end.
    pub(crate) depths: [u64; 4],
}

/// A track for each [`Range`].
#[derive(Default)]
pub(crate) struct Series([Track; 3]);

/// Points with the numbers of their steps, oldest first.
#[derive(Default)]
struct Track {
    bytes: Vec<u8>,
    /// Where the last point starts.
    last: usize,
}

impl Range {
    const ALL: [Self; 3] = [Self::TenMinutes, Self::Hour, Self::Day];

    /// The time between two samples.
    #[must_use]
    pub fn step(self) -> Duration {
        Duration::from_millis(self.periods_per_step() * PERIOD_MS)
    }

    pub(crate) fn periods_per_step(self) -> u64 {
        match self {
            Self::TenMinutes => 10_000 / PERIOD_MS,
            Self::Hour => 60_000 / PERIOD_MS,
            Self::Day => 900_000 / PERIOD_MS,
        }
    }

    /// The numbers of the steps up to a period. The last one may be incomplete.
    pub(crate) fn steps(self, period: u64) -> std::ops::RangeInclusive<u64> {
        let (last, count) = (
            period / self.periods_per_step(),
            if self == Self::Day { 96 } else { 60 },
        );
        last.saturating_sub(count)..=last
    }
}

impl Series {
    /// Adds a period, which must be later than all others.
    pub(crate) fn record(&mut self, period: u64, point: Point) {
        for (track, range) in self.0.iter_mut().zip(Range::ALL) {
            track.add(period / range.periods_per_step(), point);
        }
        self.expire(period);
    }

    /// Frees the points that no range needs from this period on.
    pub(crate) fn expire(&mut self, period: u64) {
        for (track, range) in self.0.iter_mut().zip(Range::ALL) {
            track.expire(*range.steps(period).start());
        }
    }

    /// A point for each of the [steps](Range::steps) up to a period.
    pub(crate) fn points(&self, range: Range, period: u64) -> impl Iterator<Item = Point> {
        let mut bytes = &self.0[range as usize].bytes[..];
        let (mut stored, mut depths) = (std::iter::from_fn(move || decode(&mut bytes)).peekable(), [0; 4]);
        range.steps(period).map(move |step| {
            while let Some((at, point)) = stored.next_if(|(at, _)| *at <= step) {
                depths = point.depths;
                if at == step {
                    return point;
                }
            }
            Point {
                depths,
                ..Point::default()
            }
        })
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.0.iter().map(|track| track.bytes.capacity()).sum()
    }
}

impl Track {
    fn add(&mut self, step: u64, mut point: Point) {
        if let Some((_, earlier)) = decode(&mut &self.bytes[self.last..]).filter(|(at, _)| *at == step) {
            point.periods += earlier.periods;
            add_to(&mut point.traffic, earlier.traffic);
            self.bytes.truncate(self.last);
        }
        self.last = self.bytes.len();
        for number in [step, point.periods]
            .into_iter()
            .chain(point.traffic)
            .chain(point.depths)
        {
            if self.bytes.capacity() - self.bytes.len() < prost::encoding::encoded_len_varint(number) {
                self.bytes.reserve_exact(GROWTH_BYTES);
            }
            encode_varint(number, &mut self.bytes);
        }
    }

    /// Keeps the last point at or before the step, because it has the depths of the steps that follow it.
    fn expire(&mut self, first_step: u64) {
        let (mut rest, mut offset, mut expired) = (&self.bytes[..], 0, 0);
        while decode(&mut rest).is_some_and(|(step, _)| step <= first_step) {
            (expired, offset) = (offset, self.bytes.len() - rest.len());
        }
        self.bytes.drain(..expired);
        self.last -= expired;
        self.bytes.shrink_to(self.bytes.len() + 2 * GROWTH_BYTES);
    }
}

fn decode(bytes: &mut &[u8]) -> Option<(u64, Point)> {
    if bytes.is_empty() {
        return None;
    }
    let mut next = || decode_varint(bytes).expect("a track holds whole points");
    let (step, periods) = (next(), next());
    let [traffic, depths] = [(); 2].map(|()| [next(), next(), next(), next()]);
    Some((
        step,
        Point {
            periods,
            traffic,
            depths,
        },
    ))
}

pub(crate) fn add_to(sums: &mut [u64; 4], more: [u64; 4]) {
    sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
}
