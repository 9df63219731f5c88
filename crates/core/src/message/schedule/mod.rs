//! Schedules: messages that are published repeatedly.
//!
//! The state has each schedule's message and the time of its next occurrence, but never computes that time, so replicas
//! need no time zone data. The leader computes it, checks the owner's permissions and proposes an [`Advance`]. That
//! command publishes the occurrence and stores the next time. It applies only to the revision that the leader read, so
//! an occurrence is published once, however many leaders propose it.

mod change;
mod occurrence;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::change::{Advance, Attempt, ScheduleChange};
pub use self::occurrence::{Occurrence, OccurrenceResult, Previews, Refusal, ScheduleCounts};
use crate::access::Secret;
use crate::cluster::wall_time::shifted;
use crate::command::Publish;
use crate::ids::{MessageId, Millis, ScheduleName, Timestamp, UserName, VhostName};
use crate::limits::SCHEDULE_OVERHEAD_BYTES;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::quota::QuotaOwner;
use crate::tenancy::usage::Sums;

/// If the clock is set back by no more than this, the occurrence that was just published is not repeated.
const STEP_BACK_IGNORED_MS: i64 = 60_000;

/// What is published, and when. Persisted in entries and snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// When.
    pub timing: Timing,
    /// The target and one message, with all its headers among the routing fields.
    pub publish: Publish,
    /// That message's content, from which the leader makes the content of each occurrence.
    pub content: Bytes,
    /// Skip an occurrence while the previous message is ready, delayed or leased in one of its queues.
    pub skip_if_pending: bool,
}

/// When a schedule occurs. Only nodes interpret it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Timing {
    /// At a fixed interval.
    Every(Millis),
    /// At the local times that match an expression.
    Cron {
        /// A cron expression.
        expression: String,
        /// The name of an IANA time zone.
        zone: String,
    },
}

/// The user whose permissions apply to the occurrences of a schedule, or who has the [name of a reader](crate::stream::NamedReader).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The user.
    pub name: UserName,
    /// Distinguishes the user from a later one of the same name.
    pub key: Secret<[u8; 32]>,
}

/// A schedule with its progress. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Its name.
    pub name: ScheduleName,
    /// What it publishes, and when.
    pub definition: Arc<Definition>,
    /// None if an anonymous caller added it.
    pub owner: Option<Owner>,
    /// The index of the last entry that changed its definition, its owner or `next`.
    pub revision: u64,
    /// Its next occurrence.
    pub next: Next,
    /// Its occurrences by result.
    pub counts: ScheduleCounts,
    /// Its last occurrence.
    pub last: Option<Occurrence>,
    /// Its last occurrence that was refused.
    pub last_refused: Option<(Occurrence, Refusal)>,
    /// The last message that it published.
    pub last_message: Option<MessageId>,
}

/// The next occurrence of a schedule. All times of schedules are wall times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Next {
    /// The first one after this time. The leader has not computed it yet.
    After(Timestamp),
    /// At this time.
    At(Timestamp),
    /// None until the schedule is resumed.
    Paused,
}

/// All schedules.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Schedules {
    pub(crate) by_name: BTreeMap<ScheduleName, Arc<Schedule>>,
    /// Index: those that are not paused, by the time at which the leader must act.
    by_time: BTreeSet<(Timestamp, ScheduleName)>,
    /// Index: the sum of [`Definition::bytes`].
    pub(crate) bytes: usize,
    /// Index: the sums of [`Schedule::quota_bytes`].
    pub(crate) quota_bytes: Sums,
}

impl StateMachine {
    /// The schedule of this name.
    ///
    /// # Errors
    ///
    /// If there is none.
    pub fn schedule(&self, name: &ScheduleName) -> Result<&Arc<Schedule>, Rejection> {
        let found = self.schedules.by_name.get(name);
        found.ok_or_else(|| Rejection::ScheduleNotFound(name.clone()))
    }

    /// The schedules of all vhosts by name, those after the given one.
    pub fn schedules<'a>(
        &'a self,
        after: Option<&ScheduleName>,
    ) -> impl Iterator<Item = &'a Arc<Schedule>> + use<'a> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let schedules = self.schedules.by_name.range((start, Bound::Unbounded));
        schedules.map(|(_, schedule)| schedule)
    }

    /// The schedules of a vhost by name, those after the given one.
    pub fn schedules_in<'a>(
        &'a self,
        vhost: &'a VhostName,
        after: Option<&ScheduleName>,
    ) -> impl Iterator<Item = &'a Arc<Schedule>> + use<'a> {
        let start = ScheduleName::before_all_in(vhost);
        self.schedules(Some(after.unwrap_or(&start)))
            .take_while(|schedule| schedule.name.vhost() == vhost.as_str())
    }

    /// The wall time at which the leader must next propose an [`Advance`].
    #[must_use]
    pub fn next_advance(&self) -> Option<Timestamp> {
        self.schedules.by_time.first().map(|(at, _)| *at)
    }

    /// The schedules that need an [`Advance`] at this wall time, the most overdue first.
    pub fn due_schedules(&self, now: Timestamp) -> impl Iterator<Item = &Arc<Schedule>> {
        let due = self
            .schedules
            .by_time
            .iter()
            .take_while(move |(at, _)| *at <= now);
        due.map(|(_, name)| &self.schedules.by_name[name])
    }

    pub(crate) fn remove_schedules_in(&mut self, vhost: &VhostName) {
        for schedule in Vec::from_iter(self.schedules_in(vhost, None).cloned()) {
            self.schedules.remove(&schedule.name);
        }
    }
}

impl Schedules {
    /// Returns false if it replaces one.
    pub(crate) fn insert(&mut self, schedule: Schedule) -> bool {
        let is_new = self.remove(&schedule.name).is_none();
        self.by_time.extend(schedule.time_key());
        self.bytes += schedule.definition.bytes();
        self.count(&schedule, 1);
        self.by_name.insert(schedule.name.clone(), Arc::new(schedule));
        is_new
    }

    fn remove(&mut self, name: &ScheduleName) -> Option<Arc<Schedule>> {
        let schedule = self.by_name.remove(name)?;
        if let Some(key) = schedule.time_key() {
            self.by_time.remove(&key);
        }
        self.bytes -= schedule.definition.bytes();
        self.count(&schedule, -1);
        Some(schedule)
    }

    fn count(&mut self, schedule: &Schedule, sign: i64) {
        let owner = schedule.owner.as_ref().map(|owner| &owner.name);
        let change = sign * schedule.quota_bytes().cast_signed();
        self.quota_bytes.add_to(schedule.name.vhost(), owner, change);
    }

    pub(crate) fn all_quota_bytes(&self) -> u64 {
        (self.bytes + self.by_name.len() * SCHEDULE_OVERHEAD_BYTES) as u64
    }

    /// Wall time has changed by a step. An interval keeps the rest of its duration. An expression keeps its next time,
    /// unless the clock was set back far: that time may then be months away.
    ///
    /// No revision changes, because the occurrence of a placed schedule that is in flight must keep its request id.
    pub(crate) fn follow_clock(&mut self, step_ms: i64, wall_now: Timestamp) {
        for schedule in Vec::from_iter(self.by_name.values().cloned()) {
            let next = match (schedule.next, &schedule.definition.timing) {
                (Next::Paused, _) => continue,
                (Next::After(since), _) => Next::After(shifted(since, step_ms)),
                (Next::At(at), Timing::Every(_)) => Next::At(shifted(at, step_ms)),
                (Next::At(at), _) if step_ms < -STEP_BACK_IGNORED_MS && at > wall_now => {
                    Next::After(wall_now)
                }
                (Next::At(_), _) => continue,
            };
            self.insert(Schedule {
                next,
                ..Schedule::clone(&schedule)
            });
        }
    }

    /// The indexes are what the schedules say.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut recounted = Self::default();
        for schedule in self.by_name.values() {
            recounted.insert(Schedule::clone(schedule));
        }
        recounted == *self
    }
}

impl Schedule {
    /// The bytes that it counts toward quotas.
    pub(crate) fn quota_bytes(&self) -> u64 {
        (self.definition.bytes() + SCHEDULE_OVERHEAD_BYTES) as u64
    }

    pub(crate) fn quota_owners(&self) -> impl Iterator<Item = QuotaOwner> {
        let vhost = VhostName::new(self.name.vhost()).expect("it was checked with its name");
        let user = self
            .owner
            .iter()
            .map(|owner| QuotaOwner::User(owner.name.clone()));
        user.chain([QuotaOwner::Vhost(vhost)])
    }

    fn time_key(&self) -> Option<(Timestamp, ScheduleName)> {
        match self.next {
            Next::After(at) | Next::At(at) => Some((at, self.name.clone())),
            Next::Paused => None,
        }
    }
}

impl Definition {
    /// Its size in an entry or a snapshot.
    #[must_use]
    pub fn bytes(&self) -> usize {
        crate::machine::hash::encoded_len(self)
    }
}
