//! Dead letters that wait for their targets outlive their queue, from machine version 4 on.
//!
//! A queue that ends with a backlog becomes a *backlog queue*: it loses its other messages, consumers and bindings, and gets
//! a new name, so that the old one is free. It drops a dead letter that no capacity would help, and is deleted when it is
//! empty. Only a native delete and the delete of a vhost remove a backlog with its queue.

use crate::broker::Broker;
use crate::command::{BACKLOG_QUEUE_PREFIX, Settings};
use crate::ids::{Millis, QueueId, QueueName};
use crate::queue::{Head, State};
use crate::version::MachineVersion;

impl Settings {
    /// Whether the queue holds the waiting dead letters of a deleted queue.
    #[must_use]
    pub fn is_backlog_queue(&self) -> bool {
        self.former_name.is_some()
    }

    /// Whether the broker has made the queue, and clients can neither fill nor consume it.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.is_delay_queue() || self.is_backlog_queue()
    }
}

impl Head {
    /// The queue that its dead letters come from.
    pub(crate) fn origin(&self) -> &QueueName {
        self.settings.former_name.as_ref().unwrap_or(&self.name)
    }
}

impl Broker {
    /// Deletes a queue, except for its backlog. Returns the number of messages that stay.
    pub(crate) fn end_queue(&mut self, id: QueueId) -> u64 {
        let queue = self.held(id);
        let (waiting, all) = (queue.backlog.len() as u64, queue.tallies.all().count);
        if waiting == 0 || self.version < MachineVersion::V4 || queue.head.settings.is_backlog_queue() {
            self.remove_queue(id);
            return 0;
        }
        let Head { name, settings, .. } = &queue.head;
        let new_name = self.backlog_queue_name(name, id);
        let settings = Settings {
            former_name: Some(name.clone()),
            owner: None,
            auto_delete: false,
            idle_ttl: Millis(0),
            overrides: None,
            ..Settings::clone(settings)
        };
        self.cancel_recipients(id);
        self.defer_delete(id, all - waiting, |state| {
            !matches!(state, State::Dead { backlog: true, .. })
        });
        self.unlink_queue(id);
        self.names.insert(new_name.clone(), id);
        let head = &mut self.held_mut(id).head;
        (head.name, head.settings) = (new_name, settings.into());
        waiting
    }

    fn backlog_queue_name(&self, former: &QueueName, id: QueueId) -> QueueName {
        let named =
            |suffix: String| QueueName::join(former.vhost(), &format!("{BACKLOG_QUEUE_PREFIX}{suffix}"));
        let mut names = (id.0..).filter_map(|number| {
            let long = named(format!("{}.{number:x}", former.as_str()));
            long.or_else(|_| named(format!("{number:x}"))).ok()
        });
        let free = names.find(|name| !self.names.contains_key(name));
        free.expect("the number of queues is limited")
    }
}
