//! Who may remove the messages of a stream or a history: only a caller who may trim it, whichever command has that effect.
//!
//! A delete and an update of the queue need the same permission as a trim, so they have no check here.

use quorate_core::access::Role;
use quorate_core::command::{Command, Settings};
use quorate_core::ids::QueueName;
use quorate_core::outcome::Rejection;
use quorate_core::policy::{Policy, PolicyId};
use quorate_core::{MachineVersion, StateMachine};

use super::rights::{Action, Checked, Rights};
use crate::common::error::BrokerError;

impl Rights<'_> {
    /// Every reader of a stream has the permission to read, so that is not enough.
    pub(crate) fn trim(&self, queue: &QueueName) -> Checked {
        self.check(Action::Configure, queue)
    }

    /// Refuses a command that would remove messages which the caller may not trim. Locks the state.
    pub(super) fn kept_messages(&self, command: &Command) -> Checked {
        if let Command::PurgeQueue { name, states } = command
            && states.ready
        {
            return self.look(|state| check_purge_keeps_history(state, name));
        }
        // A stored administrator could give itself the permission.
        if self.scopes().is_none() && self.has_role(Role::Admin) {
            return Ok(());
        }
        let queue = match command {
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

/// Under machine version 6, a purge of the ready messages would also empty the history.
fn check_purge_keeps_history(state: &StateMachine, queue: &QueueName) -> Checked {
    if state.machine_version() >= MachineVersion::V7
        || !state.settings(queue).is_some_and(Settings::keeps_history)
    {
        return Ok(());
    }
    let problem = "has a history, which a purge would erase; purge it once all nodes have been upgraded";
    Err(Rejection::WrongQueueType {
        queue: queue.clone(),
        problem: problem.to_owned(),
    }
    .into())
}
