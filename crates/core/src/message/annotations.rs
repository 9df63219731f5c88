//! Annotations that the holder of a lease attaches to its message, as with AMQP 1.0's `modified` outcome.
//!
//! They stay with the message in every queue that it enters. A stream or a history keeps those of a dead letter. They count
//! toward the bytes of a queue and a quota. A verdict must never fail for them, so only short ones are kept when there is no room.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::delivery::deferral::DEFERRAL_TOKEN;
use crate::ids::QueueId;
use crate::legacy::{OldRule, Rules};
use crate::limits::{ANNOTATIONS_BYTES_MAX, ANNOTATIONS_BYTES_MIN, ANNOTATIONS_MAX, ANNOTATIONS_MIN};
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::{Record, Tally, invalid};

/// The annotations of a message. The broker does not interpret the values.
pub type Annotations = BTreeMap<String, Bytes>;

/// Checks the annotations of one verdict.
///
/// # Errors
///
/// If they exceed [`ANNOTATIONS_MAX`] or [`ANNOTATIONS_BYTES_MAX`].
pub fn check_annotations(annotations: &Annotations) -> Result<(), Rejection> {
    if annotations.len() > ANNOTATIONS_MAX {
        let problem = format!("at most {ANNOTATIONS_MAX}, not {}", annotations.len());
        return Err(invalid("annotations", problem));
    }
    let bytes = annotation_bytes(annotations);
    if bytes > ANNOTATIONS_BYTES_MAX {
        let problem = format!("at most {ANNOTATIONS_BYTES_MAX} bytes, not {bytes}");
        return Err(invalid("annotations", problem));
    }
    Ok(())
}

/// The bytes of the keys and the values.
#[must_use]
pub fn annotation_bytes(annotations: &Annotations) -> usize {
    annotations
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum()
}

/// Keeps a deferral token and the shortest annotations, up to this number and these bytes. Returns the names of the others.
pub fn keep_shortest(annotations: &mut Annotations, count_max: usize, bytes_max: usize) -> Vec<String> {
    let mut by_length = Vec::from_iter(std::mem::take(annotations));
    by_length.sort_by_key(|(key, value)| (key != DEFERRAL_TOKEN, key.len() + value.len()));
    let (mut bytes, mut left_out) = (0, Vec::new());
    for (key, value) in by_length {
        bytes += key.len() + value.len();
        match bytes <= bytes_max && annotations.len() < count_max {
            true => drop(annotations.insert(key, value)),
            false => left_out.push(key),
        }
    }
    left_out
}

impl StateMachine {
    /// Merges validated annotations into those of a message. At the limit for one message, the longest earlier ones give way.
    /// Returns whether some were left out.
    pub(crate) fn annotate(&mut self, queue: QueueId, position: u64, new: &Annotations) -> bool {
        if new.is_empty() {
            return false;
        }
        let mut merged =
            (self.record(queue, position).annotations()).map_or_default(|old| Annotations::clone(old));
        let (before, count_max) = (annotation_bytes(&merged), merged.len().max(ANNOTATIONS_MIN));
        merged.retain(|key, _| !new.contains_key(key));
        let free_bytes = ANNOTATIONS_BYTES_MAX - annotation_bytes(new);
        let mut displaced = keep_shortest(&mut merged, ANNOTATIONS_MAX - new.len(), free_bytes);
        if !displaced.is_empty() && self.rules.has(OldRule::EarlierAnnotationsErased) {
            merged.clear();
            displaced.clear();
        }
        merged.extend(new.clone());
        let bytes_min = if self.is_far_past_quota(queue) {
            0
        } else {
            ANNOTATIONS_BYTES_MIN
        };
        let (after, bytes_max) = (annotation_bytes(&merged), before.max(bytes_min));
        let has_room = self.rules.has(OldRule::AnnotationsUncounted)
            || after <= bytes_max && merged.len() <= count_max
            || self.is_within_copy_limits(queue, after.saturating_sub(before) as u64);
        if !has_room {
            keep_shortest(&mut merged, count_max, bytes_max);
        }
        self.change_annotations(queue, position, |annotations| *annotations = merged);
        if new.contains_key(DEFERRAL_TOKEN) && !self.rules.has(OldRule::NoDeferrals) {
            self.change(queue, position, |record| record.flags.set_deferred(true));
        }
        if !self.rules.has(OldRule::AnnotationsRouteNothing) {
            // The leader reads them again, with these annotations.
            self.existing_queue_mut(queue).fields.remove(position);
        }
        !has_room || !displaced.is_empty()
    }

    /// Also counts their bytes again. The change must leave the deferral token of a delayed message as it is.
    pub(crate) fn change_annotations(
        &mut self,
        id: QueueId,
        position: u64,
        change: impl FnOnce(&mut Annotations),
    ) {
        let rules = self.rules;
        let queue = self.existing_queue_mut(id);
        let record = queue.records.get_mut(position).expect("the caller saw it");
        let before = Tally::of(record);
        let mut annotations = record.extra_mut().annotations.take().unwrap_or_default();
        // The change may leave none.
        record.extra_mut().annotation_bytes = 0;
        change(Arc::make_mut(&mut annotations));
        record.set_annotations(annotations, rules);
        let (after, tally) = (Tally::of(record), queue.tallies.of_mut(&record.state));
        *tally = tally.minus(before).plus(after);
        self.count_bytes(id, after.bytes.cast_signed() - before.bytes.cast_signed());
    }
}

impl Record {
    pub(crate) fn annotations(&self) -> Option<&Arc<Annotations>> {
        self.extra.as_ref()?.annotations.as_ref()
    }

    /// For a record that is in no tally. Does nothing if they are empty.
    pub(crate) fn set_annotations(&mut self, annotations: Arc<Annotations>, rules: Rules) {
        if !annotations.is_empty() {
            let extra = self.extra_mut();
            extra.annotation_bytes = match rules.has(OldRule::AnnotationsUncounted) {
                true => 0,
                false => annotation_bytes(&annotations) as u32,
            };
            extra.annotations = Some(annotations);
        }
    }
}
