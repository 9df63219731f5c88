//! Annotations that the holder of a lease attaches to its message, as with AMQP 1.0's `modified` outcome.
//!
//! They stay with the message in every queue that it enters. A stream or a history keeps those of a dead letter. They do not count
//! toward the bytes of a queue or a quota.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::ids::QueueId;
use crate::limits::{ANNOTATIONS_BYTES_MAX, ANNOTATIONS_MAX};
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::{Record, invalid};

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

impl StateMachine {
    /// Merges validated annotations into those of a message. If the result would exceed a limit, only the new ones stay.
    pub(crate) fn annotate(&mut self, queue: QueueId, position: u64, new: &Annotations) {
        if new.is_empty() {
            return;
        }
        // No index depends on annotations, so this needs no `change`.
        let record = self.existing_queue_mut(queue).records.get_mut(position);
        let extra = record.expect("the caller saw it").extra_mut();
        let merged = Arc::make_mut(extra.annotations.get_or_insert_default());
        merged.extend(new.clone());
        if check_annotations(merged).is_err() {
            merged.clone_from(new);
        }
    }
}

impl Record {
    pub(crate) fn annotations(&self) -> Option<&Arc<Annotations>> {
        self.extra.as_ref()?.annotations.as_ref()
    }

    /// Does nothing if they are empty.
    pub(crate) fn set_annotations(&mut self, annotations: Annotations) {
        if !annotations.is_empty() {
            self.extra_mut().annotations = Some(Arc::new(annotations));
        }
    }
}
