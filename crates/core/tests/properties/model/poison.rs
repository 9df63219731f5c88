//! The model's broken connections and isolation, under machine versions 2 and 3.

use quorate_core::MachineVersion;
use quorate_core::ids::QueueId;

use super::{Consumer, Message, Model, State};

const ISOLATION: u64 = 3_000;

impl Model {
    /// `held` has the positions that one consumer held.
    pub(super) fn connection_broke(&mut self, queue: QueueId, held: &[u64]) {
        let (q, is_v3) = (self.by_id(queue), self.version >= MachineVersion::V3);
        let max = self.queues[q].settings.deliveries_max;
        let is_at_last = |m: &Message| max > 0 && m.failures + 1 >= max;
        let suspects = held
            .iter()
            .map(|position| &self.messages[self.find(queue, *position)]);
        let oldest = suspects.filter(|m| m.strikes.is_some()).min_by_key(|m| grant(m));
        let oldest = oldest.map(|m| m.position);
        for &position in held {
            let i = self.find(queue, position);
            let at_last = is_at_last(&self.messages[i]);
            let strikes =
                self.messages[i].strikes.unwrap_or(0) + u8::from(at_last && oldest == Some(position));
            if at_last && held.len() > 1 && strikes < 2 {
                self.put_back(i, 0);
            } else {
                self.fail(i, "the consumer's connection broke", None);
            }
            let is_it = |m: &&mut Message| (m.queue, m.position) == (queue, position);
            if let Some(m) = self.messages.iter_mut().find(is_it)
                && !matches!(m.state, State::Dead { .. })
                && (m.failures >= 2 || is_at_last(m))
            {
                m.isolated = !is_v3;
                if is_v3 && max > 0 {
                    m.strikes = Some(strikes);
                    self.queues[q].suspected_at = Some(self.now);
                }
            }
        }
    }

    pub(super) fn convert_isolated(&mut self) {
        for i in 0..self.messages.len() {
            let q = self.by_id(self.messages[i].queue);
            if std::mem::take(&mut self.messages[i].isolated) && self.queues[q].settings.deliveries_max > 0 {
                self.messages[i].strikes = Some(0);
                self.queues[q].suspected_at = Some(self.now);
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
        if held
            .clone()
            .any(|held| held.isolated || self.messages[next].isolated)
        {
            return None;
        }
        match (self.suspected_at(consumer.queue), self.trial(consumer)) {
            (_, Some((since, suspect))) if self.runs(since) && held.clone().any(|m| grant(m) == suspect) => {
                None
            }
            (Some(at), None) if self.runs(at) && held.count() > 0 => self.first_unsuspected(consumer.queue),
            _ => Some(next),
        }
    }

    /// A consumer was given a message.
    pub(super) fn follow_trial(&mut self, c: usize, i: usize) {
        if self.messages[i].strikes.is_some() && self.suspected_at(self.messages[i].queue).is_some() {
            let passed = self
                .trial(&self.consumers[c])
                .filter(|(since, _)| !self.runs(*since));
            let since = passed.map_or(self.now, |(since, _)| since);
            self.consumers[c].trial = Some((since, grant(&self.messages[i])));
        }
    }

    /// When a consumer that is given nothing may next be given something.
    pub(super) fn isolation_end(&self, consumer: &Consumer) -> Option<u64> {
        let since = self.trial(consumer).map(|(since, _)| since);
        since
            .or(self.suspected_at(consumer.queue))
            .map(|since| since + ISOLATION)
    }

    pub(super) fn isolation_deadlines(&self) -> impl Iterator<Item = u64> {
        let waits = self.queues.iter().filter_map(|queue| queue.suspected_at);
        let trials = self.consumers.iter().filter_map(|c| Some(c.trial?.0));
        waits
            .chain(trials)
            .filter(|since| self.runs(*since))
            .map(|since| since + ISOLATION)
    }

    fn suspected_at(&self, queue: QueueId) -> Option<u64> {
        let queue = &self.queues[self.by_id(queue)];
        queue.suspected_at.filter(|_| queue.settings.deliveries_max > 0)
    }

    /// Its trial, unless that had ended by the last break.
    fn trial(&self, consumer: &Consumer) -> Option<(u64, u64)> {
        let at = self.suspected_at(consumer.queue)?;
        consumer.trial.filter(|(since, _)| since + ISOLATION > at)
    }

    fn runs(&self, since: u64) -> bool {
        self.now < since + ISOLATION
    }
}

fn grant(message: &Message) -> u64 {
    match message.state {
        State::Leased { grant, .. } => grant,
        _ => 0,
    }
}
