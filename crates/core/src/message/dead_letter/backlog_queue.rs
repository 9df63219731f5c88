//! Dead letters that wait for their targets outlive their queue.
//!
//! A queue that ends with a backlog becomes a *backlog queue*: it loses its other messages, consumers and bindings, and gets
//! a new name, so that the old one is free. It is deleted when it is empty. Only a native delete and the delete of a vhost
//! remove a backlog with its queue.
//!
//! It drops a dead letter that no capacity would help. One whose target is missing, or has no route for it, first waits for
//! [`ROUTE_WAIT`]. A policy can give each temporary queue such a target, so only a few backlog queues wait in this way.
//!
//! The root cannot tell whether a placed queue has a backlog. So each one with a dead-letter target becomes a backlog queue,
//! which a node deletes when all its partitions are empty.

use super::{Blocked, DeadLetterRoute};
use crate::command::{BACKLOG_QUEUE_PREFIX, Destination, Settings};
use crate::effect::DeadReason;
use crate::exchange::Node;
use crate::ids::{Millis, QueueId, QueueName, VhostName};
use crate::legacy::OldRule;
use crate::limits::{ROUTE_WAIT, ROUTE_WAITERS_MAX, ROUTE_WAITERS_QUOTA_DIVISOR};
use crate::machine::state_machine::StateMachine;
use crate::queue::capacity::Evictions;
use crate::queue::{Head, State};
use crate::quota::QuotaOwner;

impl Settings {
    /// Whether the queue holds the waiting dead letters of a deleted queue.
    #[must_use]
    pub fn is_backlog_queue(&self) -> bool {
        self.former_name.is_some()
    }

    /// Whether its dead letters go to a queue or an exchange.
    #[must_use]
    pub fn has_dead_letter_target(&self) -> bool {
        self.dead_letter_queue.is_some() || self.dead_letter_exchange.is_some()
    }

    /// Whether the broker has made the queue, and clients can neither fill nor consume it.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        self.is_delay_queue() || self.is_backlog_queue()
    }

    /// Of an internal queue: the exchange or the deleted queue whose messages it holds.
    #[must_use]
    pub fn serves(&self) -> Option<Destination> {
        match self.is_delay_queue() {
            true => self.dead_letter_exchange.clone().map(Destination::Exchange),
            false => self.former_name.clone().map(Destination::Queue),
        }
    }
}

impl Head {
    /// The queue that its dead letters come from.
    pub(crate) fn origin(&self) -> &QueueName {
        self.settings.former_name.as_ref().unwrap_or(&self.name)
    }
}

impl StateMachine {
    /// Deletes a queue, except for its backlog. Returns the number of messages that stay.
    pub(crate) fn end_queue(&mut self, id: QueueId) -> u64 {
        let queue = self.existing_queue(id);
        let (waiting, Head { name, settings, .. }) = (queue.backlog.len() as u64, &queue.head);
        let may_have_backlog =
            waiting > 0 || settings.placement.is_some() && settings.has_dead_letter_target();
        if !may_have_backlog || self.rules.has(OldRule::BacklogEndsWithQueue) || settings.is_backlog_queue() {
            self.remove_queue(id);
            return 0;
        }
        let new_name = self.backlog_queue_name(name, id);
        let settings = Settings {
            former_name: Some(name.clone()),
            awaits_routes: self.may_await_routes(name, settings).then_some(()),
            owner: None,
            auto_delete: false,
            idle_ttl: Millis(0),
            overrides: None,
            further_policies: None,
            ..Settings::clone(settings)
        };
        self.keep_only_backlog(id, new_name, settings);
        waiting
    }

    /// Whether one more backlog queue may wait for routes, without taking the place of a queue that a client needs.
    fn may_await_routes(&self, name: &QueueName, settings: &Settings) -> bool {
        if self.rules.has(OldRule::BacklogQueueAwaitsNoRoute) {
            return false;
        }
        let quotas =
            QuotaOwner::of_queue(name, settings).filter_map(|owner| self.quotas().get(&owner)?.queues);
        let shares = quotas.map(|quota| quota / ROUTE_WAITERS_QUOTA_DIVISOR);
        let waiters_max = shares.fold(ROUTE_WAITERS_MAX, u64::min) as usize;
        let vhost = VhostName::new(name.vhost()).expect("it was checked with its name");
        self.backlog_queues_in(&vhost).take(waiters_max).count() < waiters_max
    }

    /// Whether a backlog queue keeps a dead letter that has found no route.
    pub(super) fn awaits_route(
        &self,
        queue: QueueId,
        position: u64,
        route: &Result<DeadLetterRoute, Blocked>,
    ) -> bool {
        matches!(route, Err(Blocked::NoTarget { .. }))
            && self.existing_queue(queue).head.settings.awaits_routes.is_some()
            && matches!(self.record(queue, position).state, State::Dead { at, .. } if self.now < at.after(ROUTE_WAIT))
    }

    /// Turns a queue into a backlog queue with this name and these settings.
    pub(crate) fn keep_only_backlog(&mut self, id: QueueId, name: QueueName, settings: Settings) {
        let queue = self.existing_queue(id);
        let others = queue.tallies.all().count - queue.backlog.len() as u64;
        self.cancel_recipients(id);
        self.discard_stream(id);
        self.defer_delete(id, others, |state| {
            !matches!(state, State::Dead { backlog: true, .. })
        });
        self.unlink_queue(id);
        self.revise(settings.placement.as_ref(), Node::Queue(id));
        self.note_former_owner(settings.placement.as_ref(), self.name_of_node(Node::Queue(id)));
        self.names.insert(name.clone(), id);
        self.unindex_node(Node::Queue(id));
        let head = &mut self.existing_queue_mut(id).head;
        (head.name, head.settings) = (name, settings.into());
        self.index_node(Node::Queue(id));
    }

    /// In the root: the backlog queues that are in placements.
    pub fn placed_backlog_queues(&self) -> impl Iterator<Item = &QueueName> {
        let named = self.vhosts().flat_map(|vhost| self.backlog_queues_in(vhost));
        named.filter(|name| {
            self.settings(name)
                .is_some_and(|it| it.is_backlog_queue() && it.placement.is_some())
        })
    }

    fn backlog_queues_in<'a>(&'a self, vhost: &'a VhostName) -> impl Iterator<Item = &'a QueueName> {
        let prefix = QueueName::in_vhost(vhost, BACKLOG_QUEUE_PREFIX).ok();
        let names = self.queue_names_in(vhost, prefix.as_ref());
        names.take_while(|name| name.as_str().starts_with(BACKLOG_QUEUE_PREFIX))
    }

    /// In place of assignment: releases the messages that an operator has made ready, and deletes an internal queue that is no
    /// longer needed. Neither the root nor a shard can tell that of a placed one.
    pub(crate) fn serve_internal_queue(&mut self, id: QueueId) {
        while let Some(position) = self.existing_queue(id).first_droppable() {
            self.dead_letter(id, position, DeadReason::Expired, &mut Evictions::default());
        }
        let queue = self.existing_queue(id);
        let is_placed = queue.head.settings.placement.is_some() || self.shard_role.is_some();
        if queue.tallies.all().count == 0 && !is_placed && !self.delays_for_an_exchange(&queue.head.name) {
            self.set_expiry(id, Some(self.now));
        }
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
