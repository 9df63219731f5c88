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
//! 3. A break uses a message's last attempt if the consumer held no other message. If it held a suspect on its last
//!    attempt among others, they are [bisected](bisect): each half is a *subset* with a trial of its own. During a
//!    subset's *hold*, which is twice as long as the consumer took to crash, the consumer gets no other suspect.
//!    A break within the hold bisects that subset again.
//! 4. A break is *blamed* on a message if that is the only one within its hold, or else if it is the oldest suspect and
//!    was held for [`SUBSET_HOLD_MAX`](crate::limits::SUBSET_HOLD_MAX). The second blame uses its last attempt.
//!
//! One of several partitions cannot see what a consumer holds in the others. It gives its suspects to no consumer until
//! [`ISOLATION`] has passed. By then the nodes have seen [`StateMachine::isolates`], and let each consumer hold the messages of
//! only one partition at a time.

mod bisect;

use serde::{Deserialize, Serialize};

pub(crate) use self::bisect::Suspect;
use crate::ids::{ConsumerId, QueueId, SessionId, Timestamp};
use crate::limits::ISOLATION;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::queue::{Queue, Recipient, Record};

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
    period: Period,
    /// The first and the last grant of its suspects.
    grants: (u64, u64),
    /// The id of their subset.
    subset: Option<u64>,
    /// The end of the subset's hold, until that deadline is processed.
    hold_end: Option<Timestamp>,
}

/// What a recipient may be given now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowed {
    Nothing,
    NoSuspects,
    Anything,
}

impl StateMachine {
    /// Makes a message a suspect, and lets the queue's suspects wait for an idle consumer from now.
    pub(crate) fn suspect(&mut self, queue: QueueId, position: u64, suspect: Suspect) {
        self.change(queue, position, |record| {
            record.extra_mut().suspect = Some(Box::new(suspect));
        });
        self.begin_suspects_wait(queue);
    }

    /// A delayed message has become ready. In one of several partitions, a suspect waits again.
    pub(crate) fn follow_due_suspect(&mut self, queue: QueueId, position: u64) {
        if self.is_one_of_several() && self.record(queue, position).suspect().is_some() {
            self.begin_suspects_wait(queue);
        }
    }

    pub(crate) fn is_one_of_several(&self) -> bool {
        self.shard_role.is_some_and(|role| role.is_one_of_several)
    }

    /// Whether a consumer may soon get a suspect, or is on trial.
    #[must_use]
    pub fn isolates(&self, session: SessionId, id: ConsumerId) -> bool {
        let consumer = self
            .sessions
            .by_id
            .get(&session)
            .and_then(|it| it.consumers.get(&id));
        consumer.is_some_and(|consumer| {
            let queue = self.existing_queue(consumer.queue);
            queue.isolation().is_some_and(|wait| {
                wait.is_running
                    || queue.suspects().next().is_some()
                    || consumer.trial.and_then(Trial::deadline).is_some()
            })
        })
    }

    fn begin_suspects_wait(&mut self, queue: QueueId) {
        let wait = Period::from(self.now);
        let before = self.existing_queue_mut(queue).suspects_wait.replace(wait);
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
        if !queue.isolated.is_empty() && !self.is_allowed_by_unbounded_isolation(queue, recipient) {
            return Allowed::Nothing;
        }
        // A pulled lease is tied to no connection.
        let (Some(wait), Recipient::Consumer(session, id)) = (queue.isolation(), recipient) else {
            return Allowed::Anything;
        };
        let consumer = &self.sessions.by_id[&session].consumers[&id];
        match consumer.trial.filter(|trial| trial.counts_after(wait)) {
            Some(trial) if trial.excludes_suspects(queue, session, id) => match trial.period.is_running {
                true => Allowed::Nothing,
                false => Allowed::NoSuspects,
            },
            None if wait.is_running && consumer.in_flight > 0 => Allowed::NoSuspects,
            _ if wait.is_running && self.is_one_of_several() => Allowed::NoSuspects,
            _ => Allowed::Anything,
        }
    }

    /// A consumer was given the message at this position. If that is a suspect, a trial starts, unless it has passed one.
    pub(crate) fn follow_trial(&mut self, queue: QueueId, position: u64, session: SessionId, id: ConsumerId) {
        let (Some(wait), record) = (
            self.existing_queue(queue).isolation(),
            self.record(queue, position),
        ) else {
            return;
        };
        let (Some(Suspect { subset, .. }), Some(grant)) = (record.suspect(), record.grant()) else {
            return;
        };
        let current = self.sessions.by_id[&session].consumers[&id].trial;
        let passed = current.filter(|trial| trial.counts_after(wait) && !trial.period.is_running);
        let continued = current.filter(|trial| subset.is_some_and(|subset| trial.subset == Some(subset.id)));
        let hold_end = subset.map(|subset| self.now.after(subset.hold));
        let trial = Trial {
            period: passed.map_or(Period::from(self.now), |trial| trial.period),
            grants: (continued.map_or(grant, |trial| trial.grants.0), grant),
            subset: subset.map(|subset| subset.id),
            hold_end: hold_end.max(continued.and_then(|trial| trial.hold_end)),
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
        let [before, after] = [before, *trial].map(|trial| trial?.deadline());
        self.deadlines
            .change(Due::Trial { session, consumer }, before, after);
    }

    pub(crate) fn end_trial(&mut self, session: SessionId, consumer: ConsumerId) {
        let now = self.now;
        self.set_trial(session, consumer, |trial| {
            trial.map(|trial| Trial {
                period: trial.period.ended(),
                hold_end: trial.hold_end.filter(|end| *end > now),
                ..trial
            })
        });
        self.refresh_recipient(session, consumer);
    }

    /// The suspects of a queue stop waiting for an idle consumer.
    pub(crate) fn end_suspects_wait(&mut self, queue: QueueId) {
        if let Some(wait) = self.existing_queue(queue).suspects_wait {
            self.deadlines.change(Due::Suspects { queue }, wait.end(), None);
            self.existing_queue_mut(queue).suspects_wait = Some(wait.ended());
            self.dirty_queues.insert(queue);
        }
    }

    /// When isolation next lets one of these recipients take more, if time alone does that.
    pub(crate) fn isolation_end(&self, queue: &Queue, recipients: &[Recipient]) -> Option<Timestamp> {
        let wait = queue.suspects_wait?;
        let trial = |recipient: &Recipient| match *recipient {
            Recipient::Consumer(session, id) => self.sessions.by_id[&session].consumers[&id].trial,
            Recipient::Waiter(..) => None,
        };
        let trials = recipients.iter().map(trial);
        trials
            .filter_map(|trial| trial.and_then(Trial::deadline).or(wait.end()))
            .min()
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
    /// The end of its period, and after that of its hold.
    pub(crate) fn deadline(self) -> Option<Timestamp> {
        self.period.end().or(self.hold_end)
    }

    /// False if it was over before the break with which this wait began.
    fn counts_after(self, wait: Period) -> bool {
        self.deadline().is_some() || self.period.since.after(ISOLATION) > wait.since
    }

    /// True while the consumer holds one of the trial's suspects, unless the next message is of the same subset.
    fn excludes_suspects(self, queue: &Queue, session: SessionId, consumer: ConsumerId) -> bool {
        let next_subset = || Some(queue.records.get(queue.next_ready()?)?.suspect()?.subset?.id);
        let is_its_suspect =
            |record: &Record| record.suspect().is_some() && record.consumer() == Some((session, consumer));
        let mut leased = queue.order.leased.range(self.grants.0..=self.grants.1);
        self.deadline().is_some()
            && (self.subset.is_none() || self.subset != next_subset())
            && leased.any(|(_, position)| queue.records.get(*position).is_some_and(is_its_suspect))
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
