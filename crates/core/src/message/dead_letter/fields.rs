//! The routing key and headers that queued messages keep in memory for a dead-letter exchange.
//!
//! They are a cache of the stored content. A message keeps only the headers that some binding names, and equal fields are
//! shared. A queue keeps a limited number of different ones. When a route needs fields that are not kept, the leader
//! [reads](super::unread) them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::StoredFields;
use crate::exchange::Exchanges;
use crate::ids::{ExchangeName, QueueId};
use crate::limits::{DISTINCT_FIELDS_MAX, KEPT_FIELDS_BYTES_MAX, KEPT_HEADER_OVERHEAD};
use crate::machine::state_machine::StateMachine;
use crate::queue::{Page, Pages};

/// What a dead-letter exchange can route a message by. Persisted in snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fields {
    /// None = its [default key](StateMachine::default_key).
    pub(crate) routing_key: Option<String>,
    pub(crate) extra_keys: Vec<String>,
    /// The exchange that it was published to.
    pub(crate) exchange: Option<ExchangeName>,
    pub(crate) headers: BTreeMap<String, String>,
    /// The [`Exchanges::header_generation`] for which `headers` are complete. None if they are unknown.
    generation: Option<u64>,
}

/// The fields of one queue's messages.
#[derive(Debug, Default)]
pub(crate) struct KeptFields {
    pub(crate) by_position: Pages<Arc<Fields>>,
    /// Index: how many messages share each.
    distinct: BTreeMap<Arc<Fields>, u64>,
}

impl Exchanges {
    /// The fields of a message for today's bindings. `headers` is None if they are unknown.
    pub(crate) fn fields(
        &self,
        exchange: Option<&ExchangeName>,
        routing_key: &str,
        extra_keys: &[String],
        headers: Option<&BTreeMap<String, String>>,
    ) -> Fields {
        Fields {
            routing_key: (exchange.is_some() || !routing_key.is_empty()).then(|| routing_key.to_owned()),
            extra_keys: extra_keys.to_vec(),
            exchange: exchange.cloned(),
            headers: headers.map_or_default(|all| self.named_headers(all)),
            generation: headers.map(|_| self.header_generation),
        }
    }

    /// [`fields`](Self::fields) of a message whose content the leader has read.
    pub(super) fn fields_of(&self, stored: &StoredFields) -> Fields {
        let (exchange, headers) = (stored.exchange.as_ref(), stored.headers.as_ref());
        self.fields(exchange, &stored.routing_key, &stored.extra_keys, headers)
    }

    /// Whether these fields have every header that a binding names.
    pub(super) fn has_all_headers(&self, fields: Option<&Fields>) -> bool {
        self.header_names.is_empty() || fields.is_some_and(|it| it.generation == Some(self.header_generation))
    }
}

impl StateMachine {
    /// Keeps the fields of a message that has entered a queue, as far as the limits allow. Headers are given up first.
    pub(crate) fn keep_fields(&mut self, queue: QueueId, position: u64, fields: &Arc<Fields>) {
        let queue = self.existing_queue_mut(queue);
        if queue.head.settings.dead_letter_exchange.is_none() {
            return;
        }
        let distinct_max = match fields.headers.is_empty() {
            true => 2 * DISTINCT_FIELDS_MAX,
            false => DISTINCT_FIELDS_MAX,
        };
        if !queue.fields.insert(position, fields, distinct_max) && !fields.headers.is_empty() {
            let without_headers = Arc::new(Fields {
                headers: BTreeMap::new(),
                generation: None,
                ..Fields::clone(fields)
            });
            (queue.fields).insert(position, &without_headers, 2 * DISTINCT_FIELDS_MAX);
        }
    }
}

impl KeptFields {
    pub(crate) fn get(&self, position: u64) -> Option<Arc<Fields>> {
        self.by_position.get(position).cloned()
    }

    /// Returns false if they are too large, or new while `distinct_max` different ones are kept. The position must be free.
    pub(super) fn insert(&mut self, position: u64, fields: &Arc<Fields>, distinct_max: usize) -> bool {
        let fits = self.distinct.contains_key(fields)
            || self.distinct.len() < distinct_max && fields.bytes() <= KEPT_FIELDS_BYTES_MAX;
        if fits {
            let shared = self.share(fields);
            self.by_position.insert(position, shared);
        }
        fits
    }

    /// Keeps the fields that `other` has at a free position, if it has any.
    pub(crate) fn copy_from(&mut self, other: &Self, position: u64) {
        if let Some(fields) = other.by_position.get(position) {
            let shared = self.share(fields);
            self.by_position.insert(position, shared);
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, position: u64) {
        if !self.by_position.is_empty()
            && let Some(fields) = self.by_position.remove(position)
        {
            let count = self.distinct.get_mut(&fields).expect("it was counted");
            *count -= 1;
            if *count == 0 {
                self.distinct.remove(&fields);
            }
        }
    }

    /// Adds a page from a snapshot. Returns false if it is malformed or out of order.
    pub(crate) fn restore(&mut self, number: u64, mut page: Page<Arc<Fields>>) -> bool {
        page.items_mut().for_each(|fields| *fields = self.share(fields));
        self.by_position.restore(number, page)
    }

    /// Whether the index agrees with the messages.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut recounted = Self::default();
        (self.by_position.iter()).for_each(|(_, fields)| drop(recounted.share(fields)));
        recounted.distinct == self.distinct
    }

    fn share(&mut self, fields: &Arc<Fields>) -> Arc<Fields> {
        let entry = self.distinct.entry(fields.clone());
        let shared = entry.key().clone();
        *entry.or_default() += 1;
        shared
    }
}

impl Fields {
    fn bytes(&self) -> usize {
        let keys = self.routing_key.iter().chain(&self.extra_keys).map(String::len);
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len());
        keys.chain(headers)
            .map(|bytes| bytes + KEPT_HEADER_OVERHEAD)
            .sum()
    }
}
