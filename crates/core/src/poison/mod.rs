//! Poison messages: messages that crash their consumer.
//!
//! When a connection breaks, each message that it held uses one attempt. The broker cannot tell which of them caused
//! the break, so in a queue with an attempt limit a message that keeps failing becomes a *suspect*, and is *isolated*
//! for a bounded time:
//!
//! 1. Suspects are delivered before other messages, to consumers that hold nothing. Other consumers get the messages
//!    behind them. [`ISOLATION`] after the break, any consumer may take a suspect.
//! 2. A suspect starts a *trial* of its consumer, which gets no further message until it settles the suspect or
//!    [`ISOLATION`] has passed. After a whole trial it has its full credit, for suspects too, until the next break.
//! 3. A break uses a message's last attempt if the consumer held no other message. Otherwise the message that the
//!    consumer had held longest among its suspects gets a *strike*, and goes behind suspects with fewer.
//!    The last of [`STRIKES_MAX`] strikes uses its last attempt, so a message that crashes its consumer only after the
//!    trial dies too.

mod v2;

use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::deadlines::Due;
use crate::event::Returned;
use crate::ids::{ConsumerId, Millis, QueueId, SessionId, Timestamp};
use crate::limits::{FAILURES_BEFORE_ISOLATION, ISOLATION, STRIKES_MAX};
use crate::queue::{Queue, Recipient, Record, State};
use crate::version::MachineVersion;

/// The last error of a message whose consumer's connection broke.
const CONNECTION_BROKE: &str = "the consumer's connection broke";

/// A span of [`ISOLATION`]. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Period {
    since: Timestamp,
    /// Its deadline has not been processed.
    is_running: bool,
}

/// The trial of a consumer. Persisted in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trial {
    pub(crate) period: Period,
    /// The position and the grant of the last suspect that it was given.
    suspect: (u64, u64),
}

/// What a recipient may be given now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowed {
    Nothing,
    NoSuspects,
    Anything,
}

impl Broker {
    /// The connection of a consumer broke while it held the messages at these positions.
    pub(crate) fn connection_broke(&mut self, queue: QueueId, positions: &[u64]) {
        let attempts_max = self.held(queue).head.settings.deliveries_max;
        let is_last = |record: &Record| attempts_max != 0 && record.attempt() >= attempts_max;
        let oldest_suspect = positions
            .iter()
            .filter(|position| self.record(queue, **position).strikes().is_some())
            .min_by_key(|position| self.record(queue, **position).grant())
            .copied();
        for &position in positions {
            let record = self.record(queue, position);
            let is_struck = is_last(record) && oldest_suspect == Some(position);
            let strikes = record.strikes().unwrap_or(0) + u8::from(is_struck);
            if !is_last(record) || positions.len() == 1 || strikes >= STRIKES_MAX {
                self.fail(queue, position, Returned::SessionEnded, CONNECTION_BROKE, None);
            } else {
                self.put_back(queue, position, Returned::SessionEnded, Millis(0));
            }

            let keeps_failing = self.held(queue).records.get(position).is_some_and(|record| {
                !matches!(record.state, State::Dead { .. })
                    && (u32::from(record.failures) >= FAILURES_BEFORE_ISOLATION || is_last(record))
            });
            if keeps_failing && self.version < MachineVersion::V3 {
                self.held_mut(queue).isolated.insert(position);
            } else if keeps_failing && attempts_max != 0 {
                self.suspect(queue, position, strikes);
            }
        }
    }

    /// Makes a message a suspect, and lets the queue's suspects wait for an idle consumer from now.
    fn suspect(&mut self, queue: QueueId, position: u64, strikes: u8) {
        self.change(queue, position, |record| {
            record.extra_mut().strikes = Some(strikes);
        });
        let wait = Period::from(self.now);
        let before = self.held_mut(queue).suspects_wait.replace(wait);
        self.deadlines
            .change(Due::Suspects { queue }, before.and_then(Period::end), wait.end());
    }

    /// The first of these recipients that isolation allows to receive a message.
    pub(crate) fn first_allowed(
        &self,
        queue: &Queue,
        mut recipients: impl Iterator<Item = Recipient>,
    ) -> Option<Recipient> {
        recipients.find(|recipient| match self.allowed(queue, *recipient) {
            Allowed::Nothing => false,
            Allowed::NoSuspects => queue.next_unsuspected().is_some(),
            Allowed::Anything => true,
        })
    }

    pub(crate) fn allowed(&self, queue: &Queue, recipient: Recipient) -> Allowed {
        if !queue.isolated.is_empty() && !self.is_allowed_in_v2(queue, recipient) {
            return Allowed::Nothing;
        }
        // A pulled lease is tied to no connection.
        let (Some(wait), Recipient::Consumer(session, id)) = (queue.isolation(), recipient) else {
            return Allowed::Anything;
        };
        let consumer = &self.sessions.by_id[&session].consumers[&id];
        match consumer.trial.filter(|trial| trial.counts_after(wait)) {
            Some(trial) if trial.period.is_running && trial.is_held_in(queue) => Allowed::Nothing,
            None if wait.is_running && consumer.in_flight > 0 => Allowed::NoSuspects,
            _ => Allowed::Anything,
        }
    }

    /// A consumer was given the message at this position. If that is a suspect, a trial starts, unless it has passed one.
    pub(crate) fn follow_trial(&mut self, queue: QueueId, position: u64, session: SessionId, id: ConsumerId) {
        let (Some(wait), record) = (self.held(queue).isolation(), self.record(queue, position)) else {
            return;
        };
        let (Some(_), Some(grant)) = (record.strikes(), record.grant()) else {
            return;
        };
        let current = self.sessions.by_id[&session].consumers[&id].trial;
        let passed = current.filter(|trial| trial.counts_after(wait) && !trial.period.is_running);
        let trial = Trial {
            period: passed.map_or(Period::from(self.now), |trial| trial.period),
            suspect: (position, grant),
        };
        self.set_trial(session, id, |_| Some(trial));
    }

    /// Changes the trial of a consumer, and its deadline.
    pub(crate) fn set_trial(
        &mut self,
        session: SessionId,
        consumer: ConsumerId,
        change: impl FnOnce(Option<Trial>) -> Option<Trial>,
    ) {
        let held = self.sessions.by_id.get_mut(&session).expect("the caller saw it");
        let trial = &mut held
            .consumers
            .get_mut(&consumer)
            .expect("the caller saw it")
            .trial;
        let before = std::mem::replace(trial, change(*trial));
        let [before, after] = [before, *trial].map(|trial| trial?.period.end());
        self.deadlines
            .change(Due::Trial { session, consumer }, before, after);
    }

    pub(crate) fn end_trial(&mut self, session: SessionId, consumer: ConsumerId) {
        self.set_trial(session, consumer, |trial| {
            trial.map(|trial| Trial {
                period: trial.period.ended(),
                ..trial
            })
        });
        self.refresh_recipient(session, consumer);
    }

    /// The suspects of a queue stop waiting for an idle consumer.
    pub(crate) fn end_suspects_wait(&mut self, queue: QueueId) {
        if let Some(wait) = self.held(queue).suspects_wait {
            self.deadlines.change(Due::Suspects { queue }, wait.end(), None);
            self.held_mut(queue).suspects_wait = Some(wait.ended());
            self.dirty_queues.insert(queue);
        }
    }

    /// When isolation next lets one of these recipients take more, if time alone does that.
    pub(crate) fn isolation_end(&self, queue: &Queue, recipients: &[Recipient]) -> Option<Timestamp> {
        let end = |recipient: &Recipient| match (self.allowed(queue, *recipient), *recipient) {
            (Allowed::Nothing, Recipient::Consumer(session, id)) => {
                self.sessions.by_id[&session].consumers[&id].trial?.period.end()
            }
            _ => queue.suspects_wait?.end(),
        };
        recipients.iter().filter_map(end).min()
    }
}

impl Queue {
    /// The wait that began with the last break, if the queue has ever had a suspect and still has an attempt limit.
    fn isolation(&self) -> Option<Period> {
        self.suspects_wait
            .filter(|_| self.head.settings.deliveries_max != 0)
    }

    /// False if every recipient may take every message.
    pub(crate) fn may_isolate(&self) -> bool {
        self.suspects_wait.is_some() || !self.isolated.is_empty()
    }
}

impl Trial {
    /// False if it was over before the break with which this wait began.
    fn counts_after(self, wait: Period) -> bool {
        self.period.is_running || self.period.since.after(ISOLATION) > wait.since
    }

    fn is_held_in(self, queue: &Queue) -> bool {
        let (position, grant) = self.suspect;
        queue.records.get(position).and_then(Record::grant) == Some(grant)
    }
}

impl Period {
    /// Its deadline, while it runs.
    pub(crate) fn end(self) -> Option<Timestamp> {
        self.is_running.then(|| self.since.after(ISOLATION))
    }

    fn ended(self) -> Self {
        Self {
            is_running: false,
            ..self
        }
    }
}

impl From<Timestamp> for Period {
    fn from(since: Timestamp) -> Self {
        Self {
            since,
            is_running: true,
        }
    }
}
