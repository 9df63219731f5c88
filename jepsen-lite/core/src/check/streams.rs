//! I46 to I49: the readers of a stream agree, miss nothing without being told, and find every confirmed publish.
//!
//! These checks use only offsets, keys, message ids and the harness's clock, so they hold across moves and recoveries. A *full read*
//! begins at the oldest message and reaches the [end](Item::End).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::Finding;
use super::placed::Checked;
use crate::audit::Audit;
use crate::history::{Item, Mark, MessageId, Outcome, Publish, ReaderStep};
use crate::run::Run;
use crate::schedule::{Fault, Runbook};

/// The stream that has no retention, and that nobody trims.
pub const UNLIMITED: &str = "unlimited";

const SAME_MESSAGE: &str = "every reader gets the same message at an offset";

/// The steps of a run's readers, with its publishes.
#[derive(Debug)]
pub struct Streams<'a> {
    readers: BTreeMap<u64, Vec<&'a ReaderStep>>,
    /// By stream and offset: the first reading of each message that was found there.
    offsets: BTreeMap<(&'a str, u64), Vec<Reading>>,
    publishes: BTreeMap<u64, &'a Publish>,
    /// When the runbooks ran that may lose entries. Empty without them.
    restore: Range<Duration>,
    /// The publishes that were confirmed from here to the end of those runbooks may be lost.
    loss_from: Duration,
    /// When the first recovery of any kind began.
    recovered_from: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    id: MessageId,
    key: Option<u64>,
    at: Duration,
}

/// Counts the blocks in all logs, and the gaps that readers were told of.
#[must_use]
pub fn evidence(run: &Run) -> [(&'static str, u64); 2] {
    let requests = run
        .audit
        .groups()
        .flat_map(Audit::entries)
        .flat_map(|it| &it.requests);
    let blocks = requests.filter(|it| it.kind == "pack" && it.is_done());
    let gaps = (run.history.reader_steps.iter()).filter(|it| matches!(it.item, Item::Gap(_)));
    [("blocks", blocks.count() as u64), ("gaps", gaps.count() as u64)]
}

impl<'a> Streams<'a> {
    /// Indexes a run.
    #[must_use]
    pub fn of(run: &'a Run) -> Self {
        let (mut readers, mut offsets) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<Reading>>::new());
        for step in &run.history.reader_steps {
            readers.entry(step.reader).or_default().push(step);
            if let Item::Message { id, key } = step.item {
                let found = offsets.entry((step.queue.as_str(), step.offset)).or_default();
                if found.iter().all(|it| (it.id, it.key) != (id, key)) {
                    found.push(Reading { id, key, at: step.at });
                }
            }
        }
        let marked = |name| {
            run.history
                .marks
                .iter()
                .find(|it| it.name == name)
                .map(|it| it.at)
        };
        let began = |runbooks: &[Runbook]| {
            let is_one = |fault: &Fault| matches!(fault, Fault::Runbook(it) if runbooks.contains(it));
            let effects = run.effects.iter().filter(|it| is_one(&it.fault));
            effects
                .map(|it| Duration::from_millis(it.from_ms))
                .chain(marked(Mark::RESTORE))
                .min()
        };
        let restore = marked(Mark::RESTORE).map(|at| at..marked(Mark::RESTORED).unwrap_or(Duration::MAX));
        Self {
            readers,
            offsets,
            publishes: super::by_key(&run.history),
            restore: restore.unwrap_or(Duration::MAX..Duration::MAX),
            loss_from: began(&[Runbook::Backup, Runbook::CopyFiles]).unwrap_or(Duration::MAX),
            recovered_from: began(&[
                Runbook::LostMajority,
                Runbook::LostMajorityOfFive,
                Runbook::LostShard,
            ]),
        }
    }

    /// An offset has one message.
    #[must_use]
    pub fn offsets_have_one_message(&self) -> Checked {
        let mut finding = Finding::new(SAME_MESSAGE);
        for ((stream, offset), found) in &self.offsets {
            if found.len() > 1 && !self.is_reused(found) {
                finding.add(format!("offset {offset} of {stream} has {found:?}"));
            }
        }
        (self.offsets.len() as u64, finding.0)
    }

    /// An offset has one message, which was published to that stream and not refused, and has the id of its confirm.
    #[must_use]
    pub fn readers_agree(&self) -> Checked {
        let mut finding = Finding(self.offsets_have_one_message().1, SAME_MESSAGE);
        for ((stream, offset), found) in &self.offsets {
            for reading in found {
                let publish = reading.key.and_then(|key| self.publishes.get(&key));
                let is_published = publish.is_some_and(|it| match it.outcome {
                    _ if it.queue != *stream => false,
                    Outcome::Done(id) => id == reading.id || self.may_be_repeated(it),
                    Outcome::Refused(_) => self.may_be_repeated(it),
                    Outcome::Unknown => true,
                });
                if !is_published {
                    finding.add(format!(
                        "offset {offset} of {stream} has {reading:?}, of {publish:?}"
                    ));
                }
            }
        }
        (self.offsets.len() as u64, finding.0)
    }

    /// No offset has another message after a recovery than before it. Checks nothing in a run without one.
    #[must_use]
    pub fn no_offset_is_reused(&self) -> Checked {
        let mut finding = Finding::new("no recovery reuses an offset");
        for ((stream, offset), found) in self.offsets.iter().filter(|(_, found)| self.is_reused(found)) {
            finding.add(format!("offset {offset} of {stream} has {found:?}"));
        }
        (
            self.recovered_from.map_or(0, |_| self.offsets.len() as u64),
            finding.0,
        )
    }

    /// Each step of a reader begins where the one before it has ended.
    #[must_use]
    pub fn readers_skip_nothing(&self) -> Checked {
        let (mut finding, mut checked) = (Finding::new("a reader skips only the gaps that it is told of"), 0);
        for pair in self.readers.values().flat_map(|steps| steps.windows(2)) {
            let [step, next] = pair else { continue };
            let end = match step.item {
                Item::Start | Item::End => step.offset,
                Item::Message { .. } => step.offset + 1,
                Item::Gap(end) => end,
            };
            if next.offset != end || matches!(next.item, Item::Gap(end) if end <= next.offset) {
                finding.add(format!("{next:?} follows {step:?}"));
            }
            checked += 1;
        }
        (checked, finding.0)
    }

    /// A later full read finds no message in a reported gap, unless a restore lies in between.
    #[must_use]
    pub fn gaps_are_true(&self) -> Checked {
        let (mut finding, mut checked) = (Finding::new("a gap has no message"), 0);
        for (start, kept) in self.full_reads() {
            for step in self
                .readers
                .values()
                .flatten()
                .filter(|it| it.queue == start.queue)
            {
                let is_undone = start.at > self.restore.start && step.at <= self.restore.end;
                let Item::Gap(end) = step.item else { continue };
                if step.at <= start.at && step.offset < end && !is_undone {
                    checked += 1;
                    if let Some((offset, _)) = kept.range(step.offset..end).next() {
                        finding.add(format!("offset {offset} was read after {step:?}"));
                    }
                }
            }
        }
        (checked, finding.0)
    }

    /// A publish has at most one offset, which is above those of the publishes that were confirmed before it was sent.
    #[must_use]
    pub fn publishes_have_one_offset(&self) -> Checked {
        let mut finding = Finding::new("a publish has one offset, in the order of real time");
        let (mut first_offsets, mut last_sent) = (BTreeMap::new(), BTreeMap::<_, &Publish>::new());
        for ((stream, offset), found) in &self.offsets {
            let publish = found[0].key.and_then(|key| self.publishes.get(&key).copied());
            let Some(publish) = publish.filter(|it| !self.may_be_repeated(it)) else {
                continue;
            };
            if let Some(other) = first_offsets.insert(publish.key, offset) {
                finding.add(format!(
                    "publish {} is at {other} and {offset} of {stream}",
                    publish.key
                ));
            }
            let last = last_sent.entry(stream).or_insert(publish);
            if publish.outcome.is_done() && publish.answered < last.invoked {
                finding.add(format!("{publish:?} is at {offset} of {stream}, behind {last:?}"));
            }
            if publish.invoked > last.invoked {
                *last = publish;
            }
        }
        (first_offsets.len() as u64, finding.0)
    }

    /// A full read has every publish that was confirmed before it, except those that a restore may have lost, and those that
    /// retention may have removed: they are no later than the oldest message, and an offset before that one is left for each.
    #[must_use]
    pub fn nothing_is_lost(&self) -> Checked {
        let (mut finding, mut checked) = (
            Finding::new("a confirmed publish stays until retention removes it"),
            0,
        );
        for (start, kept) in self.full_reads() {
            let (stream, keys) = (start.queue.as_str(), BTreeSet::from_iter(kept.values().copied()));
            let confirmed =
                |it: &&Publish| it.queue == stream && it.outcome.is_done() && it.answered < start.at;
            let may_be_lost = |it: &Publish| {
                start.at > self.restore.start
                    && it.answered >= self.loss_from
                    && it.invoked <= self.restore.end
            };
            let expected = Vec::from_iter(self.publishes.values().copied().filter(confirmed));
            let (present, absent): (Vec<&Publish>, Vec<_>) = expected
                .iter()
                .copied()
                .partition(|it| keys.contains(&Some(it.key)));
            let oldest = present
                .iter()
                .map(|it| it.answered)
                .min()
                .unwrap_or(Duration::MAX);
            let removed = Vec::from_iter(absent.into_iter().filter(|it| !may_be_lost(it)));
            for lost in removed
                .iter()
                .filter(|it| stream == UNLIMITED || it.invoked > oldest)
            {
                finding.add(format!("reader {} lacks {lost:?}", start.reader));
            }
            let first = kept.keys().next().copied().unwrap_or(u64::MAX);
            if removed.len() as u64 > first {
                finding.add(format!(
                    "{stream} begins at {first}, and lacks {} publishes",
                    removed.len()
                ));
            }
            checked += expected.len() as u64;
        }
        (checked, finding.0)
    }

    /// The first step of each, and the keys that it has found by offset.
    fn full_reads(&self) -> impl Iterator<Item = (&ReaderStep, BTreeMap<u64, Option<u64>>)> {
        let full =
            (self.readers.values()).filter(|steps| steps.last().is_some_and(|it| it.item == Item::End));
        full.map(|steps| {
            let messages = steps.iter().filter_map(|step| match step.item {
                Item::Message { key, .. } => Some((step.offset, key)),
                _ => None,
            });
            (steps[0], messages.collect())
        })
    }

    fn is_reused(&self, found: &[Reading]) -> bool {
        found.len() > 1 && (self.recovered_from).is_some_and(|from| found.iter().any(|it| it.at >= from))
    }

    /// Its first attempt may be in a lost entry, and its retry in the recovered log.
    fn may_be_repeated(&self, publish: &Publish) -> bool {
        publish.answered >= self.restore.start && publish.invoked <= self.restore.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::History;
    use crate::judge::judge;
    use crate::run::Facts;

    type Change = fn(&mut History);

    const SHORT: &str = "short";

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn message(key: u64) -> Item {
        let (id, key) = (
            MessageId {
                index: key,
                number: 0,
            },
            Some(key),
        );
        Item::Message { id, key }
    }

    fn publish(queue: &str, key: u64, seconds: u64) -> Publish {
        Publish {
            key,
            queue: queue.to_owned(),
            invoked: at(seconds),
            answered: at(seconds),
            outcome: Outcome::Done(MessageId {
                index: key,
                number: 0,
            }),
            ..Publish::default()
        }
    }

    fn read(history: &mut History, queue: &str, seconds: u64, items: &[(u64, Item)]) {
        let reader = history.reader_steps.len() as u64;
        let items = [(items[0].0, Item::Start)]
            .into_iter()
            .chain(items.iter().copied());
        history
            .reader_steps
            .extend(items.map(|(offset, item)| ReaderStep {
                process: 0,
                reader,
                at: at(seconds),
                queue: queue.to_owned(),
                offset,
                item,
            }));
    }

    /// Retention overtakes a reader of one stream. A restore loses the second publish to the other, which a reader has seen.
    fn history() -> History {
        let mark = |name: &str, seconds| Mark {
            name: name.to_owned(),
            at: at(seconds),
            ..Mark::default()
        };
        let mut history = History {
            publishes: vec![
                publish(SHORT, 1, 1),
                publish(SHORT, 2, 2),
                publish(SHORT, 3, 3),
                publish(UNLIMITED, 4, 4),
                publish(UNLIMITED, 5, 11),
                publish(UNLIMITED, 6, 21),
            ],
            marks: vec![mark(Mark::RESTORE, 10), mark(Mark::RESTORED, 20)],
            ..History::default()
        };
        read(&mut history, SHORT, 5, &[(0, Item::Gap(1)), (1, message(2))]);
        read(
            &mut history,
            SHORT,
            6,
            &[(1, message(2)), (2, message(3)), (3, Item::End)],
        );
        read(&mut history, UNLIMITED, 12, &[(0, message(4)), (1, message(5))]);
        let restored = [
            (0, message(4)),
            (1, Item::Gap(90)),
            (90, message(6)),
            (91, Item::End),
        ];
        read(&mut history, UNLIMITED, 22, &restored);
        history
    }

    /// The names of the checks that fail.
    fn failed(change: Change) -> Vec<String> {
        let schedule = r#"{"name":"","seed":1,"nodes":3,"load_ms":1,"heal_ms":1,"workload":{"name":"streams"},"steps":[]}"#;
        let mut run = Run {
            schedule: serde_json::from_str(schedule).expect("it is a schedule"),
            history: history(),
            facts: Facts::default(),
            audit: Audit::default(),
            effects: Vec::new(),
            sights: Vec::new(),
        };
        change(&mut run.history);
        let failed = judge(&run).findings.into_iter().filter(|it| it.violations > 0);
        failed.map(|it| it.name).collect()
    }

    #[test]
    fn each_fault_of_a_stream_fails_its_check() {
        assert_eq!(failed(|_| {}), [""; 0]);
        let faults: [(&str, Change); 15] = [
            ("readers agree", |it| it.reader_steps[2].item = message(1)),
            ("readers agree", |it| read(it, SHORT, 7, &[(3, message(77))])),
            ("readers agree", |it| it.publishes[1].queue = UNLIMITED.to_owned()),
            ("readers agree", |it| {
                it.publishes[1].outcome = Outcome::Refused(None);
            }),
            ("readers agree", |it| {
                it.publishes[1].outcome = Outcome::Done(MessageId::of("9-9"));
            }),
            ("readers skip nothing", |it| drop(it.reader_steps.remove(1))),
            ("readers skip nothing", |it| {
                read(it, SHORT, 7, &[(1, message(2)), (1, message(2))]);
            }),
            ("gaps are true", |it| read(it, SHORT, 5, &[(0, Item::Gap(2))])),
            ("one offset for a publish", |it| {
                read(it, SHORT, 7, &[(3, message(3))]);
            }),
            ("one offset for a publish", |it| it.publishes[1].invoked = at(4)),
            ("streams lose nothing", |it| {
                it.publishes.push(publish(SHORT, 7, 3));
            }),
            ("streams lose nothing", |it| {
                it.publishes.push(publish(SHORT, 7, 1));
            }),
            ("streams lose nothing", |it| {
                it.publishes.push(publish(UNLIMITED, 7, 9));
            }),
            ("streams lose nothing", |it| {
                it.publishes.push(publish(UNLIMITED, 7, 21));
            }),
            ("no offset is reused", |it| {
                read(it, UNLIMITED, 23, &[(1, message(6))]);
            }),
        ];
        for (number, (check, fault)) in faults.into_iter().enumerate() {
            let failed = failed(fault);
            assert!(failed.iter().any(|it| it == check), "fault {number}: {failed:?}");
        }
    }
}
