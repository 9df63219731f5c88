//! How far the copy of a stream has come, and how its offsets map.
//!
//! RabbitMQ delivers a message with its offset in a header, and the copy keeps that header. So the stream here is the only record of
//! the progress, and a run that is killed repeats no message.

use bytes::Bytes;
use quorate_amqp_client::{Delivery, STREAM_OFFSET};
use quorate_client::{Client, StreamItem, StreamStart};
use serde::Serialize;

/// The ranges of one stream that are reported.
const RANGES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct StreamCopy {
    /// The newest message that was copied or refused: its offset on RabbitMQ, and its body.
    last: Option<(u64, Bytes)>,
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
    pub(super) async fn scan(&mut self, client: &Client, queue: &str) -> quorate_client::Result<()> {
        let start = self.scanned.map_or(StreamStart::First, StreamStart::Offset);
        let read = client.read_stream(queue).from(start).name("quorate migrate");
        let mut reader = read.until_end().open().await?;
        while let Some(item) = reader.next().await {
            if let StreamItem::Message(message) = item? {
                self.scanned = Some(message.offset + 1);
                if let Some(there) = message.headers.get(STREAM_OFFSET).and_then(|it| it.parse().ok()) {
                    self.add_to_ranges(there, message.offset);
                    self.reach(there, message.body);
                }
            }
        }
        if self.last.is_none() {
            let counts = client.queue_details(queue).await?.info.counts;
            self.may_repeat = counts.published > counts.ready;
        }
        Ok(())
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
        if self.last.as_ref().is_none_or(|(last, _)| *last < offset) {
            self.last = Some((offset, body));
        }
    }

    /// The offset at which a round begins. It repeats the last message, to show that RabbitMQ still has the same stream.
    pub(super) fn last_offset(&self) -> Option<u64> {
        self.last.as_ref().map(|(offset, _)| *offset)
    }

    /// Whether the first delivery of a round is that last message. The error says why the copy cannot continue.
    pub(super) fn is_repeated(&self, first: Option<&Delivery>) -> Result<bool, String> {
        let Some((offset, body)) = &self.last else {
            return Ok(false);
        };
        match first.map(|it| (it.stream_offset(), &it.body)) {
            Some((Some(later), _)) if later > *offset => Ok(false),
            Some(same) if same == (Some(*offset), body) => Ok(true),
            _ => Err(format!(
                "the stream here has a copy of offset {offset}, but RabbitMQ has no such message there; \
                 if the stream was declared again on RabbitMQ, delete it here"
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
                self.has_more_ranges,
                "its offsets have more ranges than are listed; `quorate read` shows RabbitMQ's offset in the header x-stream-offset",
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
