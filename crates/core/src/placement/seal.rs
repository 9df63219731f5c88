//! Sealed queues: those of a running move, in its source and in its target.
//!
//! A sealed queue delivers nothing, and its deadlines wait. No message enters or leaves it, except by an
//! [import](super::Import) or with the whole queue. Only the end of a session changes a message: it becomes ready, which is
//! right whether or not it has been copied yet.
//!
//! A command that would change more is refused as [`Moving`](Rejection::Moving), and so is one for a queue that has left. That
//! outcome is not remembered, so the request can be repeated under its id.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_mutants::mutant;
use serde::{Deserialize, Serialize};

use crate::broker::Broker;
use crate::capacity::Reservations;
use crate::command::{
    Command, DEFAULT_EXCHANGE, Destination, Publish, Request, SettingsPatch, Subject, Target,
};
use crate::deadlines::Due;
use crate::exchange::Node;
use crate::ids::{Millis, QueueId, QueueName, Timestamp, VhostName};
use crate::limits::CLIENT_TTL;
use crate::outcome::Rejection;
use crate::queue::{Queue, State, Totals};
use crate::version::MachineVersion;

/// For this long after a queue has left the root, a publish that reaches it counts as routed too early. A later one has come
/// through an exchange of the root, and is refused for good.
const PUBLISHES_FOLLOW_FOR: Millis = Millis(60_000);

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

impl Broker {
    /// In the root: the running move, if it includes the target of a publish.
    #[must_use]
    pub fn move_of_target(&self, target: &Target, routing_key: &str) -> Option<u64> {
        let current = self.moves.current.as_ref()?;
        let destination = match target {
            Target::Queue(name) | Target::Import(name) | Target::Replay(name) => {
                Destination::Queue(name.clone())
            }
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
            (Command::UpdateQueue { settings, .. }, _) if *settings == SettingsPatch::default() => Ok(()),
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
                let mut departed = self.moves.departed.iter();
                let departed = || departed.find_map(|(id, (former, _))| (former == name).then_some(*id));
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
        let applies = self.moves.has_sealed && self.version >= MachineVersion::V5;
        let Some((role, exchange)) = self.shard_role.filter(|_| applies).zip(publish.target.exchange())
        else {
            return Ok(());
        };
        if exchange.as_str() == DEFAULT_EXCHANGE {
            return self.check_names_no_departed(exchange.vhost(), publish);
        }
        // The definitions of a large move take several entries, and the exchanges go before their sealed queues.
        match role.partial_revision.is_some() && self.queues.iter().any(|(_, queue)| queue.is_sealed()) {
            true => Err(Rejection::Moving(0)),
            false => Ok(()),
        }
    }

    fn check_names_no_departed(&self, vhost: &str, publish: &Publish) -> Result<(), Rejection> {
        let named = publish
            .routing_keys()
            .filter_map(|key| QueueName::join(vhost, key).ok());
        let missing = BTreeSet::from_iter(named.filter(|name| !self.names.contains_key(name)));
        if missing.is_empty() {
            return Ok(());
        }
        let mut departed = self
            .moves
            .departed
            .iter()
            .filter(|(_, (name, _))| missing.contains(name));
        departed.try_for_each(|(id, _)| self.check_is_here(*id, PUBLISHES_FOLLOW_FOR))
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
        match self.moves.departed.get(&queue) {
            Some((_, at)) if self.now < at.after(within) => Err(Rejection::Moving(0)),
            _ => Ok(()),
        }
    }

    /// Whether a deadline waits for the end of a move.
    pub(crate) fn is_of_sealed_queue(&self, due: Due) -> bool {
        self.moves.has_sealed
            && matches!(due, Due::Message { queue, .. } | Due::Backlog { queue } | Due::Queue { queue } | Due::Retention { queue }
                if self.held(queue).is_sealed())
    }

    pub(super) fn set_seal(&mut self, id: QueueId, seal: Option<Seal>) {
        let before = self.held(id).head.settings.seal;
        if before == seal {
            return;
        }
        Arc::make_mut(&mut self.held_mut(id).head.settings).seal = seal;
        self.moves.has_sealed = true;
        self.deadlines.resume();
        match (before, seal) {
            (_, Some(Seal { is_target: true, .. })) => {
                self.moves.departed.remove(&id);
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
        }
        let sealed_at = self.wall_offset.to_cluster(seal.began_at);
        let pause = ended_at.since(sealed_at);
        for position in Vec::from_iter(self.held(id).order.leased.values().copied()) {
            if let Some(lease) = self
                .record(id, position)
                .lease()
                .filter(|it| it.until > sealed_at)
            {
                self.extend_until(id, position, lease.until.after(pause));
            }
        }
        if self.version >= MachineVersion::V5 {
            self.extend_ttls(id, sealed_at, ended_at);
        }
    }

    /// Extends each TTL by the part of a pause in which it has run. That of a delayed message runs from the end of its delay.
    fn extend_ttls(&mut self, id: QueueId, sealed_at: Timestamp, ended_at: Timestamp) {
        let extensions = self.held(id).records.iter().filter_map(|(position, record)| {
            let runs_from = match record.state {
                State::Delayed { until } if record.failures == 0 => until.max(sealed_at),
                _ => sealed_at,
            };
            let has_run = (runs_from.after(Millis(1))..Timestamp::NEVER).contains(&record.expires_at);
            (has_run && runs_from < ended_at).then(|| (position, ended_at.since(runs_from)))
        });
        for (position, pause) in Vec::from_iter(extensions) {
            self.change(id, position, |record| {
                record.expires_at = record.expires_at.after(pause);
            });
        }
    }

    /// Restarts deliveries and dead letters. The pause does not count as idle time.
    fn resume_after_move(&mut self, id: QueueId) {
        if !self.held(id).head.settings.auto_delete {
            self.note_use(id);
        }
        self.hurry_backlog(id);
        self.dirty_queues.insert(id);
    }

    /// Drops the messages of a queue that has left this group, and remembers that it has.
    pub(super) fn depart(&mut self, id: QueueId) {
        self.discard_messages(id);
        let (now, name) = (self.now, self.held(id).head.name.clone());
        // Once for all queues of one move.
        if self
            .moves
            .departed
            .last_key_value()
            .is_none_or(|(_, (_, at))| *at != now)
        {
            self.moves
                .departed
                .retain(|_, (_, at)| now < at.after(CLIENT_TTL));
        }
        self.moves.departed.insert(id, (name, now));
        self.moves.has_sealed = true;
    }

    /// Empties a queue whose messages are in another group. Its positions start again, so it must get no message before those
    /// [are dropped](Self::can_import).
    pub(super) fn discard_messages(&mut self, id: QueueId) {
        let count = self.held(id).tallies.all().count;
        self.defer_delete(id, count, |_| true);
        if let Some(deferred) = self.pending_deletes.queue.back_mut().filter(|_| count > 0) {
            deferred.head.is_moved = true;
        }
        self.discard_stream(id);
        self.change_queue_window(id, |queue| queue.dedup.clear());
        self.end_suspects_wait(id);
        self.drop_buckets(id);
        self.queues_with_unread.remove(&id);
        let queue = self.held_mut(id);
        queue.stream = queue.head.settings.is_stream().then(Box::default);
        queue.unread = crate::queue::Pages::default();
        (queue.head.totals, queue.head.next_position) = (Totals::default(), 0);
    }

    /// Forgets a queue that is being removed. In a shard, a sealed one has moved.
    pub(crate) fn forget_moves_of(&mut self, id: QueueId) {
        if self.shard_role.is_none() {
            self.moves.arrivals.remove(&id);
            self.moves.departed.remove(&id);
        } else if self.held(id).is_sealed() {
            self.depart(id);
        }
        if self.held(id).is_sealed() {
            self.deadlines.resume();
        }
    }
}
