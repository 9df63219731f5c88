//! Finds the version of AMQP over which each message of a queue was published.
//!
//! RabbitMQ converts a message for a consumer of the other version, which loses a part of it, and does not say that it has. So a message
//! is first read over 1.0. If it may be a conversion, it is returned and read again over 0-9-1, which has all of such a message.
//!
//! To keep the order, the rest of its round is returned with it, and then read in runs of one version.

use std::collections::{HashSet, VecDeque};

use super::taken::{Fidelity, Tag, Taken, Version};

#[derive(Default)]
pub(super) struct Survey {
    /// How the next messages of the queue are read, as far as that is known.
    plan: VecDeque<Read>,
    /// The digests of the messages that are planned for 0-9-1.
    expected: HashSet<u64>,
    /// Of the current round.
    read: Read,
    /// A message of this round waits for its TTL, so the reader will return the rest.
    is_parking: bool,
    /// The deliveries of this round that are to be returned.
    pub(super) returning: Vec<Tag>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Read {
    /// Over 1.0.
    #[default]
    First,
    /// Over 0-9-1.
    Again,
    /// Over 0-9-1 alone, because RabbitMQ has failed to deliver it or one near it over 1.0.
    Blind,
}

/// What the reader knows of a message.
#[derive(Clone, Copy)]
pub(super) struct Facts {
    /// It was certainly published over 1.0.
    pub(super) is_native: bool,
    pub(super) survives_return: bool,
    /// It stays on RabbitMQ until its TTL has passed.
    pub(super) waits: bool,
}

impl Survey {
    /// Begins a round of at most `count_max` messages, and returns its version and its size.
    pub(super) fn begin_round(&mut self, count_max: u16) -> (Version, u16) {
        (self.read, self.is_parking) = (self.plan.front().copied().unwrap_or_default(), false);
        let run = self.plan.iter().take(count_max.into());
        let count = run.take_while(|read| **read == self.read).count();
        self.plan.drain(..count);
        match self.read {
            Read::First if count == 0 => (Version::Amqp1, count_max),
            Read::First => (Version::Amqp1, count as u16),
            Read::Again | Read::Blind => (Version::Basic, count as u16),
        }
    }

    /// Returns a message of the round, unless it is to be [returned](Self::returning) to the queue.
    pub(super) fn sort(&mut self, mut taken: Taken, facts: Facts) -> Option<Taken> {
        let is_next = self.returning.is_empty();
        self.is_parking |= self.read == Read::First && is_next && facts.waits;
        taken.fidelity = match self.read {
            Read::Blind => Fidelity::Unsure,
            Read::Again if taken.is_redelivered() && self.expected.contains(&taken.digest()) => {
                Fidelity::Exact
            }
            Read::First if facts.is_native && (is_next || !facts.survives_return) => Fidelity::Exact,
            Read::First if self.is_parking => Fidelity::Parked,
            _ if !facts.survives_return => Fidelity::Unsure,
            // Other consumers, a TTL or a priority have changed the queue's head.
            Read::Again => {
                self.plan.clear();
                self.returning.push(taken.tag());
                return None;
            }
            Read::First => {
                self.plan_return(&taken, facts.is_native);
                return None;
            }
        };
        Some(taken)
    }

    /// Whether it has returned messages that it has not read again.
    pub(super) fn has_plan(&self) -> bool {
        !self.plan.is_empty()
    }

    pub(super) fn forget(&mut self) {
        self.plan.clear();
    }

    /// RabbitMQ has failed in a round of this size over 1.0, and has taken back all its messages.
    pub(super) fn plan_blind(&mut self, count: usize) {
        self.returning.clear();
        self.plan = vec![Read::Blind; count].into();
    }

    fn plan_return(&mut self, taken: &Taken, is_native: bool) {
        if self.returning.is_empty() {
            self.plan.clear();
            self.expected.clear();
        }
        self.returning.push(taken.tag());
        if is_native {
            self.plan.push_back(Read::First);
        } else {
            self.plan.push_back(Read::Again);
            self.expected.insert(taken.digest());
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_amqp_client::Delivery;

    use super::*;

    /// Sorts a round whose messages are letters. Capitals are native, `z` is at the delivery limit, and `w` waits.
    fn round(survey: &mut Survey, letters: &str) -> (Version, Vec<(char, Fidelity)>) {
        survey.returning.clear();
        let (version, count) = survey.begin_round(letters.len() as u16);
        let sort = |letter: char| {
            let delivery = Delivery {
                redelivered: true,
                body: letter.to_string().into(),
                ..Delivery::default()
            };
            let facts = Facts {
                is_native: letter.is_uppercase() && version == Version::Amqp1,
                survives_return: letter != 'z',
                waits: letter == 'w',
            };
            Some((letter, survey.sort(delivery.into(), facts)?.fidelity))
        };
        (
            version,
            letters.chars().take(count.into()).filter_map(sort).collect(),
        )
    }

    #[test]
    fn each_message_is_returned_at_most_once_and_keeps_its_place() {
        let (mut survey, mut queue, mut moved) = (Survey::default(), "AbcDEf", Vec::new());
        while !queue.is_empty() {
            let (version, kept) = round(&mut survey, queue);
            assert_eq!(survey.returning.len(), if moved.is_empty() { 5 } else { 0 });
            assert!(kept.iter().all(|(_, fidelity)| *fidelity == Fidelity::Exact));
            queue = &queue[kept.len()..];
            moved.push((version, String::from_iter(kept.iter().map(|(letter, _)| letter))));
        }
        let runs = [
            (Version::Amqp1, "A"),
            (Version::Basic, "bc"),
            (Version::Amqp1, "DE"),
            (Version::Basic, "f"),
        ];
        assert_eq!(
            moved,
            runs.map(|(version, letters)| (version, letters.to_owned()))
        );
    }

    #[test]
    fn a_second_read_keeps_only_what_the_first_has_seen() {
        let mut survey = Survey::default();
        round(&mut survey, "abcd");
        let kept = [('b', Fidelity::Exact), ('z', Fidelity::Unsure)];
        assert_eq!(round(&mut survey, "bEz").1, kept);
        assert!(survey.returning.len() == 1 && !survey.has_plan());
    }

    #[test]
    fn a_message_at_the_limit_and_a_waiting_one_are_read_once() {
        let mut survey = Survey::default();
        assert_eq!(round(&mut survey, "z").1, [('z', Fidelity::Unsure)]);
        let kept = [('w', Fidelity::Parked), ('a', Fidelity::Parked)];
        assert_eq!(round(&mut survey, "wa").1, kept);
    }
}
