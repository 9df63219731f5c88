//! Reads contents in order from an engine that has them as [runs and parts](super::run).

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use super::run::{self, Kind, PARTS, Run};
use super::{Content, Id};
use crate::engine::{Engine, Pair};
use crate::error::StorageError;

/// The result of looking up one content.
pub(super) enum Found {
    Nothing,
    /// A crash interrupted the write of a multi-part content. The error names the missing part.
    Partly(StorageError),
    Whole(Bytes),
}

/// A position among the contents. It holds no engine, so a volume can be closed between two steps.
pub(crate) struct Walk {
    from: Id,
    /// The lowest key that is still to be read. None before the first step.
    next: Option<Bytes>,
    bytes_max: usize,
    too_large: Option<Id>,
}

impl Walk {
    /// It ends before a content in parts that has more than `bytes_max`.
    pub(crate) fn new(from: Id, bytes_max: usize) -> Self {
        Self {
            from,
            next: None,
            bytes_max,
            too_large: None,
        }
    }

    /// The content before which it has ended, if that was too large.
    pub(super) fn too_large(&self) -> Option<Id> {
        self.too_large
    }

    /// Reads one run, or all parts of one content, into `contents`. Returns false at the end. Skips a content that lacks a part.
    pub(crate) fn step(
        &mut self,
        engine: &dyn Engine,
        contents: &mut VecDeque<Content>,
    ) -> Result<bool, StorageError> {
        let Some((key, value)) = self.next_pair(engine)? else {
            return Ok(false);
        };
        let (index, number, part) = run::decode_key(&key)?;
        let mut last = key.clone();
        if !value.is_empty() {
            match run::kind_of(&key, &value)? {
                Kind::Run => contents.extend(Run::decode(&key, &value)?.contents_from(self.from)),
                Kind::Part => {
                    last = Bytes::copy_from_slice(&run::encode_key((index, number), u16::MAX));
                    if part == 0 && (index, number) >= self.from {
                        if run::decode_part(&key, &value)?.0 > self.bytes_max {
                            self.too_large = Some((index, number));
                            return Ok(false);
                        }
                        if let Found::Whole(bytes) = find_parts(engine, (index, number), &key, &value)? {
                            contents.push_back(Content { index, number, bytes });
                        }
                    }
                }
            }
        }
        self.next = Some([&last[..], &[0]].concat().into());
        Ok(true)
    }

    fn next_pair(&self, engine: &dyn Engine) -> Result<Option<Pair>, StorageError> {
        let first = run::encode_key(self.from, 0);
        let pair = match &self.next {
            Some(key) => engine.ascend(PARTS, key).next(),
            // The first content may be within a run.
            None => (engine.descend(PARTS, &first).next()).or_else(|| engine.ascend(PARTS, &first).next()),
        };
        pair.transpose()
    }
}

/// Reassembles a multi-part content, given its first part.
pub(super) fn find_parts(
    engine: &dyn Engine,
    id: Id,
    key: &[u8],
    first: &Bytes,
) -> Result<Found, StorageError> {
    let (len, bytes) = run::decode_part(key, first)?;
    if bytes.len() == len {
        return Ok(Found::Whole(bytes));
    }
    let mut content = BytesMut::with_capacity(len);
    content.extend_from_slice(&bytes);
    for part in 1..run::part_count(len) {
        let key = run::encode_key(id, part);
        let value = engine.get(PARTS, &key)?;
        let Some(value) = value.filter(|value| !value.is_empty()) else {
            return Ok(Found::Partly(run::damaged(&key, "it is missing")));
        };
        content.extend_from_slice(&run::decode_part(&key, &value)?.1);
    }
    if content.len() != len {
        return Err(run::damaged(
            key,
            "the parts do not add up to the content's length",
        ));
    }
    Ok(Found::Whole(content.freeze()))
}
