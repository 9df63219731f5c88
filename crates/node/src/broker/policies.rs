//! Sets, clears and lists policies.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::command::Command;
use quorate_core::ids::{RequestId, VhostName};
use quorate_core::outcome::Reply;
use quorate_core::policy::{Policy, PolicyId};
use tokio::time::Instant;

use super::{Answered, Broker, unexpected};
use crate::error::BrokerError;

/// How long the response to a committed change waits until it applies everywhere. Shorter than a client's timeout.
const APPLY_WITHIN: Duration = Duration::from_secs(4);

/// The pause for each step of matching policies: about ten times what all matches of one command take.
const PAUSE_PER_STEP: Duration = Duration::from_nanos(100);
/// A shorter pause is skipped.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Shorter than a client's timeout.
const PAUSE_MAX: Duration = Duration::from_secs(4);

impl Broker {
    /// How long a declare or an update under costly policies waits, so that a loop of them leaves time for other vhosts.
    pub(super) fn pause_for(&self, command: &Command) -> Option<Duration> {
        let matches_policies = matches!(
            command,
            Command::DeclareQueue { .. }
                | Command::UpdateQueue { .. }
                | Command::DeclareExchange { .. }
                | Command::UpdateExchange { .. }
        );
        let steps =
            matches_policies.then(|| self.consensus().with_state(|state| state.policy_steps(command)))?;
        let pause = PAUSE_PER_STEP * u32::try_from(steps).unwrap_or(u32::MAX);
        (pause >= PAUSE_MIN).then_some(pause.min(PAUSE_MAX))
    }

    /// Adds or replaces a policy. Returns true if it was created.
    pub async fn set_policy(&self, id: Option<RequestId>, policy: Policy) -> Answered<bool> {
        let change = format!(
            "set {} for {:?} to {}",
            policy.id, policy.pattern, policy.definition
        );
        self.change_policy(
            id,
            policy.id.vhost.clone(),
            &change,
            Command::SetPolicy(Box::new(policy)),
        )
        .await
    }

    /// Removes a policy. Returns false if it did not exist.
    pub async fn clear_policy(&self, id: Option<RequestId>, policy: PolicyId) -> Answered<bool> {
        let change = format!("clear {policy}");
        self.change_policy(id, policy.vhost.clone(), &change, Command::ClearPolicy(policy))
            .await
    }

    /// Returns the read index and the policies of the vhosts that the caller may use. Linearizable.
    pub async fn policies(&self) -> Result<(u64, Vec<Arc<Policy>>), BrokerError> {
        self.look(false, |state, rights| {
            Ok(state
                .policies()
                .filter(|policy| rights.vhost(&policy.id.vhost).is_ok())
                .cloned()
                .collect())
        })
        .await
    }

    async fn change_policy(
        &self,
        id: Option<RequestId>,
        vhost: VhostName,
        change: &str,
        command: Command,
    ) -> Answered<bool> {
        let before = self.revisions();
        let (position, reply) = self.audited(change, self.one(id, command)).await?;
        let until = Instant::now() + APPLY_WITHIN;
        while Instant::now() < until
            && !self
                .consensus()
                .with_state(|state| state.has_applied_policies(&vhost, position.index))
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let changed = Vec::from_iter(self.revisions().difference(&before).map(|(shard, _)| *shard));
        Box::pin(self.wait_until_current(changed)).await?;
        match reply {
            Reply::Created(created) => Ok((position, created)),
            Reply::Deleted { count } => Ok((position, count > 0)),
            other => Err(unexpected(&other)),
        }
    }
}
