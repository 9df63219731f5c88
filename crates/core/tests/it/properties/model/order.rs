//! The model's delivery order: priorities, group scheduling, single active consumers, and obstacles to delivery.

use quorate_core::browse::Obstacle;
use quorate_core::command::{NewMessage, Settings};
use quorate_core::ids::{ClientId, ConsumerId, QueueId, SessionId, Timestamp};
use std::cmp::Reverse;

use super::{Consumer, Message, Model, Queue, State};

/// A turn of a group of weight 1, in virtual time.
const STRIDE: u64 = 1_048_576;

/// Who had how many turns.
#[derive(Default)]
pub(super) struct Turns {
    now: u64,
    ungrouped: u64,
    /// Group number n is at index n - 1; `None` if the number is free.
    groups: Vec<Option<(String, u64)>>,
}

impl Turns {
    fn number(&self, group: &str) -> Option<usize> {
        let is_its = |slot: &Option<(String, u64)>| slot.as_ref().is_some_and(|(name, _)| name == group);
        self.groups.iter().position(is_its)
    }

    /// When it is next, and its number.
    fn of(&self, group: &str) -> (u64, usize) {
        if group.is_empty() {
            return (self.ungrouped, 0);
        }
        let number = self.number(group).unwrap();
        (self.groups[number].as_ref().unwrap().1, number + 1)
    }
}

pub(super) fn group(message: &NewMessage) -> &str {
    message
        .routing_fields
        .as_ref()
        .map_or("", |routing_fields| &routing_fields.group)
}

fn stride(settings: &Settings, group: &str) -> u64 {
    STRIDE / u64::from(settings.group_weights.get(group).copied().unwrap_or(1))
}

fn rank(message: &Message, settings: &Settings) -> u64 {
    if settings.strict_priorities && settings.priority_max == 0 {
        let priority = match message.priority {
            0 if !message.is_lowest => 4,
            given => given,
        };
        return if message.grants > 0 {
            0
        } else {
            32 - u64::from(priority)
        };
    }
    let below = u64::from(settings.priority_max.saturating_sub(message.priority));
    match settings.priority_ageing.0 {
        0 => below,
        ageing => message.turn_published_at + below * ageing,
    }
}

fn level(message: &Message, settings: &Settings) -> u64 {
    rank(message, settings) / settings.priority_ageing.0.max(1)
}

impl Model {
    pub(super) fn in_queue(&self, queue: QueueId) -> impl Iterator<Item = (usize, &Message)> {
        let messages = self.messages.iter().enumerate();
        messages.filter(move |(_, message)| message.queue == queue)
    }

    pub(super) fn ready(&self, queue: QueueId) -> impl Iterator<Item = (usize, &Message)> {
        self.in_queue(queue)
            .filter(|(_, message)| message.state == State::Ready)
    }

    pub(super) fn is_busy(&self, queue: &Queue, group: &str) -> bool {
        let its = self
            .in_queue(queue.id)
            .filter(|(_, message)| message.group == group);
        let busy = its.filter(|(_, message)| match message.state {
            State::Leased { .. } => true,
            State::Delayed(_) => message.grants > 0,
            _ => message.suspect.is_some(),
        });
        !group.is_empty() && busy.count() >= queue.settings.group_concurrency as usize
    }

    /// The message that is given out next.
    pub(super) fn first_ready(&self, queue: QueueId) -> Option<usize> {
        let held = &self.queues[self.by_id(queue)];
        self.first_suspect(held, |m| held.throttled_until(&m.group).is_none())
            .or_else(|| self.first_unsuspected(queue))
    }

    fn first_suspect(&self, queue: &Queue, among: impl Fn(&Message) -> bool) -> Option<usize> {
        let suspects = self
            .ready(queue.id)
            .filter(|(_, m)| m.suspect.is_some() && among(m));
        let first = suspects.min_by_key(|(_, m)| (Reverse(m.subset()), rank(m, &queue.settings), m.position));
        first.map(|(i, _)| i)
    }

    fn unsuspected(&self, queue: QueueId) -> impl Iterator<Item = (usize, &Message)> {
        self.ready(queue).filter(|(_, message)| message.suspect.is_none())
    }

    pub(super) fn first_unsuspected(&self, queue: QueueId) -> Option<usize> {
        let queue = &self.queues[self.by_id(queue)];
        let settings = &queue.settings;
        let is_first = |message: &Message| {
            let mut others = self
                .unsuspected(queue.id)
                .filter(|(_, other)| other.group == message.group);
            let key = |m: &Message| match m.group.as_str() {
                "" => (rank(m, settings), m.position),
                _ => (0, m.position),
            };
            others.all(|(_, other)| key(message) <= key(other))
        };
        let firsts = self
            .unsuspected(queue.id)
            .filter(|(_, message)| is_first(message));
        let open = firsts
            .filter(|(_, m)| !self.is_busy(queue, &m.group) && queue.throttled_until(&m.group).is_none());
        open.min_by_key(|(_, message)| (level(message, settings), queue.turns.of(&message.group)))
            .map(|(i, _)| i)
    }

    /// The ready message to evict first.
    pub(super) fn first_droppable(&self, queue: QueueId) -> Option<usize> {
        let held = &self.queues[self.by_id(queue)];
        let order = |(until, i): &(u64, usize)| (*until, held.turns.number(&self.messages[*i].group), *i);
        self.first_ready(queue)
            .or_else(|| self.first_suspect(held, |_| true))
            .or_else(|| self.throttled(held).into_iter().min_by_key(order).map(|(_, i)| i))
            .or_else(|| self.ready(queue).map(|(i, _)| i).next())
    }

    /// A message is given out.
    pub(super) fn take_turn(&mut self, i: usize) {
        let group = self.messages[i].group.clone();
        let q = self.by_id(self.messages[i].queue);
        let Queue { turns, settings, .. } = &mut self.queues[q];
        if turns.groups.iter().all(Option::is_none) {
            return;
        }
        turns.now = turns.now.max(turns.of(&group).0);
        let next = turns.now + stride(settings, &group);
        match turns.number(&group) {
            Some(number) => turns.groups[number] = Some((group, next)),
            None => turns.ungrouped = next,
        }
    }

    /// A message enters.
    pub(super) fn join_group(&mut self, queue: QueueId, group: &str) {
        let q = self.by_id(queue);
        let Queue { turns, settings, .. } = &mut self.queues[q];
        if group.is_empty() || turns.number(group).is_some() {
            return;
        }
        let its = Some((group.to_owned(), turns.now + stride(settings, group)));
        match turns.groups.iter().position(Option::is_none) {
            Some(free) => turns.groups[free] = its,
            None => turns.groups.push(its),
        }
    }

    /// A message left, or a bucket was dropped.
    pub(super) fn leave_group(&mut self, queue: QueueId, group: &str) {
        let q = self.by_id(queue);
        let is_awaited = self.entering == Some((queue, group.to_owned()));
        if is_awaited || self.has_messages(queue, group) || self.queues[q].buckets.contains_key(group) {
            return;
        }
        let turns = &mut self.queues[q].turns;
        if let Some(number) = turns.number(group) {
            turns.groups[number] = None;
        }
    }

    fn has_messages(&self, queue: QueueId, group: &str) -> bool {
        self.in_queue(queue).any(|(_, message)| message.group == group)
    }

    // --------------------------------------------------------------- recipients

    /// Whether a pause, the limits and a single active consumer allow this recipient a message.
    pub(super) fn may_take(&self, queue: QueueId, consumer: Option<&Consumer>) -> bool {
        let queue = &self.queues[self.by_id(queue)];
        if queue.paused || !self.is_within_limits(queue) {
            return false;
        }
        if !queue.settings.single_active_consumer {
            return true;
        }
        consumer.is_some_and(|c| queue.active == Some((c.session, c.id)))
            && self.foreign_leases(queue).is_empty()
    }

    /// Ends of the leases that are not the active consumer's.
    fn foreign_leases(&self, queue: &Queue) -> Vec<u64> {
        let foreign = self
            .in_queue(queue.id)
            .filter_map(|(_, message)| match message.state {
                State::Leased { until, holder, .. } if holder.is_none() || holder != queue.active => {
                    Some(until)
                }
                _ => None,
            });
        foreign.collect()
    }

    fn attached(&self, queue: QueueId) -> impl Iterator<Item = &Consumer> {
        let is_attached = |c: &&Consumer| {
            let session = &self.sessions[self.session(c.session).unwrap()];
            session.orphaned_until.is_none()
        };
        self.consumers
            .iter()
            .filter(move |c| c.queue == queue)
            .filter(is_attached)
    }

    /// Who is first among those that could become active.
    fn next_active(
        &self,
        queue: QueueId,
        but: Option<(SessionId, ConsumerId)>,
    ) -> Option<(SessionId, ConsumerId)> {
        let others = self
            .attached(queue)
            .filter(|c| c.may_be_active() && Some((c.session, c.id)) != but);
        let first = others.min_by_key(|c| (-i64::from(c.priority), c.turn));
        first.map(|c| (c.session, c.id))
    }

    /// Deactivates active consumers that are gone or orphaned, or are timed out and take nothing.
    pub(super) fn depose(&mut self) {
        for q in 0..self.queues.len() {
            let Queue { id, active, .. } = self.queues[q];
            if !self
                .attached(id)
                .any(|c| c.may_be_active() && active == Some((c.session, c.id)))
            {
                self.queues[q].active = None;
            }
        }
    }

    /// Activates a standby in each queue that has no active consumer.
    pub(super) fn elect(&mut self) {
        self.depose();
        for q in 0..self.queues.len() {
            let Queue { id, active, .. } = self.queues[q];
            if active.is_none() && self.queues[q].settings.single_active_consumer {
                self.queues[q].active = self.next_active(id, None);
            }
        }
    }

    /// A lease ran out.
    pub(super) fn pass_on(&mut self, queue: QueueId, holder: Option<(SessionId, ConsumerId)>) {
        let q = self.by_id(queue);
        let active = self.queues[q].active;
        if active.is_none() || holder != active {
            return;
        }
        if let Some(next) = self.next_active(queue, active) {
            self.queues[q].active = Some(next);
            let turn = self.turn();
            let is_it = |c: &&mut Consumer| Some((c.session, c.id)) == active;
            self.consumers.iter_mut().find(is_it).unwrap().turn = turn;
        }
    }

    /// A queue has other settings than before.
    pub(super) fn settings_changed(&mut self, q: usize, before: &Settings) {
        let queue = &mut self.queues[q];
        let is_single = queue.settings.single_active_consumer;
        if is_single == before.single_active_consumer {
            return;
        }
        queue.active = None;
        let id = queue.id;
        let mut waiters: Vec<_> = self
            .waiters
            .iter()
            .filter(|w| w.queue == id && is_single)
            .collect();
        waiters.sort_by_key(|w| w.turn);
        let requests: Vec<(ClientId, u64)> = waiters
            .iter()
            .map(|w| (w.request.client, w.request.sequence))
            .collect();
        for (client, sequence) in requests {
            self.answer(client, sequence, Vec::new());
        }
    }

    // -------------------------------------------------------------------- views

    pub(super) fn groups(&self, queue: &Queue) -> u64 {
        let groups = queue.turns.groups.iter().flatten();
        groups
            .filter(|(name, _)| self.has_messages(queue.id, name))
            .count() as u64
    }

    pub(crate) fn active_consumer(&self, queue: &Queue) -> Option<String> {
        queue
            .active
            .map(|(session, consumer)| format!("{}.{}", session.0, consumer.0))
    }

    pub(super) fn restart_age(&mut self, i: usize) {
        self.messages[i].due_at = self.now;
    }

    /// Messages that become due within 256 ms count as older by position.
    pub(crate) fn oldest_ready(&self, queue: &Queue) -> Option<Timestamp> {
        let messages = self.in_queue(queue.id).map(|(_, message)| message);
        let ready = messages.filter(|message| message.state == State::Ready);
        let oldest = ready.min_by_key(|message| (message.due_at / 256, message.position));
        oldest.map(|message| Timestamp(message.published_at))
    }

    pub(crate) fn oldest_leased(&self, queue: &Queue) -> Option<Timestamp> {
        let leased = self
            .in_queue(queue.id)
            .filter_map(|(_, message)| match message.state {
                State::Leased { grant, .. } => Some((grant, message.published_at)),
                _ => None,
            });
        leased.min().map(|(_, at)| Timestamp(at))
    }

    /// All obstacles to delivery.
    pub(crate) fn explain(&self, queue: &Queue) -> Vec<Obstacle> {
        let id = queue.id;
        let ends = |of: fn(&State) -> Option<u64>| -> Vec<u64> {
            self.in_queue(id).filter_map(|(_, m)| of(&m.state)).collect()
        };
        let leased = ends(|state| match state {
            State::Leased { until, .. } => Some(*until),
            _ => None,
        });
        let delayed = ends(|state| match state {
            State::Delayed(until) => Some(*until),
            _ => None,
        });
        let ready = self.ready(id).count() as u64;
        let mut obstacles = Vec::new();
        if queue.paused {
            obstacles.push(Obstacle::Paused);
        }
        if ready == 0 && delayed.is_empty() && leased.is_empty() {
            obstacles.push(Obstacle::Empty);
        }
        if ready > 0 {
            obstacles.extend(self.reached_limits(queue, ready));
            obstacles.extend(self.nobody_takes(queue, ready));
        }
        obstacles.extend(self.busy_groups(queue));
        if let Some(until) = delayed.iter().min() {
            let (messages, until) = (delayed.len() as u64, Timestamp(*until));
            obstacles.push(Obstacle::Delayed { messages, until });
        }
        if let (true, Some(until)) = (ready == 0 && delayed.is_empty(), leased.iter().min()) {
            let (messages, until) = (leased.len() as u64, Timestamp(*until));
            obstacles.push(Obstacle::AllLeased { messages, until });
        }
        let messages = self.counts(queue).dead_letter_backlog;
        if messages > 0 {
            obstacles.push(Obstacle::DeadLetterBacklog { messages });
        }
        if !self.fits(id, 1, 1) {
            obstacles.push(Obstacle::Full);
        }
        obstacles
    }

    fn nobody_takes(&self, queue: &Queue, ready: u64) -> Option<Obstacle> {
        let is_single = queue.settings.single_active_consumer;
        let asking: Vec<&Consumer> = self
            .attached(queue.id)
            .filter(|c| !is_single || queue.active == Some((c.session, c.id)))
            .collect();
        if asking.is_empty() && !self.waiters.iter().any(|w| w.queue == queue.id) {
            return Some(Obstacle::NoConsumer { ready });
        }
        let foreign = self.foreign_leases(queue);
        if let (true, Some(until)) = (is_single, foreign.iter().max()) {
            let (leases, until) = (foreign.len() as u64, Timestamp(*until));
            return Some(Obstacle::SingleActiveBusy { leases, until });
        }
        let able: Vec<_> = asking.iter().filter(|c| self.has_credit(c)).collect();
        if self.waiters.iter().any(|w| w.queue == queue.id) || able.iter().any(|c| self.next_for(c).is_some())
        {
            return None;
        }
        if !able.is_empty() {
            let until = able
                .iter()
                .filter_map(|c| self.isolation_end(c))
                .min()
                .map(Timestamp);
            return self
                .first_ready(queue.id)
                .map(|_| Obstacle::Isolation { ready, until });
        }
        let in_flight = asking.iter().map(|c| u64::from(self.in_flight(c))).sum();
        let consumers = asking.len() as u64;
        Some(Obstacle::NoCredit { consumers, in_flight })
    }

    fn busy_groups(&self, queue: &Queue) -> Option<Obstacle> {
        let waiting = self
            .unsuspected(queue.id)
            .filter(|(_, m)| self.is_busy(queue, &m.group));
        let mut names: Vec<&str> = waiting.map(|(_, message)| message.group.as_str()).collect();
        let messages = names.len() as u64;
        names.sort_unstable();
        names.dedup();
        let groups = names.len() as u64;
        (groups > 0).then_some(Obstacle::GroupsBusy { groups, messages })
    }
}
