//! The listed volumes, and the search for those that may have a content. A long stream has thousands of them.

use std::sync::Arc;

use super::Id;
use super::volume::Volume;

/// The volumes of a node. All but the newest are sealed, so their ranges do not change.
pub(super) struct VolumeSet {
    /// In ascending order of their numbers, and never empty: the last one is the newest.
    pub(super) all: Vec<Arc<Volume>>,
    /// All but the newest, in ascending order of their lowest ids.
    spans: Vec<Span>,
}

struct Span {
    lowest: Id,
    highest: Id,
    /// The highest id of this volume and of all before it.
    reach: Id,
    /// The volume's place in `all`.
    place: usize,
}

impl VolumeSet {
    pub(super) fn new(all: Vec<Arc<Volume>>) -> Self {
        let older = all.iter().enumerate().rev().skip(1);
        let mut spans = Vec::from_iter(older.filter_map(|(place, volume)| {
            let (lowest, highest) = volume.summary().ids?;
            Some(Span {
                lowest,
                highest,
                reach: highest,
                place,
            })
        }));
        spans.sort_by_key(|span| span.lowest);
        let mut reach = Id::default();
        for span in &mut spans {
            reach = reach.max(span.highest);
            span.reach = reach;
        }
        Self { all, spans }
    }

    pub(super) fn newest(&self) -> &Arc<Volume> {
        self.all.last().expect("there is always a volume")
    }

    /// The volumes whose ranges include an id.
    pub(super) fn spanning(&self, id: Id) -> impl Iterator<Item = &Arc<Volume>> {
        let begun = &self.spans[..self.spans.partition_point(|span| span.lowest <= id)];
        let older = begun.iter().rev().take_while(move |span| span.reach >= id);
        let older = older.filter(move |span| span.highest >= id);
        let newest = Some(self.newest()).filter(|volume| volume.spans(id));
        older.map(|span| &self.all[span.place]).chain(newest)
    }
}
