//! The queues that a move has lately taken out of a group.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize, Serializer};

use crate::ids::{QueueId, QueueName, Timestamp};
use crate::limits::CLIENT_TTL;

type ById = BTreeMap<QueueId, (QueueName, Timestamp)>;

/// `by_id` is persisted in snapshots. The other fields are indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "ById")]
pub(super) struct Departures {
    by_id: ById,
    by_name: BTreeSet<(QueueName, QueueId)>,
    by_time: BTreeSet<(Timestamp, QueueId)>,
}

impl Departures {
    /// When a queue has left.
    pub(super) fn time_of(&self, queue: QueueId) -> Option<Timestamp> {
        self.by_id.get(&queue).map(|(_, at)| *at)
    }

    /// The queues that have left under this name, in the order of their ids.
    pub(super) fn named(&self, name: &QueueName) -> impl Iterator<Item = QueueId> + use<'_> {
        let all = (name.clone(), QueueId(0))..=(name.clone(), QueueId(u64::MAX));
        self.by_name.range(all).map(|(_, queue)| *queue)
    }

    /// Records a departure, and forgets those that no client can still retry a request for.
    pub(super) fn record(&mut self, queue: QueueId, name: QueueName, now: Timestamp) {
        if self.by_id.last_key_value().is_none_or(|(_, (_, at))| *at != now) {
            while let Some(&(at, oldest)) = self.by_time.first()
                && at.after(CLIENT_TTL) <= now
            {
                self.remove(oldest);
            }
        }
        self.remove(queue);
        self.insert(queue, name, now);
    }

    pub(super) fn remove(&mut self, queue: QueueId) {
        if let Some((name, at)) = self.by_id.remove(&queue) {
            self.by_name.remove(&(name, queue));
            self.by_time.remove(&(at, queue));
        }
    }

    fn insert(&mut self, queue: QueueId, name: QueueName, at: Timestamp) {
        self.by_name.insert((name.clone(), queue));
        self.by_time.insert((at, queue));
        self.by_id.insert(queue, (name, at));
    }
}

impl From<ById> for Departures {
    fn from(by_id: ById) -> Self {
        let mut departures = Self::default();
        for (queue, (name, at)) in by_id {
            departures.insert(queue, name, at);
        }
        departures
    }
}

impl Serialize for Departures {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}
