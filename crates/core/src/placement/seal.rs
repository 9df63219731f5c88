//! Sealed queues: those of a running move, in its source and in its target.
//!
//! A sealed queue delivers nothing, and its deadlines wait. No message enters or leaves it, except by an
//! [import](super::Import) or with the whole queue. Only the end of a session changes a message: it becomes ready, which is
//! right whether or not it has been copied yet.
//!
//! A command that would change more is refused as [`Moving`](Rejection::Moving), and so is one for a queue that has left. That
//! outcome is not remembered, so the request can be repeated under its id.

use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use crate::command::{
    Command, DEFAULT_EXCHANGE, Destination, Publish, Request, SettingsPatch, Subject, Target,
};
use crate::exchange::Node;
use crate::ids::{Millis, QueueId, QueueName, Timestamp, VhostName};
use crate::legacy::OldRule;
use crate::limits::CLIENT_TTL;
use crate::machine::deadlines::Due;
use crate::machine::state_machine::StateMachine;
use crate::outcome::Rejection;
use crate::queue::capacity::Reservations;
use crate::queue::{Queue, Totals};

/// For this long after a queue has left the root, a publish that reaches it counts as routed too early. A later one has come
/// through an exchange of the root, and is refused for good.
const PUBLISHES_FOLLOW_FOR: Millis = Millis(60_000);

/// A source counts at most this much of the time before it has applied a seal as a part of the pause.
const SEAL_DELAY_MAX: Millis = Millis(10_000);

/// Marks a sealed queue. Persisted with its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// See [`Move::id`](super::Move::id).
    pub(super) id: u64,
    /// Identifies the copy that may read or fill the queue.
    pub(super) copy: u64,
    /// In wall time.
    pub(super) began_at: Timestamp,
    /// This group receives the messages.
    pub(crate) is_target: bool,
}

impl Queue {
    #[inline]
    pub(crate) fn is_sealed(&self) -> bool {
        self.head.settings.seal.is_some()
    }
}

impl StateMachine {
    /// In the root: the running move, if it includes the target of a publish.
    #[must_use]
    pub fn move_of_target(&self, target: &Target, routing_key: &str) -> Option<u64> {
        let current = self.moves.current.as_ref()?;
        let destination = match target {
            Target::Queue(name)
            | Target::Import(name)
            | Target::Replay(name)
            | Target::Replayed { queue: name, .. } => Destination::Queue(name.clone()),
            Target::Exchange { name, .. } | Target::ExchangeWithKeys { name, .. } => match name.as_str() {
                DEFAULT_EXCHANGE => Destination::Queue(QueueName::join(name.vhost(), routing_key).ok()?),
                _ => Destination::Exchange(name.clone()),
            },
        };
        current
            .includes(self.node(&destination).ok()?)
            .then_some(current.id)
    }

    /// Refuses a command as applying it now would, if it must wait for a move.
    pub fn check_command_not_moving(&self, command: &Command) -> Result<(), Rejection> {
        self.check_command(command, true)
    }

    /// Refuses the requests that must wait for a move. Publishes are [checked](Self::check_takes_messages) when they are routed.
    #[inline]
    pub(crate) fn check_not_moving(&self, request: &Request) -> Result<(), Rejection> {
        match self.moves.has_sealed {
            true => self.check_command(&request.command, request.id.is_some()),
            false => Ok(()),
        }
    }

    fn check_command(&self, command: &Command, can_be_repeated: bool) -> Result<(), Rejection> {
        let check = |name: Destination| {
            self.node(&name)
                .map_or(Ok(()), |node| self.check_not_sealed(node))
        };
        let in_vhost = |vhost: &VhostName| match self.moves.current.as_ref().filter(|it| it.vhost == *vhost) {
            Some(current) => Err(Rejection::Moving(current.id)),
            None => Ok(()),
        };
        match (command, command.subject()) {
            (Command::DeclareQueue { .. } | Command::DeclareExchange { .. }, _) => Ok(()),
            (Command::Consume { .. } | Command::Subscribe { .. }, _) => Ok(()),
            (Command::UpdateQueue { settings, .. }, _) if **settings == SettingsPatch::default() => Ok(()),
            (Command::Settle { settlements } | Command::Transact { settlements, .. }, _) => {
                (settlements.iter()).try_for_each(|it| self.check_is_here(it.token.queue, CLIENT_TTL))
            }
            // An occurrence that was refused would be recorded, and never published.
            (Command::ChangeSchedule { change, .. }, _) => {
                let plan =
                    (change.publish()).map(|it| self.plan_publish(it, 0, &[0], &mut Reservations::default()));
                match plan {
                    Some(Err(moving @ Rejection::Moving(_))) => Err(moving),
                    _ => Ok(()),
                }
            }
            (Command::SetPolicy(policy), _) => in_vhost(&policy.id.vhost),
            (Command::ClearPolicy(id), _) => in_vhost(&id.vhost),
            (Command::DeleteVhost { name, .. }, _) => in_vhost(name),
            // It would overtake the session's refused acks.
            (
                Command::CloseSession { session, .. }
                | Command::InterruptSession { session, .. }
                | Command::AbortSession { session, .. },
                _,
            ) if can_be_repeated => {
                let leases = self.sessions.by_id.get(session).into_iter();
                let mut leases = leases.flat_map(|session| session.leases.iter());
                leases.try_for_each(|((_, queue), _)| self.check_not_sealed(Node::Queue(queue)))
            }
            (_, Subject::Deliveries(name) | Subject::Messages(name)) => {
                let departed = || self.moves.departed.named(name).next();
                let id = self.names.get(name).copied().or_else(departed);
                id.map_or(Ok(()), |id| self.check_is_here(id, CLIENT_TTL))
            }
            (_, Subject::Queue(name)) => check(Destination::Queue(name.clone())),
            (_, Subject::Exchange(name)) => check(Destination::Exchange(name.clone())),
            (_, Subject::Binding(binding)) => {
                check(Destination::Exchange(binding.source.clone()))?;
                check(binding.destination.clone())
            }
            (_, Subject::Session | Subject::Other) => Ok(()),
        }
    }

    /// Refuses a publish to a queue that is sealed, or whose messages are in another group.
    #[inline]
    pub(crate) fn check_takes_messages(&self, queue: QueueId) -> Result<(), Rejection> {
        if self.moves.has_sealed && !mutant!("move-without-seal") {
            self.check_is_here(queue, PUBLISHES_FOLLOW_FOR)?;
        }
        self.check_unplaced(queue, "takes no messages from outside it")
    }

    /// In a shard: refuses a publish whose route a move may have removed, because its exchange would drop it as unroutable.
    /// The root keeps every route, and [refuses the queue](Self::check_takes_messages).
    #[inline]
    pub(crate) fn check_routes_are_here(&self, publish: &Publish) -> Result<(), Rejection> {
        let applies = self.moves.has_sealed && !self.rules.has(OldRule::MovedRouteUnchecked);
        let Some((role, exchange)) = self.shard_role.filter(|_| applies).zip(publish.target.exchange())
        else {
            return Ok(());
        };
        if exchange.as_str() == DEFAULT_EXCHANGE {
            return self.check_names_no_departed(exchange.vhost(), publish);
        }
        // The definitions of a large move take several entries, and the exchanges go before their sealed queues.
        match role.partial_revision.is_some() && !self.placement_index.sealed.is_empty() {
            true => Err(Rejection::REROUTE),
            false => Ok(()),
        }
    }

    fn check_names_no_departed(&self, vhost: &str, publish: &Publish) -> Result<(), Rejection> {
        let named = publish
            .routing_keys()
            .filter_map(|key| QueueName::join(vhost, key).ok());
        let missing = named.filter(|name| !self.names.contains_key(name));
        let mut departed = missing.flat_map(|name| self.moves.departed.named(&name));
        departed.try_for_each(|id| self.check_is_here(id, PUBLISHES_FOLLOW_FOR))
    }

    pub(crate) fn check_not_sealed(&self, node: Node) -> Result<(), Rejection> {
        let id = match node {
            Node::Queue(id) => (self.queues.get(&id)).and_then(|it| Some(it.head.settings.seal?.id)),
            Node::Exchange(_) => {
                (self.moves.current.as_ref()).and_then(|it| it.includes(node).then_some(it.id))
            }
        };
        id.map_or(Ok(()), |id| Err(Rejection::Moving(id)))
    }

    /// Refuses if a queue is sealed, or has left within this time.
    fn check_is_here(&self, queue: QueueId, within: Millis) -> Result<(), Rejection> {
        self.check_not_sealed(Node::Queue(queue))?;
        match self.moves.departed.time_of(queue) {
            Some(at) if self.now < at.after(within) => Err(Rejection::REROUTE),
            _ => Ok(()),
        }
    }

    /// The sealed queue for whose move a deadline waits, if it does.
    pub(crate) fn sealed_queue_of(&self, due: Due) -> Option<QueueId> {
        due.paused_with()
            .filter(|queue| self.moves.has_sealed && self.existing_queue(*queue).is_sealed())
    }

    /// The queues that are sealed for a copy, from this one on.
    pub(super) fn queues_of_copy(&self, copy: u64, from: QueueId) -> impl Iterator<Item = &Queue> {
        let sealed = self
            .placement_index
            .sealed
            .range(from..)
            .map(|id| self.existing_queue(*id));
        sealed.filter(move |queue| queue.head.settings.seal.is_some_and(|seal| seal.copy == copy))
    }

    pub(crate) fn takes_part_in_move(&self) -> bool {
        self.moves.current.is_some() || !self.placement_index.sealed.is_empty()
    }

    /// The root and a shard follow a step of the clocks at different times. So a source keeps the start of the pause close to its
    /// own wall time, or an undone move would extend its leases and TTLs by that step.
    fn with_own_start(&self, seal: Seal, before: Option<Seal>) -> Seal {
        let now = self.wall_now();
        let began_at = match before.filter(|before| before.id == seal.id) {
            _ if self.rules.has(OldRule::MoveIgnoresClockSteps) || seal.is_target => seal.began_at,
            Some(before) => before.began_at,
            None => (seal.began_at).clamp(Timestamp(now.0.saturating_sub(SEAL_DELAY_MAX.0)), now),
        };
        Seal { began_at, ..seal }
    }

    pub(super) fn set_seal(&mut self, id: QueueId, seal: Option<Seal>) {
        let before = self.existing_queue(id).head.settings.seal;
        let seal = seal.map(|seal| self.with_own_start(seal, before));
        if before == seal {
            return;
        }
        self.unindex_node(Node::Queue(id));
        Arc::make_mut(&mut self.existing_queue_mut(id).head.settings).seal = seal;
        self.index_node(Node::Queue(id));
        self.moves.has_sealed = true;
        match (before, seal) {
            (_, Some(Seal { is_target: true, .. })) => {
                self.moves.departed.remove(id);
                if !mutant!("move-keeps-earlier-copy") {
                    self.discard_messages(id);
                }
            }
            (Some(before), None) => {
                self.end_pause(id, before, self.now);
                self.resume_after_move(id);
            }
            // A shard gets only the latest definitions, so the next move may be all that shows the end of one.
            (Some(before), Some(next)) if next.id != before.id => {
                self.end_pause(id, before, self.wall_offset.to_cluster(next.began_at));
            }
            _ => {}
        }
    }

    /// Extends the queue's leases and TTLs by the pause of a move, during which no worker could get or extend anything.
    fn end_pause(&mut self, id: QueueId, seal: Seal, ended_at: Timestamp) {
        if seal.is_target {
            self.give_up_lease_share(id);
            self.begin_awaiting_consumers(id);
        }
        let sealed_at = self.wall_offset.to_cluster(seal.began_at);
        let pause = ended_at.since(sealed_at);
        for position in Vec::from_iter(self.existing_queue(id).order.leased.values().copied()) {
            if let Some(lease) = self
                .record(id, position)
                .lease()
                .filter(|it| it.until > sealed_at)
            {
                self.extend_until(id, position, lease.until.after(pause));
            }
        }
        self.extend_ttls(id, sealed_at, ended_at);
    }

    /// Restarts deliveries and dead letters. The pause does not count as idle time.
    fn resume_after_move(&mut self, id: QueueId) {
        self.deadlines.resume(id);
        // Otherwise they are those of pending deletes, which would all be skipped in one entry.
        if !self.existing_queue(id).records.is_empty() {
            self.deadlines.resume_messages(id);
        }
        if !self.existing_queue(id).head.settings.auto_delete {
            self.note_use(id);
        }
        self.hurry_backlog(id);
        self.dirty_queues.insert(id);
    }

    /// Drops the messages of a queue that has left this group, and remembers that it has.
    pub(super) fn depart(&mut self, id: QueueId) {
        self.discard_messages(id);
        let name = self.existing_queue(id).head.name.clone();
        self.moves.departed.record(id, name, self.now);
        self.moves.has_sealed = true;
    }

    /// Empties a queue whose messages are in another group. Its positions start again, so it must get no message before those
    /// [are dropped](Self::can_import).
    pub(super) fn discard_messages(&mut self, id: QueueId) {
        self.defer_delete_of_moved(id);
        self.discard_stream(id);
        self.discard_dedup_state(id);
        self.ttl_extensions.remove(&id);
        self.stop_awaiting_consumers(id);
        self.end_suspects_wait(id);
        self.drop_buckets(id);
        self.queues_with_unread.remove(&id);
        let queue = self.existing_queue_mut(id);
        queue.stream = queue.head.settings.is_stream().then(Box::default);
        queue.unread = crate::queue::Pages::default();
        (queue.head.totals, queue.head.next_position) = (Totals::default(), 0);
    }

    /// Forgets a queue that is being removed. In a shard, a sealed one has moved.
    pub(crate) fn forget_moves_of(&mut self, id: QueueId) {
        if self.shard_role.is_none() {
            self.moves.arrivals.remove(&id);
            self.moves.departed.remove(id);
        } else if self.existing_queue(id).is_sealed() {
            self.depart(id);
        }
        self.ttl_extensions.remove(&id);
        self.stop_awaiting_consumers(id);
    }
}
