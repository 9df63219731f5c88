//! The model's dead-lettering and dead-letter backlog.

use quorate_core::command::RoutingFields;
use quorate_core::effect::{DeadLetter, DeadReason, Effect};
use quorate_core::ids::{QueueId, Timestamp};
use quorate_core::outcome::RemovalReason;

use super::newest::Transit;
use super::unread::Kept;
use super::{Message, Model, State};

const RETRY: u64 = 1_000;
const PASSED_OVER_MAX: u32 = 64;

/// When the backlog of a queue is looked at, from which position, and how many
/// letters were passed over.
#[derive(Clone, Copy)]
pub(super) struct Retry {
    pub(super) at: u64,
    from: u64,
    passed_over: u32,
}

pub(super) enum Fate {
    /// With whether its dedup id is a key, if it comes from a delay and has yet to be deduplicated.
    Goes(Vec<QueueId>, Option<bool>),
    /// It is a duplicate in all its targets.
    Duplicate,
    /// Its queue's target does not exist, so all its dead letters wait.
    LacksTarget,
    WaitsFor(QueueId),
    WaitsAlone,
    Unread,
    Blocked,
}

impl Model {
    pub(super) fn sends_dead_letters(&self, queue: QueueId) -> bool {
        let settings = &self.queues[self.by_id(queue)].settings;
        settings.dead_letter_queue.is_some() || settings.dead_letter_exchange.is_some()
    }

    pub(super) fn dead_letter(&mut self, i: usize, reason: DeadReason, evicting: &[QueueId]) {
        let fate = match self.queues[self.by_id(self.messages[i].queue)].unread.is_empty() {
            true => self.fate(i, reason, evicting),
            false => Fate::Unread,
        };
        self.finish_dead_letter(i, reason, fate, evicting);
    }

    pub(super) fn finish_dead_letter(
        &mut self,
        i: usize,
        reason: DeadReason,
        fate: Fate,
        evicting: &[QueueId],
    ) {
        match fate {
            Fate::Goes(targets, is_key) => self.send(i, reason, &targets, is_key, evicting),
            Fate::Duplicate => self.drop_message(i, RemovalReason::Dropped),
            Fate::LacksTarget | Fate::WaitsAlone => self.die(i, reason, true),
            Fate::WaitsFor(target) => {
                self.die(i, reason, true);
                self.set_full_target(i, Some(target));
            }
            Fate::Unread => {
                self.die(i, reason, true);
                self.read_letter(i);
            }
            Fate::Blocked => self.die(i, reason, false),
        }
        self.follow_backlogs();
    }

    pub(super) fn die(&mut self, i: usize, reason: DeadReason, backlog: bool) {
        if !matches!(self.messages[i].state, State::Dead { .. }) {
            self.remember_newest(&self.messages[i].clone());
        }
        self.messages[i].state = State::Dead { reason, backlog };
        self.messages[i].suspect = None;
        self.messages[i].redrive = None;
        if self.messages[i].is_outdated {
            self.messages[i].expires_at = u64::MAX;
        }
        self.messages[i].forget_replacements();
    }

    pub(super) fn fate(&mut self, i: usize, reason: DeadReason, evicting: &[QueueId]) -> Fate {
        let message = self.messages[i].clone();
        if self.repeats_consumed(&message) {
            return Fate::Duplicate;
        }
        let settings = self.queues[self.by_id(message.queue)].settings.clone();
        let found = match (settings.dead_letter_queue, settings.dead_letter_exchange) {
            (None, None) => return Fate::Blocked,
            (Some(name), _) => match self.queue(&name) {
                Ok(target) => vec![self.queues[target].id],
                Err(_) => return Fate::LacksTarget,
            },
            (None, Some(name)) => {
                if self.exchanges.iter().all(|exchange| exchange.name != name) {
                    return Fate::LacksTarget;
                }
                let (found, visited) = self.route(&name, &self.routing_fields_of_letter(&message), false);
                if self.lacks_fields(&message, &visited) {
                    return Fate::Unread;
                }
                if found.is_empty() {
                    return Fate::WaitsAlone;
                }
                found
            }
        };
        let circular = |target: &QueueId| {
            *target == message.queue || message.deaths.contains(target) || evicting.contains(target)
        };
        let mut targets: Vec<QueueId> = found.into_iter().filter(|target| !circular(target)).collect();
        if targets.is_empty() {
            return Fate::Blocked;
        }
        let is_unchecked =
            reason == DeadReason::Expired && message.transit.is_some_and(|it| it != Transit::Checked);
        let fields = RoutingFields {
            routing_key: message.routing_key.clone().unwrap_or_default(),
            headers: message.headers.clone(),
            ..RoutingFields::default()
        };
        let is_key = is_unchecked.then(|| self.is_key_for(&targets, false, &fields));
        targets.retain(|target| is_key.is_none_or(|is_key| !self.drops_arrival(*target, &message, is_key)));
        if targets.is_empty() {
            return match message.transit {
                Some(Transit::Duplicate) => Fate::Duplicate,
                _ => Fate::Blocked,
            };
        }
        let too_small = |target: &QueueId| {
            let most = self.queues[self.by_id(*target)].settings.bytes_max;
            most > 0 && message.size() > most
        };
        if targets.iter().any(too_small) {
            return Fate::WaitsAlone;
        }
        let has_capacity = |target: &QueueId| {
            let promised = self.promised.iter().filter(|(promised, ..)| promised == target);
            let growth = match reason == DeadReason::Expired && self.replaces(*target) {
                true => self.growth_by_letter(*target, &message),
                false => (1, message.size()),
            };
            let (count, bytes) =
                promised.fold(growth, |sum, (_, count, bytes)| (sum.0 + count, sum.1 + bytes));
            self.fits(*target, count, bytes)
        };
        match targets.iter().find(|target| !has_capacity(target)) {
            Some(full) => Fate::WaitsFor(*full),
            None => Fate::Goes(targets, is_key),
        }
    }

    fn routing_fields_of_letter(&self, message: &Message) -> RoutingFields {
        let queue = &self.queues[self.by_id(message.queue)];
        let key = queue
            .settings
            .dead_letter_routing_key
            .clone()
            .or(message.routing_key.clone());
        RoutingFields {
            routing_key: key.unwrap_or_else(|| queue.name.as_str().to_owned()),
            headers: message.headers.clone(),
            ..RoutingFields::default()
        }
    }

    fn send(
        &mut self,
        i: usize,
        reason: DeadReason,
        targets: &[QueueId],
        is_key: Option<bool>,
        evicting: &[QueueId],
    ) {
        let message = self.messages[i].clone();
        let q = self.by_id(message.queue);
        if let Some(exchange) = self.queues[q].settings.dead_letter_exchange.clone() {
            self.route(&exchange, &self.routing_fields_of_letter(&message), true);
        }
        self.messages.remove(i);
        self.leave_group(message.queue, &message.group);
        self.remember_removal(&message, RemovalReason::DeadLettered);
        self.queues[q].gone.dead_lettered += 1;
        self.follow_backlogs();
        let letter = Message {
            failures: 0,
            grants: 0,
            state: State::Ready,
            first_error: String::new(),
            redrive: None,
            dead_letter: Some(DeadLetter {
                origin: self.queues[q].name.clone(),
                origin_id: message.queue,
                reason,
                attempts: message.failures,
                first_error: message.first_error.clone(),
                last_error: message.last_error.clone(),
                at: Timestamp(self.now),
            }),
            deaths: [&message.deaths[..], &[message.queue]].concat(),
            ..message
        };
        let bytes = letter.size();
        for target in targets {
            self.promised.push((*target, 1, bytes));
        }
        self.under_way.push(letter.id);
        for target in targets {
            let settings = &self.queues[self.by_id(*target)].settings;
            let replaces = reason == DeadReason::Expired && settings.replaces();
            let mut arriving = Message {
                queue: *target,
                expires_at: match settings.message_ttl.0 {
                    0 => u64::MAX,
                    ttl => self.now + ttl,
                },
                is_cancel: letter.is_cancel && self.sends_dead_letters(*target) && !settings.replaces(),
                due_at: self.now,
                suspect: None,
                ..letter.clone()
            };
            if settings.dead_letter_exchange.is_none() {
                arriving.kept = Kept::Nothing;
            }
            arriving.forget_replacements();
            self.note_arrival(&mut arriving, is_key);
            if replaces {
                let is_older = self.is_older(*target, &arriving);
                self.replace_evicting(arriving, letter.is_cancel, is_older, evicting);
            } else {
                self.evict_to_fit(*target, 1, bytes, evicting);
                self.enter(*target, arriving);
            }
            let its = (*target, 1, bytes);
            let place = self.promised.iter().rposition(|promised| *promised == its);
            self.promised.remove(place.unwrap());
        }
        self.under_way.pop();
        if !self.under_way.contains(&letter.id) && self.messages.iter().all(|other| other.id != letter.id) {
            self.effects.push(Effect::ContentDropped { id: letter.id });
        }
    }

    // ------------------------------------------------------------------ backlog

    /// A retry begins to be due with the first letter that waits, and ends with
    /// the last.
    pub(super) fn follow_backlogs(&mut self) {
        for queue in &mut self.queues {
            let waits =
                |m: &Message| m.queue == queue.id && matches!(m.state, State::Dead { backlog: true, .. });
            let any = self.messages.iter().any(waits);
            let still_waits = |position| self.messages.iter().any(|m| waits(m) && m.position == position);
            queue.full_targets.retain(|position, _| still_waits(*position));
            match queue.retry {
                None if any => {
                    queue.retry = Some(Retry {
                        at: self.now + RETRY,
                        from: 0,
                        passed_over: 0,
                    });
                }
                Some(_) if !any => queue.retry = None,
                _ => {}
            }
        }
    }

    /// The positions of the dead letters that wait.
    pub(super) fn backlog(&self, queue: QueueId) -> Vec<u64> {
        let waits = |m: &&Message| m.queue == queue && matches!(m.state, State::Dead { backlog: true, .. });
        self.messages.iter().filter(waits).map(|m| m.position).collect()
    }

    /// Of the dead letters that wait for one full queue, only the first is retried.
    fn is_retried(&self, queue: QueueId, position: u64) -> bool {
        let full_targets = &self.queues[self.by_id(queue)].full_targets;
        let own = full_targets.get(&position);
        full_targets
            .range(..position)
            .all(|(_, target)| Some(target) != own)
    }

    pub(super) fn next_retry(&self, queue: QueueId) -> Option<u64> {
        let from = self.queues[self.by_id(queue)].retry?.from;
        (self.backlog(queue).into_iter())
            .find(|position| *position >= from && self.is_retried(queue, *position))
    }

    fn set_full_target(&mut self, i: usize, target: Option<QueueId>) {
        let Message { queue, position, .. } = self.messages[i];
        let q = self.by_id(queue);
        self.queues[q].full_targets.remove(&position);
        self.queues[q]
            .full_targets
            .extend(target.map(|target| (position, target)));
    }

    /// Looks at one letter.
    pub(super) fn retry(&mut self, queue: QueueId) {
        let Some(position) = self.next_retry(queue) else {
            return self.set_retry(queue, self.now + RETRY, 0, 0);
        };
        let i = self.find(queue, position);
        let fate = self.fate_of_waiting(i);
        self.finish_retry(i, fate);
    }

    /// Of a dead letter in the backlog.
    pub(super) fn fate_of_waiting(&mut self, i: usize) -> Fate {
        let State::Dead { reason, .. } = self.messages[i].state else {
            panic!("not dead")
        };
        self.fate(i, reason, &[])
    }

    pub(super) fn finish_retry(&mut self, i: usize, fate: Fate) {
        let Message {
            queue,
            position,
            state,
            ..
        } = self.messages[i];
        let State::Dead { reason, .. } = state else {
            panic!("not dead")
        };
        let passed_over = self.queues[self.by_id(queue)].retry.unwrap().passed_over;
        match fate {
            Fate::Goes(..) | Fate::Duplicate | Fate::Blocked => {
                self.finish_dead_letter(i, reason, fate, &[]);
                self.set_retry(queue, self.now, position + 1, passed_over);
            }
            Fate::WaitsFor(target) => self.pass_over(i, Some(target), passed_over),
            Fate::WaitsAlone => self.pass_over(i, None, passed_over),
            Fate::Unread => {
                self.read_backlog(queue, position);
                self.set_retry(queue, self.now + RETRY, position, 0);
            }
            Fate::LacksTarget => self.set_retry(queue, self.now + RETRY, 0, 0),
        }
    }

    fn pass_over(&mut self, i: usize, full_target: Option<QueueId>, passed_over: u32) {
        let Message { queue, position, .. } = self.messages[i];
        self.set_full_target(i, full_target);
        if !self.is_retried(queue, position) {
            self.set_retry(queue, self.now, position + 1, passed_over);
        } else if passed_over < PASSED_OVER_MAX {
            self.set_retry(queue, self.now, position + 1, passed_over + 1);
        } else {
            self.set_retry(queue, self.now + RETRY, position, 0);
        }
    }

    pub(super) fn set_retry(&mut self, queue: QueueId, at: u64, from: u64, passed_over: u32) {
        let q = self.by_id(queue);
        if let Some(retry) = &mut self.queues[q].retry {
            *retry = Retry {
                at,
                from,
                passed_over,
            };
        }
    }
}
