//! Who may remove the messages of a stream or a history: only a caller who may trim it, whichever command has that effect.
//!
//! A delete and an update of the queue need the same permission as a trim, so they have no check here.

use quorate_core::access::Role;
use quorate_core::command::{Command, Settings};
use quorate_core::ids::QueueName;
use quorate_core::policy::{Policy, PolicyId};

use super::rights::{Action, Checked, Rights};
use crate::common::error::BrokerError;

impl Rights<'_> {
    /// Every reader of a stream has the permission to read, so that is not enough.
    pub(crate) fn trim(&self, queue: &QueueName) -> Checked {
        self.check(Action::Configure, queue)
    }

    /// Whether the queue has a history that the caller may not trim. Locks the state.
    pub(crate) fn must_keep_history(&self, queue: &QueueName) -> bool {
        self.quietly().trim(queue).is_err()
            && self.look(|state| state.settings(queue).is_some_and(Settings::keeps_history))
    }

    /// Refuses a command that would remove messages which the caller may not trim. Locks the state.
    pub(super) fn kept_messages(&self, command: &Command) -> Checked {
        // A stored administrator could give itself the permission.
        if self.scopes().is_none() && self.has_role(Role::Admin) {
            return Ok(());
        }
        let queue = match command {
            Command::PurgeQueue { name, states } if states.ready && self.must_keep_history(name) => {
                Some(name.clone())
            }
            Command::SetPolicy(policy) => self.shortened_by(&policy.id, Some(policy)),
            Command::ClearPolicy(id) => self.shortened_by(id, None),
            Command::DeleteVhost { name, .. } => self.look(|state| {
                let mut queues = state.queues_that_keep(name).map(|(queue, _)| queue);
                queues.find(|queue| self.quietly().trim(queue).is_err()).cloned()
            }),
            _ => None,
        };
        queue
            .map_or(Ok(()), |queue| self.trim(&queue))
            .map_err(|refused| {
                BrokerError::AccessRefused(format!("{refused}, whose stream or history would lose messages"))
            })
    }

    fn shortened_by(&self, id: &PolicyId, new: Option<&Policy>) -> Option<QueueName> {
        self.look(|state| {
            state
                .first_shortened_by(id, new, |queue| self.quietly().trim(queue).is_err())
                .cloned()
        })
    }
}
