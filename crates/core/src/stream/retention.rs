//! Retention: removes the oldest chunks of a stream, a limited number in each entry.
//!
//! The limits on age and size are what a stream keeps at least. A chunk goes when its newest message is too old, or when the
//! later chunks alone reach the size and waiting readers have had a moment to get it. A trim is exact.

use super::{Chunk, Stream};
use crate::command::Settings;
use crate::ids::{Millis, QueueId, QueueName, Timestamp};
use crate::legacy::{OldRule, Rules};
use crate::limits::{CHUNKS_REMOVED_PER_ENTRY_MAX, RETENTION_GRACE, RETENTION_GRACE_BYTES, RETENTION_SWEEP};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, RemovalReason, Reply};
use crate::queue::{Queue, Tally};

/// The deadline of work that an entry has left for the next.
const OVERDUE: Timestamp = Timestamp(0);

impl StateMachine {
    /// See [`Command::TrimStream`](crate::command::Command::TrimStream).
    pub(crate) fn trim_stream(&mut self, name: &QueueName, before: u64) -> Outcome {
        let id = self.queue_id(name)?;
        let queue = self.existing_queue_mut(id);
        if !queue.head.settings.is_stream_or_keeps_history() {
            return Err(Rejection::WrongQueueType {
                queue: name.clone(),
                problem: "is no stream and has no history, so there is nothing to trim; purge it".to_owned(),
            });
        }
        let count = queue.stream.as_deref_mut().map_or(0, |stream| {
            let count = stream.messages_from(0) - stream.messages_from(before);
            stream.head.trimmed_before =
                (stream.head.trimmed_before).max(before.min(stream.head.next_offset));
            count
        });
        self.dirty_queues.insert(id);
        Ok(Reply::Purged { count })
    }

    /// After a change of a queue: applies the retention of its stream, if it has one, and updates the indexes.
    #[inline]
    pub(crate) fn follow_stream(&mut self, id: QueueId) {
        if self.queues.get(&id).is_some_and(|queue| queue.stream.is_some()) {
            self.apply_retention(id);
        }
    }

    fn apply_retention(&mut self, id: QueueId) {
        let queue = self.existing_queue(id);
        if !queue.head.settings.is_stream_or_keeps_history() {
            return self.discard_stream(id);
        }
        while self.removed_chunks < CHUNKS_REMOVED_PER_ENTRY_MAX
            && !self.existing_queue(id).is_sealed()
            && let Some((at, removal)) = self.existing_queue(id).next_removal(self.rules)
            && at <= self.now
        {
            let (tally, chunk) = self.stream_mut(id).remove_oldest(removal);
            self.count_removal(id, tally, removal);
            chunk.into_iter().for_each(|it| self.drop_content(it.content));
            self.removed_chunks += 1;
        }
        self.stream_mut(id).skip_short_runs();
        self.index_stream(id);
    }

    /// Removes all messages of a queue's stream or history at once. Their contents are [pending deletes](crate::queue::pending_deletes).
    pub(crate) fn discard_stream(&mut self, id: QueueId) {
        let Some(stream) = self.existing_queue_mut(id).stream.as_deref_mut() else {
            return;
        };
        let emptied = Stream {
            head: stream.head,
            deadline: stream.deadline,
            ..Stream::default()
        };
        let discarded = std::mem::replace(stream, emptied);
        self.count_removal(id, discarded.tally, RemovalReason::Deleted);
        let chunks = [discarded.packed, discarded.loose].into_iter();
        (self.pending_deletes.chunks).extend(chunks.filter(|it| !it.is_empty()));
        self.index_stream(id);
    }

    /// Enters a stream into the deadlines, and among those that wait for a block.
    pub(crate) fn index_stream(&mut self, id: QueueId) {
        let deadline = self.existing_queue(id).retention_deadline(self.rules);
        let stream = self.stream_mut(id);
        let before = std::mem::replace(&mut stream.deadline, deadline);
        match stream.is_packable() {
            true => self.packable.insert(id),
            false => self.packable.remove(&id),
        };
        self.deadlines
            .change(Due::Retention { queue: id }, before, deadline);
    }

    /// The messages of a history were counted when they were acked.
    fn count_removal(&mut self, id: QueueId, tally: Tally, removal: RemovalReason) {
        let queue = self.existing_queue_mut(id);
        if queue.head.settings.is_stream() {
            *queue.head.totals.of_mut(removal) += tally.count;
            self.count_bytes(id, -tally.bytes.cast_signed());
        }
    }

    fn stream_mut(&mut self, id: QueueId) -> &mut Stream {
        self.existing_queue_mut(id)
            .stream
            .as_deref_mut()
            .expect("the caller saw it")
    }
}

impl Queue {
    pub(crate) fn retention_deadline(&self, rules: Rules) -> Option<Timestamp> {
        Some(self.next_removal(rules)?.0)
    }

    /// When the oldest chunk goes, and how that counts.
    fn next_removal(&self, rules: Rules) -> Option<(Timestamp, RemovalReason)> {
        let (stream, settings) = (self.stream.as_ref()?, &self.head.settings);
        let (first, (age_max, bytes_max)) = (stream.first()?, settings.retention());
        if first.offset < stream.head.trimmed_before {
            return Some((OVERDUE, RemovalReason::Deleted));
        }
        let later = stream.tally.minus(first.tally());
        let has_grace = settings.is_stream() && !rules.has(OldRule::StreamDropsAtOnce);
        match bytes_max.and_then(|max| later.bytes.checked_sub(max)) {
            Some(excess) if later.count > 0 && has_grace && excess < RETENTION_GRACE_BYTES => {
                Some((first.at.after(RETENTION_GRACE), RemovalReason::Dropped))
            }
            Some(_) if later.count > 0 => Some((OVERDUE, RemovalReason::Dropped)),
            _ => {
                let at = first.at.after(age_max?).rounded_up(RETENTION_SWEEP);
                Some((at, RemovalReason::Expired))
            }
        }
    }

    /// The bytes by which a stream may still grow before its retention makes room. None without such a limit.
    pub(crate) fn stream_room(&self) -> Option<u64> {
        let settings = &self.head.settings;
        let max = settings.retention().1.filter(|_| settings.is_stream())?;
        Some(max.saturating_sub(self.streamed().bytes))
    }
}

impl Stream {
    /// Removes the oldest chunk, or the beginning of a block that is trimmed in part. That block keeps its content and its bytes.
    fn remove_oldest(&mut self, removal: RemovalReason) -> (Tally, Option<Chunk>) {
        let before = self.head.trimmed_before;
        let oldest = self
            .packed
            .first_position()
            .and_then(|it| self.packed.get_mut(it));
        let removed = match oldest {
            Some(block) if removal == RemovalReason::Deleted && before < block.end() => {
                let count = before - block.offset;
                (block.offset, block.ordinal) = (before, block.ordinal + count);
                block.count -= count as u32;
                (Tally::new(count, 0), None)
            }
            _ => {
                let chunk = self.packed.pop_first().or_else(|| self.pop_loose());
                (chunk.iter().map(Chunk::tally).sum(), chunk)
            }
        };
        self.tally = self.tally.minus(removed.0);
        removed
    }
}

impl Settings {
    /// Whether a stream or a history could lose messages by a change from `before` to these. An idle queue is deleted with its history.
    pub(crate) fn keeps_less_than(&self, before: &Self) -> bool {
        let limits = |settings: &Self| {
            let (age, bytes) = settings.retention();
            let idle = Some(settings.idle_ttl.0).filter(|millis| *millis != 0);
            [age.map(|age| age.0), bytes, idle].map(|limit| limit.unwrap_or(u64::MAX))
        };
        let mut pairs = limits(self).into_iter().zip(limits(before));
        !self.is_stream_or_keeps_history() || pairs.any(|(after, before)| after < before)
    }

    /// The limits on the age and on the bytes of its stream or history.
    pub(super) fn retention(&self) -> (Option<Millis>, Option<u64>) {
        let (age, bytes) = match self.is_stream() {
            true => (self.max_age, Some(self.bytes_max).filter(|max| *max != 0)),
            false => (self.keep_acked, Some(self.keep_bytes)),
        };
        ((age != Millis(0)).then_some(age), bytes)
    }
}
