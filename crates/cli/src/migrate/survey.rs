//! Finds the version of AMQP over which each message of a queue was published.
//!
//! RabbitMQ converts a message for a consumer of the other version, which loses a part of it, and does not say that it has. So a message
//! is first read over 1.0. If it may be a conversion, it is returned and read again over 0-9-1, which has all of such a message.
//!
//! To keep the order, the rest of its round is returned with it, and then read in runs of one version. That needs the queue's head to stay as it
//! is, so the queue must have no other consumers.

use std::collections::{HashMap, HashSet, VecDeque};

use quorate_amqp_client::v1::Origin;

use super::taken::{Fidelity, Form, Tag, Taken, Version};

/// The plans in a row that may fail. Each new one uses an attempt of the messages that the last has left.
const MISSES_MAX: u8 = 2;

#[derive(Default)]
pub(super) struct Survey {
    /// The versions of the next messages of the queue, as far as they are known.
    plan: VecDeque<Version>,
    seen: Seen,
    /// The current round is over 0-9-1.
    is_second_read: bool,
    /// A message of this round waits for its TTL, so the reader will return the rest.
    is_parking: bool,
    /// The plans in a row whose second read has met other messages.
    misses: u8,
    /// A message that needs a second read lacks the attempts for it. Those behind it are likely to lack them too.
    pub(super) is_short_of_attempts: bool,
    /// The deliveries of this round that are to be returned.
    pub(super) returning: Vec<Tag>,
}

/// What the first read has shown of the planned messages, by their digests.
#[derive(Default)]
struct Seen {
    basic: HashSet<u64>,
    /// With the origin, which can be unclear after a return.
    native: HashMap<u64, Origin>,
    /// The names of the [binaries](quorate_amqp_client::v1::Delivery::textlike_binaries) that a second read may get as texts.
    binaries: HashSet<(u64, Vec<u8>)>,
}

/// What the reader knows of a message.
#[derive(Clone, Copy)]
pub(super) struct Facts {
    pub(super) origin: Origin,
    pub(super) survives_return: bool,
    /// It has an attempt left even if its second read fails.
    pub(super) has_reserve: bool,
    /// It stays on RabbitMQ until its TTL has passed.
    pub(super) waits: bool,
}

impl Survey {
    /// Begins a round of at most `count_max` messages, and returns its version and its size.
    pub(super) fn begin_round(&mut self, count_max: u16) -> (Version, u16) {
        let version = self.plan.front().copied().unwrap_or(Version::Amqp1);
        (self.is_second_read, self.is_parking) = (version == Version::Basic, false);
        let run = self.plan.iter().take(count_max.into());
        let count = run.take_while(|planned| **planned == version).count();
        self.plan.drain(..count);
        (version, if count == 0 { count_max } else { count as u16 })
    }

    /// Returns a message of the round, unless it is to be [returned](Self::returning) to the queue.
    pub(super) fn sort(&mut self, mut taken: Taken, facts: Facts) -> Option<Taken> {
        taken.fidelity = match self.is_second_read {
            true => self.sort_second(&mut taken, facts),
            false => self.sort_first(&taken, facts),
        }?;
        Some(taken)
    }

    fn sort_first(&mut self, taken: &Taken, facts: Facts) -> Option<Fidelity> {
        let is_next = self.returning.is_empty();
        self.is_parking |= is_next && facts.waits;
        let is_native = facts.origin != Origin::FitsBasic;
        let origin = match facts.origin {
            Origin::Unclear => *self.seen.native.get(&taken.digest()).unwrap_or(&Origin::Unclear),
            known => known,
        };
        if is_native && (is_next || !facts.survives_return) {
            return Some(match origin {
                Origin::Amqp1 => Fidelity::Exact,
                _ if facts.survives_return => Fidelity::Unclear,
                _ => Fidelity::Unreturnable,
            });
        } else if self.is_parking {
            return Some(Fidelity::Parked);
        }
        self.is_short_of_attempts |= !facts.has_reserve;
        if !facts.survives_return {
            return Some(Fidelity::Unreturnable);
        }
        if is_next {
            self.plan.clear();
            self.seen = Seen::default();
        }
        self.plan.push_back(self.seen.add(taken, origin));
        self.returning.push(taken.tag());
        None
    }

    /// A TTL, a priority or another client may have changed the queue's head since the first read.
    fn sort_second(&mut self, taken: &mut Taken, facts: Facts) -> Option<Fidelity> {
        let (digest, is_next) = (taken.digest(), self.returning.is_empty());
        if taken.is_redelivered() && self.seen.basic.contains(&digest) {
            if is_next && self.plan.is_empty() {
                self.misses = 0;
            }
            if let Form::Basic(delivery) = &mut taken.form
                && !self.seen.binaries.is_empty()
            {
                delivery.mark_binaries(|name| self.seen.binaries.contains(&(digest, name.to_vec())));
            }
            return Some(if self.seen.native.contains_key(&digest) {
                Fidelity::Unsure
            } else {
                Fidelity::Exact
            });
        } else if !facts.survives_return {
            self.is_short_of_attempts = true;
            return Some(Fidelity::Unreturnable);
        }
        self.misses = self.misses.saturating_add(is_next.into());
        self.plan.clear();
        self.returning.push(taken.tag());
        None
    }

    /// Forgets the queue's messages, but not that they are short of attempts: a quorum queue without a leader also seems empty.
    pub(super) fn mark_empty(&mut self) {
        *self = Self {
            is_short_of_attempts: self.is_short_of_attempts,
            ..Self::default()
        };
    }

    /// Whether it has returned messages that it has not read again.
    pub(super) fn has_plan(&self) -> bool {
        !self.plan.is_empty()
    }

    /// Whether a new survey could take its place.
    pub(super) fn is_idle(&self) -> bool {
        !self.has_plan() && self.misses == 0 && !self.is_short_of_attempts
    }

    pub(super) fn keeps_missing(&self) -> bool {
        self.misses >= MISSES_MAX
    }
}

impl Seen {
    /// Returns the version over which the message is read next.
    fn add(&mut self, taken: &Taken, origin: Origin) -> Version {
        let digest = taken.digest();
        if origin != Origin::FitsBasic {
            self.native.insert(digest, origin);
            return Version::Amqp1;
        }
        self.basic.insert(digest);
        if let Form::Amqp1(delivery) = &taken.form {
            let names = delivery.textlike_binaries();
            self.binaries.extend(names.map(|name| (digest, name.to_vec())));
        }
        Version::Basic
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
                origin: if letter.is_uppercase() && version == Version::Amqp1 {
                    Origin::Amqp1
                } else {
                    Origin::FitsBasic
                },
                has_reserve: letter != 'z',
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
        let kept = [('b', Fidelity::Exact), ('z', Fidelity::Unreturnable)];
        assert_eq!(round(&mut survey, "bEz").1, kept);
        assert!(survey.returning.len() == 1 && !survey.has_plan());
        survey.mark_empty();
        assert!(survey.is_short_of_attempts);
    }

    #[test]
    fn plans_that_fail_in_a_row_are_counted() {
        let mut survey = Survey::default();
        for keeps_missing in [false, true] {
            round(&mut survey, "ab");
            round(&mut survey, "EF");
            assert_eq!(survey.keeps_missing(), keeps_missing);
        }
        round(&mut survey, "ab");
        round(&mut survey, "ab");
        assert!(survey.is_idle());
    }

    #[test]
    fn a_message_at_the_limit_and_a_waiting_one_are_read_once() {
        let mut survey = Survey::default();
        assert_eq!(round(&mut survey, "z").1, [('z', Fidelity::Unreturnable)]);
        assert!(survey.is_short_of_attempts);
        let kept = [('w', Fidelity::Parked), ('a', Fidelity::Parked)];
        assert_eq!(round(&mut survey, "wa").1, kept);
    }
}
