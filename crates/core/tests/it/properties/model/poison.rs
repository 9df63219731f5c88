//! The model's broken connections and isolation.

use quorate_core::ids::QueueId;

use super::{Consumer, Message, Model, State};

const ISOLATION: u64 = 3_000;
const HOLD_MAX: u64 = 60_000;

#[derive(Clone, Copy, Default)]
pub(super) struct Suspect {
    /// Its id and hold.
    subset: Option<(u64, u64)>,
    was_blamed: bool,
}

#[derive(Clone)]
pub(super) struct Trial {
    since: u64,
    grants: Vec<u64>,
    subset: Option<u64>,
    hold_end: u64,
}

impl Message {
    pub(super) fn subset(&self) -> Option<u64> {
        Some(self.suspect?.subset?.0)
    }
}

impl Model {
    /// `positions` are those that one consumer held.
    pub(super) fn connection_broke(&mut self, queue: QueueId, positions: &[u64]) {
        let (q, now) = (self.by_id(queue), self.now);
        let max = self.queues[q].settings.deliveries_max;
        let is_at_last = |m: &Message| max > 0 && m.failures + 1 >= max;
        let held = positions
            .iter()
            .map(|position| self.messages[self.find(queue, *position)].clone());
        let held: Vec<Message> = held.collect();

        let age = |m: &Message| now - m.granted_at;
        let is_within = |m: &&Message| {
            m.suspect
                .and_then(|s| s.subset)
                .is_some_and(|(_, hold)| age(m) < hold)
        };
        let bisects = held
            .iter()
            .any(|m| m.subset().is_some() || (m.suspect.is_some() && is_at_last(m)));
        let mut candidates: Vec<u64> = held.iter().filter(is_within).map(grant).collect();
        let mut blamed = candidates.first().copied().filter(|_| candidates.len() == 1);
        if bisects && candidates.is_empty() {
            candidates = held.iter().map(grant).collect();
            blamed = held
                .iter()
                .filter(|m| m.suspect.is_some() && age(m) >= HOLD_MAX)
                .map(grant)
                .min();
        }
        let is_older =
            |of: u64| candidates.iter().filter(|other| **other <= of).count() <= candidates.len() / 2;

        for before in &held {
            let i = self.find(queue, before.position);
            let is_blamed = blamed == Some(grant(before));
            let was_blamed = before.suspect.is_some_and(|suspect| suspect.was_blamed);
            if is_at_last(before) && held.len() > 1 && !(is_blamed && was_blamed) {
                self.put_back(i, 0);
            } else {
                self.fail(i, "the consumer's connection broke", None);
            }
            let is_it = |m: &&mut Message| (m.queue, m.position) == (queue, before.position);
            if let Some(m) = self.messages.iter_mut().find(is_it)
                && !matches!(m.state, State::Dead { .. })
                && (m.failures >= 2 || is_at_last(m) || bisects)
                && max > 0
            {
                let half = candidates
                    .iter()
                    .filter(|other| is_older(**other) == is_older(grant(before)));
                let id = half.max().filter(|_| candidates.contains(&grant(before)));
                m.suspect = Some(Suspect {
                    subset: id.map(|id| (*id, (2 * age(before)).clamp(ISOLATION, HOLD_MAX))),
                    was_blamed: was_blamed || is_blamed,
                });
                self.queues[q].suspected_at = Some(now);
            }
        }
    }

    /// The message that a consumer with credit would be given.
    pub(super) fn next_for(&self, consumer: &Consumer) -> Option<usize> {
        let its = Some((consumer.session, consumer.id));
        let is_its = |m: &&Message| {
            m.queue == consumer.queue && matches!(m.state, State::Leased { holder, .. } if holder == its)
        };
        let (held, next) = (
            self.messages.iter().filter(is_its),
            self.first_ready(consumer.queue)?,
        );
        let excludes = |trial: &Trial| {
            held.clone().any(|m| trial.grants.contains(&grant(m)))
                && (trial.subset.is_none() || trial.subset != self.messages[next].subset())
        };
        match (self.suspected_at(consumer.queue), self.trial(consumer)) {
            (_, Some(trial)) if excludes(trial) && self.runs(trial.since) => None,
            (_, Some(trial)) if excludes(trial) && self.now < trial.hold_end => {
                self.first_unsuspected(consumer.queue)
            }
            (Some(at), None) if self.runs(at) && held.count() > 0 => self.first_unsuspected(consumer.queue),
            _ => Some(next),
        }
    }

    /// A consumer was given a message.
    pub(super) fn follow_trial(&mut self, c: usize, i: usize) {
        let (consumer, message) = (&self.consumers[c], &self.messages[i]);
        let (Some(suspect), Some(_)) = (message.suspect, self.suspected_at(message.queue)) else {
            return;
        };
        let passed = self.trial(consumer).filter(|trial| !self.runs(trial.since));
        let mut trial = Trial {
            since: passed.map_or(self.now, |trial| trial.since),
            grants: vec![grant(message)],
            subset: message.subset(),
            hold_end: suspect.subset.map_or(0, |(_, hold)| self.now + hold),
        };
        if let Some(before) = &consumer.trial
            && trial.subset.is_some()
            && trial.subset == before.subset
        {
            trial.grants.extend(&before.grants);
            trial.hold_end = trial.hold_end.max(before.hold_end);
        }
        self.consumers[c].trial = Some(trial);
    }

    /// When a consumer that is given nothing may next be given something.
    pub(super) fn isolation_end(&self, consumer: &Consumer) -> Option<u64> {
        let wait_end = self.suspected_at(consumer.queue)? + ISOLATION;
        let trial_ends = consumer.trial.iter().flat_map(Trial::ends);
        trial_ends.chain([wait_end]).find(|end| self.now < *end)
    }

    pub(super) fn isolation_deadlines(&self) -> impl Iterator<Item = u64> {
        let waits = self
            .queues
            .iter()
            .filter_map(|queue| Some(queue.suspected_at? + ISOLATION));
        let trials = self.consumers.iter().flat_map(|c| &c.trial).flat_map(Trial::ends);
        waits.chain(trials).filter(|end| self.now < *end)
    }

    fn suspected_at(&self, queue: QueueId) -> Option<u64> {
        let queue = &self.queues[self.by_id(queue)];
        queue.suspected_at.filter(|_| queue.settings.deliveries_max > 0)
    }

    /// Its trial, unless that had ended by the last break.
    fn trial<'a>(&self, consumer: &'a Consumer) -> Option<&'a Trial> {
        let at = self.suspected_at(consumer.queue)?;
        let counts = |trial: &&Trial| trial.since + ISOLATION > at || self.now < trial.hold_end;
        consumer.trial.as_ref().filter(counts)
    }

    fn runs(&self, since: u64) -> bool {
        self.now < since + ISOLATION
    }
}

impl Trial {
    fn ends(&self) -> [u64; 2] {
        [self.since + ISOLATION, self.hold_end]
    }
}

fn grant(message: &Message) -> u64 {
    match message.state {
        State::Leased { grant, .. } => grant,
        _ => 0,
    }
}
