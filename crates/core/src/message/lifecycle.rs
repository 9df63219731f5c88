//! State transitions of a message.
//!
//! Every change to a record goes through [`insert`](StateMachine::insert), [`change`](StateMachine::change) or
//! [`take`](StateMachine::take), which keep all indexes and counters consistent. The other functions are the transitions in
//! the diagram of [the crate](crate).

use std::sync::Arc;

use quorate_mutants::mutant;

use crate::delivery::quantum::Quantum;
use crate::effect::DeadReason;
use crate::event::{Change, Returned};
use crate::ids::{Millis, QueueId, Timestamp};
use crate::limits::{RETURN_YIELD, YIELD_DOUBLINGS_MAX};
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::RemovalReason;
use crate::queue::capacity::Evictions;
use crate::queue::{Queue, Record, State, Tally, backoff};

impl StateMachine {
    /// A lease ended in failure: the message waits for its next attempt, or its
    /// attempts are used up.
    pub(crate) fn fail(
        &mut self,
        queue: QueueId,
        position: u64,
        failure: Returned,
        error: &str,
        delay: Option<Millis>,
    ) {
        if let Some(record) = self.queues[&queue].records.get(position)
            && let Some(consumer) = self.sessions.holder(queue, record)
        {
            consumer.quantum = Quantum::default();
        }
        self.change(queue, position, |record| record.failed(error));
        self.existing_queue_mut(queue).isolated.remove(&position);
        let settings = self.existing_queue(queue).head.settings.clone();
        let record = self.record(queue, position);
        let used = u32::from(record.failures) - u32::from(mutant!("max-attempts-off-by-one"));
        if settings.deliveries_max != 0 && used >= settings.deliveries_max && record.successor().is_none() {
            self.dead_letter(
                queue,
                position,
                DeadReason::DeliveriesMax,
                &mut Evictions::default(),
            );
        } else {
            let delay = delay.unwrap_or_else(|| backoff(&settings, record.id, u32::from(record.failures)));
            // A lease that ran out needs no explanation.
            let error = if failure == Returned::LeaseExpired {
                ""
            } else {
                error
            };
            self.return_with_error(queue, position, failure, error, delay);
        }
    }

    /// Requeues a message at its original position, at once or after a delay. If its TTL has passed meanwhile, it
    /// expires.
    pub(crate) fn put_back(&mut self, queue: QueueId, position: u64, reason: Returned, delay: Millis) {
        self.return_with_error(queue, position, reason, "", delay);
    }

    /// Requeues a message that its consumer has returned, without using an attempt.
    pub(crate) fn take_back(&mut self, id: QueueId, position: u64, reason: &str, delay: Option<Millis>) {
        let (settings, record) = (&self.existing_queue(id).head.settings, self.record(id, position));
        let delay = delay.unwrap_or_else(|| backoff(settings, record.id, record.grants));
        let least = self
            .surplus_returns(id, position)
            .map_or_default(|_| RETURN_YIELD);
        self.return_with_error(id, position, Returned::Released, reason, delay.max(least));
    }

    /// The same after a timeout. The consumer goes on when it has finished the job, so the delay grows until it outlasts that.
    pub(crate) fn take_back_timed_out(&mut self, id: QueueId, position: u64) {
        let doubled = |surplus: u32| Millis(RETURN_YIELD.0 << surplus.min(YIELD_DOUBLINGS_MAX));
        let delay = self.surplus_returns(id, position).map_or_default(doubled);
        self.put_back(id, position, Returned::LeaseExpired, delay);
    }

    /// Some if a message that comes back must let the ready ones pass: by how many its returns exceed the queue's attempts.
    ///
    /// No limit ends such returns, and a limit is meant to keep one message from holding up the others. But a single active consumer is
    /// meant to keep their order.
    fn surplus_returns(&self, id: QueueId, position: u64) -> Option<u32> {
        let (queue, record) = (self.existing_queue(id), self.record(id, position));
        let settings = &queue.head.settings;
        let returns = record.grants.saturating_sub(record.failures.into());
        let yields = || {
            settings.deliveries_max != 0 && !settings.single_active_consumer && queue.next_ready().is_some()
        };
        returns.checked_sub(settings.deliveries_max).filter(|_| yields())
    }

    /// Makes a delayed message ready.
    pub(crate) fn end_delay(&mut self, queue: QueueId, position: u64) {
        let message = self.record(queue, position).id;
        self.change(queue, position, |record| record.state = State::Ready);
        self.restart_age(queue, position);
        self.follow_due_suspect(queue, position);
        self.emit_event(queue, message, Change::Due);
    }

    fn return_with_error(
        &mut self,
        queue: QueueId,
        position: u64,
        reason: Returned,
        error: &str,
        delay: Millis,
    ) {
        if self.is_expired(queue, position, self.record(queue, position))
            && !self.existing_queue(queue).is_sealed()
        {
            self.expire(queue, position);
            return;
        }
        let until = (delay != Millis(0)).then(|| self.now.after(delay));
        self.change(queue, position, |record| {
            record.state = until.map_or(State::Ready, |until| State::Delayed { until });
        });
        let (message, error) = (self.record(queue, position).id, error.to_owned());
        self.emit_event(queue, message, Change::Returned { reason, error, until });
    }

    /// Dead-letters or removes a message whose TTL has passed, or was ended by a successor.
    pub(crate) fn expire(&mut self, queue: QueueId, position: u64) {
        // A recipient may be waiting for the next message.
        self.dirty_queues.insert(queue);
        if let Some(successor) = self.record(queue, position).successor() {
            self.remove_replaced(queue, position, successor);
        } else if self.existing_queue(queue).head.settings.sends_dead_letters() {
            self.dead_letter(queue, position, DeadReason::Expired, &mut Evictions::default());
        } else {
            self.remove(queue, position, RemovalReason::Expired);
        }
    }

    /// The expiry time of a message whose TTL starts at `begin`: the shorter of its own TTL and the queue's applies.
    pub(crate) fn life_end(&self, queue: QueueId, begin: Timestamp, ttl: Millis) -> Timestamp {
        let ttls = [ttl, self.existing_queue(queue).head.settings.message_ttl];
        let ttl = ttls.into_iter().filter(|ttl| *ttl != Millis(0)).min();
        ttl.map_or(Timestamp::NEVER, |ttl| begin.after(ttl))
    }

    /// A message leaves its queue for good. An acked one may stay in the queue's [history](crate::stream).
    pub(crate) fn remove(&mut self, queue: QueueId, position: u64, removal: RemovalReason) {
        let held = match self.record(queue, position).state {
            State::Leased(ref lease) if removal == RemovalReason::Acked => Some(self.now.since(lease.since)),
            _ => None,
        };
        let left = Change::Left {
            removal,
            reason: None,
            error: String::new(),
            to: Vec::new(),
            held,
        };
        let record = self.leave(queue, position, removal, left);
        if let Some(held) = held
            && let Some(consumer) = self.sessions.holder(queue, &record)
        {
            consumer.quantum.acked(held, consumer.in_flight == 0);
        }
        match held.is_some()
            && self.existing_queue(queue).head.settings.keeps_history()
            && !record.is_replayed()
        {
            true => self.append_to_stream(queue, record),
            false => self.drop_content(record.content()),
        }
    }

    /// Removes a message from a queue, counts the removal and emits its event.
    pub(crate) fn leave(
        &mut self,
        queue: QueueId,
        position: u64,
        removal: RemovalReason,
        left: Change,
    ) -> Record {
        let record = self.take(queue, position);
        let from = self.existing_queue_mut(queue);
        *from.head.totals.of_mut(removal) += 1;
        from.dedup.left(queue, &record, removal);
        self.exchanges.message_left(queue, &record, removal);
        if removal != RemovalReason::Replaced {
            self.remember_newest(queue, &record);
        }
        self.emit_event(queue, record.id, left);
        record
    }

    // ------------------------------------------------ records and their indexes

    /// Appends a record to a queue, in the named group or in none if the name is empty. Returns its position, at which
    /// a stream has no record.
    pub(crate) fn insert(&mut self, id: QueueId, mut record: Record, group: &str) -> u64 {
        record.leave_queue();
        self.insert_at(id, None, record, group)
    }

    /// As [`insert`](Self::insert), for a record that has nothing left of another queue. `position` is that of a replaced one.
    pub(crate) fn insert_at(
        &mut self,
        id: QueueId,
        position: Option<u64>,
        mut record: Record,
        group: &str,
    ) -> u64 {
        let head = &self.existing_queue(id).head;
        if head.settings.is_stream() {
            let position = head.next_position;
            self.append_to_stream(id, record);
            return position;
        }
        self.count_bytes(id, Tally::of(&record).bytes.cast_signed());
        self.in_transit.add(&record);
        let queue = self.existing_queue_mut(id);
        record.group = queue.join_group(group);
        let has_arrived = record.arrived().is_some();
        let position = queue.add(position, record);
        if has_arrived {
            self.restart_age(id, position);
        }
        self.index_record(id, position);
        position
    }

    /// The group of a message; empty if it has none. Call it before the message is removed.
    pub(crate) fn group_name(&self, queue: QueueId, position: u64) -> Arc<str> {
        let group = self.record(queue, position).group;
        self.existing_queue(queue).groups.name(group)
    }

    pub(crate) fn change(&mut self, queue: QueueId, position: u64, change: impl FnOnce(&mut Record)) {
        self.catch_up_ttl(queue, position);
        self.unindex_record(queue, position);
        let Queue { records, lookup, .. } = self.existing_queue_mut(queue);
        let record = records.get_mut(position).expect("the caller saw it");
        let was_delayed = matches!(record.state, State::Delayed { .. });
        let was_replaceable = record.is_replaceable();
        change(record);
        if record.is_replaceable() != was_replaceable {
            lookup.remove(position, record);
            lookup.insert(position, record);
        }
        if was_delayed && !matches!(record.state, State::Delayed { .. }) {
            self.existing_queue_mut(queue).forget_delivery_time(position);
        }
        self.index_record(queue, position);
    }

    pub(crate) fn take(&mut self, id: QueueId, position: u64) -> Record {
        self.catch_up_ttl(id, position);
        self.unindex_record(id, position);
        let record = self.existing_queue_mut(id).remove(position);
        self.count_bytes(id, -Tally::of(&record).bytes.cast_signed());
        self.in_transit.remove(&record);
        record
    }

    /// Enters a record into the indexes that follow from it.
    pub(crate) fn index_record(&mut self, id: QueueId, position: u64) {
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        let record = queue.enlist(position);
        if let Some(at) = record.due() {
            self.deadlines.insert(at, Due::Message { queue: id, position });
        }
        match record.state {
            State::Ready => {
                self.dirty_queues.insert(id);
            }
            State::Leased(_) => {
                if let Some((session, consumer)) = record.consumer() {
                    self.hold(session, consumer, id, position);
                }
            }
            State::Dead { backlog, .. } => {
                queue.isolated.remove(&position);
                queue
                    .records
                    .get_mut(position)
                    .expect("the caller saw it")
                    .clear_suspicion();
                if backlog {
                    queue.backlog.insert(position);
                    self.follow_backlog(id);
                }
            }
            State::Delayed { .. } => {}
        }
    }

    fn unindex_record(&mut self, id: QueueId, position: u64) {
        let queue = self.queues.get_mut(&id).expect("the caller saw it");
        let may_block =
            queue.head.settings.single_active_consumer || queue.is_limited || !queue.isolated.is_empty();
        let record = queue.strike(position);
        // This message may have blocked its group, the next single active consumer, those behind an isolated one, or a
        // queue at its cap on leased messages.
        if record.group != 0 || may_block {
            self.dirty_queues.insert(id);
        }
        if let Some(at) = record.due() {
            self.deadlines.remove(at, Due::Message { queue: id, position });
        }
        match record.state {
            State::Dead { backlog: true, .. } => {
                queue.backlog.remove(position);
                self.follow_backlog(id);
            }
            State::Leased(_) => {
                if let Some((session, consumer)) = record.consumer() {
                    self.let_go(session, consumer, id, position);
                }
            }
            State::Ready | State::Delayed { .. } | State::Dead { .. } => {}
        }
    }

    pub(crate) fn existing_queue(&self, queue: QueueId) -> &Queue {
        self.queues
            .get(&queue)
            .expect("ids of queues are not kept longer than the queues")
    }

    pub(crate) fn existing_queue_mut(&mut self, queue: QueueId) -> &mut Queue {
        self.queues
            .get_mut(&queue)
            .expect("ids of queues are not kept longer than the queues")
    }

    pub(crate) fn record(&self, queue: QueueId, position: u64) -> &Record {
        self.existing_queue(queue)
            .records
            .get(position)
            .expect("positions are not kept longer than the records")
    }
}
