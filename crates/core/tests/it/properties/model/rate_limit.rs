//! The model's rate limits and cap on leased messages. A bucket is the list of what was taken from it, and its level is
//! recomputed from that list.

use quorate_core::browse::Obstacle;
use quorate_core::command::Settings;
use quorate_core::ids::{QueueId, Timestamp};
use quorate_core::rate_limit::RateLimit;

use super::{Due, Message, Model, Queue, State};

/// The default burst is the tokens of this many milliseconds.
const BURST_SPAN: u64 = 100;
/// A full bucket is dropped at a multiple of this many milliseconds.
const SWEEP: u64 = 1_000;
/// The name under which a queue has its own bucket.
const WHOLE_QUEUE: &str = "";

pub(super) struct Bucket {
    limit: RateLimit,
    /// Times and amounts. A token is as many units as the period has milliseconds.
    taken: Vec<(u64, u64)>,
    /// The time up to which its deadlines are processed.
    as_of: u64,
}

impl Bucket {
    /// The units that are missing: the most by which any span that ends at this time took more than it returned.
    fn missing(&self, at: u64) -> u64 {
        let since = |first: usize| {
            let taken: u64 = self.taken[first..].iter().map(|(_, units)| units).sum();
            taken.saturating_sub((at - self.taken[first].0) * u64::from(self.limit.rate.count))
        };
        (0..self.taken.len()).map(since).max().unwrap_or(0)
    }

    fn has_token(&self, at: u64) -> bool {
        self.missing(at) <= (self.limit.burst - 1) * self.limit.rate.per.0
    }

    /// When it has a token again, if it has none.
    fn empty_until(&self) -> Option<u64> {
        (!self.has_token(self.as_of)).then(|| first_after(self.as_of, |at| self.has_token(at)))
    }

    fn deadline(&self) -> u64 {
        let swept = || first_after(self.as_of, |at| self.missing(at) == 0).next_multiple_of(SWEEP);
        self.empty_until().unwrap_or_else(swept)
    }
}

/// The first time within four hours at which a condition holds, which then stays true.
fn first_after(mut at: u64, holds: impl Fn(u64) -> bool) -> u64 {
    for step in (0..24).rev().map(|bit| 1 << bit) {
        if !holds(at + step) {
            at += step;
        }
    }
    at + 1
}

fn limit(settings: &Settings, bucket: &str) -> Option<RateLimit> {
    let (rate, burst) = match bucket {
        WHOLE_QUEUE => (settings.rate_limit?, settings.rate_burst),
        _ => (settings.group_rate_limit?, settings.group_rate_burst),
    };
    let default = (u64::from(rate.count) * BURST_SPAN).div_ceil(rate.per.0);
    let burst = if burst == 0 { default } else { burst.into() };
    Some(RateLimit { rate, burst })
}

impl Queue {
    /// When a group gets its next token, if it has none. Messages without a group need none.
    pub(super) fn throttled_until(&self, group: &str) -> Option<u64> {
        self.buckets
            .get(group)
            .filter(|_| !group.is_empty())?
            .empty_until()
    }

    fn empty_until(&self) -> Option<u64> {
        self.buckets.get(WHOLE_QUEUE)?.empty_until()
    }

    pub(super) fn bucket_deadlines(&self) -> impl Iterator<Item = (u64, Due)> {
        let buckets = self.buckets.iter();
        buckets.map(|(name, bucket)| (bucket.deadline(), Due::Bucket(self.id, name.clone())))
    }
}

impl Model {
    /// A message is given out.
    pub(super) fn take_tokens(&mut self, i: usize) {
        let (q, now) = (self.by_id(self.messages[i].queue), self.now);
        let mut names = vec![WHOLE_QUEUE, &self.messages[i].group];
        names.dedup();
        for name in names {
            let Some(limit) = limit(&self.queues[q].settings, name) else {
                continue;
            };
            let full = Bucket {
                limit,
                taken: Vec::new(),
                as_of: now,
            };
            let bucket = self.queues[q].buckets.entry(name.to_owned()).or_insert(full);
            assert!(bucket.has_token(now), "the model grants without a token");
            bucket.taken.push((now, limit.rate.per.0));
            bucket.as_of = now;
        }
    }

    /// Brings a bucket up to the current time and limit, and drops it if it is full or has no limit.
    pub(super) fn review_bucket(&mut self, queue: QueueId, name: &str) {
        let (q, now) = (self.by_id(queue), self.now);
        let Queue {
            settings, buckets, ..
        } = &mut self.queues[q];
        let bucket = buckets.get_mut(name).unwrap();
        let missing = bucket.missing(now);
        let Some(limit) = limit(settings, name).filter(|_| missing > 0) else {
            buckets.remove(name);
            return self.leave_group(queue, name);
        };
        if limit != bucket.limit {
            let (before, token) = (bucket.limit.rate.per.0, limit.rate.per.0);
            bucket.taken = vec![(now, (missing * token).div_ceil(before).min(limit.burst * token))];
        }
        (bucket.limit, bucket.as_of) = (limit, now);
    }

    /// A queue's settings were updated.
    pub(super) fn follow_limits(&mut self, q: usize) {
        let Queue {
            id,
            settings,
            buckets,
            ..
        } = &self.queues[q];
        let is_affected =
            |name: &&String| *name == WHOLE_QUEUE || limit(settings, name) != Some(buckets[*name].limit);
        let (id, names) = (*id, Vec::from_iter(buckets.keys().filter(is_affected).cloned()));
        for name in names {
            self.review_bucket(id, &name);
        }
    }

    /// Whether the queue has a token and is below its cap.
    pub(super) fn is_within_limits(&self, queue: &Queue) -> bool {
        queue.empty_until().is_none() && !self.is_at_cap(queue)
    }

    fn is_at_cap(&self, queue: &Queue) -> bool {
        let is_leased = |m: &&Message| m.queue == queue.id && matches!(m.state, State::Leased { .. });
        let max = queue.settings.leased_max as usize;
        max > 0 && self.messages.iter().filter(is_leased).count() >= max
    }

    /// The ready messages that lack only a token of their group, each with the time of that token.
    pub(super) fn throttled(&self, queue: &Queue) -> Vec<(u64, usize)> {
        let throttled = self.ready(queue.id).filter_map(|(i, m)| {
            let until = queue.throttled_until(&m.group)?;
            (m.suspect.is_some() || !self.is_busy(queue, &m.group)).then_some((until, i))
        });
        throttled.collect()
    }

    pub(super) fn reached_limits(&self, queue: &Queue, ready: u64) -> Vec<Obstacle> {
        let mut reached = Vec::new();
        if let Some(until) = queue.empty_until() {
            let (limit, until) = (queue.buckets[WHOLE_QUEUE].limit, Timestamp(until));
            reached.push(Obstacle::RateLimit { limit, ready, until });
        }
        let throttled = self.throttled(queue);
        if let Some((until, i)) = throttled.iter().min() {
            reached.push(Obstacle::GroupRateLimit {
                limit: queue.buckets[&self.messages[*i].group].limit,
                messages: throttled.len() as u64,
                until: Timestamp(*until),
            });
        }
        if self.is_at_cap(queue) {
            reached.push(Obstacle::MaxLeased {
                max: queue.settings.leased_max,
                ready,
            });
        }
        reached
    }
}
