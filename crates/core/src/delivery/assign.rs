//! Assignment of ready messages to consumers and waiting lease requests.
//!
//! A message is assigned by the command that makes the assignment possible. After each command, every queue that gained
//! a ready message or a free recipient is processed: the [next message](Queue::next_ready) goes to the next recipient,
//! until either runs out. Recipients with the highest priority are served first, round-robin. A consumer takes one
//! message, or its [quantum](crate::delivery::quantum), and moves to the back. A waiting lease request has priority 0 and takes
//! part in the same rounds; if it received any message, it is answered at the end of the command.
//!
//! A queue that reaches [`ASSIGNED_PER_ENTRY_MAX`](limits::ASSIGNED_PER_ENTRY_MAX) is *unfinished*, and continues in the next
//! entry.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::delivery::poison::Allowed;
use crate::effect::{Effect, Leased};
use crate::event::{Change, LeasedBy};
use crate::ids::{
    ClientId, ConsumerId, Millis, NodeId, QueueId, QueueName, RequestId, SessionId, Timestamp, Token,
};
use crate::legacy::OldRule;
use crate::limits;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::placement::PARTITION_BITS;
use crate::queue::{Holder, Lease, Queue, Recipient, Record, State, Turn, check_lease, invalid};

/// Passing over this many recipients or suspects takes about as long as one delivery.
const PASSED_OVER_PER_DELIVERY: usize = 16;
/// Replacing one message of a backlog counts as this many deliveries, which keeps an entry as short as one with expiries.
const DELIVERIES_PER_REPLACEMENT: usize = 16;

/// Waiting lease requests.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    pub(crate) by_request: BTreeMap<(ClientId, u64), Waiter>,
    /// Index.
    pub(crate) by_node: BTreeSet<(NodeId, ClientId, u64)>,
}

/// One waiting lease request. Persisted in snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waiter {
    pub(crate) request: RequestId,
    pub(crate) queue: QueueId,
    pub(crate) node: NodeId,
    pub(crate) count_max: u32,
    pub(crate) lease: Option<Millis>,
    pub(crate) until: Timestamp,
    pub(crate) turn: u64,
}

/// What a lease command asks for.
pub(crate) struct Pull<'a> {
    pub(crate) request: Option<RequestId>,
    pub(crate) queue: &'a QueueName,
    pub(crate) count_max: u32,
    pub(crate) lease: Option<Millis>,
    pub(crate) wait: Millis,
    pub(crate) node: NodeId,
}

/// The response to one lease command, while it is being filled.
#[derive(Default)]
struct Answer {
    leased: Vec<Leased>,
    /// An upper bound on its encoded size in any protocol.
    bytes: usize,
}

impl Answer {
    /// Bytes for a delivery's numeric fields, token and framing.
    const FIXED_BYTES: usize = 256;
    /// Bytes for those plus two queue names and three errors.
    const OVERHEAD_BYTES_MAX: usize = 4 * 1024;
}

impl Waiters {
    pub(crate) fn insert(&mut self, waiter: Waiter) {
        let RequestId { client, sequence, .. } = waiter.request;
        self.by_node.insert((waiter.node, client, sequence));
        self.by_request.insert((client, sequence), waiter);
    }

    fn remove(&mut self, client: ClientId, sequence: u64) -> Option<Waiter> {
        let waiter = self.by_request.remove(&(client, sequence))?;
        self.by_node.remove(&(waiter.node, client, sequence));
        Some(waiter)
    }
}

impl StateMachine {
    /// Whether a new recipient would get a message of a queue at once.
    #[must_use]
    pub fn can_deliver(&self, name: &QueueName) -> bool {
        let queue = self.names.get(name).map(|id| self.existing_queue(*id));
        queue.is_some_and(|queue| queue.may_deliver() && queue.next_ready().is_some())
    }

    /// At least the bytes of a queue's largest message. None if its messages are in shards.
    #[must_use]
    pub fn largest_message_bytes(&self, name: &QueueName) -> Option<u64> {
        let queue = self.existing_queue(*self.names.get(name)?);
        (queue.head.settings.placement.is_none()).then_some(queue.largest_message_bytes)
    }

    pub(crate) fn pull(&mut self, pull: &Pull<'_>) -> Outcome {
        if !(1..=limits::LEASE_COUNT_MAX).contains(&pull.count_max) {
            let problem = format!("1 to {}, not {}", limits::LEASE_COUNT_MAX, pull.count_max);
            return Err(invalid("max_messages", problem));
        }
        check_lease("lease_ms", pull.lease)?;
        if pull.wait > limits::WAIT_MAX {
            let problem = format!("at most {} ms, not {}", limits::WAIT_MAX.0, pull.wait.0);
            return Err(invalid("wait_ms", problem));
        }
        let queue = self.queue_id(pull.queue)?;
        self.check_leasable(queue)?;
        if self.existing_queue(queue).head.settings.single_active_consumer {
            return Err(Rejection::SingleActiveConsumer(pull.queue.clone()));
        }
        let waits = pull.wait != Millis(0);
        if waits && pull.request.is_none() {
            return Err(invalid("request_id", "a lease that waits needs one".to_owned()));
        }
        self.note_use(queue);
        let leased = self.lease_ready(queue, pull);
        match pull.request {
            Some(request) if waits && leased.is_empty() => self.wait(queue, request, pull),
            _ => Ok(Reply::Leased(leased)),
        }
    }

    pub(crate) fn get(&mut self, session: SessionId, consumer: ConsumerId, name: &QueueName) -> Outcome {
        let node = self.sessions.get(session)?.head.node;
        let queue = self.queue_id(name)?;
        self.check_leasable(queue)?;
        if self.existing_queue(queue).head.settings.single_active_consumer && !self.allows_gets(queue) {
            return Err(Rejection::SingleActiveConsumer(name.clone()));
        }
        self.note_use(queue);
        let position = if self.existing_queue(queue).may_deliver() {
            self.first_ready(queue, Allowed::Anything)
        } else {
            None
        };
        let holder = LeasedBy::Consumer {
            session,
            consumer,
            node,
        };
        let leased =
            position.map(|position| self.grant(queue, position, holder, Some(limits::SESSION_LEASE)));
        Ok(Reply::Leased(leased.into_iter().collect()))
    }

    fn wait(&mut self, queue: QueueId, request: RequestId, pull: &Pull<'_>) -> Outcome {
        if self.waiters.by_request.len() >= limits::WAITERS_MAX {
            return Err(Rejection::LimitExceeded(format!(
                "{} leases that wait",
                limits::WAITERS_MAX
            )));
        }
        let RequestId { client, sequence, .. } = request;
        let until = self.now.after(pull.wait);
        let held = self.existing_queue_mut(queue);
        let turn = held.next_turn();
        held.recipients
            .insert(Turn::unranked(turn), Recipient::Waiter(client, sequence));
        self.deadlines.insert(until, Due::Waiter { client, sequence });
        let (node, count_max, lease) = (pull.node, pull.count_max, pull.lease);
        self.waiters.insert(Waiter {
            request,
            queue,
            node,
            count_max,
            lease,
            until,
            turn,
        });
        Ok(Reply::Waiting)
    }

    fn lease_ready(&mut self, queue: QueueId, pull: &Pull<'_>) -> Vec<Leased> {
        let holder = LeasedBy::Puller(pull.request.map(|request| request.client));
        let mut answer = Answer::default();
        while answer.leased.len() < pull.count_max as usize
            && self.existing_queue(queue).may_deliver()
            && let Some(position) = self.first_ready(queue, Allowed::Anything)
            && self.fits(&answer, queue, position)
        {
            self.grant_into(&mut answer, queue, position, holder, pull.lease);
        }
        answer.leased
    }

    /// Whether a message fits into a response. The first always does.
    fn fits(&self, answer: &Answer, queue: QueueId, position: u64) -> bool {
        if answer.leased.is_empty() || self.rules.has(OldRule::LeaseResponseUnlimited) {
            return true;
        }
        let content_bytes = self.bytes_in_answer(queue, position);
        answer.bytes + content_bytes + Answer::OVERHEAD_BYTES_MAX <= limits::LEASE_ANSWER_BYTES_MAX
    }

    fn grant_into(
        &mut self,
        answer: &mut Answer,
        queue: QueueId,
        position: u64,
        holder: LeasedBy,
        lease: Option<Millis>,
    ) {
        let content_bytes = self.bytes_in_answer(queue, position);
        let leased = self.grant(queue, position, holder, lease);
        let dead_letter = leased.dead_letter.as_ref().map_or(0, |letter| {
            letter.origin.as_str().len() + letter.first_error.len() + letter.last_error.len()
        });
        let texts = leased.queue.as_str().len() + leased.last_error.len() + dead_letter;
        answer.bytes += Answer::FIXED_BYTES + texts + content_bytes;
        answer.leased.push(leased);
    }

    /// The most that a message's content takes in a response. That may have headers as text which the content has only in its AMQP
    /// properties. Such a text is never longer than the properties.
    fn bytes_in_answer(&self, queue: QueueId, position: u64) -> usize {
        let record = self.record(queue, position);
        let headers_bytes = match self.rules.has(OldRule::LeaseCountsHeadersOnce) {
            true => 0,
            false => record.properties_bytes,
        };
        record.content_bytes as usize + headers_bytes as usize
    }

    /// Assigns a queue's ready messages to its recipients.
    pub(crate) fn assign(&mut self, id: QueueId) {
        self.follow_stream(id);
        if self
            .queues
            .get(&id)
            .is_some_and(|queue| queue.head.settings.is_internal() && !queue.is_sealed())
        {
            return self.serve_internal_queue(id);
        }
        self.elect(id);
        if self.unfinished.contains(&id) {
            return;
        }
        let began = self.assigned;
        while (self.queues.get(&id)).is_some_and(Queue::has_backlog_to_replace) && self.may_assign(id, began)
        {
            self.replace_backlog(id);
            self.assigned += DELIVERIES_PER_REPLACEMENT;
        }
        let mut served = Vec::new();
        let mut shares: BTreeMap<(ClientId, u64), Answer> = BTreeMap::new();
        while let Some(recipient) = self.next_recipient(id)
            && self.may_assign(id, began)
        {
            let queue = self.existing_queue(id);
            let position = if queue.may_isolate() {
                let allowed = self.allowed(queue, recipient);
                self.assigned += queue.passed_over(recipient) / PASSED_OVER_PER_DELIVERY;
                let position = self.first_ready(id, allowed);
                // Messages that expired just now may have left another suspect first, or only suspects.
                if self.next_recipient(id) != Some(recipient)
                    || self.allowed(self.existing_queue(id), recipient) != allowed
                {
                    continue;
                }
                position
            } else {
                self.first_ready(id, Allowed::Anything)
            };
            let Some(position) = position else {
                break;
            };
            self.assigned += 1;
            match recipient {
                Recipient::Consumer(session, consumer) => self.deliver(id, position, session, consumer),
                Recipient::Waiter(client, sequence) => {
                    let share = shares.entry((client, sequence)).or_default();
                    if share.leased.is_empty() {
                        served.push((client, sequence));
                    }
                    self.serve(id, position, (client, sequence), share);
                }
            }
        }
        for (client, sequence) in served {
            let leased = shares.remove(&(client, sequence)).unwrap_or_default().leased;
            self.answer(client, sequence, leased);
        }
        // Messages that a consumer is about to take do not count against the queue's limit.
        while self.may_assign(id, began) && self.trim_one(id) {
            self.assigned += 1;
        }
    }

    /// Whether the entry's limit lets a queue go on, which began when the entry had assigned so many. If not, the queue is
    /// unfinished.
    fn may_assign(&mut self, id: QueueId, began: usize) -> bool {
        let may = self.assigned < limits::ASSIGNED_PER_ENTRY_MAX
            || self.assigned - began < limits::ASSIGNED_PER_QUEUE_MIN
            || self.rules.has(OldRule::AssignmentUnlimited);
        if !may {
            self.unfinished.insert(id);
        }
        may
    }

    /// Makes those of the queues unfinished that have something to deliver, to drop or to replace. It depends only on persisted state, so a
    /// restore finds the same queues.
    pub(crate) fn keep_unfinished(&mut self, mut queues: BTreeSet<QueueId>) {
        queues.retain(|id| {
            let is_replacing = self.queues.get(id).is_some_and(Queue::has_backlog_to_replace);
            is_replacing || self.has_unassigned(*id) || self.first_excess(*id).is_some()
        });
        self.unfinished = queues;
    }

    /// Whether a recipient could take a message now. An expired message is left to its deadline.
    pub(crate) fn has_unassigned(&self, id: QueueId) -> bool {
        self.next_recipient(id).is_some_and(|recipient| {
            let queue = self.existing_queue(id);
            let next = queue.next_within(self.allowed(queue, recipient));
            next.is_some_and(|position| !self.is_expired(id, position, self.record(id, position)))
        })
    }

    /// The next recipient, if any can take a message.
    pub(crate) fn next_recipient(&self, id: QueueId) -> Option<Recipient> {
        let queue = self.queues.get(&id)?;
        if !queue.may_deliver() {
            return None;
        }
        if queue.head.settings.single_active_consumer {
            return self.first_allowed(queue, self.active_recipient(id).into_iter());
        }
        if !queue.may_isolate() {
            return queue
                .recipients
                .first_key_value()
                .map(|(_, recipient)| *recipient);
        }
        self.first_allowed(queue, queue.recipients.values().copied())
    }

    /// The first message that can be leased. Expired messages ahead of it are removed here if their deadline has not
    /// been processed yet, and duplicates in transit are withheld. If they exceed the limit of one entry, nothing is
    /// leased until a later entry removes the rest.
    fn first_ready(&mut self, queue: QueueId, allowed: Allowed) -> Option<u64> {
        loop {
            let position = self.existing_queue(queue).next_within(allowed)?;
            let record = self.record(queue, position);
            let is_expired = self.is_expired(queue, position, record);
            if !is_expired && !record.is_duplicate_in_transit() {
                return Some(position);
            }
            if self.ended_early >= limits::DUE_PER_ENTRY_MAX {
                // No deadline stands for a duplicate.
                self.unfinished.extend((!is_expired).then_some(queue));
                return None;
            }
            self.ended_early += 1;
            match is_expired {
                true => self.expire(queue, position),
                false => self.withhold_duplicate(queue, position),
            }
        }
    }

    /// Delivers a message to a consumer, which moves to the back if that ends its turn.
    fn deliver(&mut self, queue: QueueId, position: u64, session: SessionId, id: ConsumerId) {
        let from = self.queues.get_mut(&queue).expect("the caller saw it");
        let held = self
            .sessions
            .by_id
            .get_mut(&session)
            .expect("recipients are of live sessions");
        let (node, epoch) = (held.head.node, held.head.epoch);
        let consumer = held
            .consumers
            .get_mut(&id)
            .expect("recipients are live consumers");
        let (lease, may_isolate) = (consumer.lease, from.may_isolate());
        let has_credit = consumer.free_credit() > 1;
        if let Some(link) = &mut consumer.link_credit {
            link.unreported
                .insert(next_grant(self.grants, self.shard_role.is_some()));
        }
        let goes_on = from.consumers.len() > limits::FEW_CONSUMERS
            && consumer.quantum.take(from.burst.add(self.index), has_credit);
        if !goes_on {
            from.recipients.remove(&consumer.turn());
            consumer.turn = from.next_turn();
        }
        // Holding the lease puts the consumer back in line if it can take more.
        let holder = LeasedBy::Consumer {
            session,
            consumer: id,
            node,
        };
        let leased = self.grant(queue, position, holder, lease);
        if may_isolate {
            self.follow_trial(queue, position, session, id);
        }
        self.effects.push(Effect::Deliver {
            node,
            session,
            epoch,
            consumer: id,
            leased,
        });
    }

    /// Gives a message to a waiting request, which moves to the back if it asked for more. If the message does not fit
    /// into its response, the request leaves the rotation without it.
    fn serve(&mut self, queue: QueueId, position: u64, request: (ClientId, u64), share: &mut Answer) {
        if !self.fits(share, queue, position) {
            let turn = Turn::unranked(self.waiters.by_request[&request].turn);
            self.existing_queue_mut(queue).recipients.remove(&turn);
            return;
        }
        let turn = self.existing_queue_mut(queue).next_turn();
        let waiter = self
            .waiters
            .by_request
            .get_mut(&request)
            .expect("recipients are live waiters");
        let (lease, count_max) = (waiter.lease, waiter.count_max as usize);
        let before = std::mem::replace(&mut waiter.turn, turn);
        let recipients = &mut self.existing_queue_mut(queue).recipients;
        recipients.remove(&Turn::unranked(before));
        if share.leased.len() + 1 < count_max {
            recipients.insert(Turn::unranked(turn), Recipient::Waiter(request.0, request.1));
        }
        let holder = LeasedBy::Puller(Some(request.0));
        self.grant_into(share, queue, position, holder, lease);
    }

    pub(super) fn grant(
        &mut self,
        id: QueueId,
        position: u64,
        holder: LeasedBy,
        lease: Option<Millis>,
    ) -> Leased {
        self.grants = next_grant(self.grants, self.shard_role.is_some());
        self.existing_queue_mut(id).take_turn(position);
        let queue = self.existing_queue(id);
        let until = self.now.after(lease.unwrap_or(queue.head.settings.lease));
        let lease = Lease {
            grant: self.grants,
            since: self.now,
            until,
            holder: Holder::from(holder),
            token_position: None,
        };
        self.change(id, position, |record| {
            record.grants = record.grants.saturating_add(1);
            record.flags.set_deferred(false);
            record.state = State::Leased(Box::new(lease));
        });
        let queue = self.existing_queue_mut(id);
        let record = queue.records.get(position).expect("it was changed just now");
        let leased = queue.leased(position, record, lease);
        let due_at = queue.due_at(position, record);
        let is_first = record.grants == 1;
        queue.head.totals.redelivered += u64::from(!is_first);
        if queue.is_limited {
            self.take_tokens(id, position);
        }
        let began = Change::Leased {
            grant: lease.grant,
            attempt: leased.token.attempt,
            holder,
            until,
            waited: is_first.then(|| self.now.since(due_at)),
        };
        self.emit_event(id, leased.message, began);
        leased
    }

    // ------------------------------------------------------------------ waiters

    /// Points a retried waiting request at the node that holds its caller.
    pub(crate) fn retarget(&mut self, request: RequestId, node: NodeId) {
        if let Some(mut waiter) = self.waiters.remove(request.client, request.sequence) {
            waiter.node = node;
            waiter.request = request;
            self.waiters.insert(waiter);
        }
    }

    /// Completes a waiting request with its leases.
    pub(crate) fn answer(&mut self, client: ClientId, sequence: u64, leased: Vec<Leased>) {
        let Some(Waiter {
            node, request, queue, ..
        }) = self.remove_waiter(client, sequence)
        else {
            return;
        };
        self.wait_ended(queue);
        self.requests
            .replace(client, sequence, Ok(Reply::Leased(leased.clone())));
        self.effects.push(Effect::LeaseAnswered {
            node,
            request,
            leased,
        });
    }

    /// Removes a waiting request without a response.
    pub(crate) fn remove_waiter(&mut self, client: ClientId, sequence: u64) -> Option<Waiter> {
        let waiter = self.waiters.remove(client, sequence)?;
        self.deadlines
            .remove(waiter.until, Due::Waiter { client, sequence });
        if let Some(queue) = self.queues.get_mut(&waiter.queue) {
            queue.recipients.remove(&Turn::unranked(waiter.turn));
        }
        Some(waiter)
    }

    /// Cancels all waiting requests of callers on a node that is gone. A retry of such a request gets an empty
    /// response, as after a timeout.
    pub(crate) fn give_up_waiters_of(&mut self, node: NodeId) {
        let all = (node, ClientId(0), 0)..=(node, ClientId(u64::MAX), u64::MAX);
        let waiters: Vec<_> = self.waiters.by_node.range(all).copied().collect();
        for (_, client, sequence) in waiters {
            self.remove_waiter(client, sequence);
            self.requests
                .replace(client, sequence, Ok(Reply::Leased(Vec::new())));
        }
    }
}

/// The number of the grant that follows `last`. In a shard, the lowest bits name the partition.
fn next_grant(last: u64, is_shard: bool) -> u64 {
    last + if is_shard { 1 << PARTITION_BITS } else { 1 }
}

impl Queue {
    /// The work of finding a recipient and its message. Each recipient before it may have searched the throttled suspects.
    fn passed_over(&self, recipient: Recipient) -> usize {
        let recipients = self.recipients.values().take_while(|it| **it != recipient);
        let throttled = self
            .suspects()
            .take_while(|it| self.empty_group_bucket(*it).is_some());
        (1 + recipients.count()) * (1 + throttled.count())
    }

    /// The next message for a recipient.
    pub(crate) fn next_within(&self, allowed: Allowed) -> Option<u64> {
        match allowed {
            Allowed::Anything => self.next_ready(),
            Allowed::NoSuspects => self.next_unsuspected(),
            Allowed::Nothing => None,
        }
    }

    /// The lease as its holder sees it.
    pub(crate) fn leased(&self, position: u64, record: &Record, lease: Lease) -> Leased {
        let attempt = record.attempt();
        // A consumer gets the annotations only with a redelivery or a dead letter, and a redrive or a move resets the grants.
        let has_earlier_annotations = record.annotations().is_some() && record.dead_letter().is_none();
        Leased {
            token: Token {
                queue: self.head.id,
                position: lease.token_position.unwrap_or(position),
                attempt,
                grant: lease.grant,
            },
            message: record.id,
            queue: self.head.name.clone(),
            content_bytes: record.content_bytes,
            redelivered: record.grants > 1 || has_earlier_annotations,
            leased_until: lease.until,
            published_at: record.published_at,
            last_error: record.last_error().to_owned(),
            dead_letter: record.dead_letter().cloned().map(Box::new),
        }
    }
}
