//! Wall time: cluster time plus a replicated offset (ADR 0003).
//!
//! Cluster time never jumps with a clock, so durations are measured in it. What people give or read is wall time: delivery
//! times, the times of schedules, and every time that is shown. When the nodes' clocks are corrected, the leader proposes a
//! new offset, and only the deadlines that were given as a time of day move.

use serde::{Deserialize, Serialize};

use crate::event::Change;
use crate::ids::{QueueId, Timestamp};
use crate::legacy::OldRule;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::queue::{Queue, State};

/// By how many milliseconds wall time is ahead of cluster time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WallOffset(pub i64);

/// The delivery time of a delayed message. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryTime {
    /// In wall time.
    at: Timestamp,
    /// The end of the message's delay, which no offset moves.
    pub(crate) delayed_until: Timestamp,
}

impl WallOffset {
    /// The offset of a wall time to the cluster time of the same moment.
    #[must_use]
    pub fn between(cluster: Timestamp, wall: Timestamp) -> Self {
        let [cluster, wall] = [cluster, wall].map(|time| time.min(Timestamp::LATEST).0.cast_signed());
        Self(wall - cluster)
    }

    /// The wall time of a cluster time.
    #[must_use]
    pub fn to_wall(self, cluster: Timestamp) -> Timestamp {
        shifted(cluster, self.0)
    }

    /// The cluster time of a wall time.
    #[must_use]
    pub fn to_cluster(self, wall: Timestamp) -> Timestamp {
        shifted(wall, self.0.saturating_neg())
    }

    /// A cluster time as the APIs show it: milliseconds since the Unix epoch, or 0 for none.
    #[must_use]
    pub fn show(self, cluster: impl Into<Option<Timestamp>>) -> u64 {
        cluster.into().map_or(0, |time| self.to_wall(time).0)
    }
}

/// 0 stands for no time and [`Timestamp::NEVER`] for no end, so both stay, and no other time becomes one of them.
pub(crate) fn shifted(time: Timestamp, ms: i64) -> Timestamp {
    match time {
        Timestamp(0) | Timestamp::NEVER => time,
        _ => Timestamp(time.0.saturating_add_signed(ms).clamp(1, Timestamp::NEVER.0 - 1)),
    }
}

impl StateMachine {
    /// The offset of wall time.
    #[must_use]
    pub fn wall_offset(&self) -> WallOffset {
        self.wall_offset
    }

    /// The wall time of the last entry.
    #[must_use]
    pub fn wall_now(&self) -> Timestamp {
        self.wall_offset.to_wall(self.now)
    }

    /// Whether a change of the offset has to wait for the end of a move, which converts its times with the offset.
    #[must_use]
    pub fn is_wall_offset_fixed(&self) -> bool {
        if self.rules.has(OldRule::MoveIgnoresClockSteps) {
            return false;
        }
        self.takes_part_in_move()
    }

    /// Visits every schedule, and every message that has a delivery time.
    pub(crate) fn set_wall_offset(&mut self, offset: WallOffset) -> Outcome {
        if self.is_wall_offset_fixed() {
            return Err(Rejection::REROUTE);
        }
        let step_ms = offset.0.saturating_sub(self.wall_offset.0);
        self.wall_offset = offset;
        self.schedules.follow_clock(step_ms, self.wall_now());
        for queue in Vec::from_iter(self.queues.keys().copied()) {
            // The pages are shared, so this copies no entry.
            let times = self.existing_queue(queue).delivery_times.clone();
            for (position, time) in times.iter() {
                let until = offset.to_cluster(time.at).max(time.delayed_until).max(self.now);
                self.move_delay(queue, position, until);
            }
        }
        Ok(Reply::Done)
    }

    /// Records the delivery time of a message that was just published or rescheduled, if it is delayed and has one.
    pub(crate) fn note_delivery_time(
        &mut self,
        queue: QueueId,
        position: u64,
        at: Timestamp,
        delayed_until: Timestamp,
    ) {
        if at == Timestamp(0) || self.rules.has(OldRule::DeliveryTimesForgotten) {
            return;
        }
        if (self.existing_queue(queue).records.get(position))
            .is_some_and(|it| matches!(it.state, State::Delayed { .. }))
        {
            let time = DeliveryTime { at, delayed_until };
            self.existing_queue_mut(queue)
                .delivery_times
                .insert(position, time);
        }
    }

    /// The TTL of such a message starts at the end of its delay, so it moves too.
    fn move_delay(&mut self, queue: QueueId, position: u64, until: Timestamp) {
        let record = self.record(queue, position);
        let (State::Delayed { until: before }, id) = (record.state.clone(), record.id) else {
            unreachable!("only delayed messages have a delivery time");
        };
        if before == until {
            return;
        }
        self.change(queue, position, |record| {
            if record.expires_at != Timestamp::NEVER {
                record.expires_at = until.after(record.expires_at.since(before));
            }
            record.state = State::Delayed { until };
        });
        self.emit_event(queue, id, Change::Rescheduled { until: Some(until) });
    }
}

impl Queue {
    /// For a message that is no longer delayed, or gets another delay.
    #[inline]
    pub(crate) fn forget_delivery_time(&mut self, position: u64) {
        if !self.delivery_times.is_empty() {
            self.delivery_times.remove(position);
        }
    }
}
