//! Rules that hold for every caller, administrators included: an exclusive queue belongs to its connection, the default
//! exchange cannot be bound, changed or deleted, an internal exchange takes no publishes, and clients neither fill nor
//! consume a delay queue or a backlog queue.

use quorate_core::command::{
    BACKLOG_QUEUE_PREFIX, Binding, Command, DELAY_QUEUE_PREFIX, Destination, Operation, Publish, Settings,
    Subject, Target,
};
use quorate_core::ids::{ExchangeName, QueueName, VhostName};
use quorate_core::outcome::Rejection;

use super::replies::is_for_replies;
use super::rights::{Action, Checked, DEFAULT_EXCHANGE, Rights};
use super::schedules::authorized_publishes;
use crate::common::error::BrokerError;

impl Rights<'_> {
    /// Refuses a queue that is exclusive to another connection. Locks the state.
    pub(crate) fn owner(&self, queue: &QueueName) -> Checked {
        match self.look(|state| state.settings(queue)?.owner) {
            Some(owner) if Some(owner) != self.caller.session => {
                Err(Rejection::QueueLocked(queue.clone()).into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn reservations(&self, command: &Command) -> Checked {
        self.spares_internal_queues(command)?;
        match command {
            // The name of a reply queue does not replace the read permission unless the queue has an owner.
            Command::Subscribe { queue, .. }
                if is_for_replies(queue.as_str())
                    && self.look(|state| state.settings(queue)?.owner).is_none() =>
            {
                self.check(Action::Read, queue)
            }
            // This is how an import declares it.
            Command::DeclareExchange { settings, .. } if settings.by_queue_name == Some(true) => Ok(()),
            // Stored data may hold a binding of the default exchange, which must be removable.
            Command::Unbind(binding) if ends_not_default(binding).is_err() && self.exists(binding) => Ok(()),
            _ => match command.subject() {
                Subject::Queue(queue) | Subject::Deliveries(queue) | Subject::Messages(queue) => {
                    self.owner(queue)
                }
                Subject::Exchange(name) => not_default(name),
                Subject::Binding(binding) => {
                    ends_not_default(binding)?;
                    match &binding.destination {
                        Destination::Queue(queue) => self.owner(queue),
                        Destination::Exchange(_) => Ok(()),
                    }
                }
                Subject::Session | Subject::Other => {
                    (authorized_publishes(command).iter()).try_for_each(|publish| self.not_internal(publish))
                }
            },
        }
    }

    /// The name of the exchange or the deleted queue that an internal queue serves. If there is no such queue, its own name tells,
    /// so that its trace stays protected and nobody else can take the name.
    pub(super) fn served_by(&self, vhost: &str, queue: &str) -> Option<String> {
        let named = match queue.strip_prefix(BACKLOG_QUEUE_PREFIX) {
            Some(rest) => rest.rsplit_once('.').map(|(former, _number)| former),
            None => Some(queue.strip_prefix(DELAY_QUEUE_PREFIX)?),
        };
        let queue = QueueName::in_vhost(&VhostName::new(vhost).ok()?, queue).ok()?;
        let root = &self.access.root.consensus;
        match root.with_state_nested(|state| state.settings(&queue).map(Settings::serves)) {
            Some(served) => served.map(|it| it.name().to_owned()),
            None => named.map(str::to_owned),
        }
    }

    /// The messages of an internal queue can be browsed, purged and operated on. A delay queue can be deleted after its exchange.
    fn spares_internal_queues(&self, command: &Command) -> Checked {
        let check = |queue: &QueueName| {
            let purpose = match queue.as_str() {
                name if name.starts_with(DELAY_QUEUE_PREFIX) => {
                    "the delayed messages of an exchange; publish to that exchange, or delete it"
                }
                name if name.starts_with(BACKLOG_QUEUE_PREFIX) => {
                    "the waiting dead letters of a deleted queue; drain their targets, or move or delete them"
                }
                _ => return Ok(()),
            };
            match self.look(|state| state.settings(queue).is_some_and(Settings::is_internal)) {
                true => Err(BrokerError::AccessRefused(format!(
                    "queue '{queue}' holds {purpose}"
                ))),
                false => Ok(()),
            }
        };
        match command {
            Command::DeleteQueue { name, .. } | Command::DeleteQueueIgnoringLeases { name, .. }
                if !self.look(|state| state.delays_for_an_exchange(name)) =>
            {
                Ok(())
            }
            _ if let Subject::Queue(queue) | Subject::Deliveries(queue) = command.subject() => check(queue),
            Command::Bind(binding) | Command::BindAsDeclared { binding, .. }
                if let Destination::Queue(queue) = &binding.destination =>
            {
                check(queue)
            }
            Command::Operate {
                operation: Operation::Move { to: queue } | Operation::Redrive { to: Some(queue), .. },
                ..
            } => check(queue),
            _ => (authorized_publishes(command).iter()).try_for_each(|publish| match &publish.target {
                Target::Queue(queue)
                | Target::Import(queue)
                | Target::Replay(queue)
                | Target::Replayed { queue, .. } => check(queue),
                _ => Ok(()),
            }),
        }
    }

    fn exists(&self, binding: &Binding) -> bool {
        let source = self.look(|state| state.exchange(&binding.source));
        source.is_some_and(|source| source.bindings.contains(binding))
    }

    fn not_internal(&self, publish: &Publish) -> Checked {
        (publish.target.exchange()).map_or(Ok(()), |name| self.takes_publishes(name))
    }

    /// Refuses an internal exchange. Locks the state.
    pub(crate) fn takes_publishes(&self, name: &ExchangeName) -> Checked {
        match self.look(|state| {
            state
                .exchange_settings(name)
                .is_some_and(|(_, settings)| settings.internal)
        }) {
            true => Err(BrokerError::AccessRefused(format!(
                "cannot publish to internal exchange '{name}'"
            ))),
            false => Ok(()),
        }
    }
}

fn ends_not_default(binding: &Binding) -> Checked {
    not_default(&binding.source)?;
    match &binding.destination {
        Destination::Exchange(exchange) => not_default(exchange),
        Destination::Queue(_) => Ok(()),
    }
}

fn not_default(exchange: &ExchangeName) -> Checked {
    match exchange.as_str() {
        DEFAULT_EXCHANGE => Err(BrokerError::AccessRefused(
            "operation not permitted on the default exchange".to_owned(),
        )),
        _ => Ok(()),
    }
}
