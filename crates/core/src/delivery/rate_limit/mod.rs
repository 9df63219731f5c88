//! Limits on deliveries: a rate for the queue, a rate for each of its groups, and a cap on leased messages.
//!
//! Each rate is a token bucket on cluster time, and every grant takes a token. So no interval has more than
//! `burst + rate × length` grants. Buckets are state, and a failover or a restart adds no tokens.
//!
//! An empty bucket has a deadline at which it has a token again. Until then the queue delivers nothing, or the group
//! leaves the rotation of groups. A group's bucket outlives the group's last message, because a new
//! message must not get a new burst, and is dropped when it is full.

mod bucket;
mod rate;

use quorate_mutants::mutant;

pub use self::bucket::RateLimit;
pub(crate) use self::bucket::{Bucket, CopiedBucket};
pub use self::rate::Rate;
use crate::browse::Obstacle;
use crate::command::Settings;
use crate::ids::QueueId;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::queue::Queue;

/// The key of a queue's own bucket in [`Queue::buckets`]. The other keys are the numbers of groups.
const WHOLE_QUEUE: u32 = 0;

impl Settings {
    /// The limit on the rate of the whole queue, with its effective burst.
    #[must_use]
    pub fn queue_limit(&self) -> Option<RateLimit> {
        Some(RateLimit::new(self.rate_in_force()?, self.rate_burst))
    }

    /// The limit on the rate of each group, with its effective burst.
    #[must_use]
    pub fn group_limit(&self) -> Option<RateLimit> {
        Some(RateLimit::new(self.group_rate_limit?, self.group_rate_burst))
    }

    /// Whether a rate or the cap on leased messages is set.
    #[must_use]
    pub fn limits_deliveries(&self) -> bool {
        self.rate_limit.is_some() || self.group_rate_limit.is_some() || self.leased_max != 0
    }

    pub(crate) fn limit_of_bucket(&self, key: u32) -> Option<RateLimit> {
        match key {
            WHOLE_QUEUE => self.queue_limit(),
            _ => self.group_limit(),
        }
    }
}

impl StateMachine {
    /// Takes the tokens for a message that was leased just now.
    #[cold]
    pub(crate) fn take_tokens(&mut self, queue: QueueId, position: u64) {
        let group = self.record(queue, position).group;
        for key in [Some(WHOLE_QUEUE), (group != 0).then_some(group)]
            .into_iter()
            .flatten()
        {
            let held = self.existing_queue(queue);
            if let Some(limit) = held.head.settings.limit_of_bucket(key) {
                self.set_bucket(queue, key, Some(limit.take(held.bucket(key), self.now)));
            }
        }
    }

    /// Processes the deadline of a bucket.
    pub(crate) fn refill_bucket(&mut self, queue: QueueId, key: u32) {
        let settings = self.existing_queue(queue).head.settings.clone();
        self.convert_bucket(queue, key, &settings);
    }

    /// Converts the buckets whose limit differs from that of the previous settings.
    pub(crate) fn follow_limits(&mut self, queue: QueueId, before: &Settings) {
        let held = self.existing_queue(queue);
        let settings = &held.head.settings;
        let keys: Vec<u32> = match settings.group_limit() == before.group_limit() {
            true => held
                .bucket(WHOLE_QUEUE)
                .map(|_| WHOLE_QUEUE)
                .into_iter()
                .collect(),
            false => held.all_buckets().map(|(key, _)| key).collect(),
        };
        for key in keys {
            self.convert_bucket(queue, key, before);
        }
    }

    /// Takes the tokens that a source of a move has used, so that the move gives no new burst.
    pub(crate) fn import_bucket(&mut self, id: QueueId, copy: &CopiedBucket) {
        let queue = self.existing_queue(id);
        let limit = match copy.group.is_empty() {
            true => queue.head.settings.queue_limit(),
            false => queue.head.settings.group_limit(),
        };
        let own = queue.groups.number(&copy.group).and_then(|key| queue.bucket(key));
        if let Some(bucket) = limit.and_then(|limit| limit.absorb(own, copy, self.now)) {
            let key = self.existing_queue_mut(id).group_for_bucket(&copy.group);
            self.set_bucket(id, key, Some(bucket));
        }
    }

    pub(crate) fn drop_buckets(&mut self, queue: QueueId) {
        for (key, _) in Vec::from_iter(self.existing_queue(queue).all_buckets()) {
            self.set_bucket(queue, key, None);
        }
    }

    pub(crate) fn refill_buckets_if_mutant(&mut self) {
        if mutant!("bucket-refilled-at-failover") {
            for queue in Vec::from_iter(self.queues.keys().copied()) {
                self.drop_buckets(queue);
            }
        }
    }

    /// Brings a bucket that was filled under the settings `before` up to the current time and settings.
    fn convert_bucket(&mut self, queue: QueueId, key: u32, before: &Settings) {
        let held = self.existing_queue(queue);
        let converted = || {
            let (from, to) = (
                before.limit_of_bucket(key)?,
                held.head.settings.limit_of_bucket(key)?,
            );
            from.convert(held.bucket(key)?, to, self.now)
        };
        self.set_bucket(queue, key, converted());
    }

    /// Replaces a bucket, with its deadline and the rank of its group.
    fn set_bucket(&mut self, queue: QueueId, key: u32, bucket: Option<Bucket>) {
        let held = self.existing_queue_mut(queue);
        let before = held.buckets.remove(key.into());
        if let Some(bucket) = bucket {
            held.buckets.insert(key.into(), bucket);
        }
        if key != WHOLE_QUEUE {
            held.groups.set_bucket(key, bucket, &held.head.settings);
        }
        let [from, to] = [before, bucket].map(|bucket| Some(bucket?.deadline));
        self.deadlines.change(Due::Bucket { queue, key }, from, to);
        if before.is_some_and(|bucket| bucket.is_empty) {
            self.dirty_queues.insert(queue);
        }
    }
}

impl Queue {
    /// False while it is paused, out of tokens or at its cap on leased messages.
    #[inline]
    pub(crate) fn may_deliver(&self) -> bool {
        !(self.head.paused
            || self.is_sealed()
            || self.newest.is_replacing()
            || self.is_limited && (self.is_at_cap() || self.empty_bucket(WHOLE_QUEUE).is_some()))
    }

    /// The empty bucket of the group of the message at this position, if it has one.
    pub(crate) fn empty_group_bucket(&self, position: u64) -> Option<Bucket> {
        if !self.is_limited {
            return None;
        }
        let group = self.records.get(position)?.group;
        self.empty_bucket(group).filter(|_| group != 0)
    }

    /// Its buckets, each with its key.
    pub(crate) fn all_buckets(&self) -> impl Iterator<Item = (u32, Bucket)> + '_ {
        let key = |key| u32::try_from(key).unwrap_or(u32::MAX);
        self.buckets
            .iter()
            .map(move |(number, bucket)| (key(number), *bucket))
    }

    /// One of its buckets, for the copy of a move.
    pub(crate) fn copied_bucket(&self, number: u64, bucket: Bucket) -> Option<CopiedBucket> {
        let key = u32::try_from(number).ok()?;
        Some(CopiedBucket {
            group: self.groups.name(key),
            limit: self.head.settings.limit_of_bucket(key)?,
            bucket,
            shares: 1,
        })
    }

    /// The limits that keep ready messages from being delivered now.
    pub(crate) fn reached_limits(&self) -> impl Iterator<Item = Obstacle> + use<> {
        let (settings, ready) = (&self.head.settings, self.tallies.ready.count);
        let rate = settings.queue_limit().zip(self.empty_bucket(WHOLE_QUEUE));
        let reached = [
            rate.map(|(limit, bucket)| Obstacle::RateLimit {
                limit,
                ready,
                until: bucket.deadline,
            }),
            settings
                .group_limit()
                .and_then(|limit| self.throttled_groups(limit)),
            self.is_at_cap().then_some(Obstacle::MaxLeased {
                max: settings.leased_max,
                ready,
            }),
        ];
        reached.into_iter().flatten().filter(move |_| ready > 0)
    }

    fn throttled_groups(&self, limit: RateLimit) -> Option<Obstacle> {
        let (mut messages, mut until) = self.groups.throttled();
        for bucket in self
            .suspects()
            .filter_map(|position| self.empty_group_bucket(position))
        {
            messages += 1;
            until = Some(until.map_or(bucket.deadline, |until| until.min(bucket.deadline)));
        }
        Some(Obstacle::GroupRateLimit {
            limit,
            messages,
            until: until?,
        })
    }

    fn is_at_cap(&self) -> bool {
        let max = self.head.settings.leased_in_force();
        max.is_some_and(|max| self.tallies.leased.count >= max.into())
    }

    /// Whether the queue's own bucket is not full.
    pub(crate) fn lacks_tokens(&self) -> bool {
        self.bucket(WHOLE_QUEUE).is_some()
    }

    fn empty_bucket(&self, key: u32) -> Option<Bucket> {
        self.bucket(key).filter(|bucket| bucket.is_empty)
    }

    fn bucket(&self, key: u32) -> Option<Bucket> {
        self.buckets.get(key.into()).copied()
    }
}
