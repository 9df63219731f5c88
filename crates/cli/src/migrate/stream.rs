//! How far the copy of a stream has come, and how its offsets map.
//!
//! RabbitMQ delivers a message with its offset in a header, and the copy keeps that header. So the stream here is the only record of
//! the progress, and a run that is killed repeats no message. A client that forwards a message of another stream forwards that header
//! too, so only a message that the broker has marked as imported into this stream is a copy for certain.

use std::ops::Range;

use bytes::Bytes;
use quorate_amqp_client::STREAM_OFFSET;
use quorate_client::{Client, ImportedMessage, StreamItem, StreamStart};
use serde::Serialize;

use super::selection::Queue;
use super::taken::Taken;

/// The ranges of one stream that are reported.
const RANGES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct StreamCopy {
    /// The newest message that was copied or refused: its offset on RabbitMQ, and its body.
    last: Option<(u64, Bytes)>,
    /// The offset on RabbitMQ of the oldest such message.
    first: Option<u64>,
    /// The offsets on RabbitMQ between `first` and `last` that have no such message.
    gaps: Vec<Range<u64>>,
    /// The copies have no mark, as those of release 0.5.0, and RabbitMQ has not confirmed them yet.
    pub(super) is_presumed: bool,
    /// Messages without a mark can no longer be copies: one with a mark was read, or the first read has ended.
    needs_mark: bool,
    /// The stream here had lost messages before this run.
    has_removed: bool,
    /// The offset here up to which the stream was read. None before the first read.
    scanned: Option<u64>,
    /// Whether `last` is known. It is not after an import that may have succeeded.
    pub(super) is_current: bool,
    /// The last round has ended before RabbitMQ had sent as many messages as it might.
    pub(super) is_caught_up: bool,
    /// The last round had no new message.
    pub(super) is_complete: bool,
    /// The stream here had lost messages and had no copied one, so an earlier run may have copied those that are gone.
    may_repeat: bool,
    /// RabbitMQ has removed entries that lie between two copies.
    has_overrun: bool,
    pub(super) ranges: Vec<OffsetRange>,
    has_more_ranges: bool,
}

/// Messages whose offsets follow each other on both brokers.
#[derive(Serialize)]
pub(super) struct OffsetRange {
    first_on_rabbitmq: u64,
    first_on_quorate: u64,
    count: u64,
}

impl StreamCopy {
    /// Reads the part of the stream here that is new since the last call.
    pub(super) async fn scan(&mut self, client: &Client, queue: &Queue) -> quorate_client::Result<()> {
        let (is_first, own_mark) = (!self.needs_mark, format!("{}@{}", queue.name, queue.vhost));
        let start = self.scanned.map_or(StreamStart::First, StreamStart::Offset);
        let read = client
            .read_stream(&queue.name)
            .from(start)
            .name("quorate migrate");
        let mut reader = read.until_end().open().await?;
        while let Some(item) = reader.next().await {
            if let StreamItem::Message(message) = item? {
                self.scanned = Some(message.offset + 1);
                let mark = message.headers.get(ImportedMessage::IMPORTED_INTO);
                if let Some(there) = message.headers.get(STREAM_OFFSET).and_then(|it| it.parse().ok())
                    && message.dead_letter.is_none()
                    && mark.is_none_or(|mark| *mark == own_mark)
                {
                    self.add(there, message.offset, message.body, mark.is_some());
                }
            }
        }
        if is_first {
            let counts = client.queue_details(&queue.name).await?.counts;
            self.has_removed = counts.published > counts.ready;
            self.may_repeat = self.has_removed && self.last.is_none();
        }
        self.needs_mark = true;
        Ok(())
    }

    /// Adds a message here that has the offset `there` in its header.
    fn add(&mut self, there: u64, here: u64, body: Bytes, is_marked: bool) {
        if is_marked {
            if self.is_presumed && self.last_offset() != there.checked_sub(1) {
                self.forget();
            }
            self.needs_mark = true;
        } else if self.needs_mark {
            return;
        }
        self.is_presumed = !is_marked;
        self.add_to_ranges(there, here);
        self.reach(there, body);
    }

    /// Forgets the presumed copies, unless they begin with RabbitMQ's oldest message and end with one that it has or had. `found`
    /// is RabbitMQ's first message from the last offset on.
    pub(super) fn check_presumed(&mut self, oldest: Option<u64>, found: Option<&(u64, Bytes)>) {
        let is_same = found == self.last.as_ref() && (self.has_removed || self.first <= oldest);
        if !is_same && oldest <= self.last_offset() {
            self.forget();
            self.may_repeat = self.has_removed;
        }
        self.is_presumed = false;
    }

    fn forget(&mut self) {
        (self.first, self.last, self.has_more_ranges) = (None, None, false);
        self.gaps.clear();
        self.ranges.clear();
    }

    fn add_to_ranges(&mut self, there: u64, here: u64) {
        let is_full = self.ranges.len() == RANGES_MAX;
        let follows = |it: &&mut OffsetRange| {
            there.checked_sub(it.first_on_rabbitmq) == Some(it.count)
                && here == it.first_on_quorate + it.count
        };
        match self.ranges.last_mut().filter(follows) {
            Some(range) => range.count += 1,
            None if is_full => self.has_more_ranges = true,
            None => self.ranges.push(OffsetRange {
                first_on_rabbitmq: there,
                first_on_quorate: here,
                count: 1,
            }),
        }
    }

    /// Records that the message at this offset of RabbitMQ was copied or refused.
    pub(super) fn reach(&mut self, offset: u64, body: Bytes) {
        match self.last_offset() {
            Some(last) if offset <= last => return,
            Some(last) if offset > last + 1 => self.gaps.push(last + 1..offset),
            Some(_) => {}
            None => self.first = Some(offset),
        }
        self.last = Some((offset, body));
    }

    /// How many of RabbitMQ's entries have no copy. It counts `count` in so many segments, and `oldest` is the offset of the first that
    /// it delivers. Copies that were removed here before this run count as made.
    pub(super) fn missing_count(&self, count: u64, segments: u64, oldest: Option<u64>) -> u64 {
        let (Some(oldest), Some(first), Some(last)) = (oldest, self.first, self.last_offset()) else {
            return count;
        };
        let before_first = (!self.has_removed).then_some(0..first);
        let gaps = self.gaps.iter().chain(&before_first);
        let inner = gaps.map(|gap| gap.end.saturating_sub(gap.start.max(oldest)));
        let outer = count.saturating_sub((last + 1).saturating_sub(oldest));
        let is_trimmed = oldest > 1;
        let leading = outer.min(is_trimmed.into());
        let lengths = inner.chain([leading, outer - leading]);
        // Each segment but a stream's very first may begin with one entry of RabbitMQ's own.
        let own_max = segments.saturating_sub((!is_trimmed).into());
        let own = own_max.min(lengths.clone().filter(|length| *length == 1).count() as u64);
        lengths.sum::<u64>() - own
    }

    /// Records the offset of the first entry that RabbitMQ still delivers.
    pub(super) fn observe_oldest(&mut self, oldest: u64) {
        let lengths = (self.gaps.iter()).map(|gap| gap.end.min(oldest).saturating_sub(gap.start));
        self.has_overrun = lengths.max() > Some(1);
    }

    /// The offset at which a round begins. It repeats the last message, to show that RabbitMQ still has the same stream.
    pub(super) fn last_offset(&self) -> Option<u64> {
        self.last.as_ref().map(|(offset, _)| *offset)
    }

    /// Whether the first delivery of a round is that last message. The error says why the copy cannot continue.
    pub(super) fn is_repeated(&self, first: Option<&Taken>) -> Result<bool, String> {
        let Some((offset, body)) = &self.last else {
            return Ok(false);
        };
        match first.map(|it| (it.stream_offset().ok(), &it.body)) {
            Some((Some(later), _)) if later > *offset => Ok(false),
            Some(same) if same == (Some(*offset), body) => Ok(true),
            _ => Err(format!(
                "the stream here has a copy of offset {offset}, but RabbitMQ has no such message there; \
                 if the stream was declared again on RabbitMQ, read what you need of the old one here, \
                 delete it here, and run this command again without --no-definitions"
            )),
        }
    }

    /// What became of the offsets.
    pub(super) fn notes(&self) -> Vec<String> {
        let range = |it: &OffsetRange| {
            let (there, here, more) = (it.first_on_rabbitmq, it.first_on_quorate, it.count - 1);
            match there == here {
                true => format!("the offsets {there} to {} are the same here", there + more),
                false => format!(
                    "RabbitMQ's offsets {there} to {} are {here} to {} here, so readers must change their stored offsets",
                    there + more,
                    here + more
                ),
            }
        };
        let others = [
            (
                self.has_overrun,
                "RabbitMQ's retention has removed entries that have no copy; their offsets lie between the ranges",
            ),
            (
                self.has_more_ranges,
                "its offsets have more ranges than are listed; `quorate read` shows RabbitMQ's offset in the header x-stream-offset",
            ),
            (
                self.has_removed && !self.may_repeat,
                "its oldest messages were removed from it here, and RabbitMQ may still have them",
            ),
            (
                self.may_repeat,
                "messages were removed from it here; those that an earlier run had copied are copied again",
            ),
        ];
        let others = others.into_iter().filter(|(applies, _)| *applies);
        let ranges = self.ranges.iter().map(range);
        ranges.chain(others.map(|(_, note)| note.to_owned())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream here, from the offset in each message's header and whether it has the mark.
    fn scanned(messages: &[(u64, bool)]) -> StreamCopy {
        let mut copy = StreamCopy::default();
        for (here, (there, is_marked)) in (0..).zip(messages) {
            copy.add(*there, here, Bytes::new(), *is_marked);
        }
        copy
    }

    #[test]
    fn a_forwarded_message_is_no_copy() {
        let copy = scanned(&[(40, false), (0, true), (1, true), (90, false)]);
        assert_eq!((copy.first, copy.last_offset()), (Some(0), Some(1)));
        for found in [None, Some((40, Bytes::from("other"))), Some((40, Bytes::new()))] {
            let mut copy = scanned(&[(40, false)]);
            copy.check_presumed(Some(0), found.as_ref());
            assert_eq!(copy.last_offset(), None);
        }
    }

    #[test]
    fn a_copy_without_marks_is_continued() {
        let mut copy = scanned(&[(0, false), (1, false)]);
        copy.check_presumed(Some(0), Some(&(1, Bytes::new())));
        assert_eq!(copy.last_offset(), Some(1));
        assert_eq!(scanned(&[(0, false), (1, true)]).missing_count(2, 1, Some(0)), 0);
    }

    #[test]
    fn entries_without_a_copy_are_counted_wherever_they_are() {
        assert_eq!(scanned(&[]).missing_count(500, 1, None), 500);
        let copy = scanned(&[(2, true), (8, true), (9, true)]);
        assert_eq!(copy.missing_count(12, 1, Some(2)), 8);
        // RabbitMQ's retention has removed the gap.
        assert_eq!(copy.missing_count(2, 1, Some(8)), 0);
    }

    #[test]
    fn the_first_entry_of_a_later_segment_is_not_missing() {
        let copy = scanned(&[(0, true), (2, true), (4, true)]);
        assert_eq!(copy.missing_count(5, 3, Some(0)), 0);
        assert_eq!(copy.missing_count(5, 2, Some(0)), 1);
        assert_eq!(copy.missing_count(4, 2, Some(2)), 0);
        // The newest segment has no message yet.
        assert_eq!(copy.missing_count(5, 3, Some(2)), 0);
    }
}
