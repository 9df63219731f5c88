//! The state of every message, reconstructed from events alone.

use std::collections::BTreeMap;

use quorate_core::browse::Filter;
use quorate_core::event::{Change, Event};
use quorate_core::ids::{MessageId, QueueId};
use quorate_core::outcome::{MessageState, RemovalReason};
use quorate_core::{QueueCounts, QueueView, StateMachine};

/// The state that follows from all events.
#[derive(Default)]
pub(crate) struct Journal {
    /// The copies of each message in each queue, with their states where known. An event does not identify one of
    /// several copies.
    places: BTreeMap<(QueueId, MessageId), Vec<Option<MessageState>>>,
    entered: BTreeMap<QueueId, u64>,
    left: BTreeMap<(QueueId, RemovalReason), u64>,
}

impl Journal {
    /// Applies an event, which must be consistent with the earlier ones.
    pub(crate) fn read(&mut self, event: &Event) -> Result<(), String> {
        use MessageState::{Dead, Delayed, Gone, Leased, Ready};
        let due = |until: Option<_>| if until.is_some() { Delayed } else { Ready };
        let (from, to): (&[MessageState], _) = match &event.change {
            Change::Published { delayed_until, .. } => return self.enter(event, due(*delayed_until)),
            Change::Arrived { .. } => return self.enter(event, Ready),
            Change::Duplicate { .. } | Change::Unroutable { .. } | Change::Cancel { .. } => return Ok(()),
            Change::Due => (&[Delayed], Ready),
            Change::Leased { .. } => (&[Ready], Leased),
            Change::Extended { .. } => (&[Leased], Leased),
            Change::Returned { until, .. } => (&[Leased], due(*until)),
            Change::Rescheduled { until } => (&[Ready, Delayed], due(*until)),
            Change::Died { .. } => (&[Ready, Delayed, Leased], Dead),
            Change::Redriven => (&[Dead], Ready),
            Change::RedriveUndone => (&[Ready, Delayed], Dead),
            Change::Replaced { .. } => {
                *self
                    .left
                    .entry((event.queue, RemovalReason::Replaced))
                    .or_default() += 1;
                (&[Ready, Delayed, Leased], Gone(RemovalReason::Replaced))
            }
            Change::Left { removal, .. } => {
                *self.left.entry((event.queue, *removal)).or_default() += 1;
                let from: &[MessageState] = match removal {
                    RemovalReason::Acked => &[Leased],
                    _ => &[Ready, Delayed, Leased, Dead],
                };
                (from, Gone(*removal))
            }
        };
        let place = (event.queue, event.message);
        let copies = self.places.get_mut(&place).ok_or_else(|| nonsense(event, &[]))?;
        if !copies
            .iter()
            .any(|state| state.is_none_or(|state| from.contains(&state)))
        {
            return Err(nonsense(event, copies));
        }
        match &mut copies[..] {
            _ if matches!(to, Gone(_)) => drop(copies.pop()),
            [only] => *only = Some(to),
            _ => {}
        }
        Ok(())
    }

    fn enter(&mut self, event: &Event, state: MessageState) -> Result<(), String> {
        *self.entered.entry(event.queue).or_default() += 1;
        let copies = self.places.entry((event.queue, event.message)).or_default();
        copies.push(Some(state));
        if copies.len() > 1 {
            copies.fill(None);
        }
        Ok(())
    }

    /// Checks that this state agrees with the broker's.
    pub(crate) fn agrees_with(&self, broker: &StateMachine) -> Result<(), String> {
        let queues = broker.queues(None, usize::MAX);
        let here: Vec<QueueId> = queues.iter().map(|queue| queue.id).collect();
        let ghosts = self
            .places
            .iter()
            .find(|((queue, _), copies)| !copies.is_empty() && !here.contains(queue));
        if let Some(ghost) = ghosts {
            return Err(format!("{ghost:?} is in a queue that is gone"));
        }
        queues.iter().try_for_each(|queue| self.agrees_on(queue, broker))
    }

    fn agrees_on(&self, queue: &QueueView, broker: &StateMachine) -> Result<(), String> {
        let left = |removal| self.left.get(&(queue.id, removal)).copied().unwrap_or(0);
        let expected = QueueCounts {
            published: self.entered.get(&queue.id).copied().unwrap_or(0),
            acked: left(RemovalReason::Acked),
            expired: left(RemovalReason::Expired),
            dead_lettered: left(RemovalReason::DeadLettered),
            dropped: left(RemovalReason::Dropped),
            deleted: left(RemovalReason::Deleted),
            moved: left(RemovalReason::Moved),
            replaced: left(RemovalReason::Replaced),
            ..queue.counts
        };
        if queue.counts != expected {
            return Err(format!(
                "{}: {:?}, by events {expected:?}",
                queue.name, queue.counts
            ));
        }
        let browsed = broker.browse(&queue.name, 0, usize::MAX, usize::MAX, &Filter::default());
        let mut held: BTreeMap<MessageId, Vec<MessageState>> = BTreeMap::new();
        for message in browsed.unwrap().messages {
            held.entry(message.id).or_default().push(message.state);
        }
        let known = self.places.range((queue.id, FIRST)..=(queue.id, LAST));
        for ((_, message), copies) in known {
            let held = held.remove(message).unwrap_or_default();
            let agrees = |(held, known): (&_, &Option<_>)| known.is_none_or(|known| known == *held);
            if held.len() != copies.len() || !held.iter().zip(copies).all(agrees) {
                return Err(format!(
                    "{}: {message} is {held:?}, by events {copies:?}",
                    queue.name
                ));
            }
        }
        match held.first_key_value() {
            None => Ok(()),
            Some((message, _)) => Err(format!("{}: no event told of {message}", queue.name)),
        }
    }
}

const FIRST: MessageId = MessageId { index: 0, number: 0 };
const LAST: MessageId = MessageId {
    index: u64::MAX,
    number: u32::MAX,
};

fn nonsense(event: &Event, copies: &[Option<MessageState>]) -> String {
    format!("{event:?} of a message that is {copies:?}")
}
