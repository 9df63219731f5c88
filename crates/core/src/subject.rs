//! What each command acts on. Permissions, reserved names and the routing to shards all follow from it.

use crate::command::{Binding, Command};
use crate::ids::{ExchangeName, QueueName};

/// See [`Command::subject`].
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// The definition of a queue.
    Queue(&'a QueueName),
    /// The ready messages of a queue, which it takes as a worker.
    Deliveries(&'a QueueName),
    /// The stored messages of a queue, which it changes as an operator.
    Messages(&'a QueueName),
    /// The definition of an exchange.
    Exchange(&'a ExchangeName),
    /// A binding.
    Binding(&'a Binding),
    /// A session, or nothing.
    Session,
    /// Anything else: several targets or leases, a schedule, a policy, or the cluster.
    Other,
}

impl Command {
    /// What it acts on.
    #[must_use]
    pub fn subject(&self) -> Subject<'_> {
        // No wildcard: a new command must say what it acts on.
        match self {
            Self::DeclareQueue { name, .. }
            | Self::UpdateQueue { name, .. }
            | Self::PauseQueue { name, .. }
            | Self::DeleteQueue { name, .. }
            | Self::DeleteQueueIgnoringLeases { name, .. } => Subject::Queue(name),
            Self::Lease { queue, .. }
            | Self::Consume { queue, .. }
            | Self::Subscribe { queue, .. }
            | Self::Get { queue, .. } => Subject::Deliveries(queue),
            Self::PurgeQueue { name: queue, .. }
            | Self::TrimStream { name: queue, .. }
            | Self::Operate { queue, .. } => Subject::Messages(queue),
            Self::DeclareExchange { name, .. }
            | Self::UpdateExchange { name, .. }
            | Self::DeleteExchange { name, .. }
            | Self::DeleteExchangeIfNoSource { name } => Subject::Exchange(name),
            Self::Bind(binding) | Self::BindAsDeclared { binding, .. } | Self::Unbind(binding) => {
                Subject::Binding(binding)
            }
            Self::AttachSession { .. }
            | Self::AttachConnection { .. }
            | Self::InterruptSession { .. }
            | Self::CloseSession { .. }
            | Self::DetachSession { .. }
            | Self::AbortSession { .. }
            | Self::CancelConsumer { .. }
            | Self::SetCredit { .. }
            | Self::SetCreditInEpoch { .. }
            | Self::SetSharedCredit { .. }
            | Self::Tick => Subject::Session,
            Self::Publish(_)
            | Self::Offer(_)
            | Self::Settle { .. }
            | Self::Transact { .. }
            | Self::ChangeSchedule { .. }
            | Self::SetPolicy(_)
            | Self::ClearPolicy(_)
            | Self::DeclareVhost { .. }
            | Self::DeleteVhost { .. }
            | Self::ChangeAccess(_)
            | Self::ChangePlacement(_)
            | Self::Define(_)
            | Self::NodeUp { .. }
            | Self::NodeDown { .. }
            | Self::NodeSilent { .. }
            | Self::NodeGone { .. }
            | Self::SetWallOffset(_)
            | Self::RouteLetters { .. }
            | Self::Pack(_)
            | Self::SetCopyLimits(_)
            | Self::ChangeShard(_)
            | Self::ChangeSites(_)
            | Self::Upgrade { .. }
            | Self::BeginLeadership => Subject::Other,
        }
    }
}
