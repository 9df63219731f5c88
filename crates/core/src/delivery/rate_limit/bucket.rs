//! The arithmetic of a token bucket. It is exact: a token is `per` units, and `count` units return each millisecond.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Rate;
use crate::ids::{Millis, Timestamp};
use crate::limits::{BUCKET_SWEEP, DEFAULT_BURST_SPAN};

/// A rate with its burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    /// The rate at which tokens return.
    pub rate: Rate,
    /// The tokens of a full bucket; at least 1.
    pub burst: u64,
}

/// A bucket that may not be full. A full one needs no state. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Bucket {
    /// The units that were missing at `at`.
    missing: u64,
    pub(crate) at: Timestamp,
    /// It has less than one token until its deadline is processed.
    pub(crate) is_empty: bool,
    /// When an empty bucket has a token again, and when any other is dropped because it is full.
    pub(crate) deadline: Timestamp,
}

/// A bucket in the copy of a move. Persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopiedBucket {
    /// Empty for the queue's own bucket.
    pub(crate) group: Arc<str>,
    /// In the source.
    pub(super) limit: RateLimit,
    pub(crate) bucket: Bucket,
    /// The number of targets among which the missing tokens are divided.
    pub(crate) shares: u64,
}

impl RateLimit {
    /// A `burst` of zero is the default.
    pub(super) fn new(rate: Rate, burst: u32) -> Self {
        let burst = match burst {
            0 => (u64::from(rate.count) * DEFAULT_BURST_SPAN.0).div_ceil(rate.per.0),
            burst => burst.into(),
        };
        Self { rate, burst }
    }

    /// The bucket after one token is taken from it.
    pub(super) fn take(self, bucket: Option<Bucket>, now: Timestamp) -> Bucket {
        let missing = bucket.map_or(0, |bucket| self.missing(bucket, now));
        self.bucket(missing + self.rate.per.0, now)
    }

    /// The bucket under another limit. It lacks as many tokens as before, but no more than it can hold. None if it is
    /// full.
    pub(super) fn convert(self, bucket: Bucket, to: Self, now: Timestamp) -> Option<Bucket> {
        let scaled = u128::from(self.missing(bucket, now)) * u128::from(to.rate.per.0);
        let missing = u64::try_from(scaled.div_ceil(self.rate.per.0.into())).unwrap_or(u64::MAX);
        (missing > 0).then(|| to.bucket(missing.min(to.burst * to.rate.per.0), now))
    }

    /// The bucket after it has taken over the tokens that a copied bucket lacks. None if it is full.
    pub(super) fn absorb(self, own: Option<Bucket>, copy: &CopiedBucket, now: Timestamp) -> Option<Bucket> {
        let scaled = u128::from(copy.limit.missing(copy.bucket, now)) * u128::from(self.rate.per.0);
        let share = scaled.checked_div(u128::from(copy.limit.rate.per.0) * u128::from(copy.shares))?;
        let missing = own.map_or(0, |own| self.missing(own, now));
        let missing = missing.saturating_add(u64::try_from(share).unwrap_or(u64::MAX));
        (missing > 0).then(|| self.bucket(missing.min(self.burst * self.rate.per.0), now))
    }

    fn missing(self, bucket: Bucket, now: Timestamp) -> u64 {
        let returned = now.since(bucket.at).0.saturating_mul(self.rate.count.into());
        bucket.missing.saturating_sub(returned)
    }

    fn bucket(self, missing: u64, at: Timestamp) -> Bucket {
        let after_return_of = |units: u64| at.after(Millis(units.div_ceil(self.rate.count.into())));
        let short_of_a_token = missing.saturating_sub((self.burst - 1) * self.rate.per.0);
        let is_empty = short_of_a_token > 0;
        let deadline = match is_empty {
            true => after_return_of(short_of_a_token),
            false => after_return_of(missing).rounded_up(BUCKET_SWEEP),
        };
        Bucket {
            missing,
            at,
            is_empty,
            deadline,
        }
    }
}
