//! Merges several volumes into one sequence in id order, without duplicates.

use std::sync::Arc;

use super::volume::{Cursor, Volume};
use super::{Content, Id};
use crate::error::StorageError;

/// See the [module](self).
pub(super) struct MergeIter {
    /// Volumes without a cursor yet, in descending order of their lowest ids.
    waiting: Vec<(Id, Arc<Volume>)>,
    cursors: Vec<Cursor>,
    from: Id,
    bytes_max: usize,
}

impl MergeIter {
    pub(super) fn new(volumes: Vec<Arc<Volume>>, from: Id, bytes_max: usize) -> Self {
        let mut waiting: Vec<_> = volumes
            .into_iter()
            .filter_map(|volume| {
                let (lowest, highest) = volume.summary().ids?;
                (highest >= from).then_some((lowest, volume))
            })
            .collect();
        waiting.sort_by_key(|(lowest, _)| std::cmp::Reverse(*lowest));
        MergeIter {
            waiting,
            cursors: Vec::new(),
            from,
            bytes_max,
        }
    }

    pub(super) fn contents(mut self) -> impl Iterator<Item = Result<Content, StorageError>> {
        std::iter::from_fn(move || Some(self.step().transpose()?.map(|(_, content)| content)))
    }

    /// The next content, and the number of the newest volume that has it.
    pub(super) fn step(&mut self) -> Result<Option<(u64, Content)>, StorageError> {
        loop {
            let mut least: Option<Id> = None;
            let mut ended = false;
            for cursor in &mut self.cursors {
                match cursor.peek()? {
                    Some(id) => least = Some(least.map_or(id, |least| least.min(id))),
                    None => ended = true,
                }
            }
            if ended {
                self.cursors
                    .retain_mut(|cursor| !matches!(cursor.peek(), Ok(None)));
            }
            if let Some((_, volume)) = self
                .waiting
                .pop_if(|(lowest, _)| least.is_none_or(|least| *lowest <= least))
            {
                self.cursors.push(Cursor::new(volume, self.from, self.bytes_max));
                continue;
            }
            let Some(least) = least else { return Ok(None) };
            let mut best: Option<(u64, Content)> = None;
            for cursor in &mut self.cursors {
                if cursor.peek()? == Some(least)
                    && let Some(content) = cursor.take()
                    && best.as_ref().is_none_or(|(number, _)| *number < cursor.volume())
                {
                    best = Some((cursor.volume(), content));
                }
            }
            return Ok(best);
        }
    }
}
