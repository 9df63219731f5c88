//! Declaring, updating, pausing, purging and deleting queues.

use std::sync::Arc;

use crate::command::{PurgeStates, Settings, SettingsPatch};
use crate::delivery::session::Ending;
use crate::effect::Effect;
use crate::exchange::Node;
use crate::ids::{ConsumerId, Millis, QueueId, QueueName, SessionId};
use crate::legacy::OldRule;
use crate::limits;
use crate::machine::state_machine::StateMachine;
use crate::message::dedup::NewestByKey;
use crate::outcome::{Outcome, Rejection, Reply};
use crate::placement;
use crate::policy::QueueType;
use crate::queue::{Head, Queue, Recipient, State, Totals, invalid};
use crate::recovery::first_offset;

impl StateMachine {
    /// Whether a declare with these settings would succeed and change nothing, so that it needs no entry.
    #[must_use]
    pub fn is_declared(&self, name: &QueueName, patch: &SettingsPatch) -> bool {
        self.queue_id(name).is_ok_and(|id| {
            let head = &self.existing_queue(id).head;
            let can_expire = head.settings.idle_ttl != Millis(0) || head.expires_at.is_some();
            !can_expire && matches!(self.redeclare(id, patch), Ok(None))
        })
    }

    /// The settings that a declare adds to a queue that exists, if any.
    fn redeclare(&self, id: QueueId, patch: &SettingsPatch) -> Result<Option<SettingsPatch>, Rejection> {
        let Head { name, settings, .. } = &self.existing_queue(id).head;
        if patch.owner.is_some_and(|owner| owner != settings.owner) {
            return Err(Rejection::QueueLocked(name.clone()));
        }
        let mut differing = settings.conflicts(patch);
        differing.extend(placement::differing(
            (settings.placement.as_ref(), settings.placed_by),
            patch.placement.as_ref(),
        ));
        let (is, default) = (
            settings.type_of_queue(),
            self.type_by_default(name.vhost(), patch),
        );
        // An AMQP declare names a stream, and the other types by its arguments.
        let implied = (settings.is_stream() && patch.arguments.is_some())
            .then(|| default.unwrap_or(QueueType::Classic));
        if let Some(asked) = patch.queue_type.or(implied).filter(|asked| *asked != is) {
            differing.insert(0, format!("type: is {}, asked {}", is.name(), asked.name()));
        }
        if !differing.is_empty() {
            let queue = name.clone();
            return Err(Rejection::QueueConflict { queue, differing });
        }
        let adopted = settings.declared().adopting(patch);
        Ok((patch.arguments.is_some() && adopted != SettingsPatch::default()).then_some(adopted))
    }

    /// `ordinal` is the command's place in its entry.
    pub(crate) fn declare_queue(
        &mut self,
        name: &QueueName,
        patch: &SettingsPatch,
        ordinal: usize,
    ) -> Outcome {
        if let Ok(existing) = self.queue_id(name) {
            if let Some(adopted) = self.redeclare(existing, patch)? {
                self.check_not_sealed(Node::Queue(existing))?;
                self.update_queue(name, &adopted)?;
            }
            self.note_use(existing);
            return Ok(Reply::Declared { created: false });
        }
        let mut settings = Settings::default().patched(patch);
        let by_default = self.type_by_default(name.vhost(), patch);
        settings.two_priorities |= by_default == Some(QueueType::Quorum);
        if !self.rules.has(OldRule::QueueTypeDerived) {
            settings.queue_type = by_default.or(Some(settings.type_of_queue()));
        }
        if !self.rules.has(OldRule::LosingDefaults) {
            settings.imply_defaults(patch);
        }
        if !self.rules.has(OldRule::OldQuorumDefaults) {
            settings.imply_quorum_defaults(patch);
        }
        let is_ignored = self.rules.has(OldRule::InitialOffsetIgnored);
        let first = first_offset(self.index).max(patch.offset_min.filter(|_| !is_ignored).unwrap_or(0));
        settings.offset_min = Some(first).filter(|it| *it > 0 && settings.is_stream());
        settings.check()?;
        settings.check_type()?;
        self.check_scope(name.vhost(), &settings.target_vhosts())?;
        self.check_queue_count()?;
        self.check_queue_quotas(name, &settings)?;
        let mut settings = self.under_policies(name.vhost(), name.as_str(), settings);
        self.place_queue(name, &mut settings)?;
        let id = QueueId(self.index << 16 | ordinal as u64);
        if let Some(owner) = settings.owner {
            self.sessions.get_mut(owner)?.owned.insert(id);
        }
        self.insert_queue(id, name, settings);
        Ok(Reply::Declared { created: true })
    }

    /// One more queue is allowed.
    pub(crate) fn check_queue_count(&self) -> Result<(), Rejection> {
        crate::access::check_count(self.queues.len(), limits::QUEUES_MAX, "queues")
    }

    /// Adds a queue whose settings include its policies.
    pub(crate) fn insert_queue(&mut self, id: QueueId, name: &QueueName, settings: Settings) {
        self.revise(settings.placement.as_ref(), Node::Queue(id));
        let head = Head {
            name: name.clone(),
            id,
            settings: Arc::new(settings),
            next_position: 0,
            next_turn: 0,
            totals: Totals::default(),
            paused: false,
            active: None,
            virtual_time: 0,
            ungrouped_pass: 0,
            retry: None,
            expires_at: None,
            has_exclusive_consumer: false,
        };
        self.names.insert(name.clone(), id);
        let mut queue = Queue::new(head);
        if queue.head.settings.is_stream() {
            queue.continue_stream_at(first_offset(self.index));
            queue.follow_offset_min();
        }
        self.queues.insert(id, queue);
        self.index_node(Node::Queue(id));
        self.count_queue(id, 1);
        self.note_use(id);
    }

    pub(crate) fn update_queue(&mut self, name: &QueueName, patch: &SettingsPatch) -> Outcome {
        let id = self.queue_id(name)?;
        let before = &self.existing_queue(id).head.settings;
        placement::check_unchanged(before.placement.as_ref(), patch.placement.as_ref())?;
        if patch
            .queue_type
            .is_some_and(|asked| asked != before.type_of_queue())
        {
            return Err(invalid("type", "only the first declare sets it".to_owned()));
        }
        let mut settings = Settings {
            placement: before.placement.clone(),
            ..before.declared().patched(patch)
        };
        settings.adopt_named(patch);
        // A classic queue that a client declares again with `x-queue-type: quorum` becomes a quorum queue.
        if settings.two_priorities && settings.queue_type == Some(QueueType::Classic) {
            settings.queue_type = Some(QueueType::Quorum);
        }
        settings.check()?;
        settings.check_type()?;
        self.check_scope(name.vhost(), &settings.target_vhosts())?;
        if settings.owner != before.owner {
            return Err(Rejection::QueueLocked(name.clone()));
        }
        if settings != *before.declared() {
            self.check_queue_placement(name, &settings)?;
        }
        self.configure_queue(id, settings);
        self.note_use(id);
        Ok(Reply::Done)
    }

    /// Gives a queue these declared settings, under the current policies.
    pub(crate) fn configure_queue(&mut self, id: QueueId, declared: Settings) {
        let Head {
            name,
            settings: before,
            next_position,
            ..
        } = &self.existing_queue(id).head;
        let mut settings = self.under_policies(name.vhost(), name.as_str(), declared);
        let gains_exchange = before.dead_letter_exchange.is_none() && settings.dead_letter_exchange.is_some();
        if gains_exchange
            && settings.discard_dead_letters
            && self.rules.has(OldRule::RoutingInfoInRecords)
            && !self.rules.has(OldRule::EarlyLettersDropped)
        {
            settings.keys_kept_from = Some(*next_position);
        }
        let single_active_changed = settings.single_active_consumer != before.single_active_consumer;
        let before = Arc::clone(before);
        if settings != *before {
            self.revise(settings.placement.as_ref(), Node::Queue(id));
        }
        // The update may name another user as the one who declared it.
        self.count_queue(id, -1);
        self.unindex_node(Node::Queue(id));
        self.change_queue_window(id, |queue| {
            if settings.dedup_window == Millis(0) {
                queue.dedup.clear();
            }
            if !settings.replaces() {
                queue.newest = NewestByKey::default();
            }
            queue.set_settings(settings);
            queue.follow_offset_min();
        });
        self.index_node(Node::Queue(id));
        self.count_queue(id, 1);
        self.follow_limits(id, &before);
        if single_active_changed {
            self.single_active_changed(id);
        }
        self.dirty_queues.insert(id);
        self.hurry_backlog(id);
    }

    pub(crate) fn pause_queue(&mut self, name: &QueueName, paused: bool) -> Outcome {
        let queue = self.queue_id(name)?;
        if paused {
            self.check_not_stream(queue, "which cannot be paused; stop its readers")?;
        }
        self.existing_queue_mut(queue).head.paused = paused;
        let placement = self.existing_queue(queue).head.settings.placement.clone();
        self.revise(placement.as_ref(), Node::Queue(queue));
        self.dirty_queues.insert(queue);
        Ok(Reply::Done)
    }

    pub(crate) fn purge_queue(&mut self, name: &QueueName, states: PurgeStates) -> Outcome {
        let queue = self.queue_id(name)?;
        self.check_not_stream(queue, "which cannot be purged; trim it")?;
        if states.ready && self.rules.has(OldRule::PurgeErasesHistory) {
            self.discard_stream(queue);
        }
        let tallies = self.existing_queue(queue).tallies;
        let named = [
            (states.ready, tallies.ready),
            (states.delayed, tallies.delayed),
            (states.dead, tallies.dead),
        ];
        let count = named
            .into_iter()
            .map(|(named, tally)| if named { tally.count } else { 0 })
            .sum();
        self.defer_delete(queue, count, |state| match state {
            State::Ready => states.ready,
            State::Delayed { .. } => states.delayed,
            State::Dead { .. } => states.dead,
            State::Leased(_) => false,
        });
        Ok(Reply::Purged { count })
    }

    pub(crate) fn delete_queue(&mut self, name: &QueueName, if_empty: bool, if_unused: bool) -> Outcome {
        let id = self.queue_id(name)?;
        if if_empty {
            self.check_empty(name)?;
        }
        if if_unused {
            self.check_unused(id)?;
        }
        let count = self.remove_queue(id);
        Ok(Reply::Deleted { count })
    }

    pub(crate) fn delete_queue_ignoring_leases(
        &mut self,
        name: &QueueName,
        if_empty: bool,
        if_unused: bool,
    ) -> Outcome {
        let id = self.queue_id(name)?;
        if if_empty {
            self.check_known_empty(id)?;
        }
        let count = self.existing_queue(id).stored().count - self.existing_queue(id).tallies.leased.count;
        if if_empty {
            self.check_holds_none(id, count)?;
        }
        if if_unused {
            self.check_unused(id)?;
        }
        let count = count - self.end_queue(id);
        Ok(Reply::Deleted { count })
    }

    fn check_unused(&self, id: QueueId) -> Result<(), Rejection> {
        let queue = self.existing_queue(id);
        match queue.consumers.len() as u64 {
            0 => Ok(()),
            consumers => Err(Rejection::QueueInUse {
                queue: queue.head.name.clone(),
                consumers,
            }),
        }
    }

    pub(crate) fn check_empty(&self, name: &QueueName) -> Result<(), Rejection> {
        let id = self.queue_id(name)?;
        self.check_known_empty(id)?;
        self.check_holds_none(id, self.existing_queue(id).stored().count)
    }

    /// Refuses the delete of a queue that holds `count` messages, or has some in its history.
    fn check_holds_none(&self, id: QueueId, count: u64) -> Result<(), Rejection> {
        let queue = self.existing_queue(id);
        let kept = match self.rules.has(OldRule::IfEmptyOverlooksHistory) {
            true => 0,
            false => queue.history_count(),
        };
        match count + kept {
            0 => Ok(()),
            count => Err(Rejection::QueueNotEmpty {
                queue: queue.head.name.clone(),
                count,
            }),
        }
    }

    /// Removes a queue with its messages, consumers and bindings. Returns how many messages it held.
    pub(crate) fn remove_queue(&mut self, id: QueueId) -> u64 {
        self.forget_moves_of(id);
        let count = self.existing_queue(id).stored().count;
        self.cancel_recipients(id);
        self.discard_stream(id);
        self.defer_delete(id, self.existing_queue(id).tallies.all().count, |_| true);
        self.discard_dedup_state(id);
        self.unlink_queue(id);
        self.end_suspects_wait(id);
        self.drop_buckets(id);
        let placement = self.existing_queue(id).head.settings.placement.clone();
        self.revise(placement.as_ref(), Node::Queue(id));
        self.note_former_owner(placement.as_ref(), self.name_of_node(Node::Queue(id)));
        self.revisions.remove(&Node::Queue(id));
        self.count_queue(id, -1);
        self.unindex_node(Node::Queue(id));
        self.readers.remove_stream(&self.queues[&id].head);
        self.queues.remove(&id);
        self.queues_with_unread.remove(&id);
        count
    }

    /// Cancels a queue's consumers, and answers its waiting lease calls.
    pub(crate) fn cancel_recipients(&mut self, id: QueueId) {
        let queue = self.existing_queue(id);
        let name = queue.head.name.clone();
        let consumers: Vec<(SessionId, ConsumerId)> = queue.consumers.iter().copied().collect();
        let recipients: Vec<Recipient> = queue.recipients.values().copied().collect();
        for (session, consumer) in consumers {
            self.remove_consumer(session, consumer, Ending::Closed);
            let head = self.sessions.by_id[&session].head;
            let (node, epoch, queue) = (head.node, head.epoch, name.clone());
            self.effects.push(Effect::ConsumerCancelled {
                node,
                session,
                epoch,
                consumer,
                queue,
            });
        }
        for recipient in recipients {
            if let Recipient::Waiter(client, sequence) = recipient {
                self.answer(client, sequence, Vec::new());
            }
        }
    }

    /// Removes a queue's bindings, expiry and name, and takes it from its owner.
    pub(crate) fn unlink_queue(&mut self, id: QueueId) {
        self.exchanges.unbind_all_to(Node::Queue(id));
        self.set_expiry(id, None);
        let Head { name, settings, .. } = &self.queues[&id].head;
        if let Some(owner) = settings
            .owner
            .and_then(|owner| self.sessions.by_id.get_mut(&owner))
        {
            owner.owned.remove(&id);
        }
        self.names.remove(name);
    }

    /// The queue of this name, unless it is internal.
    pub(crate) fn addressable_queue(&self, name: &QueueName) -> Option<QueueId> {
        let id = *self.names.get(name)?;
        (!self.existing_queue(id).head.settings.is_internal()).then_some(id)
    }

    pub(crate) fn queue_id(&self, name: &QueueName) -> Result<QueueId, Rejection> {
        self.names
            .get(name)
            .copied()
            .ok_or_else(|| Rejection::QueueNotFound(name.clone()))
    }
}
