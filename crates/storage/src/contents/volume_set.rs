//! The listed volumes, and the search for those that may have a content. A long stream has thousands of them.

use std::sync::Arc;

use super::Id;
use super::volume::Volume;

/// The most volumes that a read-ahead enters after those that span its start.
const VOLUMES_AHEAD: usize = 4;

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
        let newest = Some(self.newest()).filter(|volume| volume.spans(id));
        self.older_spanning(id).chain(newest)
    }

    /// The volumes that have the next contents from an id on, and the id from which other volumes have some too.
    pub(super) fn ahead(&self, from: Id) -> (Vec<Arc<Volume>>, Option<Id>) {
        let (_, later) = self.split(from);
        let next = later.iter().take(VOLUMES_AHEAD).map(|span| &self.all[span.place]);
        let volumes = self.older_spanning(from).chain(next).chain([self.newest()]);
        (
            volumes.cloned().collect(),
            later.get(VOLUMES_AHEAD).map(|span| span.lowest),
        )
    }

    fn older_spanning(&self, id: Id) -> impl Iterator<Item = &Arc<Volume>> {
        let (begun, _) = self.split(id);
        let reaching = begun.iter().rev().take_while(move |span| span.reach >= id);
        (reaching.filter(move |span| span.highest >= id)).map(|span| &self.all[span.place])
    }

    /// The spans that begin at or before an id, and those that begin after it.
    fn split(&self, id: Id) -> (&[Span], &[Span]) {
        self.spans
            .split_at(self.spans.partition_point(|span| span.lowest <= id))
    }
}
